//! Plans for *registered clients*: programs on a host whose certificate and CA file `cli cluster` keeps
//! current. This module performs no I/O.
//!
//! The registrations are on the hosts, because a renewal must work while the store is down. A host could
//! forge one, so only a certificate that was issued to that client is renewed, and only for the same key.

use std::{collections::BTreeSet, fmt::Write as _, net::IpAddr};

use cli_common::{
    hosts::{ClientFile, Entry},
    output::name,
};
use cli_protocol::cluster::clients::{
    API_SERVER, API_SERVER_FLAGS, ApiServer, ClientState, Files, Program, Registration, is_plain_path,
};
use cli_ssh::finding::Finding;
use pki::{
    identity::{CertificateIdentity, KeyHash},
    inspect::Certificate,
};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use weft_common::url::{self, HostPort};

use super::{credentials::certificates, layout::Layout, target::Target};

/// The name of the check.
pub(crate) const CHECK: &str = "clients";
/// The maximum number of clients per host that the roster lists.
const MAX_RECORDED: usize = 32;

/// A client that is about to be registered.
#[derive(Debug, Clone)]
pub(crate) struct NewClient {
    pub(crate) registration: Registration,
    /// The common name of its certificate, which is its user in the store.
    pub(crate) common_name: String,
    /// The API server that changes from its current files to the registered ones.
    pub(crate) api_server: Option<ApiServer>,
}

impl NewClient {
    /// Plans to take over the files that the operator has named.
    pub(crate) fn in_place(state: &ClientState, common_name: Option<&str>) -> Self {
        let mut registration = state.registration.clone();
        registration.loaded_until_s = loaded_until_s(state);
        let common_name = common_name.map(str::to_owned).or_else(|| common_name_in(&state.certificate));
        let common_name = common_name.unwrap_or_else(|| registration.name.clone());
        Self { registration, common_name, api_server: None }
    }

    /// Plans new files beside the API server's key, because other programs may share its current ones.
    fn beside(server: &ApiServer) -> Self {
        let name = name_of(server);
        let dir = server.state.registration.files.key.rsplit_once('/').unwrap_or_default().0;
        let path = |suffix: &str| format!("{dir}/weft-{name}{suffix}.pem");

        let mut new = Self::in_place(&server.state, None);
        new.registration.files = Files { ca: path("-ca"), certificate: path(""), key: path("-key") };
        name.clone_into(&mut new.registration.name);
        new.api_server = Some(server.clone());
        new
    }

    /// Returns the lines of the plan.
    pub(crate) fn describe(&self, host: &str) -> String {
        let Registration { name: client, files, .. } = &self.registration;
        let mut text = format!(
            "  {host}: give {client} its own certificate for the user {} in {}, with the key {}, and keep it \
             and the CA file {} current\n",
            name(&self.common_name),
            files.certificate,
            files.key,
            files.ca
        );

        let Some(server) =
            self.api_server.as_ref().filter(|server| server.state.registration.files != *files)
        else {
            return text;
        };
        let flags = API_SERVER_FLAGS.join(", ");
        let _ = if server.settings_files.is_empty() {
            writeln!(text, "  {host}: {client} uses these files once you have set them as its {flags}")
        } else {
            let paths = server.settings_files.join(" and ");
            writeln!(
                text,
                "  {host}: set them as {flags} in {paths}. {client} uses them from its next start on"
            )
        };
        text
    }
}

fn name_of(server: &ApiServer) -> &str {
    server.state.registration.unit.as_deref().unwrap_or(API_SERVER)
}

fn first_certificate(pem: &str) -> Option<Certificate> {
    certificates(pem).into_iter().next()
}

pub(crate) fn key_in(pem: &str) -> Option<KeyHash> {
    Some(CertificateIdentity::from_pem(pem.as_bytes()).ok()?.key)
}

pub(crate) fn common_name_in(pem: &str) -> Option<String> {
    first_certificate(pem)?.subject.split(", ").find_map(|part| part.strip_prefix("CN=")).map(str::to_owned)
}

/// Returns whether a certificate's subject marks it as that of the registered client `name`.
pub(crate) fn is_subject_of(subject: &str, name: &str) -> bool {
    subject.split(", ").any(|part| part.strip_prefix("OU=") == Some(name))
}

