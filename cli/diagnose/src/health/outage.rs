//! Groups the problems that one silent host causes, so that the text output has one finding for one incident.
//! The JSON output and the exit code still count every problem. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use cli_common::{hosts::Host, section::english_list};

use super::{member::MemberCheck, nodes::SilentHost, report::ExtraSections};
use crate::{
    containers::findings::Findings,
    problem::{Code, Problems},
};

/// The codes that say that a host is silent.
pub(super) const CAUSES: [Code; 3] = [Code::NoReport, Code::OverlaydStopped, Code::NoLease];

const NO_MEMBER: &str =
    "the store member is unreachable too, so the host is probably off, or cut off from the network";
const NO_PATH: &str = "other hosts cannot reach the containers there";

/// The problems that a silent host causes, each with a short description.
const CONSEQUENCES: [(Code, &str); 8] = [
    (Code::MemberUnreachable, NO_MEMBER),
    (Code::PathUnderlay, NO_PATH),
    (Code::PathTunnel, NO_PATH),
    (Code::PathForwarding, NO_PATH),
    (Code::PathSustainedLoss, NO_PATH),
    (Code::PathUnmonitored, NO_PATH),
    (Code::NamesNoList, "the containers there are not listed for DNS"),
    (Code::BackupMissed, "no daily backup is saved there"),
];

const SERVICE_CONSEQUENCES: [(Code, &str); 2] = [
    (Code::ServiceDown, "services without any replica elsewhere"),
    (Code::ServiceDegraded, "services that go on with fewer replicas"),
];

/// A service whose missing replicas belong on silent or idle hosts.
struct AffectedService {
    name: String,
    code: Code,
    hosts: Vec<String>,
}

/// Moves the consequences below their causes. Returns the names of the hosts that should report, but do not.
pub(super) fn group(
    checks: &[MemberCheck],
    member_problems: &mut Problems,
    extras: &mut ExtraSections,
    roster: &[Host],
) -> Vec<String> {
    let silent = silent_hosts(extras, roster);
    let host_of = |subject: &str| {
        let member = checks.iter().find(|check| check.name() == subject);
        let is_match = |host: &&SilentHost| match member {
            Some(member) => member.is_at(host.address),
            None => {
                [&host.name, &host.long_name, &host.address.to_string()].iter().any(|name| *name == subject)
            }
        };
        Some(silent.iter().find(is_match)?.name.as_str())
    };

    let services = explain_services(extras, &silent);
    extras.containers.iter_mut().for_each(group_by_idle_host);
    let mut sections: Vec<&mut Problems> = extras.host_problems_mut().chain([member_problems]).collect();
    let mut effects = BTreeSet::new();
    for problems in &mut sections {
        for (code, text) in CONSEQUENCES {
            effects.extend(problems.explain(code, host_of).into_iter().map(|host| (host, text)));
        }
    }
    for problems in sections {
        problems.set_consequences(&CAUSES, |hosts| {
            [describe_services(hosts, &services), describe(hosts, &effects, roster)].concat()
        });
    }

    silent.iter().map(|host| host.name.clone()).collect()
}

/// Returns the hosts that should report, but do not.
pub(super) fn silent_hosts(extras: &ExtraSections, roster: &[Host]) -> Vec<SilentHost> {
    let mut silent: Vec<SilentHost> =
        extras.nodes.iter().flat_map(|section| section.silent.clone()).collect();

    // A host that stays off loses its lease, and is then no longer asked for a report.
    let causes = extras.overlay.iter().flat_map(|section| section.problems.causes());
    for (_, names) in causes.filter(|(code, _)| *code == Code::NoLease) {
        for host in roster.iter().filter(|host| names.contains(&host.name)) {
            let address = host.reached_at().into();
            silent.push(SilentHost { name: host.name.clone(), long_name: host.name.clone(), address });
        }
    }
    silent
}

fn explain_services(extras: &mut ExtraSections, silent: &[SilentHost]) -> Vec<AffectedService> {
    let Some(section) = &mut extras.containers else { return Vec::new() };

    let mut services = Vec::new();
    for (code, _) in SERVICE_CONSEQUENCES {
        services.extend(section.problems.explain(code, |name| {
            let hosts = section.on_silent_hosts.get(name)?;
            // A host that has been removed publishes nothing either, but has no finding.
            if !hosts.iter().all(|name| silent.iter().any(|host| host.name == *name)) {
                return None;
            }
            Some(AffectedService { name: name.to_owned(), code, hosts: hosts.clone() })
        }));
    }
    services
}

/// Replaces the findings of several services with one for each host on which Docker runs nothing.
fn group_by_idle_host(section: &mut Findings) {
    let Findings { problems, on_idle_hosts, .. } = section;
    if on_idle_hosts.len() < 2 {
        return;
    }

    let codes = SERVICE_CONSEQUENCES.map(|(code, _)| code);
    let mut services = Vec::new();
    for code in codes {
        services.extend(problems.explain(code, |name| {
            Some(AffectedService { name: name.to_owned(), code, hosts: on_idle_hosts.get(name)?.clone() })
        }));
    }

    // A host's list does not show whether Docker has stopped, or only all of its containers.
    let text = "no Docker container runs there: check `systemctl status docker`. If Docker is running, \
                `cli ps` and `cli logs` show the cause, and `cli deploy` starts missing replicas";
    // The services that are down come first, and so determine a host's code.
    let mut hosts = BTreeMap::new();
    for service in &services {
        for host in &service.hosts {
            hosts.entry(host).or_insert(service.code);
        }
    }
    problems.add_each(hosts.into_iter().map(|(host, code)| (host.clone(), code, text.to_owned())));
    problems.set_consequences(&codes, |hosts| describe_services(hosts, &services));
}

fn describe_services(hosts: &[String], services: &[AffectedService]) -> Vec<String> {
    let mut lines = Vec::new();
    for (code, text) in SERVICE_CONSEQUENCES {
        let is_affected = |service: &&AffectedService| {
            service.code == code && service.hosts.iter().any(|host| hosts.contains(host))
        };
        let names = english_list(services.iter().filter(is_affected).map(|service| &service.name));
        if !names.is_empty() {
            lines.push(format!("{text}: {names}"));
        }
    }
    lines
}

/// Returns the other lines below the finding for these hosts. `effects` has pairs of a host and a
/// description.
fn describe(hosts: &[String], effects: &BTreeSet<(&str, &str)>, roster: &[Host]) -> Vec<String> {
    let mut texts = CONSEQUENCES.map(|(_, text)| text).to_vec();
    texts.dedup();

    let mut lines = Vec::new();
    for text in texts {
        let affected = english_list(hosts.iter().filter(|host| effects.contains(&(host.as_str(), text))));
        if !affected.is_empty() {
            lines.push(format!("{affected}: {text}"));
        }
    }

    let seems_off =
        |host: &&Host| [NO_MEMBER, NO_PATH].iter().any(|text| effects.contains(&(host.name.as_str(), *text)));
    if let Some(Host { name, .. }) = roster.iter().filter(seems_off).find(|host| hosts.contains(&host.name)) {
        lines.push(format!(
            "If {name} has a new address, run `cli cluster up root@NEW`. If it is permanently lost, run \
             `cli cluster replace {name} root@NEW` or `cli cluster remove {name}`."
        ));
    }
    lines
}
