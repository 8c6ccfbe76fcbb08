//! Reports the domains that an entry host cannot serve. This module performs no I/O.

use cli_common::section::english_list;
use overlay_api::services::domains::{INGRESS, PROXY, Report, checksum};

use super::inventory::Inventory;
use crate::problem::{Code, Problems};

pub(super) fn check(inventory: &Inventory, problems: &mut Problems) {
    let routes = inventory.registry.routes();
    let entry_hosts: Vec<&String> = inventory.registry.entry_hosts().collect();
    let is_stopped = inventory.registry.deployed(PROXY).is_some_and(|proxy| proxy.is_stopped);
    if (entry_hosts.is_empty() || is_stopped) && !routes.is_empty() {
        let fix = if is_stopped { format!("cli start {INGRESS}") } else { "cli ingress up HOST".to_owned() };
        let text = format!("no host serves {}: run `{fix}`", english_list(routes.keys()));
        problems.add(Code::DomainRoute, routes.keys(), text);
    }

    let mut found = Vec::new();
    for host in inventory.hosts.iter().filter(|host| entry_hosts.contains(&&host.name)) {
        // Other checks report a host without a list.
        let Some(list) = host.list() else { continue };
        let report = list.ingress.clone().unwrap_or_default();
        if report.routes != Some(checksum(&routes)) {
            let text = "the proxy's routes or settings are outdated: run `cli ingress up`";
            found.push((host.name.clone(), Code::DomainRoute, text.to_owned()));
        }
        for (domain, problem) in report.problems.iter().take(Report::MAX_PROBLEMS) {
            found.push((
                host.name.clone(),
                Code::DomainCertificate,
                format!("{domain} {}", problem.as_str()),
            ));
        }
    }
    problems.add_each(found);
}
