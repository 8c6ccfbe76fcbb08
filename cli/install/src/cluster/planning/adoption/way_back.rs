//! Plans `cli cluster adopt --undo`: checks that the old units would still work, and lists the steps.

use std::{
    fmt::Write as _,
    net::{IpAddr, Ipv4Addr},
};

use cli_common::{hosts, section::plural};
use cli_protocol::cluster::{
    adoption::{
        Daemon, ExistingStore, Stage, WayBack,
        cutover::{Engine, Phase},
    },
    files,
    store_wire::{Enforcement, Member},
    wire::Service,
};
use cli_ssh::finding::Finding;
use pki::identity::CertificateIdentity;
use time::OffsetDateTime;

use super::{Candidate, identify, obstacle, obstacles, record};
use crate::cluster::planning::{credentials::TrustedCas, inspected};

/// A part of the return. The members come first, so that nothing has changed if etcd does not start.
#[derive(Debug)]
pub(crate) enum Step<'a> {
    /// Replaces all members with each host's former etcd, at this address.
    Cutover(Vec<(&'a Candidate, &'a Daemon, Ipv4Addr)>),
    /// Returns one service of one host.
    Restore(&'a Candidate, &'a WayBack),
    /// Deletes the keys and the files by which `cli cluster` knows the cluster.
    Forget,
}

impl Step<'_> {
    pub(crate) fn stops_containers(&self) -> bool {
        let Self::Restore(host, way_back) = self else { return false };
        let docker = host.machine.facts.docker.as_ref();
        way_back.restarts_docker && docker.is_some_and(|docker| !docker.containers.is_empty())
    }

    fn describe(&self) -> String {
        let (host, way_back) = match self {
            Self::Cutover(_) => {
                return "stop all members, convert the newest data, and start etcd. Reads and writes pause \
                    meanwhile. If etcd does not start, the store runs again"
                    .to_owned();
            }
            Self::Forget => {
                return "keep the store's keys, except for the list of hosts. `cli cluster` no longer manages \
                    the hosts"
                    .to_owned();
            }
            Self::Restore(host, way_back) => (host, way_back),
        };

        let service = way_back.service.name();
        let mut text = match &way_back.daemon {
            Some(daemon) => format!("{}: run {}.service with its old settings", host.name(), daemon.unit()),
            None if way_back.was_absent => format!("{}: stop {service}, and give up the subnet", host.name()),
            None => format!("{}: return {service} to its state before the adoption", host.name()),
        };
        if way_back.restarts_docker {
            text += ". Remove the network weft, and restart Docker";
        }
        if self.stops_containers() {
            text += ", which stops its containers";
        }
        text
    }
}

/// Formats the plan.
pub(crate) fn describe(steps: &[Step<'_>]) -> String {
    let mut text = String::new();
    for step in steps {
        let _ = writeln!(text, "  {}", step.describe());
    }
    text
}

impl Candidate {
    /// Returns the address of the host's member.
    fn member_address(&self, store: &ExistingStore) -> Option<Ipv4Addr> {
        let mut addresses = store.state.members.iter().filter_map(identify::address_of);
        addresses.find(|address| self.has_address((*address).into()))
    }

    /// Returns the way back of a service that has not returned yet.
    fn pending(&self, service: Service) -> Option<&WayBack> {
        self.installation.way_back(service).filter(|way_back| way_back.stage != Stage::Returned)
    }

    /// Returns the etcd that the host's member has replaced.
    fn replaced_etcd(&self) -> Option<&Daemon> {
        self.installation.cutover.as_ref().filter(|last| last.phase == Phase::Ended(Engine::Store))?;
        self.pending(Service::Store)?.daemon.as_ref().filter(|daemon| daemon.is_foreign)
    }
}

/// Returns whether any host has something to undo.
pub(crate) fn has_work(candidates: &[Candidate]) -> bool {
    candidates.iter().any(|host| host.is_managed() || !host.installation.ways_back.is_empty())
}

/// Returns the steps.
pub(crate) fn steps<'a>(candidates: &'a [Candidate], store: &ExistingStore) -> Vec<Step<'a>> {
    let etcd_of = |host: &'a Candidate| Some((host, host.replaced_etcd()?, host.member_address(store)?));
    let members: Vec<_> = candidates.iter().filter_map(etcd_of).collect();

    let mut steps = Vec::new();
    if !members.is_empty() {
        steps.push(Step::Cutover(members));
    }
    for service in [Service::Store, Service::Overlayd] {
        let hosts =
            candidates.iter().filter(|host| service != Service::Store || host.replaced_etcd().is_none());
        steps.extend(hosts.filter_map(|host| Some(Step::Restore(host, host.pending(service)?))));
    }
    steps.push(Step::Forget);
    steps
}

