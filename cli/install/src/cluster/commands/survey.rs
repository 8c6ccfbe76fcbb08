//! The discovery phase of a `cli cluster` command: logs in to the hosts, inspects them, and reads the roster
//! (the authoritative list of hosts) from the store. It starts with the hosts on the command line and in the
//! inventory (`weft.hosts`), and discovers the others from there. It changes nothing.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow, bail};
use cli_common::{
    hosts::{self, Host, Roster},
    output::with_causes,
};
use cli_protocol::cluster::{files, requests, store_wire::StoreState};
use cli_ssh::finding::Finding;
use futures_util::future::join_all;

use crate::cluster::{
    planning::{
        checks,
        clients::exposures,
        cluster_checks,
        credentials::{Credentials, TrustedCas},
        encryption,
        inspected::InspectedHost,
        journal::Journal,
        layout::{DesiredChange, Layout, Status},
        network, ports,
        recognize::{Machine, Survey, has_host_address, leads_to},
        releases, sites,
        target::Target,
    },
    probes,
    remote::Remote,
    session::{Refusal, Session},
};

/// How long running members get to elect a leader, in seconds.
const ELECTION_TIMEOUT_S: u64 = 4;

/// Surveys the cluster, computes its new layout, and checks the hosts against that.
pub(crate) async fn inspect<R: Remote>(
    session: &Session<'_, R>,
    desired: DesiredChange<'_>,
) -> Result<Layout> {
    let survey = Box::pin(survey(session, desired.stops_store)).await?;
    let mut layout =
        Layout::new(survey, desired, &session.seed).map_err(|why| Refusal::Usage(why.to_string()))?;
    if desired.may_add && layout.status != Status::Stopped {
        encryption::record_choice(&mut layout, desired.network);
    }
    Box::pin(check(session, layout, desired)).await
}

/// Checks the hosts against a layout, and adds the findings to it.
pub(super) async fn check<R: Remote>(
    session: &Session<'_, R>,
    mut layout: Layout,
    desired: DesiredChange<'_>,
) -> Result<Layout> {
    // Removing the last host leaves none in the new layout.
    let hosts =
        if layout.roster.hosts.is_empty() { layout.survey.listed.clone() } else { layout.inventory() };
    session.hosts.replace(hosts);
    exposures::record_in_roster(&mut layout);

    layout.findings.extend(releases::unsupported(&layout));
    let findings = cluster_checks::identities(&layout);
    layout.findings.extend(findings);
    layout.findings.extend(cluster_checks::other_cluster(&layout.survey));
    layout.findings.extend(sites::check(&layout, desired.network));
    if !desired.stops_store && Journal::find(&layout.survey).is_some() {
        let text = "a restore is not finished: run `cli cluster restore FILE` again";
        layout.findings.push(Finding::problem("store", "all hosts", text));
    }
    if session.has_problems(&mut layout.findings) {
        return Ok(layout);
    }
    let options = desired.network.map(|requested| encryption::implied_options(&layout, requested));
    network::plan(&mut layout, options.as_ref());
    if desired.may_add {
        let findings = encryption::check(&layout);
        layout.findings.extend(findings);
    }
    let may_open = desired.may_add && desired.open_ports.unwrap_or(layout.roster.choices.opens_ports);
    let mut probes = probes::test_ports(session.remote, &layout.machines()).await?;
    for Target { host, machine, .. } in &mut layout.targets {
        let is_blocked = |probes: &ports::ProbeResult| probes.is_blocked_at(host);
        machine.firewall_to_open =
            machine.facts.firewall.filter(|_| may_open && probes.iter().any(is_blocked));
        probes.retain(|probes| machine.firewall_to_open.is_none() || !is_blocked(probes));
    }
    layout.path_mtu = ports::path_mtu(&probes);
    let findings = [checks::hosts(&layout.machines()), ports::findings(&layout.machines(), &probes)].concat();
    layout.findings.extend(findings);
    Ok(layout)
}

