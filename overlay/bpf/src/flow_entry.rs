//! Defines the entries of the eBPF fast path's flow cache, and decides which path a packet takes.
//!
//! A [`FlowEntry`] records what the slow path (the kernel's bridge, netfilter and routing) did with a sampled
//! packet. It is valid for about a second, and then the flow is sampled again.
//!
//! The slow path has queues that the fast path bypasses. To prevent reordering, an entry is *held* from the
//! moment that a packet of its flow enters the slow path until the last such packet has left it. A held entry
//! is not used.
//!
//! The cache also has a *peer entry* for each remote host and direction, which records what the kernel does
//! with the outer VXLAN packets. A *new* TCP connection (see [`FlowEntry::is_new_connection`]) uses the peer
//! entry while it cannot use its own. The host's firewall then sees only the inner packets.

use crate::fast_path::Settings;
use crate::packet::{Packet, TCP, TcpEvent};
use crate::rewrite::Rewrite;
use crate::sample::{NO_SAMPLE, Sample, SampleId, Validity};
use crate::vxlan::OuterHeaders;
use crate::{compiler_barrier, read_at};

/// A bulk TCP transfer has packets of at least this length.
const MIN_BULK_PACKET_BYTES: u32 = 1200;
/// A hold ends after this many samples have completed, even if later ones are still in flight. On an
/// overloaded host the slow path never drains, so the hold would otherwise last forever.
const MAX_HELD_SAMPLES: u16 = 4096;

/// Where the fast path redirects a flow's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Egress {
    /// The packets are not redirected. The kernel handles them, and so may the programs at later devices.
    SlowPath,
    /// To the uplink or the overlay device, with an Ethernet header.
    Ethernet,
    /// To an uplink or overlay device that has no Ethernet headers, such as `ipip`.
    L3,
    /// To a container's bridge port.
    Port,
    /// To a bridge port whose peer device is in another network namespace. Packets [may be delivered
    /// directly](FlowEntry::can_redirect_peer) to that device.
    Container,
}

impl Egress {
    pub fn is_port(self) -> bool {
        matches!(self, Self::Port | Self::Container)
    }
}

/// Where a sampled packet left the slow path, and with which headers.
#[derive(Debug, Clone, Copy)]
pub struct SampleResult<'a> {
    pub egress: Egress,
    pub device: u32,
    /// The frame's destination and source MAC addresses, or zeros at an L3 device.
    pub macs: &'a [u8; 12],
    pub packet: &'a Packet,
}

/// An entry of the flow cache: how the kernel forwarded a sampled packet of the flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct FlowEntry {
    pub validity: Validity,
    /// When the last sample completed, in jiffies. Handshake packets do not update it, because overtaking
    /// them is harmless.
    last_result_at: u64,
    pub rewrite: Rewrite,
    /// The destination and source MAC addresses at egress.
    pub macs: [u8; 12],
    /// The index of the egress device, or 0 until the first sample completes.
    pub device: u32,
    /// The sampled packet's `skb->priority`, by which the device's qdisc classifies packets.
    pub priority: u32,
    /// The sampled packet's flow hash, by which the device selects a queue.
    pub hash: u32,
    /// The sample ID of the last packet that entered the slow path, or `NO_SAMPLE` if that packet was not
    /// sampled.
    last_sample_id: SampleId,
    /// 0 if the entry is not held. Otherwise 1 plus the number of samples that have completed during the
    /// hold.
    hold_count: u16,
    /// The IPv4 identification field of the next outer packet.
    pub outer_ip_id: u16,
    pub egress: Egress,
    /// Whether the flow may use a peer entry. That is true for a TCP connection in its first validity period,
    /// until one of its packets takes the entire slow path, including the kernel's VXLAN code. Packets that
    /// use the peer entry could overtake that packet.
    pub is_new_connection: bool,
    /// Whether the sender has sent a FIN.
    has_closed: bool,
    /// The port to which the connection's SYN went, in network byte order, or 0 if it is unknown.
    pub server_port: u16,
    /// The [digest](crate::packet::Flow::digest) of the flow that this entry describes. See [`Self::claim`].
    owner: u32,
    /// The length of the largest packet that the fast path may encapsulate itself, or 0 for none. If `device`
    /// is the VXLAN device, this is the largest sample that has then left through `uplink` with
    /// `outer_headers`. In an inbound peer entry it limits decapsulation instead.
    pub max_encap_len: u32,
    /// The index of the device through which the encapsulated sample left the host, or 0 if it is unknown.
    pub uplink: u32,
    pub outer_headers: OuterHeaders,
    /// The time in jiffies until which the entry has been [counted as in use](Self::count_use). This field
    /// and the next come last, because packets on the fast path do not use them.
    counted_until: u64,
    /// When the flow started, or started again after a pause, in jiffies.
    started_at: u64,
}

