//! The part of `cli cluster up` that handles hosts whose IP addresses have changed. Each host keeps its keys,
//! its store member and its subnet.
//!
//! 1. If the store has no quorum, [`reconnect_members`] tells the members each other's addresses.
//! 2. [`move_hosts`] records the addresses in the store. It updates the roster (the list of hosts) last,
//!    so rerunning an interrupted command repeats the steps.
//! 3. The rest of `up` updates the other hosts, and removes the setting of the first step.

use std::fmt::Write as _;

use anyhow::{Context as _, Result, ensure};
use cli_common::{
    hosts::{Host, Roster},
    output::with_causes,
};
use cli_protocol::cluster::{files, requests, store_wire::StoreChange, wire::Service};
use cli_ssh::finding::Finding;

use super::clients;
use crate::cluster::{
    apply::cluster::Cluster,
    args::ConsentArgs,
    authority::Authority,
    planning::{
        change::NetworkOptions,
        encryption,
        journal::Journal,
        layout::{Layout, Status},
        maintenance::overlayd_metrics_port,
        moves,
        moves::Move,
        recognize::has_host_address,
        step::{Certificates, OverlaySettings},
        target::{Hosts, PerHost, Target},
        tunnel,
    },
    remote::Remote,
    session::{Refusal, Session},
};

/// The number of other hosts that probe an old address.
const PROBING_HOSTS: usize = 2;
const UNFINISHED: &str =
    "the change of addresses is not finished. Run the same command again when this is fixed";

/// How `up` continues.
pub(super) enum Next {
    /// Nothing was changed, so the layout is still valid.
    Plan,
    InspectAgain,
}

/// Runs the first or the second step, depending on the state of the store.
pub(super) async fn run<R: Remote>(
    session: &Session<'_, R>,
    layout: &mut Layout,
    network: Option<&NetworkOptions>,
    consent: &ConsentArgs,
) -> Result<Next> {
    if layout.findings.iter().any(|finding| finding.is_fatal) || Journal::find(&layout.survey).is_some() {
        return Ok(Next::Plan);
    }
    let is_stopped = layout.status == Status::Stopped;
    let mut hosts = match layout.status {
        Status::Missing => return Ok(Next::Plan),
        Status::Stopped => moves::members(layout),
        Status::Working => moves::moved_hosts(layout),
    };
    if !session.args.ignores("address") {
        keep_working_public_addresses(session.remote, layout, &mut hosts).await?;
    }
    if !hosts.iter().any(|host| host.has_new_address() || moves::has_extra_peer_urls(&host.target.machine)) {
        if is_stopped {
            // A worker host can move only after the store has started, so it must not prevent that.
            layout.targets.retain(|target| {
                target.machine.has_data() || has_host_address(&target.machine, &target.host)
            });
            let is_target = |name: &String| layout.targets.iter().any(|target| target.host.name == *name);
            layout.findings.retain(|finding| finding.check != "address" || is_target(&finding.host));
        }
        return Ok(Next::Plan);
    }
    // A host that has another's old address can move in a later round, after the other one.
    if !is_stopped && hosts.iter().any(|host| host.conflict(layout).is_none()) {
        hosts.retain(|host| host.conflict(layout).is_none());
    }
    let mut blockers = check_addresses(session, layout, &hosts).await?;
    blockers.extend(encryption::check_moves(layout, &hosts, network));
    if is_stopped && blockers.is_empty() {
        blockers.extend(moves::check_reconnection(layout, &hosts));
        session.args.drop_ignored(&mut blockers);
    }
    if blockers.is_empty() {
        let findings = Box::pin(clients::check_moves(session, layout, &hosts)).await;
        if findings.iter().any(|finding| finding.is_problem) {
            blockers = findings;
        } else {
            session.screen.print_findings(&findings);
        }
    }
    if !blockers.is_empty() {
        layout.findings.retain(|finding| finding.check != "address");
        layout.findings.extend(blockers);
        return Ok(Next::Plan);
    }
    let authority = session.authorities.find(&layout.trusted().pem, consent.ca.as_deref());
    let authority = authority.map_err(|error| Refusal::Because(format!(": {}.", with_causes(&error))))?;
    session.confirm(consent, &describe(&hosts, is_stopped), false)?;
    admit_new_addresses(session.remote, layout, &hosts).await.context(UNFINISHED)?;
    if is_stopped {
        Box::pin(reconnect_members(session, layout, &authority, &hosts)).await.context(UNFINISHED)?;
    } else {
        Box::pin(move_hosts(session, layout, &authority, &hosts)).await.context(UNFINISHED)?;
    }
    Ok(Next::InspectAgain)
}