/// Logs in to the hosts and reads the store, without any checks. Refuses if no host is known, or `weft.hosts`
/// belongs to another cluster. With `uses_journal`, the roster comes from the journal of an interrupted
/// restore, because the store may hold the backup's roster.
pub(crate) async fn survey<R: Remote>(session: &Session<'_, R>, uses_journal: bool) -> Result<Survey> {
    session.screen.begin_checks();
    let named = &session.args.hosts;
    let mut listed = session.read_inventory()?;
    if listed.is_empty() && named.is_empty() {
        bail!(Refusal::Usage(format!(
            "no hosts: name them, as in `cli cluster up root@192.168.31.63 root@192.168.31.65`. The \
             inventory {} is missing or empty. For an existing cluster, run `cli cluster use`",
            session.inventory.path.display()
        )));
    }
    // Use one destination for each host: a second login would wait for the first one's lock.
    let mut destination = |name: &String| match listed.iter_mut().find(|host| leads_to(name, host)) {
        Some(host) if host.is_called(name) => host.ssh.clone(),
        Some(host) => {
            host.ssh.clone_from(name);
            name.clone()
        }
        None => name.clone(),
    };
    let named: Vec<String> = named.iter().map(&mut destination).collect();
    let mut survey = Survey { listed, named, ..Survey::default() };
    let first = survey.listed.iter().map(|host| host.ssh.clone()).chain(survey.named.clone()).collect();
    log_in(session.remote, &mut survey, first).await;
    loop {
        if !survey.has_quorum() {
            read_store(session.remote, &mut survey).await?;
        }
        if uses_journal && let Some(roster) = Journal::roster(&survey) {
            survey.roster = Some(roster);
        }
        let destinations = unvisited(&survey);
        if destinations.is_empty() {
            if session.fingerprints().is_other_cluster(&survey.keys()) {
                bail!(other_cluster(session, &survey));
            }
            if survey.machines.iter().any(|machine| machine.is_named) {
                find_nat(session.remote, &mut survey).await?;
            }
            return Ok(survey);
        }
        log_in(session.remote, &mut survey, destinations).await;
    }
}

/// Probes how the new machines and the cluster's hosts reach each other.
async fn find_nat(remote: &impl Remote, survey: &mut Survey) -> Result<()> {
    let roster = survey.current_roster();
    let matches = survey.recognize(&roster);
    let mut machines = Vec::new();
    for (machine, matched) in survey.machines.iter_mut().zip(matches) {
        let inspected = &mut machine.inspected;
        let line =
            survey.listed.iter().find(|line| line.ssh == inspected.ssh && has_host_address(inspected, line));
        let recorded = matched.host.and_then(|id| roster.entry(id)).map(|entry| &entry.host);
        if machine.is_named || recorded.is_some() {
            machines.push((inspected, recorded.or(line)));
        }
    }
    let (mut machines, recorded): (Vec<_>, Vec<_>) = machines.into_iter().unzip();
    probes::find_nat(remote, &mut machines).await?;
    probes::find_sites(remote, &mut machines, &recorded).await
}

fn other_cluster<R>(session: &Session<'_, R>, survey: &Survey) -> Refusal {
    let ours = survey.machines.iter().filter(|machine| machine.belongs_to_cluster);
    let names: Vec<&str> = ours.map(|machine| machine.inspected.facts.name.as_str()).collect();
    Refusal::OtherCluster(format!(
        ": {} was written for a different cluster from the one on {}: neither the CA nor any member \
         matches. Delete the file, and run `cli cluster up HOST` with a host of the intended cluster to \
         recreate it.",
        session.inventory.path.display(),
        names.join(", ")
    ))
}

/// Inspects the `wanted` SSH destinations, and adds the machines and login failures to `survey`.
async fn log_in(remote: &impl Remote, survey: &mut Survey, wanted: Vec<String>) {
    let mut destinations: Vec<String> = Vec::new();
    for destination in wanted {
        if !destinations.contains(&destination) {
            destinations.push(destination);
        }
    }
    let mut reached = Vec::new();
    for (inspected, destination) in remote.inspect(&destinations).await.into_iter().zip(destinations) {
        match inspected {
            Ok(inspected) => reached.push(inspected),
            Err(why) => drop(survey.failures.insert(destination, why.to_string())),
        }
    }
    let mut all: Vec<InspectedHost> = survey.machines.drain(..).map(|machine| machine.inspected).collect();
    all.extend(reached);
    if survey.store.is_none() {
        survey.trusted = elect_trusted_cas(&all, &survey.listed, &survey.named);
    }
    let machine = |inspected: InspectedHost| Machine {
        credentials: Credentials::new(&inspected, &survey.trusted),
        is_named: survey.named.contains(&inspected.ssh),
        belongs_to_cluster: survey.trusted.covers(&inspected),
        inspected,
    };
    survey.machines = all.into_iter().map(machine).collect();
}

