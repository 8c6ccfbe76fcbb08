//! Sends a request of `cli ping-mesh` or `cli reach` to the hosts through the store, and collects their
//! reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cli_common::{connect::DEFAULT_RESPONSE_TIMEOUT, output::read_json};
use overlay_api::{
    keys::{Condition, Keys},
    wire::{
        lease::parse_subnet_key,
        mesh::{
            self, ProbeReport,
            node_report::{NodeReport, reports_dir},
        },
    },
};
use overlay_types::Subnet;
use store_client::{ClientError, Node};
use time::OffsetDateTime;
use tokio::time::{Instant, timeout};

use super::silence::silent_hosts;
use crate::{
    collect::{Collector, collect},
    response::{NoResponse, RawResponse, RawResponses},
};

/// How long to wait for a host's report after its probes should have finished.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The longer timeout for a host that has confirmed that it is probing.
const STARTED_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the latest health report of each host. Errors are ignored, because the reports only add details
/// such as host names.
pub(crate) async fn last_reports(keys: &Keys, prefix: &str) -> Vec<NodeReport> {
    let listing = keys.list(&reports_dir(prefix), false).await;
    let nodes = listing.ok().and_then(|listing| listing.node).unwrap_or_default().nodes;
    nodes.into_iter().filter_map(|node| read_json(&node.value?, "certificate").ok()).collect()
}

/// Sends requests to the hosts of a network whose leases are in the store.
pub(crate) struct StoreHosts<'a> {
    pub(crate) keys: &'a Keys,
    pub(crate) prefix: &'a str,
    /// The hosts whose overlayd is running, according to their latest reports.
    pub(crate) running: BTreeSet<Subnet>,
    /// How long to wait for a running host, and for a store operation.
    pub(crate) report_timeout: Duration,
}

impl StoreHosts<'_> {
    /// Writes the request, and collects reports until all `hosts` have responded or timed out. `duration` is
    /// the maximum time that a host needs to execute the request.
    pub(crate) async fn exchange(
        &self,
        request: String,
        duration: Duration,
        hosts: &BTreeSet<Subnet>,
    ) -> Result<RawResponses, ClientError> {
        let Self { keys, prefix, report_timeout, .. } = self;
        let id = mesh::format_id(rand::random());
        let key = mesh::request_key(prefix, &id);
        let results = mesh::results_dir(prefix, &id);
        let answered = async {
            let hard_deadline = Instant::now() + Duration::from_secs(mesh::TTL_S - 2);
            keys.create_dir(&results, mesh::TTL_S).await?;
            keys.put(&key, request, Some(mesh::TTL_S), Condition::Always).await?;
            let missing = hosts.iter().map(|host| (*host, REPORT_TIMEOUT)).collect();
            let mut collector = ReportCollector {
                missing,
                probes_end: Instant::now() + duration,
                hard_deadline,
                reports: RawResponses::new(),
            };
            collect(keys, &results, *report_timeout, &mut collector).await?;

            collector.extend_timeouts(&self.running, *report_timeout);
            collect(keys, &results, *report_timeout, &mut collector).await.map(|()| collector.reports)
        }
        .await;
        // Errors are ignored, because both keys have a TTL. Delete the request first: an overlayd that finds
        // it deleted writes no report.
        let _ = timeout(*report_timeout, async {
            (keys.delete_all(&key).await, keys.delete_all(&results).await)
        })
        .await;
        answered
    }
}

/// The reports received so far, and the timeouts for the outstanding ones.
struct ReportCollector {
    /// The timeout of each host that has not reported yet, measured from `probes_end`.
    missing: BTreeMap<Subnet, Duration>,
    probes_end: Instant,
    /// The hard deadline, shortly before the keys expire.
    hard_deadline: Instant,
    reports: RawResponses,
}