/// Returns the addresses in the leases of the hosts that have had no overlay daemon before the adoption.
pub(crate) fn abandoned_leases(candidates: &[Candidate], store: &ExistingStore) -> Vec<IpAddr> {
    let has_left = |host: &&Candidate| {
        host.installation.way_back(Service::Overlayd).is_some_and(|way_back| way_back.was_absent)
            && host.daemon(Service::Overlayd).is_none()
    };
    let holders = store.leases.iter().map(|(_, holder)| *holder);
    holders
        .filter(|holder| candidates.iter().filter(has_left).any(|host| host.has_address(*holder)))
        .collect()
}

/// Returns the reasons why the cluster cannot return.
pub(crate) fn check(candidates: &[Candidate], store: &ExistingStore) -> Vec<Finding> {
    let mut findings = obstacles::of_store(store);

    let roster = identify::stored_roster(store).ok().flatten().unwrap_or_default();
    let members = store.state.members.iter().filter_map(identify::address_of);
    let mut addresses: Vec<Ipv4Addr> =
        members.chain(roster.hosts.iter().map(|entry| entry.host.address)).collect();
    addresses.sort_unstable();
    addresses.dedup();
    for address in addresses {
        if !candidates.iter().any(|host| host.has_address(address.into())) {
            findings.push(obstacle(&address.to_string(), "it belongs to the cluster: name this host too"));
        }
    }

    let running = candidates.iter().filter_map(|host| host.daemon(Service::Store)?.authorities.first());
    let ca = running.max_by_key(|pem| hosts::keys_in(pem).len()).map_or("", String::as_str);
    let returns_to_etcd = candidates.iter().any(|host| host.replaced_etcd().is_some());
    for host in candidates {
        let texts = [of_host(host, store, returns_to_etcd), of_certificates(host, ca)].concat();
        findings.extend(texts.into_iter().map(|text| obstacle(host.name(), text)));
        if !returns_to_etcd {
            findings.extend(of_revoked_key(host, store));
        }
        findings.extend(of_network(host, store));
    }
    if returns_to_etcd {
        findings.extend(of_ended_revocations(store));
    }
    findings
}

fn pending_ways(host: &Candidate) -> impl Iterator<Item = &WayBack> {
    host.installation.ways_back.iter().filter(|way_back| way_back.stage != Stage::Returned)
}

fn of_host(host: &Candidate, store: &ExistingStore, returns_to_etcd: bool) -> Vec<String> {
    let installation = &host.installation;
    if host.is_managed() && installation.ways_back.is_empty() {
        return vec![
            "it was not adopted, and has no old units: remove it with `cli cluster remove`".to_owned(),
        ];
    }

    let mut texts = Vec::new();
    if installation.has_projects && host.is_managed() {
        texts.push("projects are deployed there: remove them with `cli undeploy`".to_owned());
    }
    let mut containers = host.machine.facts.docker.iter().flat_map(|docker| &docker.containers);
    if pending_ways(host).any(|way_back| way_back.restarts_docker)
        && let Some(container) = containers.find(|container| container.is_in_weft)
    {
        texts.push(format!("the container {} uses the network weft, which ends: remove it", container.name));
    }
    for way_back in pending_ways(host).filter(|way_back| !way_back.missing.is_empty()) {
        texts.push(format!("its old unit needs {}: put that back", way_back.missing.join(", ")));
    }

    let former = host.pending(Service::Store);
    let Some(address) = host.member_address(store) else {
        if former.is_some() {
            texts.push("its old unit has run a member: add one with `cli cluster up --store`".to_owned());
        }
        return texts;
    };
    let is_new = host.is_managed() && installation.way_back(Service::Store).is_none();
    if is_new || returns_to_etcd && host.replaced_etcd().is_none() {
        texts.push("it has had no member before: remove that with `cli cluster up --no-store`".to_owned());
    }
    let urls = former.and_then(|way_back| way_back.daemon.as_ref()?.flag("listen-peer-urls"));
    let listens = |urls: &str| {
        [files::peer_url(address).as_str(), "0.0.0.0", "[::]"].iter().any(|url| urls.contains(url))
    };
    if urls.is_some_and(|urls| !listens(urls)) {
        texts.push(format!("its old unit does not listen at {address}: give the host its former address"));
    }
    texts
}