/// Cancels the move of a host whose recorded public address still answers. SSH may just take another way to
/// it.
async fn keep_working_public_addresses(
    remote: &impl Remote,
    layout: &mut Layout,
    hosts: &mut Vec<Move>,
) -> Result<()> {
    for host in hosts.iter_mut() {
        let is_only_public = host.old.public.is_some() && host.old.address == host.target.host.address;
        if !is_only_public || !host.has_new_address() {
            continue;
        }

        let [old, new] = host.addresses();
        if remote.reaches(&host.target.machine, old).await? || may_be_clone(remote, layout, host).await? {
            let text = format!(
                "it keeps its public address {old}, which still answers. To record {new}, add --ignore \
                 address"
            );
            layout.findings.push(Finding::warning("address", &host.old.name, text));
            host.target.host = host.old.clone();
        }
    }
    hosts.retain(|host| host.has_new_address() || layout.status == Status::Stopped);
    Ok(())
}

/// Checks that the operator has asked for a move, that the new addresses are free, and that no host is a
/// clone.
async fn check_addresses<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    hosts: &[Move],
) -> Result<Vec<Finding>> {
    let moved = || hosts.iter().filter(|host| host.has_new_address());
    let is_requested = moved().any(|host| layout.survey.named.contains(&host.target.machine.ssh));
    let mut findings: Vec<Finding> = moved().filter_map(|host| host.conflict(layout)).collect();
    if findings.is_empty() {
        for host in moved() {
            let is_declared_original =
                session.args.ignores("address") && layout.survey.named.contains(&host.target.machine.ssh);
            if !is_requested || !is_declared_original && may_be_clone(session.remote, layout, host).await? {
                findings.extend(host.unconfirmed());
            }
        }
    }
    Ok(findings)
}

