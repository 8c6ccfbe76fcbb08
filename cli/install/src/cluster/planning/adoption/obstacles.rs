//! Finds what an adoption would break or lose. Each text ends with the fix.

use cli_common::{hosts, hosts::Host, output::quoted};
use cli_protocol::cluster::{
    adoption::{Daemon, ExistingStore},
    dockerd::{self, Setup},
    files,
    wire::{Port, Service},
};
use cli_ssh::finding::Finding;
use weft_common::flags::parse_bool;

use super::{Candidate, obstacle, prefix, prefixes, subnet_env_after_switch};
use crate::cluster::planning::{
    credentials::{Credentials, certificates},
    recognize::listens_at,
    releases::{self, VERSION},
};

/// Returns the certificate of the one CA that all daemons trust.
pub(super) fn common_ca(candidates: &[Candidate]) -> Result<&str, Finding> {
    let mut all = candidates.iter().flat_map(|candidate| {
        let files = candidate.installation.daemons.iter().flat_map(|daemon| &daemon.authorities);
        files.map(move |pem| (candidate.name(), pem.as_str()))
    });
    let (first_host, first) = all.next().unwrap_or_default();

    // `cli cluster` takes a second certificate for an unfinished change of the CA, and would remove it.
    if certificates(first).len() != 1 {
        return Err(obstacle(first_host, "its CA file must have exactly one certificate: remove the others"));
    }
    match all.find(|(_, pem)| hosts::keys_in(pem) != hosts::keys_in(first)) {
        None => Ok(first),
        Some((host, _)) => Err(obstacle(
            host,
            format!(
                "a daemon there trusts other CAs than the first one on {first_host}: `cli cluster` needs one \
                 CA for members and clients"
            ),
        )),
    }
}

/// Reports the daemons that cannot belong to the same cluster as the others.
pub(super) fn of_mixture(candidates: &[Candidate]) -> Vec<Finding> {
    let first = prefix(candidates);
    let mut findings = Vec::new();
    for (host, other) in prefixes(candidates).filter(|(_, other)| *other != first) {
        let text = format!(
            "its network is under {}, and that of other hosts under {}: name only the hosts of one network",
            quoted(other),
            quoted(first)
        );
        findings.push(obstacle(host.name(), text));
    }

    let members = || candidates.iter().filter_map(|candidate| candidate.daemon(Service::Store));
    if members().any(|member| member.is_foreign) && members().any(|member| !member.is_foreign) {
        let text = "some members run etcd and others the store, which cannot form one cluster: finish the \
            manual migration, or roll it back, as in `cli help migration`";
        findings.push(obstacle("all hosts", text));
    }
    findings
}

pub(super) fn of_store(store: &ExistingStore) -> Vec<Finding> {
    let state = &store.state;
    let text = if !state.has_quorum {
        "the store has no quorum: start its members".to_owned()
    } else if let Some(member) = state.members.iter().find(|member| !member.is_serving) {
        format!(
            "the member at {} is unhealthy, and every member must take part. Start it, or remove it with \
             `etcdctl member remove {:x}`, which loses no acknowledged write. After the adoption, `cli \
             cluster up --store HOST` adds a new member",
            quoted(&member.peer_urls.join(",")),
            member.id
        )
    } else if state.network.is_none() {
        "the store has no network config: write it as in `cli help manual-install`".to_owned()
    } else if store.has_authentication && !store.was_read_as_admin {
        "the store requires users, and `cli cluster` needs the user admin: create it as in `cli help \
         authentication`, and put its admin.pem and ca.pem into /etc/weft/ssl on a store host"
            .to_owned()
    } else {
        return Vec::new();
    };
    vec![obstacle("all hosts", text)]
}

pub(super) fn of_host(
    host: &Host,
    candidate: &Candidate,
    credentials: &Credentials,
    store: &ExistingStore,
) -> Vec<String> {
    let mut texts = Vec::new();
    if let Some(daemon) = candidate.daemon(Service::Store) {
        texts.extend(of_member(host, daemon, store));
    }
    if let Some(daemon) = candidate.daemon(Service::Overlayd) {
        texts.extend(of_overlayd(daemon, store));
        texts.extend(of_docker(candidate, daemon));
    }

    for name in ["server", "admin"].into_iter().filter(|name| !host.is_store && credentials.has(name)) {
        let [path, _] = files::certificate(name);
        texts.push(format!(
            "`cli cluster` would revoke {path} with this host, which runs no member: move it and its key to \
             another directory"
        ));
    }
    texts
}

/// Reports the services that conflict with Weft and are not adopted, and the holders of the `tunnel` ports on
/// a host that is about to get overlayd.
pub(super) fn of_other_programs(candidate: &Candidate, tunnel: &[Port]) -> Vec<Finding> {
    let facts = &candidate.machine.facts;
    let mut texts = Vec::new();
    for service in &facts.conflicting_services {
        if !candidate.installation.daemons.iter().any(|daemon| daemon.unit() == service) {
            texts.push(format!("{service} runs there, does part of Weft's job, and is not adopted: stop it"));
        }
    }
    if candidate.daemon(Service::Overlayd).is_none() {
        for (port, program) in facts.ports_in_use.iter().filter(|(port, _)| tunnel.contains(port)) {
            texts.push(format!("{program} uses port {port}, which overlayd needs: stop that process"));
        }
    }
    texts.into_iter().map(|text| Finding::problem("taken", candidate.name(), text)).collect()
}

