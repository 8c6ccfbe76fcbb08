//! What connection tracking still has of an address's last holder. Only datagrams matter: with TCP the next holder has other sequence
//! numbers.
//!
//! Such an entry must go, or datagrams to or from the next holder would pass as replies. But that of a client stays for as long as the rules
//! refuse it, and so stops both directions. Without it a server's late answer would start a flow of its own, and the next holder could
//! reply.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use tracing::debug;

use super::rules::{Kind, Rules};
use crate::host::kernel::conntrack::{self, Entry};
use crate::wire::mesh::reach::{Flow, Port, Protocol};

#[derive(Default)]
pub(super) struct Leftovers {
    /// Addresses whose entries are yet to be found.
    pub(super) given_up: BTreeSet<IpAddr>,
    /// The entries of clients that are gone.
    kept: BTreeSet<Entry>,
}

impl Leftovers {
    /// The work that reads all of connection tracking, which the keeper must not wait for. It deletes the entries of servers that are gone,
    /// and returns those of clients, for [`Self::keep`].
    pub(super) fn search(&mut self) -> impl FnOnce() -> Option<Vec<Entry>> + use<> {
        let (addresses, kept) = (std::mem::take(&mut self.given_up), self.kept.clone());
        move || {
            let is_of_server = |entry: &Entry| addresses.contains(&entry.server.ip());
            let is_left = |entry: &Entry| {
                entry.protocol != Protocol::Tcp as u8
                    && (is_of_server(entry) || addresses.contains(&entry.client.ip()) || kept.contains(entry))
            };
            let (of_servers, of_clients) =
                conntrack::list(is_left).map_err(complain).ok()?.into_iter().partition(is_of_server);
            conntrack::delete(of_servers).unwrap_or_else(complain);
            Some(of_clients)
        }
    }

    /// Takes the result of a search. What it lacks has expired.
    pub(super) fn keep(&mut self, entries: Vec<Entry>, rules: Option<&Rules>) {
        self.kept = entries.into_iter().collect();
        self.delete_allowed(rules);
    }

    /// To be called whenever the rules have changed.
    pub(super) fn delete_allowed(&mut self, rules: Option<&Rules>) {
        let is_refused = |entry: &Entry| {
            rules.zip(flow_of(entry)).is_some_and(|(rules, flow)| {
                let is_published = entry.is_translated && rules.kind == Kind::Containers;
                !is_published && !rules.allows(flow)
            })
        };
        let allowed: Vec<_> = self.kept.iter().filter(|entry| !is_refused(entry)).cloned().collect();
        if !allowed.is_empty() {
            self.kept.retain(is_refused);
            conntrack::delete(allowed).unwrap_or_else(complain);
        }
    }
}

/// `None` for a protocol that rules cannot name.
pub(super) fn flow_of(entry: &Entry) -> Option<Flow> {
    let protocol = Protocol::ALL.into_iter().find(|it| *it as u8 == entry.protocol)?;
    let port = Port { protocol, number: entry.server.port() };
    Some(Flow { client: entry.client.ip(), server: entry.server.ip(), port })
}

#[expect(clippy::needless_pass_by_value, reason = "for `unwrap_or_else`")]
fn complain(error: io::Error) {
    debug!("connection tracking keeps the entries of addresses that were given up: {error}");
}