/// The path that a packet takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The packet is rewritten and redirected as its flow entry says.
    FastPath,
    /// The packet takes the slow path as a sample.
    Sample,
    /// The packet takes the slow path, and is not sampled.
    SlowPath,
}

/// The default entry describes a flow about which nothing has been learned.
impl Default for FlowEntry {
    fn default() -> Self {
        Self {
            validity: Validity::default(),
            last_result_at: 0,
            rewrite: Rewrite::default(),
            macs: [0; 12],
            device: 0,
            priority: 0,
            hash: 0,
            last_sample_id: NO_SAMPLE,
            hold_count: 0,
            outer_ip_id: 0,
            egress: Egress::SlowPath,
            is_new_connection: true,
            has_closed: false,
            server_port: 0,
            owner: 0,
            max_encap_len: 0,
            uplink: 0,
            outer_headers: [0; 64],
            counted_until: 0,
            started_at: 0,
        }
    }
}

impl FlowEntry {
    /// Decides which path a packet of this flow takes, and updates the entry's connection state. `now` is in
    /// jiffies.
    pub fn decide(&mut self, packet: &Packet, settings: &Settings, now: u64) -> Action {
        if packet.tcp_event.is_handshake() {
            self.invalidate();
            let ports = u32::from_le_bytes(packet.flow.ports);
            let port = if packet.tcp_event == TcpEvent::Syn { ports >> 16 } else { ports };
            self.server_port = u16::from_le_bytes(read_at(&port.to_le_bytes(), 0));
        }
        compiler_barrier(self);
        let is_valid = self.validity.is_valid(settings, now);
        if !is_valid {
            // An expiry time of 0 means that the first validity period has not begun yet.
            self.is_new_connection &= self.validity.expires_at == 0 && packet.flow.protocol == TCP;
        }
        compiler_barrier(self);
        if !settings.allows_packet(packet) {
            self.is_new_connection = false;
            self.hold(NO_SAMPLE);
            return Action::SlowPath;
        }
        match packet.tcp_event {
            // A SYN is a poor sample, because firewall rules treat the first packet of a connection
            // specially.
            TcpEvent::Syn => Action::SlowPath,
            // Keep the flow on the slow path, so that conntrack also sees the final ACK.
            TcpEvent::Close => {
                self.has_closed = true;
                self.suspend(settings, now);
                Action::SlowPath
            }
            TcpEvent::Reset => {
                self.suspend(settings, now);
                Action::SlowPath
            }
            _ if !is_valid => Action::Sample,
            _ if self.egress == Egress::SlowPath => Action::SlowPath,
            _ if self.hold_count == 0 && packet.max_len <= self.validity.max_len => Action::FastPath,
            _ => Action::Sample,
        }
    }

    /// Discards what was learned. A new connection is reusing the addresses and ports, and the kernel may
    /// forward it elsewhere.
    pub fn invalidate(&mut self) {
        self.validity.expires_at = 0;
        self.device = 0;
        self.uplink = 0;
        self.has_closed = false;
        self.is_new_connection = true;
        self.hold(NO_SAMPLE);
    }