/// Returns the certificates with which the host's old daemons would run. Release 0.8.0 has recorded only
/// those of all hosts together.
fn old_certificates(host: &Candidate) -> Vec<String> {
    let mut all = Vec::new();
    for way_back in pending_ways(host).filter(|way_back| !way_back.was_absent) {
        match &way_back.daemon {
            Some(daemon) => all.push(daemon.certificate.clone()),
            None => all.extend(record::read(&host.machine).certificates),
        }
    }
    all
}

/// Checks that the old daemons and the current ones, which trust `ca`, would accept each other.
fn of_certificates(host: &Candidate, ca: &str) -> Vec<String> {
    let trusted = TrustedCas::new(ca);
    let certificates = old_certificates(host);
    let daemons = pending_ways(host).filter_map(|way_back| way_back.daemon.as_ref());
    let authorities: Vec<&String> = daemons.flat_map(|daemon| &daemon.authorities).collect();

    let has_other_ca = certificates.iter().any(|pem| trusted.count() > 1 || !trusted.has_signed(pem))
        || authorities.iter().any(|pem| hosts::keys_in(pem) != hosts::keys_in(ca));
    if has_other_ca {
        return vec![
            "the cluster's CA has changed, so its old units would be locked out: give them the current CA, \
             and certificates from it"
                .to_owned(),
        ];
    }

    let now = OffsetDateTime::from_unix_timestamp(host.machine.facts.unix_ms / 1000);
    let now = now.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let all = certificates.iter().chain(authorities);
    let mut all = all.flat_map(|pem| inspected::certificates(pem, now));
    let expired = all.find(|certificate| certificate.days_left < 0);
    let text = expired.map(|certificate| {
        format!("a certificate of its old units has expired at {}: renew it", certificate.not_after)
    });
    text.into_iter().collect()
}

/// Checks that members which run Weft's binaries would not refuse the host's old daemons.
fn of_revoked_key(host: &Candidate, store: &ExistingStore) -> Option<Finding> {
    let is_revoked = |pem: &String| {
        let identity = CertificateIdentity::from_pem(pem.as_bytes());
        identity.is_ok_and(|identity| identity.revocations().any(|one| store.state.has_revoked(&one)))
    };
    if !old_certificates(host).iter().any(is_revoked) {
        return None;
    }
    let text = "the store has revoked the key of its old units: give them new keys and certificates";
    Some(obstacle(host.name(), text))
}

/// Checks that etcd, which knows no revocations, would not admit a certificate that the store refuses.
fn of_ended_revocations(store: &ExistingStore) -> Option<Finding> {
    let count = |member: &Member| match &member.enforces {
        Enforcement::Revocations(all) => all.len(),
        Enforcement::Unknown | Enforcement::Nothing => 0,
    };
    let count = store.state.members.iter().map(count).max().filter(|count| *count > 0)?;
    let text = format!(
        "the store has {}, such as those of removed hosts or of the shared key, and etcd would give those \
         certificates full access. Pass --ignore rights if none of their keys can have leaked",
        plural(count, "revocation")
    );
    Some(Finding::problem("rights", "all hosts", text))
}

/// Checks that flanneld would not get a network config that only overlayd understands.
fn of_network(host: &Candidate, store: &ExistingStore) -> Option<Finding> {
    host.pending(Service::Overlayd)?.daemon.as_ref().filter(|daemon| daemon.is_foreign)?;
    let before = record::read(&host.machine).flannel_config?;
    if store.state.network.as_ref() == Some(&before) {
        return None;
    }
    let text = "the network config has changed since flanneld has run, which may lack its features, such as \
        isolation: change it back, or pass --ignore network";
    Some(Finding::problem("network", host.name(), text))
}
