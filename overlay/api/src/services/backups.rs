//! The verdict that `cli health` and overlayd's metrics draw from what the hosts report about scheduled
//! [backups](crate::backups). This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::Registry;
use crate::backups::Status;
use crate::containers::{List, Name};
use crate::domains::INGRESS;
use crate::wire::problem::Code;

/// The backups of a project that has data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Project<'a> {
    pub name: &'a Name,
    /// Whether a host reports a schedule. `None` means that none does, but one that might is silent.
    pub is_scheduled: Option<bool>,
    /// The hosts that have the project's data.
    pub parts: BTreeMap<&'a str, Part<'a>>,
}

/// The backups of the data on one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part<'a> {
    /// The host publishes no list of containers.
    Unknown,
    Unscheduled,
    Scheduled(&'a Status),
}

/// Returns the projects that have data. `lists` has the list of each host that publishes one, by its name.
pub fn projects<'a>(registry: &'a Registry, lists: &BTreeMap<&str, &'a List>) -> Vec<Project<'a>> {
    let mut projects = Vec::new();

    // The entry hosts obtain their certificates again by themselves.
    for (name, deployment) in registry.deployments.iter().filter(|(name, _)| name.as_str() != INGRESS) {
        let records = deployment.ledger.data.values().filter(|record| !record.is_replaced);
        let hosts: BTreeSet<&String> = records.flat_map(|record| record.current.keys()).collect();
        if hosts.is_empty() {
            continue;
        }

        let mut parts = BTreeMap::new();
        for host in hosts {
            let part = match lists.get(host.as_str()).map(|list| list.backups.get(name)) {
                None => Part::Unknown,
                Some(Some(status)) if status.due_s.is_some() => Part::Scheduled(status),
                Some(_) => Part::Unscheduled,
            };
            parts.insert(host.as_str(), part);
        }

        let is_scheduled = if lists.values().any(|list| list.backups.contains_key(name)) {
            Some(true)
        } else if parts.values().all(|part| *part == Part::Unknown) {
            None
        } else {
            Some(false)
        };
        projects.push(Project { name, is_scheduled, parts });
    }
    projects
}

impl<'a> Project<'a> {
    /// Returns the problem of each host that has one. Other checks report a silent host.
    pub fn problems(&self, now_s: i64) -> impl Iterator<Item = (&'a str, Part<'a>, Code)> {
        self.parts.iter().filter_map(move |(host, part)| {
            let code = match part {
                Part::Scheduled(status) => status.problem(now_s)?,
                Part::Unscheduled if self.is_scheduled == Some(true) => Code::VolumeBackupOverdue,
                Part::Unscheduled | Part::Unknown => return None,
            };
            Some((*host, *part, code))
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Returns the verdict at the time 100 about a project with data on web1 and web2.
    fn verdict(statuses: &[(&str, Value)]) -> (Option<bool>, Vec<(String, Code)>) {
        let ledger = json!({"version": 1, "data": {"shop_data": {"current": {"web1": "1", "web2": "2"}}}});
        let mut registry = Registry::default();
        registry.deployments.insert("shop".parse().unwrap(), from_value(json!({"ledger": ledger})).unwrap());

        let list = |backups: &Value| from_value(json!({"containers": [], "backups": backups})).unwrap();
        let lists: Vec<(&str, List)> = statuses.iter().map(|(host, all)| (*host, list(all))).collect();
        let found = projects(&registry, &lists.iter().map(|(host, list)| (*host, list)).collect());

        let problems = found[0].problems(100).map(|(host, _, code)| (host.to_owned(), code));
        (found[0].is_scheduled, problems.collect())
    }

    #[test]
    fn every_host_with_data_must_keep_a_schedule_that_any_host_reports() {
        let (none, in_time) = (json!({}), json!({"shop": {"due_s": 100}}));
        let on_web2 = |code| (Some(true), vec![("web2".to_owned(), code)]);

        assert_eq!(verdict(&[("web1", none.clone()), ("web2", none.clone())]), (Some(false), vec![]));
        assert_eq!(verdict(&[("web3", none.clone())]), (None, vec![]));
        assert_eq!(verdict(&[("web1", in_time.clone()), ("web2", in_time.clone())]), (Some(true), vec![]));

        for (web2, code) in [
            (none, Code::VolumeBackupOverdue),
            (json!({"shop": {}}), Code::VolumeBackupOverdue),
            (json!({"shop": {"due_s": 99}}), Code::VolumeBackupOverdue),
            (json!({"shop": {"due_s": 200, "failure": "no room"}}), Code::VolumeBackupFailed),
        ] {
            assert_eq!(verdict(&[("web3", json!({"shop": {}})), ("web2", web2)]), on_web2(code));
        }
    }
}
