//! The ingress side of the eBPF fast path, which runs where packets enter the host's network stack.
//!
//! A packet with a valid entry in the flow cache is redirected to its egress device. Any other packet takes
//! the slow path (bridge, netfilter and routing). It may be tagged as a *sample*, from which the egress
//! programs then learn the entry. A *peer entry* caches only the VXLAN step for one remote host, and serves
//! new TCP connections that cannot use their own entry yet.
//!
//! The functions that return `Option<Verdict>` return `None` to leave the packet on the slow path.

use super::entries::find_entry;
use super::{
    ACTIVITY, CpuState, ENDPOINTS, EXTERNAL, HEADROOM, LinkType, PATH_MTUS, REPORTED_RESETS, RESETS, SAMPLES,
    SETTINGS, TAG_FAST_PATH, TAG_NEW_CONNECTION, TAG_RESET, TRAFFIC_NOTIFIER, inner_bytes, is_monitored,
};
use crate::external::ExternalDestination;
use crate::fast_path::SAMPLES_PER_CPU;
use crate::flow_entry::{Action, FlowEntry};
use crate::kernel::{self, Skb, Verdict};
use crate::packet::{TCP, TcpEvent};
use crate::path_mtu::PathMtu;
use crate::sample::{Ingress, NO_SAMPLE, Origin, SampleId, Validity};
use crate::{compiler_barrier, read_at, vxlan};

/// Handles a packet from a local container, and records which addresses are behind the container's bridge
/// port.
pub(super) fn from_port(skb: &mut Skb) -> Option<Verdict> {
    // Clear the sample ID, because a container can forge `tc_index`.
    skb.set_sample_id(NO_SAMPLE);
    let cpu = CpuState::current()?;
    cpu.load_headers(skb, LinkType::Ethernet)?;
    if cpu.parse(skb, LinkType::Ethernet).is_some() {
        if let Some(verdict) = cpu.forward(skb, LinkType::Ethernet, Ingress::Port) {
            cpu.counters.sent.fast_path += u64::from(cpu.packet.segments);
            return Some(verdict);
        }
        cpu.counters.sent.slow_path += u64::from(cpu.packet.segments);
        // Each flow is sampled once a second. That is often enough to record its endpoint below, so skip the
        // unsampled packets.
        if cpu.packet.is_eligible && matches!(skb.sample_id(), NO_SAMPLE | TAG_NEW_CONNECTION) {
            return None;
        }
    }
    let version = cpu.endpoint.set_to_sender(skb.ether_type(), cpu.frame.bytes_at(HEADROOM), skb.device())?;
    if SETTINGS.is_local(&cpu.endpoint.address, version) && ENDPOINTS.get(&cpu.endpoint).is_none() {
        ENDPOINTS.set(&cpu.endpoint, &cpu.sample_id);
    }
    None
}

