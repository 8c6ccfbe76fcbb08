//! Asks the hosts for probes through the store, and collects their reports.

use std::{collections::BTreeSet, time::Duration};

use overlay::{
    api::{
        registry::{Condition, Keys},
        wire::{
            lease::{Lease, parse_subnet_key},
            mesh::{
                self, ProbeReport, ProbeRequest,
                node_report::{NodeReport, reports_dir},
            },
        },
    },
    types::Subnet,
};
use store_client::{ClientError, Node};
use tokio::time::{Instant, sleep, timeout_at};

use super::Reports;
use crate::common::output::{quoted, read_json};

/// How long to wait for reports after the last probe can have been answered: for any host, and for one that has said that it probes.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const STARTED_TIMEOUT: Duration = Duration::from_secs(30);

/// What each host has said of itself last. Without an answer nothing is missing but some names.
pub(super) async fn last_reports(keys: &Keys, prefix: &str) -> Vec<NodeReport> {
    let listing = keys.list(&reports_dir(prefix), false).await;
    let nodes = listing.ok().and_then(|listing| listing.node).unwrap_or_default().nodes;
    nodes.into_iter().filter_map(|node| read_json(&node.value?, "certificate").ok()).collect()
}

/// The reports that have come, and how long to wait for the others.
pub(super) struct Awaited<'a> {
    leases: &'a [Lease],
    /// The hosts whose overlayd runs, for all that their last reports say, and how long these may take.
    running: BTreeSet<Subnet>,
    limit: Duration,
    /// The hosts that have said that they probe.
    started: BTreeSet<Subnet>,
    reports: Reports,
}

impl<'a> Awaited<'a> {
    pub(super) fn new(leases: &'a [Lease], last: &[NodeReport], limit: Duration) -> Self {
        let running = last.iter().filter(|report| !report.is_last()).map(|report| report.subnet).collect();
        Self { leases, running, limit, started: BTreeSet::new(), reports: Reports::new() }
    }

    /// How long to wait after the probes; `None` if all have reported. Not by number: a host that has joined since reports too.
    fn patience(&self) -> Option<Duration> {
        let missing = self.leases.iter().filter(|lease| !self.reports.contains_key(&lease.subnet));
        let patience = |lease: &Lease| match lease.subnet {
            subnet if self.started.contains(&subnet) => STARTED_TIMEOUT.max(self.limit),
            subnet if self.running.contains(&subnet) => REPORT_TIMEOUT.max(self.limit),
            _ => REPORT_TIMEOUT,
        };
        missing.map(patience).max()
    }

    fn add(&mut self, node: Node) {
        if let Some(subnet) = mesh::parse_started_key(&node.key) {
            self.started.insert(subnet);
        } else if let Some(subnet) = parse_subnet_key(&node.key) {
            self.reports.insert(subnet, parse_report(&node.value.unwrap_or_default()));
        }
    }

    fn finish(mut self) -> Reports {
        for subnet in self.started {
            let why = "overlayd there has begun to probe and has not finished: the host is overloaded, or overlayd has ended since";
            self.reports.entry(subnet).or_insert_with(|| Err(why.to_owned()));
        }
        self.reports
    }
}

/// Writes the request, and collects reports until there is one for every lease or the time is up.
pub(super) async fn request_reports(
    keys: &Keys,
    prefix: &str,
    id: &str,
    request: &ProbeRequest,
    mut awaited: Awaited<'_>,
) -> Result<Reports, ClientError> {
    let results = mesh::results_dir(prefix, id);
    // Before the keys expire.
    let latest = Instant::now() + Duration::from_secs(mesh::TTL_S - 2);
    keys.make_dir(&results, mesh::TTL_S).await?;
    let value = serde_json::to_string(request).unwrap_or_default();
    keys.put(&mesh::request_key(prefix, id), value, Some(mesh::TTL_S), Condition::Always).await?;
    let probed = Instant::now() + request.duration();
    let deadline = |awaited: &Awaited<'_>| Some(latest.min(probed + awaited.patience()?));
    while let Some(end) = deadline(&awaited) {
        let (nodes, index) = match keys.list(&results, false).await {
            Ok(listing) => (listing.node.unwrap_or_default().nodes, listing.etcd_index),
            Err(ClientError::Api { code: 100, index, .. }) => (vec![], index),
            // The store may be electing a leader: try again while there is time.
            Err(error) if error.is_unavailable() && Instant::now() < end => {
                tracing::debug!("reading {results}: {error}");
                sleep(Duration::from_millis(200)).await;
                continue;
            }
            Err(error) => return Err(error),
        };
        for node in nodes {
            awaited.add(node);
        }
        // The others one by one: of a large mesh all reports together are long.
        let mut changes = keys.watch(&results, index);
        while let Some(end) = deadline(&awaited) {
            match timeout_at(end, changes.next()).await {
                // The nodes without a report are shown as such.
                Err(_) => return Ok(awaited.finish()),
                Ok(Ok(change)) => {
                    if let Some(node) = change.node {
                        awaited.add(node);
                    }
                }
                // The endpoint has ended, or the store's history no longer reaches back: read the listing again.
                Ok(Err(error)) => {
                    tracing::debug!("watching {results}: {error}");
                    sleep(Duration::from_millis(200)).await;
                    break;
                }
            }
        }
    }
    Ok(awaited.finish())
}

pub(super) fn parse_report(text: &str) -> Result<ProbeReport, String> {
    let report: ProbeReport = read_json(text, "")
        .map_err(|error| format!("its report cannot be read: {}", quoted(&error.to_string())))?;
    if report.version == mesh::VERSION {
        Ok(report)
    } else {
        Err(format!(
            "its report has version {}, not {}: use the same release of cli and overlayd",
            report.version,
            mesh::VERSION
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnose::ping_mesh::fixtures::{lease, subnet};

    #[test]
    fn a_host_that_has_begun_is_waited_for_and_not_called_silent() {
        let leases = [lease(1)];
        let mut awaited = Awaited::new(&leases, &[], Duration::from_secs(5));
        assert_eq!(awaited.patience(), Some(REPORT_TIMEOUT));
        awaited.add(Node { key: mesh::started_key("/p", "id", subnet(1)), ..Node::default() });
        assert_eq!(awaited.patience(), Some(STARTED_TIMEOUT));
        assert!(awaited.finish()[&subnet(1)].as_ref().is_err_and(|why| why.contains("has begun to probe")));
    }
}
