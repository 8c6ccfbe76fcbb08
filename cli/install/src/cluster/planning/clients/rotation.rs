//! Checks a renewal or a replacement of the CA against the store's foreign clients. This module performs no
//! I/O.
//!
//! A client has switched to a new CA once a member has seen it with a certificate from that CA, and it has
//! loaded a CA file with it. The store cannot see the latter, and a Go program rereads only its certificate.
//! On a host, the start time of its process shows it.

use cli_common::{known_clients::KnownClient, section::english_list};
use cli_protocol::cluster::{clients::ClientState, files};
use cli_ssh::finding::Finding;
use pki::inspect::Certificate;

use super::{Clients, Lockout, foreign::Home, warning};
use crate::cluster::planning::{
    credentials::certificates,
    registered::{is_subject_of, restarts},
};

const HELP: &str = "`cli help install`, under \"Replacing the CA\"";

impl Clients {
    /// Returns the clients that verify the members' certificates.
    fn with_tls(&self) -> impl Iterator<Item = &KnownClient> {
        self.foreign.iter().filter(|client| client.uses_tls && !self.is_former_certificate(client))
    }

    /// Returns whether a registered client has been seen with a later certificate. It may have had
    /// connections with several at once, so that the tables do not show which one has replaced which.
    fn is_former_certificate(&self, client: &KnownClient) -> bool {
        let Some(state) = self.registration(client) else { return false };
        let is_later = |other: &KnownClient| {
            other.since_first_seen < client.since_first_seen
                && other.origin == client.origin
                && self.registration(other) == Some(state)
        };
        !client.is_connected && self.foreign.iter().any(is_later)
    }

    /// Returns those of them whose files `cli cluster` does not keep current.
    pub(crate) fn unregistered(&self) -> impl Iterator<Item = &KnownClient> {
        self.with_tls().filter(|client| self.registration(client).is_none())
    }

    /// Returns the host to which the client's certificate was issued.
    fn home(&self, client: &KnownClient) -> Option<&Home> {
        self.homes.iter().find(|home| client.host() == Some(home.id))
    }

    fn registration(&self, client: &KnownClient) -> Option<&ClientState> {
        let subject = &client.certificate.as_ref()?.subject;
        let registered = &self.home(client)?.clients.registered;
        registered.iter().find(|state| is_subject_of(subject, &state.registration.name))
    }

    /// Checks a renewal that keeps the CA's key. It locks nobody out, but a client's copy of the CA's
    /// certificate still expires in `days_left` days.
    pub(crate) fn check_renewal(&self, days_left: i64) -> Vec<Finding> {
        let expiry =
            if days_left < 0 { "has expired".to_owned() } else { format!("expires in {days_left} days") };
        let advice = format!(
            "the current certificate of the CA {expiry}, and the CA files of unregistered clients are not \
             renewed. Afterwards, give each a copy of {}, and restart it",
            files::CA
        );
        let mut findings = Vec::from_iter(warning("all hosts", &advice, self.unregistered()));
        findings.extend(self.doubts("have a CA file that is not renewed"));
        findings
    }

    /// Returns whether a rotation must pause after it has given the registered clients their new files,
    /// because one that is in use does not have them yet. `new_ca` is the new CA, if that exists already.
    pub(crate) fn needs_pause(&self, new_ca: Option<&Certificate>) -> bool {
        // The operator must ask for a rotation that waits for clients which only they can switch.
        if self.is_overridden || new_ca.is_none() && self.unregistered().next().is_some() {
            return false;
        }

        let registered = self.homes.iter().flat_map(|home| &home.clients.registered);
        let running = registered.filter(|state| !state.programs.is_empty());
        let seen = self.with_tls().filter_map(|client| self.registration(client));
        let has_new_files = |state: &ClientState| {
            let own = certificates(&state.certificate);
            own.first().zip(new_ca).is_some_and(|(own, ca)| own.signed_by(ca))
        };
        !running.chain(seen).all(has_new_files)
    }

