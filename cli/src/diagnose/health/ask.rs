//! Asks every overlayd for a report through the store. [`overlay::api::wire::mesh::node_report`] defines request and report.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay::{
    api::{
        registry::{Condition, Keys},
        wire::{
            lease::Lease,
            mesh::node_report::{NodeReport, REQUEST_TTL_S, report_key, reports_dir, request_key},
        },
    },
    types::Subnet,
};
use store_client::ClientError;
use time::OffsetDateTime;
use tokio::time::{Instant, sleep, timeout_at};

use crate::common::output::read_json;

/// How long to wait for a host that has never reported, as flanneld does not, or whose overlayd has ended.
const PATIENCE: Duration = Duration::from_secs(1);
/// Pause before the reports are read, the first time and again.
const PAUSE: Duration = Duration::from_millis(50);
/// How many complaints and warnings of a host, and addresses of its bridge, are printed at most.
pub(super) const MOST: usize = 20;

/// The hosts' reports by their subnets.
#[derive(Debug, Default)]
pub(super) struct Answers {
    /// Those that were written for the request, each with the time when it was read.
    pub(super) fresh: BTreeMap<Subnet, (NodeReport, OffsetDateTime)>,
    /// What the other hosts have written before, or as they ended.
    pub(super) earlier: BTreeMap<Subnet, NodeReport>,
    /// The hosts of which the caller says itself why they have sent none.
    pub(super) explained: BTreeSet<Subnet>,
}

impl Answers {
    /// What the holder of a lease has said before, if it has not answered.
    pub(super) fn earlier_of(&self, lease: &Lease) -> Option<&NodeReport> {
        self.earlier.get(&lease.subnet).filter(|report| report.public_ip == lease.value.public_ip)
    }
}

/// Asks the holders of `leases`, and waits until all have answered. A host whose overlayd should be running has time until `limit`.
///
/// # Errors
/// What kept the store from taking the request or returning the reports.
pub(super) async fn ask(
    keys: &Keys,
    prefix: &str,
    leases: &[Lease],
    limit: Duration,
) -> Result<Answers, ClientError> {
    let (key, ttl_s) = (request_key(prefix), Some(REQUEST_TTL_S));
    let asked = keys.put(&key, String::new(), ttl_s, Condition::Always).await?.modified_index;
    let (begin, dir) = (Instant::now(), reports_dir(prefix));
    let mut answers = Answers::default();
    loop {
        // Less often as time goes by: all reports together may be long.
        sleep(PAUSE.max(begin.elapsed() / 8)).await;
        let is_late = begin.elapsed() >= PATIENCE;
        let listing = match timeout_at(begin + limit.max(PATIENCE), keys.list(&dir, false)).await {
            Err(_) => return Ok(answers),
            Ok(Err(error)) if error.is_key_not_found() => None,
            Ok(listing) => listing?.node,
        };
        let now = OffsetDateTime::now_utc();
        for node in listing.iter().flat_map(|dir| &dir.nodes) {
            let report = read(node.value.as_deref().unwrap_or_default());
            let Some(report) = report.filter(|report| node.key == report_key(prefix, report.subnet)) else {
                continue;
            };
            if node.modified_index > asked && !report.is_last() {
                answers.fresh.entry(report.subnet).or_insert((report, now));
            } else {
                answers.earlier.insert(report.subnet, report);
            }
        }
        let is_awaited = |lease: &Lease| {
            !answers.fresh.contains_key(&lease.subnet)
                && (!is_late || answers.earlier_of(lease).is_some_and(|report| !report.is_last()))
        };
        if !leases.iter().any(is_awaited) {
            return Ok(answers);
        }
    }
}

/// Reads a report, without what is too long to print.
pub(super) fn read(json: &str) -> Option<NodeReport> {
    let mut report: NodeReport = read_json(json, "certificate").ok()?;
    report.complaints.truncate(MOST);
    report.warnings.truncate(MOST);
    report.docker0.iter_mut().for_each(|docker0| docker0.addresses.truncate(MOST));
    Some(report)
}