/// Handles a packet that arrives at the uplink or the overlay device. A VXLAN packet on the slow path comes
/// here twice: encapsulated at the uplink, and decapsulated at the VXLAN device.
pub(super) fn from_network(skb: &mut Skb, link: LinkType) -> Option<Verdict> {
    // If the hosts are network namespaces on one machine, the sender's tag arrives with the packet. Keep any
    // other ID, because it may belong to another overlay network on this host.
    if skb.sample_id() == TAG_FAST_PATH {
        skb.set_sample_id(NO_SAMPLE);
    }
    // Ignore frames that are not addressed to this host (`PACKET_HOST`).
    if skb.pkt_type() != 0 {
        return None;
    }
    // The program at the uplink has handled this packet, and there is no entry that a SYN could invalidate.
    if skb.sample_id() == TAG_NEW_CONNECTION
        && skb.device() == SETTINGS.tunnel_device
        && !has_network_entries()
    {
        return None;
    }
    let cpu = CpuState::current()?;
    cpu.load_headers(skb, link)?;
    if link == LinkType::Ethernet
        && SETTINGS.tunnel.matches_inbound(cpu.frame.outer_headers(), inner_bytes(skb))
    {
        cpu.parse(skb, LinkType::Vxlan).filter(|()| SETTINGS.allows_inbound(&cpu.packet.flow))?;
        cpu.packet.is_eligible &=
            !vxlan::is_ecn_marked(cpu.frame.outer_headers(), cpu.frame.head(LinkType::Vxlan)[1]);
        skb.set_sample_id(NO_SAMPLE);
        return cpu.forward(skb, LinkType::Vxlan, Ingress::Tunnel);
    }
    if SETTINGS.ignores_inbound(cpu.frame.head(link)) {
        return None;
    }
    cpu.parse(skb, link).filter(|()| SETTINGS.allows_inbound(&cpu.packet.flow))?;
    if link == LinkType::Ethernet && cpu.observe_decapsulated(skb).is_some() {
        // The program at the uplink already tracks this flow. But an earlier connection with the same
        // addresses and ports may have left an entry for this device.
        if cpu.packet.tcp_event.is_handshake() && has_network_entries() {
            cpu.set_key(skb, link, Ingress::Network);
            find_entry(&cpu.key, &mut cpu.slot)?.invalidate();
        }
        return None;
    }
    skb.set_sample_id(NO_SAMPLE);
    cpu.forward(skb, link, Ingress::Network)
}

/// Returns whether the packet may be sampled. Learning stops when overlayd no longer extends the deadline.
/// Packets that `IPsec` has decrypted are never sampled, because their entry would also admit the same
/// packets unencrypted.
fn may_learn(skb: &Skb) -> bool {
    !skb.has_ipsec() && kernel::monotonic_ns() < SETTINGS.learning_deadline
}

/// Returns whether a flow entry with [`Ingress::Network`] may be valid.
fn has_network_entries() -> bool {
    ACTIVITY
        .get(&SETTINGS.zero)
        .is_none_or(|activity| kernel::jiffies() <= activity.network_entries_expire_at)
}

/// Returns whether `RESETS` may contain anything.
fn has_resets() -> bool {
    let Some(&mut reported) = REPORTED_RESETS.get(&SETTINGS.zero) else { return true };
    ACTIVITY.get(&SETTINGS.zero).is_none_or(|activity| activity.resets != reported)
}

impl CpuState {
    /// Returns `Some` if the program at the uplink has already tagged this packet, before decapsulation. If
    /// the packet is a TCP sample that the kernel has decapsulated, it also revalidates the inbound peer
    /// entry.
    fn observe_decapsulated(&mut self, skb: &Skb) -> Option<()> {
        if skb.sample_id() == TAG_NEW_CONNECTION {
            return (skb.device() == SETTINGS.tunnel_device).then_some(());
        }
        let sample = self.sample(skb, LinkType::Ethernet)?;
        if sample.key.origin.ingress != Ingress::Tunnel || !sample.matches(&self.packet, skb.hash()) {
            return None;
        }
        if !sample.used_peer_entry
            && self.packet.is_eligible
            && self.packet.flow.protocol == TCP
            && self.packet.flow == sample.key.flow
            && skb.device() == SETTINGS.tunnel_device
        {
            self.peer_key.origin = sample.key.origin;
            let peer = self.renew_peer_entry(sample)?;
            peer.max_encap_len = peer.validity.max_len;
        }
        Some(())
    }

    /// Builds the flow cache key of the current packet in `self.key`.
    fn set_key(&mut self, skb: &Skb, link: LinkType, ingress: Ingress) {
        let device = skb.device();
        let outer = self.frame.outer_headers();
        self.key.flow = self.packet.flow;
        let (macs, outer_source) = match link {
            LinkType::Ethernet => (read_at(outer, 0), [0; 4]),
            LinkType::L3 => ([0; 12], [0; 4]),
            LinkType::Vxlan => (vxlan::inner_macs(outer), vxlan::outer_source(outer)),
        };
        self.key.origin = Origin { macs, device, outer_source, ingress };
        compiler_barrier(self);
    }