fn is_on(daemon: &Daemon, flag: &str) -> bool {
    daemon.flag(flag).and_then(parse_bool) == Some(true)
}

fn of_member(host: &Host, daemon: &Daemon, store: &ExistingStore) -> Vec<String> {
    let mut texts = Vec::new();
    let urls = daemon.flag("listen-client-urls").unwrap_or_default();
    if !listens_at(urls, host.address) {
        let url = hosts::client_url(host.address);
        texts
            .push(format!("`cli cluster` connects to its member at {url}: add that to --listen-client-urls"));
    }
    if daemon.own_unit.is_some() && urls.split(',').any(|url| url.starts_with("unix")) {
        texts.push(
            "the packaged unit cannot create the Unix socket in --listen-client-urls: remove it".into(),
        );
    }
    if daemon.flag("cipher-suites").is_some_and(|suites| !suites.contains("ECDSA")) {
        texts.push("its new certificate has an ECDSA key: add a suite for that to --cipher-suites".into());
    }
    if store.has_authentication && !is_on(daemon, "client-cert-auth") {
        texts.push(
            "the store requires users, and `cli cluster` has no password: add --client-cert-auth".into(),
        );
    }
    texts
}

fn of_overlayd(daemon: &Daemon, store: &ExistingStore) -> Vec<String> {
    let mut texts = Vec::new();
    // flanneld does not tell with which config it has started.
    if !daemon.is_foreign && daemon.network_config != store.state.network {
        texts.push(format!(
            "its overlayd runs with another network config than the one in the store, which the adoption \
             would apply: correct the stored one with `cli overlay config`, or restart {}.service",
            daemon.unit()
        ));
    }

    let is_overlay_user = certificates(&daemon.certificate).first().is_some_and(|certificate| {
        certificate.subject.split(", ").any(|attribute| attribute == "CN=overlay")
    });
    if store.has_authentication && !is_overlay_user && daemon.flag("etcd-username").is_none() {
        texts.push(
            "the store requires users, and its overlayd will be the user overlay: give it such a certificate \
             first, as in `cli help authentication`"
                .to_owned(),
        );
    }
    texts
}

fn of_docker(candidate: &Candidate, overlayd: &Daemon) -> Option<String> {
    let docker = candidate.installation.released(candidate.machine.facts.docker.as_ref()?);
    let subnet_env = subnet_env_after_switch(&candidate.machine);
    let subnet_files = &candidate.installation.docker_subnet_files;

    match Setup::determine(&docker, &subnet_env) {
        Setup::Impossible(why) if !subnet_files.is_empty() => Some(why),
        Setup::ByOperator if !subnet_files.is_empty() => Some(format!(
            "nothing will write {}, which Docker's unit reads: use Weft's docker.conf, as in `cli help \
             manual-install`",
            subnet_files.join(" and ")
        )),
        Setup::DropIns(_) if docker.is_running && !dockerd::has_subnet(&docker, &subnet_env) => Some(
            "Docker does not use the host's subnet, which another runtime may use, and `cli cluster` would \
             give it to Docker: connect Docker to the overlay, or uninstall it"
                .to_owned(),
        ),
        Setup::DropIns(_) if !is_on(overlayd, "ip-masq") && docker.option("ip-masq").is_none() => {
            Some(format!(
                "Weft's drop-in leaves masquerading to the overlay, and {}.service runs without \
             -ip-masq: add that flag, or set \"ip-masq\" in Docker's daemon.json",
                overlayd.unit()
            ))
        }
        Setup::DropIns(_) | Setup::ByOperator | Setup::Impossible(_) => None,
    }
}

/// Returns the releases of Weft that run on a host.
fn running_releases(candidate: &Candidate) -> impl Iterator<Item = &str> {
    let ours = candidate.installation.daemons.iter().filter(|daemon| !daemon.is_foreign);
    ours.map(|daemon| daemon.version.as_str())
}

/// Checks that no daemon is downgraded, and that all hosts end with the same release.
pub(super) fn of_releases(candidates: &[Candidate]) -> Vec<Finding> {
    let installs_binaries = candidates.iter().any(|candidate| candidate.machine.needs_binaries());

    let mut findings = Vec::new();
    for candidate in candidates {
        let next = releases::installed(&candidate.machine).unwrap_or(VERSION);
        let mut running = running_releases(candidate);

        let text =
            if let Some(newer) = running.find(|version| releases::parse(version) > releases::parse(next)) {
                format!("it runs Weft {newer}, and would get {next}: use the binaries of its release")
            } else if installs_binaries && releases::parse(next) != releases::parse(VERSION) {
                format!("it would keep Weft {next}, and other hosts would get {VERSION}: upgrade it first")
            } else {
                continue;
            };
        findings.push(Finding::problem("version", candidate.name(), text));
    }
    findings
}

/// Reports the hosts that run a release which is too old, or that would keep one.
pub(crate) fn unsupported_releases(candidates: &[Candidate]) -> Vec<Finding> {
    let check = |candidate: &Candidate| {
        let machine = &candidate.machine;
        let mut versions = running_releases(candidate).chain(releases::installed(machine));
        let version = versions.find(|version| releases::is_too_old(version))?;
        Some(releases::refusal(machine, version, "replace its binaries as `cli help upgrading` describes"))
    };
    candidates.iter().filter_map(check).collect()
}