/// Returns whether the cluster's CA has issued the current certificate to this client on this host.
fn has_own_certificate(layout: &Layout, target: &Target, state: &ClientState) -> bool {
    let pem = &state.certificate;
    let host = CertificateIdentity::from_pem(pem.as_bytes()).ok().and_then(|identity| identity.host);
    layout.trusted().has_signed(pem)
        && host.is_some_and(|host| host.id == target.id && !host.is_node)
        && first_certificate(pem).is_some_and(|own| is_subject_of(&own.subject, &state.registration.name))
}

/// Returns why a registered client's files cannot be renewed.
pub(crate) fn obstacle(layout: &Layout, target: &Target, state: &ClientState) -> Option<String> {
    if !state.conflicts.is_empty() {
        return Some(state.conflicts.join(", and "));
    }
    if !state.has_key {
        return Some(format!("{} is missing", state.registration.files.key));
    }
    if !has_own_certificate(layout, target, state) {
        return Some(format!(
            "{} is not the certificate that it was given",
            state.registration.files.certificate
        ));
    }
    None
}

/// Reports the registered clients whose files cannot be renewed.
pub(crate) fn check_renewable(layout: &Layout) -> Vec<Finding> {
    let mut findings = Vec::new();
    for target in &layout.targets {
        let (host, clients) = (&target.host.name, &target.machine.facts.clients);
        if let Some(why) = &clients.registry_error {
            let text =
                format!("its registered clients are unknown ({why}): delete that file, and add them again");
            findings.push(Finding::problem(CHECK, host, text));
        }

        for state in &clients.registered {
            let Some(why) = obstacle(layout, target, state) else { continue };
            let text = format!(
                "the files of its client {} cannot be renewed, because {why}. Register it again with `cli \
                 cluster client add`, or forget it with `cli cluster client remove`",
                state.registration.name
            );
            findings.push(Finding::problem(CHECK, host, text));
        }
    }
    findings
}

/// Returns whether a key belongs to a host, or was shared before the adoption. Either is revoked one day.
pub(crate) fn is_taken(layout: &Layout, key: KeyHash) -> bool {
    layout.roster.shared_keys.contains(&key)
        || layout.roster.hosts.iter().any(|entry| entry.keys.contains(&key))
}

/// Reports why the files that the operator has named must not be replaced.
pub(crate) fn check_new(layout: &Layout, target: &Target, state: &ClientState) -> Option<Finding> {
    let Registration { name, files, .. } = &state.registration;
    let own = first_certificate(&state.certificate);
    let mut reasons = state.conflicts.clone();

    let is_address = |name: &String| name.starts_with("DNS:") || name.starts_with("IP:");
    if own.as_ref().is_some_and(|own| own.ca || own.names.iter().any(is_address)) {
        reasons.push(format!("{} is a CA, or has the names of a server", files.certificate));
    }
    if state.has_key && key_in(&state.certificate).is_some_and(|key| is_taken(layout, key)) {
        reasons.push(format!("{} is not the client's own key", files.key));
    }

    let trusted = certificates(&layout.trusted().pem);
    let is_of_store = |ca: &Certificate| {
        trusted.iter().any(|ours| ca.signed_by(ours)) || own.as_ref().is_some_and(|own| own.signed_by(ca))
    };
    if !certificates(&state.ca).iter().all(is_of_store) {
        reasons.push(format!("{} has other CAs than the store's", files.ca));
    }

    for other in target.machine.facts.clients.registered.iter().map(|other| &other.registration) {
        let is_shared = |path: &&str| other.files.paths().contains(path);
        if other.name != *name && [files.certificate.as_str(), files.key.as_str()].iter().any(is_shared) {
            reasons.push(format!("the client {} has the same certificate or key", other.name));
        }
    }

    if reasons.is_empty() {
        return None;
    }
    let text = format!(
        "these files cannot be replaced, because {}. Name new files instead, and point the client to them",
        reasons.join(", and ")
    );
    Some(Finding::fatal(CHECK, &target.host.name, text))
}