    /// Checks the end of the trust in the old CA. `new_ca` is the CA that replaces it, if that exists
    /// already.
    pub(crate) fn check_rotation(&self, new_ca: Option<&Certificate>) -> Vec<Finding> {
        let (switched, others): (Vec<_>, Vec<_>) =
            self.with_tls().partition(|client| has_switched(client, new_ca));

        let lockout = if new_ca.is_some() {
            format!(
                "these clients have not been seen with a certificate from the new CA, and would lose access. \
                 See {HELP}. If a key is stolen, add --ignore clients, which locks them out"
            )
        } else {
            "a new CA would lock out these clients. To give them time to switch, add --keep-old-ca. If a key \
             is stolen, add --ignore clients, which locks them out"
                .to_owned()
        };
        let unproven = "these clients have a certificate from the new CA. They keep working if they have \
            been restarted with a CA file that has the new CA, which the store cannot see";

        let mut findings = Vec::from_iter(self.problem(Lockout::Certain, "all hosts", &lockout, others));
        findings.extend(self.check_restarts(new_ca));
        let without_host = switched.into_iter().filter(|client| client.host().is_none());
        findings.extend(warning("all hosts", unproven, without_host));
        findings.extend(self.doubts("lose access"));
        findings
    }

    /// Checks that `new_ca` can sign the `server` certificates of these hosts during a rotation.
    pub(crate) fn check_new_servers(&self, new_ca: Option<&Certificate>, hosts: &[String]) -> Vec<Finding> {
        if hosts.is_empty() {
            return Vec::new();
        }

        let text = format!(
            "the store would get a certificate from the new CA on {}, and these clients would reject it, \
             because they have not switched to that CA. Switch them first: see {HELP}. If they may lose \
             access, add --ignore clients",
            english_list(hosts)
        );
        let others = self.with_tls().filter(|client| !has_switched(client, new_ca));
        let mut findings = Vec::from_iter(self.problem(Lockout::Certain, "all hosts", &text, others));
        findings.extend(self.check_restarts(new_ca));
        findings
    }

    /// Reports the clients whose certificate `cli cluster` has replaced, unless they are known to have loaded
    /// their CA file since.
    fn check_restarts(&self, new_ca: Option<&Certificate>) -> Vec<Finding> {
        if new_ca.is_none() {
            return Vec::new();
        }

        let stale = self.homes.iter().flat_map(|Home { name, clients, .. }| {
            let registered = clients.registered.iter().flat_map(|state| &state.programs);
            restarts(name, registered.chain(&clients.ca_readers))
        });
        let text = "these programs have started before their CA file got the new CA. Restart them, and run \
            the command again. If they may lose access, add --ignore clients";
        let stale = self.problem(Lockout::UnlessRestarted, "all hosts", text, stale);

        let unseen =
            self.with_tls().filter(|client| has_switched(client, new_ca) && self.is_out_of_sight(client));
        let text = "these clients use a host's certificate, but their processes were not found on that host, \
            so nothing shows whether they have loaded the new CA. Restart each of them with the host's \
            current CA file. Then, if no other client is a problem, add --ignore clients";
        stale.into_iter().chain(self.problem(Lockout::UnlessRestarted, "all hosts", text, unseen)).collect()
    }

    /// Returns whether a client has a host's certificate, and may run in a process that the host has not
    /// reported. A job that has ended loads its files anew.
    fn is_out_of_sight(&self, client: &KnownClient) -> bool {
        let Some(home) = self.home(client) else { return client.host().is_some() };
        match self.registration(client) {
            Some(state) => client.is_connected && state.programs.is_empty(),
            None => !home.runs(client) || client.is_connected && home.clients.ca_readers.is_empty(),
        }
    }
}

/// Returns whether the client has a certificate from `new_ca`.
fn has_switched(client: &KnownClient, new_ca: Option<&Certificate>) -> bool {
    let (Some(ca), Some(certificate)) = (new_ca, &client.certificate) else { return false };
    match &certificate.issuer_key_id {
        Some(id) => ca.key_id().as_ref() == Some(id),
        None => certificate.issuer == ca.subject,
    }
}
