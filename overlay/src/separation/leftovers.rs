//! What connection tracking still has of an address's last holder. Only datagrams matter: with TCP the next holder has other sequence
//! numbers.
//!
//! Such an entry must go, or datagrams to or from the next holder would pass as replies. But that of a client stays for as long as the rules
//! refuse it, and so stops both directions. Without it a server's late answer would start a flow of its own, and the next holder could
//! reply.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use tracing::debug;

use super::rules::{Id, Kind, Rules, id};
use crate::host::kernel::conntrack::{self, Entry};
use crate::host::system::file;
use crate::wire::mesh::reach::{Flow, Port, Protocol};

/// Its id is saved with the holders, whose ids mean nothing to a build that hashes in another way.
const SAMPLE: &str = "holders";

pub(super) struct Leftovers {
    /// As the last rules had them.
    holders: Arc<BTreeMap<IpAddr, Id>>,
    /// Keeps them for the next process. It is beside `subnet.env`, so that it goes with connection tracking at a reboot.
    file: PathBuf,
    /// Whether they have changed since the last search.
    pub(super) is_search_due: bool,
    /// Addresses whose entries are yet to be found.
    given_up: BTreeSet<IpAddr>,
    /// The entries of clients that are gone.
    kept: BTreeSet<Entry>,
}

impl Leftovers {
    pub(super) fn new(file: PathBuf) -> Self {
        let saved = file::read(&file, true).ok().and_then(|text| serde_json::from_str(&text).ok());
        let saved = saved.filter(|(sample, _): &(Id, _)| *sample == id(&SAMPLE));
        let holders = Arc::new(saved.map(|it| it.1).unwrap_or_default());
        Self { holders, file, is_search_due: false, given_up: BTreeSet::new(), kept: BTreeSet::new() }
    }

    /// Takes note of the addresses that have changed hands, by rules that are complete.
    pub(super) fn follow(&mut self, rules: &Rules) {
        if *self.holders != rules.holders {
            self.given_up.extend(rules.given_up_since(&self.holders));
            (self.holders, self.is_search_due) = (Arc::new(rules.holders.clone()), true);
        }
    }

    /// Nothing is to be separated.
    pub(super) fn clear(&mut self) {
        if !std::mem::take(&mut self.holders).is_empty() {
            file::remove(&self.file).unwrap_or_else(complain);
        }
    }

    /// The work that the keeper must not wait for: it may read all of connection tracking. It deletes the entries of servers that are gone,
    /// and returns those of clients for [`Self::keep`], if it has looked.
    pub(super) fn search(&mut self) -> impl FnOnce() -> Option<Vec<Entry>> + use<> {
        self.is_search_due = false;
        let (addresses, kept) = (std::mem::take(&mut self.given_up), self.kept.clone());
        let (file, holders) = (self.file.clone(), Arc::clone(&self.holders));
        move || {
            let found =
                if addresses.is_empty() { None } else { find(&addresses, &kept).map_err(complain).ok() };
            let text = serde_json::to_string(&(id(&SAMPLE), &*holders)).unwrap_or_default();
            file::write_secret(&file, &text).unwrap_or_else(complain);
            found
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

fn find(given_up: &BTreeSet<IpAddr>, kept: &BTreeSet<Entry>) -> io::Result<Vec<Entry>> {
    let is_of_server = |entry: &Entry| given_up.contains(&entry.server.ip());
    let is_left = |entry: &Entry| {
        entry.protocol != Protocol::Tcp as u8
            && (is_of_server(entry) || given_up.contains(&entry.client.ip()) || kept.contains(entry))
    };
    let (of_servers, of_clients) = conntrack::list(is_left)?.into_iter().partition(is_of_server);
    conntrack::delete(of_servers)?;
    Ok(of_clients)
}

/// `None` for a protocol that rules cannot name.
pub(super) fn flow_of(entry: &Entry) -> Option<Flow> {
    let protocol = Protocol::ALL.into_iter().find(|it| *it as u8 == entry.protocol)?;
    let port = Port { protocol, number: entry.server.port() };
    Some(Flow { client: entry.client.ip(), server: entry.server.ip(), port })
}

#[expect(clippy::needless_pass_by_value, reason = "for `unwrap_or_else`")]
fn complain(error: io::Error) {
    debug!("connection tracking may keep the entries of addresses that were given up: {error}");
}
