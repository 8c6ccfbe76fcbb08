//! Creates and interprets an adopted host's [`Record`] of the certificates from before the adoption.

use cli_common::hosts::Host;
use cli_protocol::cluster::{
    adoption::{RECORD, Record, flags::ca_flags},
    files,
    wire::Service,
};
use cli_ssh::finding::Finding;
use pki::identity::CertificateIdentity;

use super::Candidate;
use crate::cluster::planning::{
    credentials::certificates, inspected::InspectedHost, layout::Layout, target::Target,
};

/// The names that every member's certificate has.
const LOCAL_NAMES: [&str; 3] = ["DNS:localhost", "IP:127.0.0.1", "IP:::1"];

pub(crate) fn read(machine: &InspectedHost) -> Record {
    serde_json::from_str(machine.facts.weft.file(RECORD)).unwrap_or_default()
}

fn names_in(pem: &str) -> Vec<String> {
    certificates(pem).into_iter().next().map_or_default(|certificate| certificate.names)
}

/// Returns whether a certificate is from before the adoption. The new ones identify their host.
fn is_earlier(pem: &str) -> bool {
    CertificateIdentity::from_pem(pem.as_bytes()).is_ok_and(|identity| identity.host.is_none())
}

/// Returns a host's record, including what an interrupted adoption has already recorded.
pub(super) fn of_host(host: &Host, own: &Candidate, candidates: &[Candidate]) -> Record {
    let mut record = read(&own.machine);

    if let Some(member) = own.daemon(Service::Store).filter(|member| is_earlier(&member.certificate)) {
        // A shared certificate's addresses of the other members stay, because etcd's Go client before 3.3.14
        // checks every member against the name of its first endpoint.
        let is_implied = |name: &String| {
            LOCAL_NAMES.contains(&name.as_str())
                || *name == format!("DNS:{}", host.name)
                || *name == format!("IP:{}", host.reached_at())
        };
        record.server_names = names_in(&member.certificate);
        record
            .server_names
            .retain(|name| (name.starts_with("DNS:") || name.starts_with("IP:")) && !is_implied(name));
    }

    let ca_key = own.installation.daemons.iter().find_map(|daemon| daemon.ca_key.clone());
    record.ca_key = record.ca_key.or(ca_key);
    for daemon in &own.installation.daemons {
        let paths = ca_flags(daemon.service).iter().filter_map(|flag| daemon.flag(flag));
        record.ca_files.extend(paths.map(str::to_owned));
    }
    record.ca_files.sort();
    record.ca_files.dedup();

    // The record must outlive the host whose certificate it lists, so every host has all of them.
    for candidate in candidates {
        let running = candidate.installation.daemons.iter().map(|daemon| daemon.certificate.clone());
        let [admin, _] = files::certificate("admin");
        let admin = candidate.machine.file(&admin).map(str::to_owned);
        record.certificates.extend(running.chain(admin).filter(|pem| is_earlier(pem)));
        record.certificates.extend(read(&candidate.machine).certificates);
    }
    record.certificates.sort();
    record.certificates.dedup();
    record
}

/// Returns the recorded names that a member's next certificate keeps. A host could forge its record, so its
/// current certificate must have them too.
pub(crate) fn kept_server_names(Target { machine, credentials, .. }: &Target) -> Vec<String> {
    let [server, _] = files::certificate("server");
    let current = names_in(machine.facts.weft.file(&server));
    let mut names = read(machine).server_names;
    names.retain(|name| credentials.has("server") && current.contains(name));
    names
}

/// Returns the certificates that the cluster's daemons used before the adoption.
pub(crate) fn earlier_certificates(machine: &InspectedHost) -> Vec<String> {
    read(machine).certificates.into_iter().filter(|pem| is_earlier(pem)).collect()
}

/// Returns the path of the host's copy of the CA's key. Many guides copy that key to every host.
pub(crate) fn ca_key(machine: &InspectedHost) -> Option<String> {
    read(machine).ca_key
}

/// Warns that the removal of a host does not revoke the certificates from before the adoption.
pub(crate) fn unrevoked_certificates(layout: &Layout) -> Option<Finding> {
    let departing = layout.departing.as_ref()?;
    let is_accepted = |pem: &String| {
        let Ok(identity) = CertificateIdentity::from_pem(pem.as_bytes()) else { return false };
        layout.trusted().has_signed(pem) && !identity.revocations().any(|one| layout.store.has_revoked(&one))
    };

    let mut earlier = layout.targets.iter().flat_map(|target| read(&target.machine).certificates);
    let mut text = "its disk may have a key from before the cluster was adopted, which stays valid because \
        other clients may use it too: see `cli help adoption`"
        .to_owned();
    let is_reached = layout.departures.iter().any(|target| target.id == departing.id);
    if !is_reached && layout.targets.iter().any(|target| ca_key(&target.machine).is_some()) {
        text += ". If it still had a copy of the CA's key, replace that with `cli cluster renew --new-ca`";
    }
    earlier.any(|pem| is_accepted(&pem)).then(|| Finding::warning("rights", &departing.host.name, text))
}