    /// Redirects the packet if its flow entry or its peer entry allows that, and samples it if the flow needs
    /// revalidation. Returns `None` to leave the packet on the slow path.
    fn forward(&mut self, skb: &mut Skb, link: LinkType, ingress: Ingress) -> Option<Verdict> {
        self.set_key(skb, link, ingress);
        if ingress == Ingress::Port && self.is_known_external() {
            return None;
        }
        let entry = self.find_or_create_entry(skb)?;
        compiler_barrier(self);
        entry.claim(self.key.flow.digest());
        let tcp_event = self.packet.tcp_event;
        match tcp_event {
            // This SYN reuses the ports of a connection whose reset overlayd has not reported yet. Conntrack
            // would treat it as part of the old connection, and skip the firewall rules. Drop it, and the
            // client retransmits it. That retransmission passes even if overlayd is late.
            TcpEvent::Syn if self.follows_reset(entry) && is_monitored() => return Some(Verdict::DROP),
            // It is too late to report the old reset: overlayd would close the conntrack entry of the new
            // connection.
            TcpEvent::Syn | TcpEvent::SynAck if self.has_pending_reset() => RESETS.remove(&self.reset_key),
            // Conntrack may have missed packets and ignore this RST, so have the egress program record it.
            TcpEvent::Reset if !entry.is_opening() => skb.set_sample_id(TAG_RESET),
            _ => {}
        }
        // This kernel cannot decapsulate GRO packets in eBPF. Leave them to the program at the overlay
        // device, together with the rest of their flow, so that the packets stay in order.
        if link == LinkType::Vxlan && skb.gso_size() != 0 && !SETTINGS.can_decap_gro() {
            entry.mark_uncacheable(&SETTINGS, kernel::jiffies());
            return None;
        }
        // Reuse the hash of the samples. Otherwise a qdisc would compute one from the rewritten headers, and
        // treat the sampled and the redirected packets as different flows.
        if ingress == Ingress::Port && skb.hash() == 0 && entry.hash != 0 {
            skb.set_hash(entry.hash);
        }
        if entry.needs_path_mtu(&self.packet) {
            self.use_path_mtu(entry);
        }
        compiler_barrier(self);
        let now = kernel::jiffies();
        let action = entry.decide(&self.packet, &SETTINGS, now);
        if action != Action::FastPath && entry.count_use(&SETTINGS, now) {
            self.counters.flow_uses += 1;
        }
        match action {
            Action::FastPath => return self.redirect(skb, link, entry),
            Action::Sample if may_learn(skb) => self.start_sample(skb, link, entry),
            Action::Sample => {
                entry.hold(NO_SAMPLE);
                if SETTINGS.learning_deadline == 0 && is_monitored() {
                    TRAFFIC_NOTIFIER.notify(&SETTINGS.zero);
                }
            }
            Action::SlowPath if entry.is_new_connection && skb.sample_id() == NO_SAMPLE => {
                skb.set_sample_id(TAG_NEW_CONNECTION);
            }
            Action::SlowPath => return None,
        }
        // The inner packet takes the slow path. A new connection can still skip the kernel's decapsulation by
        // using the peer entry.
        if link != LinkType::Vxlan || !entry.is_new_connection {
            return None;
        }
        // If there is no valid peer entry, `?` returns with the flag cleared. This packet then takes the
        // entire slow path, and later packets must not overtake it.
        entry.is_new_connection = false;
        self.peer_key.origin = self.key.origin;
        let expires_at = self.peer_entry()?.validity.expires_at;
        entry.is_new_connection = true;
        // The firewall does not see this outer packet, so the sample's result must expire with the peer
        // entry.
        self.sample_id = skb.sample_id().into();
        if let Some(sample) = SAMPLES.get(&self.sample_id) {
            sample.validity.expires_at = expires_at;
            sample.used_peer_entry = true;
        }
        self.decapsulate_to_device(skb)
    }

