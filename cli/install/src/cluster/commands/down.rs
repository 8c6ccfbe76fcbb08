//! `cli cluster down`: tears down the cluster on all hosts. It does not need the store, so it can be rerun
//! after quorum is lost.

use std::fmt::Write as _;

use anyhow::{Result, bail};
use cli_common::{exit::Exit, hosts::Host, output::with_causes};
use cli_protocol::cluster::files;
use cli_ssh::finding::Finding;
use futures_util::future::join_all;

use super::{purge, survey};
use crate::cluster::{
    apply::cluster::format_host_count,
    args::ConsentArgs,
    planning::{
        cluster_checks,
        inspected::InspectedHost,
        layout::{DesiredChange, Layout, NOT_IN_CLUSTER},
        recognize::{Machine, has_host_address},
        releases,
        target::Target,
        teardown,
    },
    remote::Remote,
    session::{Refusal, Session},
};

pub(crate) async fn run<R: Remote>(
    session: &Session<'_, R>,
    consent: &ConsentArgs,
    should_purge: bool,
    lost_names: &[String],
) -> Result<Exit> {
    let desired = DesiredChange { stops_store: true, ..DesiredChange::default() };
    let layout = survey::inspect(session, desired).await?;
    let mut remaining: Vec<Host> = layout.inventory();
    remaining.retain(|host| !layout.is_reached(host));
    let (lost, mut remaining): (Vec<Host>, Vec<Host>) =
        remaining.into_iter().partition(|host| lost_names.iter().any(|name| host.is_called(name)));

    let mut found = findings(&layout, &remaining);
    found.retain(|finding| lost.iter().all(|host| host.name != finding.host));
    found.extend(check_lost(session.remote, &layout, &lost).await?);
    session.accept_findings(layout.survey.machines.len(), found)?;
    if layout.survey.machines.is_empty() && lost.is_empty() {
        bail!(Refusal::Problems);
    }

    let targets = targets(&layout);
    let mut to_purge = if should_purge { hosts_to_purge(&layout, &targets) } else { Vec::new() };
    if !targets.is_empty() || !to_purge.is_empty() || !lost.is_empty() {
        let plan =
            describe_plan(&targets, should_purge) + &purge::describe(&to_purge) + &describe_lost(&lost);
        session.confirm(consent, &plan, targets.iter().any(teardown::has_containers))?;
        // Save the host list in the local inventory, because the hosts are about to lose their copies.
        if !targets.is_empty() {
            session.write_inventory(&layout.inventory())?;
        }
    }

    // Stop the store hosts last, so that overlayd has a store for as long as it runs.
    for is_store in [false, true] {
        let group: Vec<&Target> = targets.iter().filter(|target| target.host.is_store == is_store).collect();
        let results = join_all(group.iter().map(|target| target.leave(session))).await;
        for (Target { host, machine, .. }, result) in group.into_iter().zip(results) {
            match result {
                Ok(()) => {
                    session.screen.step(&format!("{}: stopped, and its files are moved aside", host.name));
                }
                Err(error) => {
                    session.screen.step(&format!("{}: {}", host.name, with_causes(&error)));
                    if host.find_duplicate(&remaining).is_none() {
                        remaining.push(Host { ssh: machine.ssh.clone(), ..host.clone() });
                    }
                }
            }
        }
    }

    to_purge.retain(|(host, _)| host.find_duplicate(&remaining).is_none());
    remaining.extend(purge::apply(session, &to_purge).await);

    session.write_inventory(&remaining)?;
    if remaining.is_empty() {
        // Name the hosts, because a host that was removed earlier while unreachable may still be running.
        let names: Vec<&str> = targets.iter().map(|target| target.host.name.as_str()).collect();
        if !targets.is_empty() {
            session.screen.step(&format!("there is no cluster any more on {}", names.join(", ")));
        } else if !lost.is_empty() {
            session.screen.step("the cluster is forgotten");
        } else if to_purge.is_empty() {
            session.screen.step("nothing to do: none of these hosts is in the cluster any more");
        }
        return Ok(Exit::Success);
    }
    let names: Vec<&str> = remaining.iter().map(|host| host.name.as_str()).collect();
    session.screen.print(&format!(
        "The cluster may still run on {}: {}. Run the same command again when that is fixed. For hosts that \
         no longer exist, delete {}.",
        format_host_count(names.len()),
        names.join(", "),
        session.inventory.path.display()
    ));
    Ok(Exit::Failure)
}

