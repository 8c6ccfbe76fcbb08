//! Reads the WireGuard device's handshakes and counters, so that `cli health` and `cli ping-mesh` can report
//! whether traffic is encrypted.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use overlay_api::wire::mesh::{Encryption, ProbeTarget};
use overlay_types::site::is_id_address;
use overlay_types::{Family, Subnet};
use tracing::debug;

use super::Identity;
use crate::host::kernel::wireguard::{self, PeerState};
use crate::netfilter::tunnel_filter::filtered_network;

/// A snapshot of the WireGuard peers, keyed by their subnets in one address family. It is empty if the
/// backend does not encrypt.
#[derive(Default)]
pub(super) struct Sessions(BTreeMap<Subnet, PeerState>);

impl Sessions {
    pub(super) fn read(me: &Identity) -> Self {
        if !me.is_encrypted {
            return Self::default();
        }
        let state = wireguard::read(me.device.as_str());
        let state = state.inspect_err(|error| debug!("{}: {error}", me.device)).unwrap_or_default();
        let by_subnet = state
            .peers
            .values()
            .flat_map(|peer| peer.allowed.iter().map(move |subnet| (*subnet, peer.clone())));
        Self(by_subnet.filter(|(subnet, _)| subnet.family() == me.subnet.family()).collect())
    }

    /// Returns whether the device has both sent to and received from the host of `subnet` since `before`.
    pub(super) fn has_carried(&self, before: &Self, subnet: Subnet) -> bool {
        self.0.get(&subnet).zip(before.0.get(&subnet)).is_some_and(|(now, then)| {
            now.handshake.is_some()
                && now.sent_bytes > then.sent_bytes
                && now.received_bytes > then.received_bytes
        })
    }

    /// Returns the host among `all` that relays the packets to `subnet`, which belongs to a host behind NAT.
    pub(super) fn relay(&self, subnet: Subnet, all: &[ProbeTarget]) -> Option<Subnet> {
        let allowed = &self.0.get(&subnet)?.allowed;
        let relay =
            all.iter().find(|host| !is_id_address(host.public_ip) && allowed.contains(&host.subnet))?;
        Some(relay.host)
    }

    /// Returns the bytes sent to and received from each peer.
    pub(super) fn bytes(&self) -> impl Iterator<Item = (Subnet, [u64; 2])> {
        self.0.iter().map(|(subnet, peer)| (*subnet, [peer.sent_bytes, peer.received_bytes]))
    }

    /// Returns the underlay address family used for the host of `subnet`. One device may use both families.
    pub(super) fn underlay(&self, subnet: Subnet) -> Option<Family> {
        Some(Family::of(self.0.get(&subnet)?.endpoint?.ip()))
    }

    /// Returns the shortest persistent keepalive interval in seconds, which is 0 unless every peer has one.
    pub(super) fn keepalive_s(&self) -> u16 {
        self.0.values().map(|peer| peer.keepalive_s).min().unwrap_or_default()
    }

    /// Returns the first bytes of the preshared key's hash. All peers share the key, and WireGuard treats all
    /// zeros as no key.
    fn psk_fingerprint(&self) -> Option<u32> {
        let key = self.0.values().next()?.shared_key.unwrap_or_default();
        digest(&SHA256, &key).as_ref().first_chunk().copied().map(u32::from_be_bytes)
    }
}

/// Returns the state of the handshakes and of the filter that blocks unencrypted traffic, or `None` if the
/// backend does not encrypt.
pub(crate) async fn state(me: &Identity) -> Option<Encryption> {
    if !me.is_encrypted {
        return None;
    }
    let sessions = Sessions::read(me);
    let ages: Vec<u64> = sessions.0.values().filter_map(|peer| Some(peer.handshake?.as_secs())).collect();
    Some(Encryption {
        peers: ages.len(),
        oldest_handshake_s: ages.into_iter().max().unwrap_or_default(),
        keepalive_s: sessions.keepalive_s(),
        is_tunnel_only: filtered_network(me.network.family()).await == Some(me.network),
        psk_fingerprint: sessions.psk_fingerprint(),
    })
}