    /// Returns whether the packet goes to a known external destination, and does not need its flow entry.
    fn is_known_external(&mut self) -> bool {
        if !SETTINGS.is_external(&self.key.flow) {
            return false;
        }
        // An earlier connection may have used the fast path under other NAT rules, so resets are still handled.
        match self.packet.tcp_event {
            TcpEvent::Reset => return false,
            TcpEvent::Syn | TcpEvent::SynAck if has_resets() => return false,
            _ => {}
        }
        self.slot = ExternalDestination::slot(&self.key);
        EXTERNAL.get(&self.slot).is_some_and(|slot| slot.covers(&self.key, &SETTINGS, kernel::jiffies()))
    }

    /// Returns whether the packet's receiver has sent a RST that overlayd has yet to report to conntrack.
    /// If so, it leaves the key in `self.reset_key`.
    fn has_pending_reset(&mut self) -> bool {
        if !has_resets() {
            return false;
        }
        self.set_key_of_receivers_reset();
        RESETS.get(&self.reset_key).is_some()
    }

    /// Builds the key under which a RST from the packet's receiver is recorded, in `self.reset_key`.
    fn set_key_of_receivers_reset(&mut self) {
        self.reset_key = self.packet.flow;
        self.reset_key.class = 0;
        self.reset_key.ttl = 0;
    }

    /// Returns whether the reset at `self.reset_key` was recorded within the last second.
    fn is_reset_recent(&self) -> bool {
        let Some(&mut deadline) = RESETS.get(&self.reset_key) else { return false };
        kernel::jiffies() < deadline
    }

    /// Returns whether either end of the entry's previous connection has just sent a RST that overlayd has
    /// yet to report to conntrack.
    fn follows_reset(&mut self, entry: &FlowEntry) -> bool {
        if entry.device == 0 || !has_resets() {
            return false;
        }

        self.reset_key.set_to_reply_of(&entry.rewrite.to);
        if self.is_reset_recent() {
            return true;
        }
        self.set_key_of_receivers_reset();
        self.is_reset_recent()
    }

    /// Raises the size limit of a new connection, if another one has just validated this size on the same path.
    fn use_path_mtu(&mut self, entry: &mut FlowEntry) -> Option<()> {
        self.slot = PathMtu::slot(&self.key.flow, entry);
        let path = PATH_MTUS.get(&self.slot)?;
        if path.covers(&self.key.flow, entry, &SETTINGS, kernel::jiffies()) {
            entry.adopt_path_mtu(&self.packet, &path.validity);
        }
        Some(())
    }

    /// Records the packet in the next slot of this CPU's ring of samples, and tags it with the slot's ID. The
    /// entry is held, so the flow stays on the slow path until the packet reaches an egress program.
    fn start_sample(&mut self, skb: &mut Skb, link: LinkType, entry: &mut FlowEntry) {
        self.packet.parse_fingerprint(self.frame.head(link));
        self.sample_count = self.sample_count.wrapping_add(1);
        self.sample_id = 1 + kernel::cpu_id() * SAMPLES_PER_CPU + self.sample_count % SAMPLES_PER_CPU;
        entry.hash = skb.get_hash_recalc();
        if let Some(sample) = SAMPLES.get(&self.sample_id) {
            sample.key = self.key;
            compiler_barrier(sample);
            sample.fingerprint = self.packet.fingerprint;
            sample.hash = entry.hash;
            sample.used_peer_entry = false;
            compiler_barrier(sample);
            let now = kernel::jiffies();
            sample.validity = Validity::new(self.packet.max_len, &SETTINGS, now);
            compiler_barrier(sample);
            sample.validity.expires_at =
                entry.limit_validity(sample.validity.expires_at, self.packet.flow.protocol, &SETTINGS, now);
            skb.set_sample_id(SampleId::try_from(self.sample_id).unwrap_or(NO_SAMPLE));
            // Write at most once per jiffy, so that the CPUs do not compete for the cache line.
            if sample.key.origin.ingress == Ingress::Network
                && let Some(activity) = ACTIVITY.get(&SETTINGS.zero)
                && activity.network_entries_expire_at < sample.validity.expires_at
            {
                activity.network_entries_expire_at = sample.validity.expires_at;
            }
        }
        entry.hold(skb.sample_id());
    }
}
