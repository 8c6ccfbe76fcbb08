//! Asks every overlayd for a report through the store. [`overlay_api::wire::mesh::node_report`] defines request and report.

use std::{collections::BTreeMap, time::Duration};

use cli_common::output::read_json;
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

use crate::{
    answer::Silence,
    collect::{Awaited, collect},
};

/// How long to wait for a host that has never reported, as flanneld does not, or whose overlayd has ended.
const PATIENCE: Duration = Duration::from_secs(1);
/// How many complaints and warnings of a host, and addresses of its bridge, are printed at most.
pub(super) const MOST: usize = 20;

/// The hosts' reports by their subnets.
#[derive(Debug, Default)]
pub(super) struct Answers {
    /// Those that were written for the request, each with the time when it was read.
    pub(super) fresh: BTreeMap<Subnet, (NodeReport, OffsetDateTime)>,
    /// What the other hosts have written before, or as they ended.
    pub(super) earlier: BTreeMap<Subnet, NodeReport>,
    /// Why a host has sent none, where that is known.
    pub(super) unseen: BTreeMap<Subnet, Silence>,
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
    let mut awaited =
        Reports { prefix, leases, asked, begin: Instant::now(), limit, answers: Answers::default() };
    collect(keys, &reports_dir(prefix), limit, &mut awaited).await.map(|()| awaited.answers)
}

struct Reports<'a> {
    prefix: &'a str,
    leases: &'a [Lease],
    /// The index of the request.
    asked: u64,
    begin: Instant,
    limit: Duration,
    answers: Answers,
}

impl Awaited for Reports<'_> {
    fn add(&mut self, node: Node) {
        let report = read(node.value.as_deref().unwrap_or_default());
        let Some(report) = report.filter(|report| node.key == report_key(self.prefix, report.subnet)) else {
            return;
        };
        if node.modified_index > self.asked && !report.is_last() {
            self.answers.fresh.entry(report.subnet).or_insert((report, OffsetDateTime::now_utc()));
        } else {
            self.answers.earlier.insert(report.subnet, report);
        }
    }

    fn deadline(&self) -> Option<Instant> {
        let fresh = &self.answers.fresh;
        let is_running = |lease| self.answers.earlier_of(lease).is_some_and(|report| !report.is_last());
        let patience = |lease| if is_running(lease) { self.limit.max(PATIENCE) } else { PATIENCE };
        self.leases
            .iter()
            .filter(|lease| !fresh.contains_key(&lease.subnet))
            .map(patience)
            .max()
            .map(|it| self.begin + it)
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
