//! Plans `cli cluster adopt`. These modules perform no I/O.
//!
//! An adoption first *switches* each running daemon to its packaged unit, with a certificate that identifies
//! its host. The hosts then look like those of an interrupted `cli cluster up`, which inspects them again and
//! does the rest.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`identify`] | Matches the machines to the store's members and leases |
//! | [`obstacles`] | Finds what the adoption would break or lose |
//! | [`settings`] | Computes the environment files of the packaged units |
//! | [`steps`] | Lists the steps |
//! | [`describe`] | Formats the steps |
//! | [`record`] | Keeps what later commands must know about the earlier certificates |
//! | [`ca_keys`] | Decides which copies of the CA's key are deleted |
//! | [`way_back`] | Plans the return to the old units |

pub(crate) mod ca_keys;
mod describe;
mod identify;
mod obstacles;
pub(crate) mod record;
mod settings;
mod steps;
#[cfg(test)]
mod tests;
pub(crate) mod way_back;

use std::net::IpAddr;

use cli_common::hosts::{self, Entry, Host, Roster};
use cli_protocol::cluster::{
    adoption::{Daemon, ExistingStore, Installation, Record},
    files,
    wire::Service,
};
use cli_ssh::finding::Finding;
use overlay_api::wire::env::{Previous, SubnetFile};
use overlay_types::Family;
use pki::identity::HostId;

pub(crate) use self::{describe::describe, obstacles::unsupported_releases, steps::Step};
use super::{
    checks,
    credentials::{Credentials, TrustedCas},
    inspected::InspectedHost,
    layout::{Layout, Status},
    recognize::Survey,
    target::Target,
};

/// A machine that was reached, with its running daemons.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub(crate) machine: InspectedHost,
    pub(crate) installation: Installation,
}

impl Candidate {
    fn name(&self) -> &str {
        &self.machine.facts.name
    }

    /// Returns whether `cli cluster` manages the host already.
    fn is_managed(&self) -> bool {
        self.machine.file(files::HOSTS).is_some()
    }

    fn has_address(&self, address: IpAddr) -> bool {
        self.machine.facts.addresses.iter().any(|own| own.ip == address)
    }

    fn daemon(&self, service: Service) -> Option<&Daemon> {
        self.installation.daemon(service)
    }
}

/// A daemon that must be switched.
#[derive(Debug, Clone)]
pub(crate) struct PlannedSwitch {
    pub(crate) daemon: Daemon,
    /// The new contents of the packaged unit's environment file.
    pub(crate) settings: String,
    /// The names of the certificates that the host gets with this switch.
    pub(crate) certificates: Vec<&'static str>,
}

/// A host that `cli cluster` does not manage yet.
#[derive(Debug, Clone)]
pub(crate) struct AdoptedHost {
    pub(crate) id: HostId,
    pub(crate) candidate: Candidate,
    pub(crate) switches: Vec<PlannedSwitch>,
    pub(crate) record: Record,
}

impl AdoptedHost {
    pub(crate) fn switch(&self, service: Service) -> Option<&PlannedSwitch> {
        self.switches.iter().find(|switch| switch.daemon.service == service)
    }
}

/// The first part of an adoption.
#[derive(Debug, Clone)]
pub(crate) struct Adoption {
    pub(crate) hosts: Vec<AdoptedHost>,
}

impl Adoption {
    /// Returns whether a finding of the ordinary preflight checks may only mean that a host is not adopted
    /// yet. The checks run again after the switches.
    pub(crate) fn resolves(&self, finding: &Finding) -> bool {
        let mut candidates = self.hosts.iter().map(|host| &host.candidate);
        let Some(candidate) = candidates.find(|candidate| candidate.name() == finding.host) else {
            return false;
        };
        match finding.check {
            // `Self::conflicts` replaces this check.
            "taken" => true,
            // A member of the store keeps its data, but one of etcd gets a new directory.
            "space" => candidate.daemon(Service::Store).is_some_and(|member| !member.is_foreign),
            "docker" if finding.is_problem && candidate.installation.docker_subnet_files.is_empty() => false,
            "docker" | "names" | "address" => candidate.daemon(Service::Overlayd).is_some(),
            _ => false,
        }
    }

    /// Reports the services and ports that would still be in the way once the daemons are switched.
    pub(crate) fn conflicts(&self, layout: &Layout) -> Vec<Finding> {
        let of_host = |host: &AdoptedHost| {
            let ports =
                layout.target(host.id).map_or_default(|target| target.machine.tunnel_ports.ports.clone());
            obstacles::of_other_programs(&host.candidate, &ports)
        };
        self.hosts.iter().flat_map(of_host).collect()
    }

