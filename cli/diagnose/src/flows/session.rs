//! Runs the rounds of one `cli flows`, and keeps the latest report of each host.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cli_common::output::{quoted, read_json, with_causes};
use cli_common::section::{english_list, grouped};
use overlay_api::wire::mesh::ProbeReport;
use overlay_api::wire::mesh::flows::{FlowReport, FlowsReply, FlowsRequest, Gap, KeyPair, Selection, Watch};
use overlay_types::Subnet;
use tokio::time::Instant;

use super::channel::Channel;
use super::directory::Directory;
use super::rows::{self, Row};
use crate::response::{NoResponse, RawResponse};

/// How often the permit and the names are renewed, and the hosts without a report are awaited again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How much shorter than the session a host's watch may be, before that is pointed out.
const MAX_LATENESS: Duration = Duration::from_secs(2);

/// The reason why a host has no current report.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum NoReport {
    #[error("it has not answered: its overlayd is stopped or busy, or the host runs flanneld")]
    Silent,
    #[error("its overlayd is too old for `cli flows`: upgrade it")]
    TooOld,
    #[error("it does not watch: {}", quoted(.0))]
    Refused(String),
    #[error(transparent)]
    NoResponse(#[from] NoResponse),
}

pub(super) struct Session {
    channel: Channel,
    keys: KeyPair,
    selection: Selection,
    pub(super) directory: Directory,
    /// The reason why the names could not be read.
    names_error: Option<String>,
    reports: BTreeMap<Subnet, FlowReport>,
    missing: BTreeMap<Subnet, NoReport>,
    /// The end of the first round, from which on all hosts that have answered are watching.
    started: Instant,
    refreshed: Instant,
    /// The time between the first round and the latest one.
    duration: Duration,
}

impl Session {
    /// Makes all hosts watch, and collects their open connections.
    pub(super) async fn start(channel: Channel, selection: Selection) -> Result<Self> {
        let directory = channel.hosts().await?;
        ensure!(!directory.hosts.is_empty(), "the network has no hosts; `cli health` shows why");
        let mut session = Self {
            channel,
            keys: KeyPair::generate().context("cannot generate a key")?,
            selection,
            directory,
            names_error: None,
            reports: BTreeMap::new(),
            missing: BTreeMap::new(),
            started: Instant::now(),
            refreshed: Instant::now(),
            duration: Duration::ZERO,
        };

        session.refresh().await?;
        if let Err(error) = session.ask(session.all_hosts(), BTreeSet::new(), false).await {
            session.revoke_permit().await;
            return Err(error);
        }
        session.started = Instant::now();
        session.duration = Duration::ZERO;
        Ok(session)
    }

    /// Keeps the hosts watching, and updates their reports. A silent host delays only a few rounds.
    pub(super) async fn poll(&mut self) -> Result<()> {
        let mut awaited = self.all_hosts();
        if self.refreshed.elapsed() >= REFRESH_INTERVAL {
            self.refresh().await?;
        } else {
            awaited.retain(|host| !self.missing.contains_key(host));
        }
        self.ask(awaited, BTreeSet::new(), false).await
    }

    /// Collects the final reports, after which the hosts stop watching.
    pub(super) async fn finish(&mut self) -> Result<()> {
        self.refresh().await?;
        self.ask(self.all_hosts(), self.reports.keys().copied().collect(), true).await
    }

    pub(super) async fn revoke_permit(&self) {
        self.channel.revoke_permit(self.keys.public).await;
    }

    fn all_hosts(&self) -> BTreeSet<Subnet> {
        self.directory.hosts.keys().copied().collect()
    }

    async fn refresh(&mut self) -> Result<()> {
        self.channel.permit(self.keys.public).await?;
        let names = self.channel.names(&self.directory).await;
        self.names_error = names.as_ref().err().map(with_causes);
        self.directory.add_names(names.unwrap_or_default());
        self.refreshed = Instant::now();
        Ok(())
    }

