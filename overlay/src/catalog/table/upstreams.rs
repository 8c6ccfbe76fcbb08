//! Decides to which servers a local container's queries for external names go. This module performs no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_api::containers::List;
use serde::{Deserialize, Serialize};

use super::Table;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Upstream {
    /// The host's name servers.
    Host,
    /// The servers in the container's own `dns` setting.
    Own(Vec<IpAddr>),
    /// The container has no egress, and DNS must not provide one.
    Denied,
}

/// The upstream servers according to the last container list. They stay valid while there is no list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Upstreams {
    by_address: BTreeMap<IpAddr, Upstream>,
    has_own_dns: bool,
}

impl Upstreams {
    pub(crate) fn new(list: &List) -> Self {
        let configured = list.containers.iter().map(|container| match &container.local.dns_servers[..] {
            [] => (container, Upstream::Host),
            servers => (container, Upstream::Own(servers.to_vec())),
        });
        let members = list.containers.iter().map(|container| (container, container)).chain(list.guests());
        let denied =
            members.filter(|(_, member)| member.is_internal).map(|(owner, _)| (owner, Upstream::Denied));

        let mut by_address = BTreeMap::new();
        for (container, upstream) in configured.chain(denied) {
            for address in container.addresses() {
                // Two runtimes may report one container, and only one of them knows its labels.
                if upstream != Upstream::Host || !by_address.contains_key(&address) {
                    by_address.insert(address, upstream.clone());
                }
            }
        }

        // Most hosts have neither label, and need not save anything when their containers change.
        let has_label = list.has_internal || list.has_own_dns;
        if !has_label && by_address.values().all(|upstream| *upstream == Upstream::Host) {
            return Self::default();
        }
        Self { by_address, has_own_dns: list.has_own_dns }
    }
}

impl Table {
    pub(crate) fn set_upstreams(&mut self, upstreams: Upstreams) {
        self.upstreams = upstreams;
    }

    /// Returns whether `client` may be a new container that must not use the host's name servers.
    pub(crate) fn is_upstream_unknown(&self, client: IpAddr) -> bool {
        (self.expected.internal || self.upstreams.has_own_dns)
            && self.is_own(client)
            && self.is_unknown(client)
            && !self.upstreams.by_address.contains_key(&client)
    }

    pub(crate) fn upstream(&self, client: IpAddr) -> Upstream {
        match self.upstreams.by_address.get(&client).cloned() {
            Some(Upstream::Own(mut servers)) => {
                // The container's loopback address is not the host's, and overlayd must not query itself.
                servers.retain(|address| {
                    let server = address.to_canonical();
                    !server.is_loopback() && !server.is_unspecified() && Some(server) != self.server_address()
                });
                if servers.is_empty() { Upstream::Host } else { Upstream::Own(servers) }
            }
            Some(upstream) => upstream,
            None if self.expected.internal && self.is_upstream_unknown(client) => Upstream::Denied,
            None => Upstream::Host,
        }
    }
}