/// Reports the hosts that the operator takes for lost, although another host reaches them.
async fn check_lost(remote: &impl Remote, layout: &Layout, lost: &[Host]) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    let Some(witness) = layout.targets.first() else { return Ok(findings) };
    for host in lost {
        if remote.reaches(&witness.machine, host.reached_at()).await? {
            findings.push(cluster_checks::still_reachable(host, &witness.host.name));
        }
    }
    Ok(findings)
}

fn describe_lost(lost: &[Host]) -> String {
    let mut text = String::new();
    for Host { name, .. } in lost {
        let _ =
            writeln!(text, "  {name}: forget it. Keep it off, because it would still run the old cluster");
    }
    text
}

/// Returns the findings that matter for `down`. These concern only logins and unsupported releases, because
/// no other problem prevents a teardown.
fn findings(layout: &Layout, unreachable: &[Host]) -> Vec<Finding> {
    let is_relevant = |finding: &&Finding| {
        finding.check == "login"
            && (finding.is_problem || unreachable.iter().any(|host| host.name == finding.host))
    };
    let text = "it would keep its services, keys and data. With --ignore login, only the other hosts are \
        torn down. If it is permanently lost, name it with --lost";
    let problems = unreachable.iter().map(|host| Finding::problem("login", &host.name, text));
    let other_cluster =
        cluster_checks::other_cluster(&layout.survey).map(|note| Finding { is_problem: true, ..note });
    let reworded = |finding: &Finding| {
        if finding.text == NOT_IN_CLUSTER {
            let text = "it is not among the cluster's hosts: do not name it. `down` tears down the whole \
                cluster, and `remove` removes one host";
            Finding::problem("login", &finding.host, text)
        } else {
            finding.clone()
        }
    };
    let logins = layout.findings.iter().filter(is_relevant).map(reworded).chain(problems);
    logins.chain(other_cluster).chain(releases::unsupported(layout)).collect()
}

/// Returns the machines that have files of this cluster, including those that were joining or leaving.
fn targets(layout: &Layout) -> Vec<Target> {
    let mut all: Vec<Target> = layout.targets.iter().chain(&layout.departures).cloned().collect();
    for entry in layout.roster.hosts.iter().filter(|entry| layout.target(entry.id).is_none()) {
        let is_joining = |machine: &&Machine| {
            machine.credentials.is_empty() && has_host_address(&machine.inspected, &entry.host)
        };
        let joining = layout.survey.machines.iter().find(is_joining);
        all.extend(
            joining.map(|machine| Target::new(entry, machine.inspected.clone(), machine.credentials.clone())),
        );
    }
    all.retain(|target| target.machine.file(files::HOSTS).is_some());
    all
}

/// Returns the targets, and the listed hosts that an interrupted run has already stopped.
fn hosts_to_purge(layout: &Layout, targets: &[Target]) -> Vec<(Host, InspectedHost)> {
    let mut hosts = Vec::new();
    for Target { host, machine, .. } in targets {
        hosts.push((Host { ssh: machine.ssh.clone(), ..host.clone() }, machine.clone()));
    }

    for Machine { inspected, .. } in &layout.survey.machines {
        let listed = layout.survey.listed.iter().find(|host| has_host_address(inspected, host));
        if let Some(host) = listed
            && !inspected.facts.weft.is_in_use()
        {
            hosts.push((host.clone(), inspected.clone()));
        }
    }
    hosts
}

fn describe_plan(targets: &[Target], should_purge: bool) -> String {
    if targets.is_empty() {
        return String::new();
    }

    let names: Vec<&str> = targets.iter().map(|target| target.host.name.as_str()).collect();
    let mut text =
        "  tear down the cluster: containers lose their network, and the store's keys become unavailable\n"
            .to_owned();
    let _ = writeln!(
        text,
        "  {}: stop the services, and move settings, certificates and data aside",
        names.join(", ")
    );
    for target in targets {
        text += &teardown::describe(&target.host.name, target, should_purge);
    }
    text
}