    /// Makes this the entry of the flow with this digest, and discards what was learned about another flow.
    ///
    /// A full cache reuses the memory of an evicted entry at once, even while a program on another CPU is
    /// still writing a result to it. Without this check, packets could follow that other flow's result.
    pub fn claim(&mut self, digest: u32) {
        if self.owner != digest {
            self.owner = digest;
            self.validity.expires_at = 0;
            self.device = 0;
            self.uplink = 0;
        }
        compiler_barrier(self);
    }

    /// Returns true once in each validity period. An active flow has a packet on the slow path in each period,
    /// so the number of these results is the number of entries that the cache has to hold.
    pub fn count_use(&mut self, settings: &Settings, now: u64) -> bool {
        if now < self.counted_until {
            return false;
        }

        let period = u64::from(settings.validity_jiffies);
        if now >= self.counted_until + 3 * period {
            self.started_at = now;
        }
        self.counted_until = now + period;
        true
    }

    /// Keeps the entry from being [counted](Self::count_use) while it takes no space in the flow cache.
    pub fn skip_count_until(&mut self, time: u64) {
        self.counted_until = time;
    }

    /// Ends the validity period, so that the next packet is a sample. A suspension continues.
    pub fn expire(&mut self, now: u64) {
        if self.egress != Egress::SlowPath {
            self.validity.expires_at = self.validity.expires_at.min(now);
        }
    }

    /// Returns whether this is a new connection whose entry lacks only the [limit of its path](crate::path_mtu)
    /// for this packet. A packet that is too large for the outer headers stays a sample, which raises the limit of
    /// the peer entry.
    pub fn needs_path_mtu(&self, packet: &Packet) -> bool {
        packet.max_len > self.validity.max_len
            && self.is_new_connection
            && self.server_port != 0
            && (self.uplink == 0 || packet.max_len <= self.max_encap_len)
    }

    /// Raises the size limit to that of the packet, if it fits the `path`. The entry then expires no later than
    /// the sample that has validated this size.
    pub fn adopt_path_mtu(&mut self, packet: &Packet, path: &Validity) {
        if packet.max_len <= path.max_len {
            self.validity.expires_at = self.validity.expires_at.min(path.expires_at);
            self.validity.max_len = packet.max_len;
        }
    }

    /// Returns the time at which the result of a sample expires, if that is normally `expires_at`.
    ///
    /// Conntrack gives a UDP flow its longer timeout with the first packet after two seconds. Around that moment
    /// all packets take the slow path, because the flow's other direction may have started a little earlier.
    pub fn limit_validity(&self, expires_at: u64, protocol: u8, settings: &Settings, now: u64) -> u64 {
        // A period is 0.95 s, so the window lasts from 1.66 s to 2.14 s.
        let period = u64::from(settings.validity_jiffies);
        let window_start = self.started_at + period * 7 / 4;
        let window_end = self.started_at + period * 9 / 4;

        if protocol == TCP || now >= window_end { expires_at } else { expires_at.min(window_start) }
    }

    /// Returns whether no sample has completed since the connection's SYN. If so, conntrack has seen all of
    /// its packets.
    pub fn is_opening(&self) -> bool {
        self.validity.expires_at == 0 && self.hold_count != 0
    }

    /// Returns whether a packet may be delivered with `bpf_redirect_peer`, which also bypasses the queue
    /// behind the container's port.
    ///
    /// The programs cannot tell when that queue is empty, so the first such packet may overtake packets that
    /// arrived together with it. This is therefore limited to TCP, which restores the order, and to flows
    /// that send one small packet at a time, which gain the most.
    pub fn can_redirect_peer(&self, now: u64) -> bool {
        self.egress == Egress::Container
            && self.rewrite.to.protocol == TCP
            && self.validity.max_len < MIN_BULK_PACKET_BYTES
            && now > self.last_result_at + 1
    }