    /// Returns whether a finding only warns that a host lacks a container runtime, although the operator has
    /// kept it outside the overlay.
    pub(crate) fn is_about_unused_runtime(&self, finding: &Finding) -> bool {
        let mut candidates = self.hosts.iter().map(|host| &host.candidate);
        let is_unused = |host: &Candidate| {
            host.daemon(Service::Overlayd).is_none() && host.machine.facts.docker.is_none()
        };
        finding.check == "docker"
            && !finding.is_problem
            && candidates.any(|host| host.name() == finding.host && is_unused(host))
    }
}

/// Returns the store prefix of each overlay daemon's network.
fn prefixes(candidates: &[Candidate]) -> impl Iterator<Item = (&Candidate, &str)> {
    candidates.iter().filter_map(|candidate| {
        let prefix = candidate.daemon(Service::Overlayd)?.flag("etcd-prefix").filter(|text| !text.is_empty());
        Some((candidate, prefix.unwrap_or(hosts::NETWORK_PREFIX).trim_end_matches('/')))
    })
}

/// Returns the store prefix of the cluster's network.
pub(crate) fn prefix(candidates: &[Candidate]) -> &str {
    prefixes(candidates).next().map_or(hosts::NETWORK_PREFIX, |(_, prefix)| prefix)
}

/// Returns a problem that `--ignore` cannot override, because the adoption would lose or break something.
fn obstacle(host: &str, text: impl Into<String>) -> Finding {
    Finding::fatal("taken", host, text)
}

/// Returns the obstacles that the hosts have reported themselves. The store cannot be read without a member.
pub(crate) fn reported_obstacles(candidates: &[Candidate]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for candidate in candidates.iter().filter(|candidate| !candidate.is_managed()) {
        findings.extend(candidate.installation.obstacles.iter().map(|text| obstacle(candidate.name(), text)));
    }

    if findings.is_empty() && candidates.iter().all(|candidate| candidate.daemon(Service::Store).is_none()) {
        let text = "no store member listens on port 2380 of these hosts: start the members, and name all \
            hosts of the cluster. `cli cluster up` creates a new cluster";
        findings.push(obstacle("all hosts", text));
    }
    findings.extend(obstacles::of_mixture(candidates));
    findings
}

/// Returns the switches, and the layout of the cluster. The ids of the hosts derive from `seed`.
///
/// # Errors
/// Returns the obstacles.
pub(crate) fn plan(
    mut survey: Survey,
    candidates: &[Candidate],
    store: &ExistingStore,
    seed: &[u8],
) -> Result<(Adoption, Layout), Vec<Finding>> {
    let ca = obstacles::common_ca(candidates).map_err(|finding| vec![finding])?;
    survey.trusted = TrustedCas::new(ca);
    survey.roster = identify::stored_roster(store).map_err(|finding| vec![finding])?;
    let mut roster = survey.roster.clone().unwrap_or_default();

    let mut findings = obstacles::of_store(store);
    if prefix(candidates) != hosts::NETWORK_PREFIX {
        roster.choices.network_prefix = Some(prefix(candidates).to_owned());
        findings.extend(roster.check().err().map(|why| obstacle("all hosts", why.to_string())));
    }
    let mut identified = Vec::new();
    for candidate in candidates {
        let credentials = Credentials::new(&candidate.machine, &survey.trusted);
        match enter(&mut roster, candidate, &credentials, store, seed) {
            Ok(entry) => identified.push((entry, candidate, credentials)),
            Err(text) => findings.push(obstacle(candidate.name(), text)),
        }
    }
    if findings.is_empty() {
        findings.extend(identify::unnamed_members(&roster, store));
    }
    for (entry, candidate, credentials) in
        identified.iter().filter(|(_, candidate, _)| !candidate.is_managed())
    {
        let texts = obstacles::of_host(&entry.host, candidate, credentials, store);
        findings.extend(texts.into_iter().map(|text| obstacle(candidate.name(), text)));
    }
    if !findings.is_empty() {
        return Err(findings);
    }

    // Without this choice, `cli cluster up` would add members to a store that has fewer than three.
    let all = roster.list();
    let members = all.iter().filter(|host| host.is_store).count();
    if survey.roster.is_none() && members < hosts::default_store_count(&all) {
        roster.choices.members = Some(members);
    }

    let mut adoption = Adoption { hosts: Vec::new() };
    let mut targets = Vec::new();
    for (entry, candidate, credentials) in identified {
        if !candidate.is_managed() {
            let switches = switches(&entry, candidate, &credentials, &all, store);
            let mut record = record::of_host(&entry.host, candidate, candidates);
            if candidate.daemon(Service::Overlayd).is_some_and(|daemon| daemon.is_foreign) {
                record.flannel_config.clone_from(&store.state.network);
            }
            adoption.hosts.push(AdoptedHost { id: entry.id, candidate: candidate.clone(), switches, record });
        }
        targets.push(Target::new(&entry, candidate.machine.clone(), credentials));
    }

    // The ordinary preflight checks report a read-only directory.
    let is_packaged =
        |machine: &InspectedHost| machine.needs_binaries() && machine.facts.weft.package.is_some();
    let installed = adoption.hosts.iter().filter(|host| is_packaged(&host.candidate.machine));
    let installed =
        installed.filter_map(|host| Some((&roster.entry(host.id)?.host, &host.candidate.machine)));
    let mut findings = checks::replaceable(&installed.collect::<Vec<_>>());
    findings.extend(obstacles::of_releases(candidates));
    findings.extend(identify::unnamed_leases(&roster, candidates, store));
    findings.extend(adoption.warnings());

    let layout = Layout {
        survey,
        status: Status::Working,
        store: store.state.clone(),
        roster,
        targets,
        departures: Vec::new(),
        other_members: Vec::new(),
        departing: None,
        findings,
        path_mtu: None,
        change: None,
    };
    Ok((adoption, layout))
}

