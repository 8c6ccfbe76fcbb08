//! Requests a health report from every host's overlayd through the store, for `cli health`.
//! [`overlay_api::wire::mesh::node_report`] defines the request and the report.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use cli_common::output::read_json;
use futures_util::future::join_all;
use overlay_api::{
    keys::{Condition, Keys},
    wire::{
        lease::Lease,
        mesh::node_report::{NodeReport, REQUEST_TTL_S, report_key, reports_dir, request_key},
    },
};
use overlay_types::Subnet;
use store_client::{ClientError, Node};
use time::OffsetDateTime;
use tokio::time::Instant;

use super::direct;
use crate::{
    collect::{Collector, collect},
    response::NoResponse,
};

/// How long to wait for a host whose overlayd has exited, or that has never reported (flanneld never does).
const MIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of problems, of warnings and of bridge addresses that are printed for one host.
pub(super) const MAX_LIST_LEN: usize = 20;
/// The maximum number of hosts without a report that are queried directly.
const MAX_DIRECT_QUERIES: usize = 64;

/// The hosts' reports, keyed by subnet.
#[derive(Debug, Default)]
pub(super) struct HostReports {
    /// The reports written in response to this request, each with the time at which it was read.
    pub(super) fresh: BTreeMap<Subnet, (NodeReport, OffsetDateTime)>,
    /// The reports written before this request, or when overlayd exited.
    pub(super) earlier: BTreeMap<Subnet, NodeReport>,
    /// The reason why a host sent no report, where it is known.
    pub(super) failures: BTreeMap<Subnet, NoResponse>,
    /// The hosts whose overlayd sent no report but answers on its metrics port, each with the number of
    /// seconds by which its clock is ahead.
    pub(super) running: BTreeMap<Subnet, i64>,
}

impl HostReports {
    /// Returns the previous report of the lease's holder, for use when the host has not responded.
    pub(super) fn previous_report(&self, lease: &Lease) -> Option<&NodeReport> {
        self.earlier.get(&lease.subnet).filter(|report| report.public_ip == lease.value.public_ip)
    }

    /// Returns the subnets of the hosts that have no container bridge, or whose pods use Kubernetes' DNS.
    pub(super) fn without_need_for_dns(&self) -> BTreeSet<Subnet> {
        let has_no_need = |report: &&NodeReport| {
            report.docker0.is_none() || report.isolation.is_some_and(|isolation| isolation.enforces_policies)
        };
        self.fresh
            .values()
            .map(|(report, _)| report)
            .filter(has_no_need)
            .map(|report| report.subnet)
            .collect()
    }

    /// Queries the metrics ports of the hosts that have not reported, for [`Self::running`].
    async fn find_running(&self, leases: &[Lease]) -> BTreeMap<Subnet, i64> {
        // The address of a dead host may now belong to a host that has reported.
        let reported: BTreeSet<_> = self.fresh.values().map(|(report, _)| report.public_ip).collect();
        let missing = leases.iter().filter(|lease| {
            !self.fresh.contains_key(&lease.subnet)
                && !reported.contains(&lease.value.public_ip)
                && lease.value.nat().is_none()
        });
        let queries = missing.filter_map(|lease| {
            let address = SocketAddr::new(lease.value.public_ip, self.previous_report(lease)?.metrics_port?);
            Some(async move { Some((lease.subnet, direct::clock_offset(address).await?)) })
        });
        join_all(queries.take(MAX_DIRECT_QUERIES)).await.into_iter().flatten().collect()
    }
}

/// Requests a report from the holders of `leases`, and waits for their responses. A host whose overlayd
/// should be running may take up to `report_timeout`.
///
/// # Errors
/// Fails if the request cannot be written to the store, or the reports cannot be read.
pub(super) async fn request_reports(
    keys: &Keys,
    prefix: &str,
    leases: &[Lease],
    report_timeout: Duration,
) -> Result<HostReports, ClientError> {
    let key = request_key(prefix);
    let ttl_s = Some(REQUEST_TTL_S);
    let request_index = keys.put(&key, String::new(), ttl_s, Condition::Always).await?.modified_index;
    let mut collector = ReportCollector {
        prefix,
        leases,
        request_index,
        started_at: Instant::now(),
        report_timeout,
        reports: HostReports::default(),
    };
    collect(keys, &reports_dir(prefix), report_timeout, &mut collector).await?;
    Ok(HostReports { running: collector.reports.find_running(leases).await, ..collector.reports })
}

struct ReportCollector<'a> {
    prefix: &'a str,
    leases: &'a [Lease],
    /// The store index at which the request was written. Only later reports are responses to it.
    request_index: u64,
    started_at: Instant,
    report_timeout: Duration,
    reports: HostReports,
}

impl Collector for ReportCollector<'_> {
    fn add(&mut self, node: Node) {
        let report = parse_node_report(node.value.as_deref().unwrap_or_default());
        let Some(report) = report.filter(|report| node.key == report_key(self.prefix, report.subnet)) else {
            return;
        };
        if node.modified_index > self.request_index && !report.is_final() {
            self.reports.fresh.entry(report.subnet).or_insert((report, OffsetDateTime::now_utc()));
        } else {
            self.reports.earlier.insert(report.subnet, report);
        }
    }

    fn deadline(&self) -> Option<Instant> {
        let fresh = &self.reports.fresh;
        let is_running = |lease| self.reports.previous_report(lease).is_some_and(|report| !report.is_final());
        let timeout =
            |lease| if is_running(lease) { self.report_timeout.max(MIN_TIMEOUT) } else { MIN_TIMEOUT };
        self.leases
            .iter()
            .filter(|lease| !fresh.contains_key(&lease.subnet))
            .map(timeout)
            .max()
            .map(|longest| self.started_at + longest)
    }
}

/// Parses a report, and truncates the fields that are too long to print.
pub(super) fn parse_node_report(json: &str) -> Option<NodeReport> {
    let mut report: NodeReport = read_json(json, "certificate").ok()?;
    report.errors.truncate(MAX_LIST_LEN);
    report.typed_errors.truncate(MAX_LIST_LEN);
    report.failing_paths.truncate(MAX_LIST_LEN);
    report.warnings.truncate(MAX_LIST_LEN);
    report.docker0.iter_mut().for_each(|docker0| docker0.addresses.truncate(MAX_LIST_LEN));
    Some(report)
}