impl ReportCollector {
    /// Gives the `running` hosts until `report_timeout`, and stops waiting for all others.
    ///
    /// A host that has not started and answers no probe is probably down, so it gets more time only if the
    /// user has raised the timeout. If it is merely late, it takes part in the following steps.
    fn extend_timeouts(&mut self, running: &BTreeSet<Subnet>, report_timeout: Duration) {
        self.missing.retain(|host, elapsed| running.contains(host) && *elapsed < report_timeout);

        if !self.missing.is_empty() && report_timeout <= DEFAULT_RESPONSE_TIMEOUT {
            let reports: Vec<ProbeReport> = self.reports.values().cloned().flat_map(parse_report).collect();
            for host in silent_hosts(&reports) {
                self.missing.remove(&host);
            }
        }

        for host_timeout in self.missing.values_mut() {
            *host_timeout = report_timeout;
        }
    }
}

impl Collector for ReportCollector {
    fn add(&mut self, node: Node) {
        if let Some(subnet) = mesh::parse_started_key(&node.key) {
            let Some(host_timeout) = self.missing.get_mut(&subnet) else { return };
            *host_timeout = STARTED_TIMEOUT.max(*host_timeout);
            self.reports.insert(subnet, Err(NoResponse::Unfinished));
        } else if let Some(subnet) = parse_subnet_key(&node.key) {
            self.missing.remove(&subnet);
            self.reports.insert(subnet, Ok((node.value.unwrap_or_default(), OffsetDateTime::now_utc())));
        }
    }

    fn deadline(&self) -> Option<Instant> {
        Some(self.hard_deadline.min(self.probes_end + *self.missing.values().max()?))
    }
}

pub(super) fn parse_report(response: RawResponse) -> Result<ProbeReport, NoResponse> {
    let (json, _) = response?;
    let mut report: ProbeReport =
        read_json(&json, "").map_err(|error| NoResponse::UnreadableReport(error.to_string()))?;
    report.ungroup_probes();
    if report.version == mesh::VERSION { Ok(report) } else { Err(NoResponse::Version(report.version)) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::ping_mesh::fixtures::{probe, report, subnet};

    #[test]
    fn host_that_started_probing_gets_a_longer_timeout() {
        let probes_end = Instant::now();
        let missing = [(subnet(1), REPORT_TIMEOUT)].into();
        let mut collector = ReportCollector {
            missing,
            probes_end,
            hard_deadline: probes_end + 2 * STARTED_TIMEOUT,
            reports: RawResponses::new(),
        };
        assert_eq!(collector.deadline(), Some(probes_end + REPORT_TIMEOUT));
        collector.add(Node { key: mesh::started_key("/p", "id", subnet(1)), ..Node::default() });
        assert_eq!(collector.deadline(), Some(probes_end + STARTED_TIMEOUT));
        assert_eq!(collector.reports[&subnet(1)], Err(NoResponse::Unfinished));
    }

    #[test]
    fn running_host_gets_more_time_unless_it_answers_no_probe() {
        let default = DEFAULT_RESPONSE_TIMEOUT;
        for (probes, report_timeout, expected) in [
            (vec![probe(2, 3, 3)], default, Some(default)),
            (vec![], default, Some(default)),
            (vec![probe(2, 3, 0)], default, None),
            (vec![probe(2, 3, 0)], 2 * default, Some(2 * default)),
        ] {
            let probes_end = Instant::now();
            let json = serde_json::to_string(&report(1, probes).1.unwrap()).unwrap();
            let mut collector = ReportCollector {
                missing: [(subnet(2), REPORT_TIMEOUT)].into(),
                probes_end,
                hard_deadline: probes_end + STARTED_TIMEOUT,
                reports: [(subnet(1), Ok((json.clone(), OffsetDateTime::UNIX_EPOCH)))].into(),
            };

            collector.extend_timeouts(&[subnet(2)].into(), report_timeout);
            assert_eq!(collector.deadline(), expected.map(|timeout| probes_end + timeout), "{json}");
        }
    }
}