    /// Holds the entry because a packet with this sample ID enters the slow path. See [`Self::release`].
    pub fn hold(&mut self, sample_id: SampleId) {
        self.last_sample_id = sample_id;
        self.hold_count = self.hold_count.max(1);
    }

    /// Keeps the flow on the slow path for one validity period, regardless of samples that complete in the
    /// meantime.
    pub fn suspend(&mut self, settings: &Settings, now: u64) {
        self.egress = Egress::SlowPath;
        self.validity = Validity::new(0, settings, now);
        self.hold(NO_SAMPLE);
    }

    /// Suspends the entry after a result that the fast path cannot reproduce. The flow also stops using the
    /// peer entry.
    pub fn mark_uncacheable(&mut self, settings: &Settings, now: u64) {
        self.is_new_connection = false;
        self.suspend(settings, now);
    }

    /// Records the result of a sample. A result that differs from the previous one is used only if the next
    /// validity period confirms it. It might come from a copy that a rule has made, or from a corrupt packet
    /// that NAT has skipped.
    pub fn learn(&mut self, sample: &Sample, result: SampleResult<'_>, settings: &Settings, now: u64) {
        self.claim(sample.key.flow.digest());
        if self.device != result.device || self.macs != *result.macs || self.rewrite.to != result.packet.flow
        {
            if self.device != 0 {
                self.mark_uncacheable(settings, now);
            }
            self.device = result.device;
            self.macs = *result.macs;
            self.rewrite.learn(&sample.key.flow, &result.packet.flow);
        }
        compiler_barrier(self);
        self.renew(&sample.validity, result.egress, settings, now);
        // Any packet from the closed side of a half-closed connection may be the final ACK.
        if self.has_closed {
            self.egress = Egress::SlowPath;
        }
        if result.packet.has_data || !self.is_new_connection {
            self.last_result_at = now;
        }
    }

    /// Starts a new validity period, or only raises the size limit if the entry is still valid. A running
    /// period is never extended, because samples of small packets would then keep large packets from ever
    /// being revalidated.
    pub fn renew(&mut self, validity: &Validity, egress: Egress, settings: &Settings, now: u64) {
        if self.validity.is_valid(settings, now) {
            self.validity.max_len = self.validity.max_len.max(validity.max_len);
        } else {
            self.egress = egress;
            self.max_encap_len = 0;
            self.validity = *validity;
        }
    }

    /// Records that the packet with this sample ID has left the slow path. The hold ends if no packet has
    /// entered after it.
    pub fn release(&mut self, sample_id: SampleId) {
        let ends_hold =
            sample_id == self.last_sample_id || self.hold_count == 0 || self.hold_count >= MAX_HELD_SAMPLES;
        self.hold_count = if ends_hold { 0 } else { self.hold_count + 1 };
    }

    /// Records the outer headers and the uplink with which an encapsulated sample of `max_len` bytes left the
    /// host. As in [`Self::learn`], a changed next hop is used only after it has been seen twice.
    pub fn learn_outer_headers(&mut self, outer: &OuterHeaders, uplink: u32, max_len: u32) {
        // The outer headers begin with the MAC address of the next hop.
        let is_same_next_hop =
            self.uplink == uplink && read_at::<8>(&self.outer_headers, 0) == read_at(outer, 0);
        self.max_encap_len =
            if is_same_next_hop || self.uplink == 0 { self.max_encap_len.max(max_len) } else { 0 };
        self.outer_headers = *outer;
        self.uplink = uplink;
    }

    /// Returns whether this peer entry is valid for encapsulating or decapsulating the packet.
    pub fn can_tunnel(&self, packet: &Packet, settings: &Settings, now: u64) -> bool {
        packet.is_eligible && packet.max_len <= self.max_encap_len && self.validity.is_valid(settings, now)
    }
}