/// Returns whether other hosts still reach the old address, where the original of a clone would run.
async fn may_be_clone(remote: &impl Remote, layout: &Layout, host: &Move) -> Result<bool> {
    let target = &host.target;
    let [old, _] = host.addresses();
    let has_old_address =
        |other: &Target| other.machine.facts.addresses.iter().any(|address| address.ip == old);
    if layout.targets.iter().any(|other| {
        has_old_address(other) && other.credentials.keys().is_disjoint(&target.credentials.keys())
    }) {
        return Ok(false);
    }
    let machines = layout
        .survey
        .machines
        .iter()
        .filter(|machine| machine.belongs_to_cluster)
        .map(|machine| &machine.inspected);
    // At another site, the address belongs to another machine.
    let is_elsewhere = |ssh: &String| {
        layout
            .targets
            .iter()
            .any(|other| other.machine.ssh == *ssh && host.old.address_for(&other.host).is_none())
    };
    for other in machines
        .filter(|other| other.ssh != target.machine.ssh && !is_elsewhere(&other.ssh))
        .take(PROBING_HOSTS)
    {
        if remote.reaches(other, old).await.with_context(|| other.facts.name.clone())? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn describe(hosts: &[Move], is_stopped: bool) -> String {
    let mut text = String::new();
    for host in hosts {
        let Host { name, is_store, .. } = &host.target.host;
        let [old, address] = host.addresses();
        if address != old {
            let member = if *is_store { "its store member, and " } else { "" };
            let _ = writeln!(
                text,
                "  {name}: address {address} in place of {old}, with new certificates. It keeps {member}its \
                 subnet unless the lease has expired"
            );
        }
    }
    text += if is_stopped {
        "  restart the store members with each other's current addresses"
    } else {
        "  start any store member that is stopped"
    };
    text + "\n  then plan the remaining work"
}

/// Opens the ports that `--open-ports` has opened for a host's old address for its new one too. The rest of
/// `up` removes the old rules.
async fn admit_new_addresses(remote: &impl Remote, layout: &Layout, hosts: &[Move]) -> Result<()> {
    let is_moved = |target: &&Target| hosts.iter().any(|host| host.target.machine.ssh == target.machine.ssh);
    let unmoved = layout.targets.iter().filter(|target| !is_moved(target));
    for target in unmoved.chain(hosts.iter().map(|host| &host.target)) {
        let facts = &target.machine.facts;
        let rules: Vec<_> = hosts.iter().flat_map(|host| host.firewall_rules(&facts.opened)).collect();
        if !rules.is_empty() {
            target.open_ports(remote, &rules).await.with_context(|| facts.name.clone())?;
        }
    }
    Ok(())
}

fn certificates(hosts: &[Move]) -> PerHost<Certificates> {
    let of_host = |host: &Move| Some((host.target.id, Certificates::named(host.certificates.clone())?));
    hosts.iter().filter_map(of_host).collect()
}

/// Restarts the members so that they find each other at their current addresses. They keep their data and
/// their ids, so no acknowledged write is lost.
async fn reconnect_members<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    authority: &Authority,
    members: &[Move],
) -> Result<()> {
    let remote = session.remote;
    let mut cluster = Cluster::new(session, layout);
    // The roster has the old addresses. Without it, the steps use those of the targets, and wait only for a
    // quorum.
    cluster.roster = Roster::default();
    cluster.targets = members.iter().map(|member| member.target.clone()).collect();
    cluster.issue_certificates(authority, &certificates(members)).await?;
    let urls = [(files::EXTRA_PEER_URLS, moves::extra_peer_urls(members))];
    let restart = async |target: &mut Target| {
        let member = members.iter().find(|member| member.target.id == target.id);
        let settings = member.and_then(Move::store_settings).context("its member has no settings")?;
        target.write(remote, files::STORE_ENV, 0o640, &files::with_variables(&settings, "", &urls)).await?;
        target.start_store(remote).await
    };
    cluster.for_each_target(|_| true, restart).await?;
    // If there is still no quorum, the next inspection reports that with the fix.
    session.screen.step(&cluster.wait_for_store().await.unwrap_or_else(|error| with_causes(&error)));
    Ok(())
}

/// Moves the hosts' certificates, members, subnet leases and settings to their new addresses.
async fn move_hosts<R: Remote>(
    session: &Session<'_, R>,
    layout: &Layout,
    authority: &Authority,
    hosts: &[Move],
) -> Result<()> {
    let remote = session.remote;
    let move_of = |id| hosts.iter().find(|host| host.target.id == id);
    let mut cluster = Cluster::new(session, layout);
    // The layout may include other changes, which the operator has not confirmed yet.
    cluster.roster = layout.survey.current_roster();
    cluster
        .targets
        .retain(|target| move_of(target.id).is_some() || has_host_address(&target.machine, &target.host));
    let mut stopped = Hosts::new();
    for target in &mut cluster.targets {
        if let Some(moved) = move_of(target.id) {
            target.clone_from(&moved.target);
        }
        if !target.machine.has_data() {
            cluster.without_member.insert(target.id);
        } else if target.host.is_store && !target.machine.runs("store") && move_of(target.id).is_none() {
            stopped.insert(target.id);
        }
    }
    cluster.issue_certificates(authority, &certificates(hosts)).await?;
    ensure!(cluster.unfinished.is_empty(), "not all hosts have their new certificates");
    for host in hosts {
        let must_start =
            move_host(&mut cluster, host).await.with_context(|| host.target.host.name.clone())?;
        if must_start {
            stopped.insert(host.target.id);
        }
    }
    session.screen.step(&cluster.start_members(&stopped).await?);
    let record = |roster: &mut Roster| {
        for entry in &mut roster.hosts {
            if let Some(Move { target, .. }) = move_of(entry.id) {
                entry.host.address = target.host.address;
                entry.host.public = target.host.public;
                entry.host.ssh.clone_from(&target.host.ssh);
            }
        }
    };
    let mut roster = cluster.roster.clone();
    record(&mut roster);
    let all = roster.list();
    let restart = async |target: &mut Target| {
        target.write_settings(remote, &all, &OverlaySettings::default()).await?;
        target.restart(remote, Service::Overlayd).await?;
        if let Some([_, new]) = move_of(target.id).map(Move::addresses) {
            session.screen.step(&format!("{} has the address {new}", target.host.name));
        }
        Ok(())
    };
    let has_network = layout.store.network.is_some();
    cluster.for_each_target(|target| has_network && move_of(target.id).is_some(), restart).await?;
    cluster.update_roster(record).await?;
    if hosts.iter().any(|host| overlayd_metrics_port(&host.target.machine).is_some()) {
        session
            .screen
            .print("Prometheus needs the new addresses. Afterwards, pass --metrics to print its settings.");
    }
    session.write_inventory(&Layout { roster, ..layout.clone() }.inventory())
}

/// Replaces a host's old address in its member, its leases and its own settings. Returns whether its member
/// must be started.
async fn move_host<R: Remote>(cluster: &mut Cluster<'_, R>, host: &Move) -> Result<bool> {
    let remote = cluster.remote;
    let [old, new] = [&host.old, &host.target.host].map(Host::reached_at);
    let store = cluster.read_store().await?;
    // After an interruption, the member may no longer have the old address.
    let by_name = || {
        store
            .members
            .iter()
            .find(|member| host.target.host.is_store && Some(member.name.as_str()) == host.member_name())
    };
    let member = store.member_at(&files::peer_url(old)).or_else(by_name);
    let mut urls = member.into_iter().flat_map(|member| &member.peer_urls);
    if let Some(from) = urls.find(|url| files::address_of_peer(url).is_some_and(|address| address != new)) {
        cluster
            .change_store(StoreChange::MoveMember { from: from.clone(), to: files::peer_url(new) })
            .await?;
    }

    if host.old.public != host.target.host.public {
        // overlayd cannot know that its public address is gone, and would take its lease back.
        host.target.request(remote, requests::StopOverlayd).await?;
    }
    if old != new {
        cluster.change_store(StoreChange::MoveLeases { from: old.into(), to: new.into() }).await?;
    }

    let target =
        cluster.targets.iter_mut().find(|target| target.id == host.target.id).context("it has failed")?;
    let must_start = target.machine.has_data()
        && member.is_some_and(|member| !member.is_serving || host.target.host.public.is_some());
    if let Some(settings) = host.store_settings() {
        target.write(remote, files::STORE_ENV, 0o640, &settings).await?;
    }
    if let Some(settings) = target.machine.file(files::OVERLAYD_ENV) {
        let settings = tunnel::with_address(settings, &host.old, &host.target.host);
        target.write(remote, files::OVERLAYD_ENV, 0o640, &settings).await?;
    }
    Ok(must_start)
}