    async fn ask(
        &mut self,
        awaited: BTreeSet<Subnet>,
        running: BTreeSet<Subnet>,
        is_last: bool,
    ) -> Result<()> {
        self.duration = self.started.elapsed();
        let watch = Watch { key: self.keys.public, selection: self.selection, is_last };
        let request = FlowsRequest::new(watch, awaited.clone());
        let responses = self.channel.exchange(&request, &awaited, running).await?;

        self.missing.extend(awaited.into_iter().map(|host| (host, NoReport::Silent)));
        for (host, response) in
            responses.into_iter().filter(|(host, _)| self.directory.hosts.contains_key(host))
        {
            match parse(response, &self.keys) {
                Ok(report) => {
                    self.reports.insert(host, report);
                    self.missing.remove(&host);
                }
                Err(why) => drop(self.missing.insert(host, why)),
            }
        }
        Ok(())
    }

    pub(super) fn rows(&self) -> Vec<Row> {
        rows::join(&self.reports, &self.directory)
    }

    /// Returns the names of the hosts without a current report, each with the reason.
    pub(super) fn missing_hosts(&self) -> BTreeMap<&str, String> {
        self.missing
            .iter()
            .map(|(host, why)| (self.directory.hosts[host].as_str(), why.to_string()))
            .collect()
    }

    /// Returns the approximate number of new connections that each host has missed, if any.
    pub(super) fn missed(&self) -> BTreeMap<&str, u64> {
        let sampled = self.reports.iter().filter(|(_, report)| report.missed > 0);
        sampled.map(|(host, report)| (self.directory.hosts[host].as_str(), report.missed)).collect()
    }

    /// Returns a line for each way in which the rows are incomplete.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut caveats: Vec<(String, &str)> =
            self.missing_hosts().into_iter().map(|(host, why)| (why, host)).collect();
        for (host, report) in &self.reports {
            let name = self.directory.hosts[host].as_str();
            let is_late = Duration::from_millis(report.watched_ms) + MAX_LATENESS < self.duration;
            if is_late && !self.missing.contains_key(host) {
                caveats.push(("it has watched for only a part of the time".to_owned(), name));
            }
            if report.is_truncated {
                caveats.push(("it has too many different flows to report them all".to_owned(), name));
            }
            caveats.extend(report.gaps.iter().map(|gap| (describe_gap(*gap).to_owned(), name)));
        }

        let hosts_by_caveat: BTreeMap<String, Vec<&str>> = grouped(caveats);
        let mut notes: Vec<String> = hosts_by_caveat
            .into_iter()
            .map(|(why, hosts)| format!("{}: {why}", english_list(hosts)))
            .collect();
        let missed = self.missed().into_iter().map(|(host, count)| format!("{count} on {host}"));
        if missed.len() > 0 {
            notes.push(format!(
                "the new connections were sampled; missed were about {}",
                english_list(missed)
            ));
        }
        notes.extend(self.names_error.iter().map(|why| format!("the names cannot be read: {why}")));
        notes
    }
}

fn describe_gap(gap: Gap) -> &'static str {
    match gap {
        Gap::Bridged => {
            "connections between containers on the same bridge bypass conntrack, and are not shown"
        }
        Gap::Dropped => "it cannot trace packets, so those that it drops are not shown; see overlayd's log",
    }
}

fn parse(response: RawResponse, keys: &KeyPair) -> Result<FlowReport, NoReport> {
    let (json, _) = response?;
    match serde_json::from_str(&json) {
        Ok(FlowsReply::Report(sealed)) => {
            let report = keys.open(&sealed).and_then(|json| read_json(&json, "").ok());
            Ok(report.ok_or(NoResponse::UnreadableReply)?)
        }
        Ok(FlowsReply::Refusal(why)) => Err(NoReport::Refused(why)),
        Err(_) if serde_json::from_str::<ProbeReport>(&json).is_ok() => Err(NoReport::TooOld),
        Err(_) => Err(NoResponse::UnreadableReply.into()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use time::OffsetDateTime;

    use super::*;

    #[test]
    fn host_of_release_0_8_0_is_too_old() {
        let json = r#"{"version": 1, "subnet": "10.0.1.0/24", "public_ip": "192.168.31.63", "hostname": "a",
            "probes": [], "was_steady": false}"#;
        let response = Ok((json.to_owned(), OffsetDateTime::UNIX_EPOCH));
        assert_eq!(parse(response, &KeyPair::generate().unwrap()), Err(NoReport::TooOld));
    }
}