/// Returns the host's API servers that use this store, and are not registered yet. Adds a warning for each
/// one that must be left to the operator.
pub(crate) fn api_servers(layout: &Layout, target: &Target, findings: &mut Vec<Finding>) -> Vec<NewClient> {
    let clients = &target.machine.facts.clients;
    let mut found: Vec<NewClient> = Vec::new();
    for server in clients.api_servers.iter().filter(|server| has_access(layout, &server.state.certificate)) {
        let files = &server.state.registration.files;
        let name = name_of(server);

        // Settings that still have the old paths show that an earlier command was interrupted.
        let is_done = |state: &ClientState| {
            let is_waiting = state.registration.name == name && server.settings_files.is_empty();
            (state.registration.files == *files || is_waiting) && has_own_certificate(layout, target, state)
        };
        if clients.registered.iter().any(is_done) || found.iter().any(|new| new.registration.name == name) {
            continue;
        }

        let why = if let Some(url) = server.servers.iter().find(|url| is_elsewhere(layout, url)) {
            format!("it also uses {url}, which is no member of this store")
        } else if !server.state.has_key || !files.paths().into_iter().all(is_plain_path) {
            "its files are missing, or have unusual characters in their paths".to_owned()
        } else {
            found.push(NewClient::beside(server));
            continue;
        };
        let text = format!("{name} is not registered, because {why}: see `cli cluster client add --help`");
        findings.push(Finding::warning(CHECK, &target.host.name, text));
    }
    found
}

/// Returns whether the store admits a certificate to all keys.
fn has_access(layout: &Layout, pem: &str) -> bool {
    let Ok(identity) = CertificateIdentity::from_pem(pem.as_bytes()) else { return false };
    layout.trusted().has_signed(pem)
        && !identity.revocations().any(|one| layout.store.has_revoked(&one))
        && !identity.host.is_some_and(|host| host.is_node)
}

/// Returns whether a URL has the address of another machine than the hosts. A name may stand for any of them.
fn is_elsewhere(layout: &Layout, url: &str) -> bool {
    let authority = url::parts(url).map_or(url, |(_, authority, _)| authority);
    let address = HostPort::parse(authority).ok().and_then(|found| found.host().parse::<IpAddr>().ok());
    let Some(address) = address else { return false };

    let has_address =
        |entry: &Entry| [entry.host.address, entry.host.reached_at()].map(IpAddr::from).contains(&address);
    !address.is_loopback() && !layout.roster.hosts.iter().any(has_address)
}

/// Returns when the last certificate in a file expires, in seconds since 1970.
fn expires_s(pem: &str) -> Option<i64> {
    let parse = |certificate: &Certificate| OffsetDateTime::parse(&certificate.not_after, &Rfc3339).ok();
    certificates(pem).iter().filter_map(parse).map(OffsetDateTime::unix_timestamp).max()
}

fn files_until_s(state: &ClientState) -> Option<i64> {
    [&state.ca, &state.certificate].into_iter().filter_map(|pem| expires_s(pem)).min()
}

/// Returns when the files expire that the client's programs have loaded.
pub(crate) fn loaded_until_s(state: &ClientState) -> Option<i64> {
    let earlier = if state.needs_restart() { state.registration.loaded_until_s } else { None };
    earlier.or_else(|| files_until_s(state))
}

/// Returns the expiry dates of a host's registered files, for the roster.
pub(crate) fn client_files(target: &Target) -> Vec<ClientFile> {
    let mut all = Vec::new();
    for state in target.machine.facts.clients.registered.iter().take(MAX_RECORDED) {
        let Registration { name, files, .. } = &state.registration;
        let loaded = loaded_until_s(state).filter(|until_s| Some(*until_s) < files_until_s(state));
        for (path, expires_s, needs_restart) in [
            (&files.ca, expires_s(&state.ca), false),
            (&files.certificate, expires_s(&state.certificate), false),
            (&files.ca, loaded, true),
        ] {
            let Some(expires_s) = expires_s else { continue };
            all.push(ClientFile { client: name.clone(), path: path.clone(), expires_s, needs_restart });
        }
    }
    all
}

/// Returns a line for each of these programs that has started before its CA file was replaced.
pub(crate) fn restarts<'a>(host: &str, programs: impl Iterator<Item = &'a Program>) -> BTreeSet<String> {
    let describe = |program: &Program| match &program.unit {
        Some(unit) => format!("{} on {host}, in {unit}.service", program.name),
        None => format!("{} on {host}", program.name),
    };
    programs.filter(|program| program.is_stale).map(describe).collect()
}