/// Returns the candidate's entry in the roster, and adds it if necessary.
fn enter(
    roster: &mut Roster,
    candidate: &Candidate,
    credentials: &Credentials,
    store: &ExistingStore,
    seed: &[u8],
) -> Result<Entry, String> {
    if candidate.is_managed() {
        let entry = roster.hosts.iter().find(|entry| credentials.belong_to(entry));
        return entry.cloned().ok_or_else(|| "`cli cluster` manages it in another cluster".to_owned());
    }

    let host = identify::host(candidate, store)?;
    // The roster may be left from an adoption that was interrupted or undone.
    roster.hosts.retain(|entry| entry.host.reached_at() != host.reached_at());

    let mut entry = Entry::new(host, seed);
    if let Some(id) = credentials.id().filter(|id| roster.entry(*id).is_none()) {
        entry.id = id;
    }
    roster.hosts.push(entry.clone());
    Ok(entry)
}

/// Returns the switches that a host still needs, with the store's first.
fn switches(
    Entry { id, host, .. }: &Entry,
    candidate: &Candidate,
    credentials: &Credentials,
    all: &[Host],
    store: &ExistingStore,
) -> Vec<PlannedSwitch> {
    let mut planned = Vec::new();
    for service in [Service::Store, Service::Overlayd] {
        let Some(daemon) = candidate.daemon(service) else { continue };
        let mut certificates = match service {
            Service::Store if candidate.daemon(Service::Overlayd).is_none() => files::CERTIFICATES.to_vec(),
            Service::Store => vec!["server", "admin"],
            Service::Overlayd => vec!["overlay"],
        };
        certificates.retain(|name| !credentials.identifies(name, *id));

        let settings = match service {
            Service::Store => settings::of_member(host, candidate, daemon, &store.state),
            Service::Overlayd => settings::of_overlayd(host, candidate, daemon, all, store),
        };
        let is_done = daemon.own_unit.is_none()
            && certificates.is_empty()
            && candidate.machine.file(files::env_file(service)) == Some(&settings);
        if !is_done {
            planned.push(PlannedSwitch { daemon: daemon.clone(), settings, certificates });
        }
    }
    planned
}

/// Returns the host's `subnet.env` in overlayd's own form. `mk-docker-opts.sh` may have replaced that with
/// Docker's options.
fn subnet_env_after_switch(machine: &InspectedHost) -> String {
    let text = machine.facts.weft.file(files::SUBNET_ENV);
    let has_own_form = SubnetFile::parse(text).subnet(Family::V4).value.is_some();
    let Some(subnet) = Previous::parse(text).subnet.filter(|_| !has_own_form) else { return text.to_owned() };

    let option = |name: &str| text.split([' ', '"', '\n']).find_map(|word| word.strip_prefix(name));
    let mut lines = vec![format!("FLANNEL_SUBNET={}/{}\n", subnet.first_host(), subnet.len())];
    lines.extend(option("--fixed-cidr-v6=").map(|subnet| format!("FLANNEL_IPV6_SUBNET={subnet}\n")));
    lines.extend(option("--mtu=").map(|mtu| format!("FLANNEL_MTU={mtu}\n")));
    lines.concat()
}
