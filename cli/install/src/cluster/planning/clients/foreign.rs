//! Tells the store's foreign clients from Weft's own daemons and commands, whose files `cli cluster` keeps
//! current. This module performs no I/O.

use std::{net::IpAddr, time::Duration};

use cli_common::{
    hosts::Entry,
    known_clients::{KnownClient, Origin, RefusalReason, current_clients},
};
use cli_protocol::cluster::clients::HostClients;
use pki::identity::{HostId, Revocation};

use crate::cluster::planning::layout::Layout;

/// The members' tables are not read at the same instant, so ages from two of them may differ by this much.
const TOLERANCE: Duration = Duration::from_secs(2);

/// A host, as the members see it.
#[derive(Debug)]
pub(super) struct Home {
    pub(super) id: HostId,
    pub(super) name: String,
    pub(super) addresses: Vec<IpAddr>,
    /// The keys that the roster records for it.
    pub(super) keys: Vec<Revocation>,
    /// Whether the host leaves because it is lost or was reinstalled, which has ended the programs on it.
    pub(super) is_gone: bool,
    /// The clients that were found on it, if it was reached.
    pub(super) clients: HostClients,
}

impl Home {
    pub(super) fn all(layout: &Layout) -> Vec<Self> {
        let home = |Entry { id, host, keys, .. }: &Entry| {
            let target = layout.targets.iter().chain(&layout.departures).find(|target| target.id == *id);
            let found = target.iter().flat_map(|target| &target.machine.facts.addresses).map(|own| own.ip);
            let addresses =
                [host.address, host.reached_at()].into_iter().chain(found).map(IpAddr::from).collect();
            let is_gone = target.is_none() && layout.roster.entry(*id).is_none();
            let keys = keys.iter().copied().map(Revocation::Key).collect();
            let clients = target.map_or_default(|target| target.machine.facts.clients.clone());
            Self { id: *id, name: host.name.clone(), addresses, keys, is_gone, clients }
        };
        let leaving = layout.roster.leaving.iter().map(|leaver| &leaver.entry);
        layout.roster.hosts.iter().chain(leaving).map(home).collect()
    }

    pub(super) fn runs(&self, client: &KnownClient) -> bool {
        match &client.origin {
            Origin::Address(address) => self.addresses.contains(address),
            Origin::Local(name) => *name == self.name,
        }
    }

    /// Returns how long ago this host's overlayd first connected with its own certificate and from its
    /// current address. That was at the adoption, or at the latest change of the address.
    fn since_arrival(&self, seen: &[KnownClient]) -> Option<Duration> {
        let is_overlayd = |client: &&KnownClient| {
            client.common_name() == Some("overlay") && self.runs(client) && client.host() == Some(self.id)
        };
        seen.iter().filter(is_overlayd).map(|client| client.since_first_seen).max()
    }
}

/// Returns the foreign clients that still have access.
pub(super) fn select(seen: &[KnownClient], homes: &[Home]) -> Vec<KnownClient> {
    let is_foreign = |client: &&KnownClient| {
        let is_gone = !client.is_connected && homes.iter().any(|home| home.is_gone && home.runs(client));
        !is_gone && !is_locked_out(client) && !is_own(client, seen, homes)
    };
    current_clients(seen).into_iter().filter(is_foreign).cloned().collect()
}

/// Returns whether the members already refuse the client's certificate. A client that rejects theirs does not
/// count, because the table shows only its address, which other programs share.
fn is_locked_out(client: &KnownClient) -> bool {
    let is_final =
        |reason| matches!(reason, RefusalReason::UnknownCa | RefusalReason::Expired | RefusalReason::Revoked);
    !client.is_connected && client.refusal.as_ref().is_some_and(|refusal| is_final(refusal.reason))
}

fn is_own(client: &KnownClient, seen: &[KnownClient], homes: &[Home]) -> bool {
    if !client.is_weft() {
        return false;
    }

    // Without any settings, `cli` on a store host asks the local plaintext port.
    if !client.uses_tls && !client.is_connected && matches!(client.origin, Origin::Local(_)) {
        return true;
    }

    let ended_before_arrival = |home: &Home| {
        !client.is_connected
            && home.since_arrival(seen).is_some_and(|arrival| client.since_last_seen + TOLERANCE >= arrival)
    };
    let Some(id) = client.host() else {
        // These are the daemons from before the adoption, or those with a certificate of an early release.
        let has_recorded_key = |home: &Home| client.revocations().any(|one| home.keys.contains(&one));
        return homes
            .iter()
            .any(|home| home.runs(client) && (has_recorded_key(home) || ended_before_arrival(home)));
    };

    // A copy of `admin.pem` on another machine is foreign. overlayd, however, may connect through NAT.
    let is_copy = |home: &Home| home.id == id && !home.runs(client) && !ended_before_arrival(home);
    client.common_name() == Some("overlay") || !homes.iter().any(is_copy)
}
