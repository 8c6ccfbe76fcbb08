//! Detects that a DNAT rule on this host redirects the tunnel's port, as a published container port can.
//!
//! The evidence comes from conntrack. A trace would miss it, because NAT rules drop nothing and see only the
//! first packet of a flow. A flow also stays redirected after the rule has been removed.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use overlay_api::wire::mesh::Fault;
use overlay_types::Encapsulation;
use tokio::task::spawn_blocking;

use super::{Prober, rule_lookup};
use crate::diagnosis::explain::redirect;
use crate::host::kernel::conntrack::{self, Entry};
use crate::host::kernel::traced::UDP;

impl Prober {
    /// Returns a fault if packets from a peer to this host's tunnel port are delivered elsewhere.
    pub(super) async fn check_redirect(&self) -> Option<Fault> {
        let Encapsulation::Udp(port) = self.me.encapsulation else { return None };
        let tunnel = [self.context.address, self.me.public_ip].map(|ip| SocketAddr::new(ip, port));
        let peers: BTreeSet<IpAddr> = self.targets().iter().map(|peer| peer.public_ip).collect();
        let is_redirected = move |entry: &Entry| {
            entry.protocol == UDP
                && peers.contains(&entry.client.ip())
                && !tunnel.contains(&entry.server)
                && entry.destination().is_some_and(|destination| tunnel.contains(&destination))
        };
        let target = spawn_blocking(move || conntrack::list(is_redirected)).await.ok()?.ok()?.first()?.server;
        Some(redirect::fault(port, target, &rule_lookup::nat_rules(target.ip()).await))
    }
}