/// Determines the cluster's CAs by a vote among the inventory's hosts, or else among the hosts on the command
/// line. A vote is needed because some hosts may have joined another cluster.
fn elect_trusted_cas(machines: &[InspectedHost], listed: &[Host], named: &[String]) -> TrustedCas {
    let is_managed =
        |machine: &&InspectedHost| machine.file(files::HOSTS).is_some() && machine.file(files::CA).is_some();
    let is_new = |machine: &&InspectedHost| {
        named.contains(&machine.ssh) && !listed.iter().any(|host| host.ssh == machine.ssh)
    };
    let (new, old): (Vec<&InspectedHost>, Vec<&InspectedHost>) =
        machines.iter().filter(is_managed).partition(is_new);
    let voters = if old.is_empty() { new } else { old };
    let mut candidates: BTreeMap<&str, usize> = BTreeMap::new();
    for (index, pem) in voters.iter().filter_map(|machine| machine.file(files::CA)).enumerate() {
        candidates.entry(pem).or_insert(index);
    }
    let ranked = candidates.into_iter().map(|(pem, index)| {
        let trusted = TrustedCas::new(pem);
        let votes = voters.iter().filter(|machine| trusted.covers(machine)).count();
        // Prefer a file with two CAs: it comes from an interrupted CA rotation.
        ((votes, trusted.count(), std::cmp::Reverse(index)), trusted)
    });
    ranked.max_by_key(|(rank, _)| *rank).map_or_default(|(_, trusted)| trusted)
}

/// Reads the store through each of these hosts. Returns the best response (quorum first, then highest
/// revision), or the reason why there is none.
async fn query_store(remote: &impl Remote, through: &[&Machine]) -> Result<StoreState, Option<String>> {
    let is_running = through.iter().any(|machine| machine.inspected.runs("store"));
    let deadline = remote.elapsed_s() + ELECTION_TIMEOUT_S;
    loop {
        let query = async |machine: &Machine| {
            remote.request(&machine.inspected, requests::ReadStore { endpoints: machine.endpoints() }).await
        };
        let mut answers = Vec::new();
        let mut failure = None;
        for answer in join_all(through.iter().map(|machine| query(machine))).await {
            match answer {
                Ok(state) => answers.push(state),
                Err(error) => failure = Some(with_causes(&error)),
            }
        }
        let best = answers.into_iter().max_by_key(|state| (state.has_quorum, state.revision));
        if !is_running
            || best.as_ref().is_some_and(|state| state.has_quorum)
            || remote.elapsed_s() >= deadline
        {
            return best.ok_or(failure);
        }
        remote.pause().await;
    }
}

async fn read_store(remote: &impl Remote, survey: &mut Survey) -> Result<()> {
    let admins = survey.machines.iter().filter(|machine| machine.credentials.has("admin"));
    // A host that is to be added may be in another cluster with the same CA.
    let (new, old): (Vec<&Machine>, Vec<&Machine>) = admins.partition(|machine| survey.is_new(machine));
    let answer = match query_store(remote, &old).await {
        Ok(state) if state.has_quorum => Ok(state),
        // The other members may have a quorum at new addresses, which this member has not learned.
        Ok(state) => {
            let is_known = |id| state.members.iter().any(|member| member.id == id);
            let is_same_store = |other: &StoreState| other.members.iter().any(|member| is_known(member.id));
            let other = query_store(remote, &new).await.ok();
            Ok(other.filter(|other| other.has_quorum && is_same_store(other)).unwrap_or(state))
        }
        Err(failure) => query_store(remote, &new).await.map_err(|other| failure.or(other)),
    };
    let best = answer.clone().ok();
    let failure = answer.err().flatten();
    let json = best.as_ref().and_then(|state| state.roster.as_deref());
    survey.roster = json.map(Roster::parse).transpose().map_err(|why| {
        anyhow!(
            "the store's list of hosts cannot be read: {why}. After `cli kv del {}` on a host, `cli \
             cluster up` recreates it",
            hosts::KEY
        )
    })?;
    survey.store_failure = failure;
    survey.store = best;
    Ok(())
}

/// Returns the SSH destinations of the cluster's hosts that have not been tried yet. If the store has no
/// quorum, this includes the store hosts in each host's own copy of the host list.
fn unvisited(survey: &Survey) -> Vec<String> {
    let is_tried = |destination: &String| {
        survey.failures.contains_key(destination)
            || survey.machines.iter().any(|machine| machine.inspected.ssh == *destination)
    };
    let roster = survey.current_roster();
    let entries = roster.hosts.iter().chain(roster.leaving.iter().map(|leaver| &leaver.entry));
    let unseen =
        entries.filter(|entry| !survey.machines.iter().any(|machine| machine.credentials.belong_to(entry)));
    let mut wanted: Vec<Host> = unseen.map(|entry| entry.host.clone()).collect();
    if !survey.has_quorum() {
        wanted.extend(survey.host_lists().into_iter().flatten().filter(|host| host.is_store));
    }
    let mut hosts: Vec<Host> = Vec::new();
    for host in wanted {
        let is_reached = survey.machines.iter().any(|machine| has_host_address(&machine.inspected, &host));
        if !is_reached
            && !is_tried(&host.ssh)
            && !hosts.iter().any(|other| other.reached_at() == host.reached_at())
        {
            hosts.push(host);
        }
    }
    hosts.into_iter().map(|host| host.ssh).collect()
}
