//! `cli cluster down --purge`: uninstalls Weft from hosts that have left their cluster.

use std::net::Ipv4Addr;

use anyhow::{Result, bail};
use cli_common::{exit::Exit, hosts::Host, output::with_causes};
use cli_protocol::cluster::requests;
use futures_util::future::join_all;

use crate::cluster::{
    args::ConsentArgs,
    planning::inspected::InspectedHost,
    remote::Remote,
    session::{Refusal, Session},
};

/// Purges only the hosts on the command line. It never tears down a cluster, because the user may mean just
/// these hosts.
pub(crate) async fn named_hosts<R: Remote>(session: &Session<'_, R>, consent: &ConsentArgs) -> Result<Exit> {
    let mut destinations = session.args.hosts.clone();
    destinations.sort();
    destinations.dedup();

    let mut hosts = Vec::new();
    for (inspected, ssh) in session.remote.inspect(&destinations).await.into_iter().zip(destinations) {
        let machine =
            inspected.map_err(|error| Refusal::Because(format!(": {ssh}: {}", with_causes(&error))))?;

        let name = machine.facts.name.clone();
        if machine.facts.weft.is_in_use() {
            bail!(Refusal::Because(format!(
                ": {name} still belongs to a cluster. Run `cli cluster remove {name}` first. If it was \
                 removed while it was down, add it again with `cli cluster up {ssh}` before that."
            )));
        }
        hosts.push((
            Host { name, address: Ipv4Addr::UNSPECIFIED, public: None, site: None, is_store: false, ssh },
            machine,
        ));
    }

    session.screen.print_plan("none: these hosts have left theirs", &describe(&hosts));
    session.ask(consent, false)?;
    Ok(if apply(session, &hosts).await.is_empty() { Exit::Success } else { Exit::Failure })
}

/// Returns the lines of the plan.
pub(super) fn describe(hosts: &[(Host, InspectedHost)]) -> String {
    if hosts.is_empty() {
        return String::new();
    }

    let names: Vec<&str> = hosts.iter().map(|(host, _)| host.name.as_str()).collect();
    let mut text = format!(
        "  {}: uninstall Weft, and permanently delete its settings, its keys, and the store's data and \
         backups\n  \
         keep the containers, their volumes, and the files that they mount\n",
        names.join(", ")
    );
    if hosts.iter().any(|(_, machine)| machine.facts.is_entry_host) {
        text += "  but remove the containers of `cli ingress`, with their certificates and keys\n";
    }
    text
}

/// Purges the hosts, and returns those on which that has failed.
pub(super) async fn apply<R: Remote>(session: &Session<'_, R>, hosts: &[(Host, InspectedHost)]) -> Vec<Host> {
    let purges = hosts.iter().map(|(_, machine)| session.remote.request(machine, requests::Purge));

    let mut failed = Vec::new();
    for ((host, _), result) in hosts.iter().zip(join_all(purges).await) {
        match result {
            Ok(failures) => {
                session.report(host, &failures);
                session.screen.step(&format!("{}: Weft is uninstalled", host.name));
            }
            Err(error) => {
                session.screen.step(&format!("{}: {}", host.name, with_causes(&error)));
                failed.push(host.clone());
            }
        }
    }
    failed
}
