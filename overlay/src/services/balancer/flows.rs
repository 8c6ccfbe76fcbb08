//! Decides which conntrack entries keep a flow from reaching a replica. This module performs no I/O.
//!
//! NAT rules see only a flow's first packet. Datagrams and retransmitted SYNs keep that packet's translation,
//! or its lack of one, for as long as they keep coming. The decision compares an entry with the desired
//! state, and not two states with each other, so a restart of overlayd neither misses an entry nor deletes a
//! valid one.

use std::net::{IpAddr, SocketAddr};

use overlay_api::wire::mesh::reach::{Port, Protocol};

use super::translations::{Pool, Translations, is_publishable};

/// The relevant parts of a conntrack entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Flow {
    pub protocol: Protocol,
    pub client: IpAddr,
    /// The destination before DNAT.
    pub dialled: SocketAddr,
    /// The destination after DNAT.
    pub server: SocketAddr,
    pub is_answered: bool,
}

impl Flow {
    /// Returns whether the entry must be deleted. `previous` identifies the flows of ports and ranges that
    /// are no longer translated.
    pub(super) fn is_stale(self, current: &Translations, previous: Option<&Translations>) -> bool {
        let is_connection = self.protocol != Protocol::Udp && self.is_answered;
        let server = self.server.ip();
        if is_connection && self.is_lost_to_proxy(current) {
            // A connection that has been established since then proves that the replica is there.
            return !previous.is_some_and(|previous| self.is_lost_to_proxy(previous));
        }
        let Some((pool, port)) = self.target(current) else {
            let was_ours = previous
                .and_then(|previous| self.target(previous))
                .is_some_and(|(pool, _)| pool.running.contains(&server));
            return !is_connection && (was_ours || current.is_in_range(self.dialled.ip()));
        };
        let is_running = pool.running.contains(&server);
        if !is_connection {
            return !is_running || pool.failing.contains(&server) || self.server.port() != port;
        }
        if is_running || self.server == self.dialled || !current.network.contains(server) {
            return false;
        }

        // Other connections stay, because a replica that seems lost may still serve them.
        let has_successor = pool.is_single && !pool.running.is_empty();
        has_successor || pool.gone.contains(&server)
    }

    /// Returns whether the flow's replica is back after an absence. It has lost its connections if its host
    /// has rebooted, but not if that host was only cut off.
    pub(super) fn has_returned(self, current: &Translations, previous: Option<&Translations>) -> bool {
        let is_running =
            |translations| Some(self.target(translations)?.0.running.contains(&self.server.ip()));
        is_running(current) == Some(true) && previous.and_then(is_running) == Some(false)
    }

    fn is_lost_to_proxy(self, translations: &Translations) -> bool {
        let proxy = &translations.proxy;
        proxy.addresses.contains(&self.client) && proxy.lost.contains(&self.dialled.ip())
    }

    /// Returns the replicas and the port to which a new flow with this destination would be sent.
    fn target(self, translations: &Translations) -> Option<(&Pool, u16)> {
        let (address, number) = (self.dialled.ip(), self.dialled.port());
        if let Some(pool) = translations.addresses.get(&address) {
            return Some((pool, number));
        }
        let target = translations.ports.get(&Port { protocol: self.protocol, number })?;
        let is_published = translations.host.addresses.contains(&address)
            && is_publishable(address)
            && target.bound_to.is_none_or(|network| network.contains(address))
            && !target.except.contains(&address);
        is_published.then_some((&target.pool, target.port))
    }
}
