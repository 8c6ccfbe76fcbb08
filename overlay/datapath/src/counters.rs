//! The data path's statistics: [`Counters`] for each worker thread, [`PeerCounters`] for each peer, and
//! serializable copies of both ([`Snapshot`], [`PeerSnapshot`]).
//!
//! Each worker writes only its own [`Counters`], so [`bump`] is a plain load and store instead of an atomic
//! addition. A reader adds up the workers' snapshots. All workers share [`PeerCounters`], which use atomic
//! additions. All accesses are relaxed: the numbers of a snapshot may be from slightly different moments, but
//! no count is lost.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde::{Deserialize, Serialize};

/// Adds to a counter that only the calling thread writes. Two threads adding to the same counter in this way
/// would lose counts.
#[inline]
pub fn bump(counter: &AtomicU64, n: u64) {
    counter.store(counter.load(Relaxed).wrapping_add(n), Relaxed);
}

macro_rules! drops {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal, $hint:literal;)+) => {
        /// Why a frame or datagram was dropped. Each reason has a stable name (in JSON and on the command
        /// line) and a hint for the operator.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum DropReason {
            $($(#[doc = $doc])+ $variant,)+
        }

        impl DropReason {
            /// Every reason, in order of declaration.
            pub const ALL: &'static [DropReason] = &[$(DropReason::$variant),+];

            /// Returns the reason's name in `snake_case`.
            pub fn name(self) -> &'static str {
                match self { $(DropReason::$variant => $name,)+ }
            }

            /// Returns one line that tells the operator what the reason means and what to check.
            pub fn hint(self) -> &'static str {
                match self { $(DropReason::$variant => $hint,)+ }
            }
        }
    };
}

drops! {
    /// A frame from the TAP or inside a datagram that is too short for its own headers, or whose lengths
    /// contradict each other. Find the sender with `cli overlay datapath --pcap`.
    Malformed = "malformed", "frame shorter than its headers say: find its sender with --pcap";
    /// A unicast frame to a MAC address that belongs to no peer. This is briefly normal when a peer restarts
    /// or its lease expires. If it persists, the device's neighbour entries disagree with the leases.
    UnknownDestination = "unknown_destination", "no peer has this VTEP MAC: compare `ip neigh show dev \
        flannel.1` with the leases";
    /// A broadcast or multicast frame. As with flannel, the overlay is routed and floods nothing, so the
    /// host's DHCP, mDNS and IPv6 router solicitations are dropped here.
    Flood = "flood", "broadcast and multicast do not cross the overlay: harmless unless an application needs \
        them";
    /// The TAP delivered a frame with a GSO type that was not enabled, or failed to deliver a frame. The
    /// cause is a kernel bug, or another process that changed the device's offloads.
    UnknownGso = "unknown_gso", "the TAP's offloads were changed by another process: restart overlayd";
    /// A datagram on the overlay's port that is not VXLAN (RFC 7348 section 5): too short, or without the VNI
    /// flag. Something else sends to this port; a firewall should keep it out.
    BadVxlan = "bad_vxlan", "not VXLAN: find out what is sending to the overlay's UDP port";
    /// A VXLAN packet of another network. Two overlays share the port, or a host has a different `VNI` in its
    /// network config.
    WrongVni = "wrong_vni", "VXLAN with a different VNI: compare the network configs of the hosts";
    /// The inner source address is not the VTEP MAC of any peer. With the source check off, only this host's
    /// own MAC and invalid ones are dropped. This is briefly normal after a peer joins, until its lease is
    /// seen. If it persists, frames are being injected, or the sender's lease has expired.
    UnknownSource = "unknown_source", "sender has no lease: identify the sender, and check when it last \
        renewed its lease";
    /// The inner source MAC belongs to a peer, but the datagram did not come from that peer's underlay
    /// address. The cause is NAT between the hosts, a second address, or injected frames.
    /// `-datapath-source-check=false` accepts such frames.
    SpoofedSource = "spoofed_source", "peer's frames from another address: NAT, a wrong -public-ip, or an \
        intruder";
    /// The outer header is marked "congestion experienced", but the inner packet is not ECN-capable. RFC 6040
    /// section 4.2 requires the drop. A router is marking packets that do not support ECN.
    EcnMismatch = "ecn_mismatch", "a router on the underlay sets ECN marks on packets that are not \
        ECN-capable";
    /// A packet that exceeds the device's MTU and must not be fragmented. Its sender gets a rate-limited ICMP
    /// error (`too_big_signalled`). If this persists, the sender ignores the error or a firewall blocks it.
    TooBig = "too_big", "packet exceeds the overlay's MTU: container MTU too large, or ICMP blocked";
    /// The kernel refused to send a datagram: no route to the peer, a firewall (`EPERM`), the uplink down, or
    /// the MTU of the underlay has shrunk.
    SendFailed = "send_failed", "the kernel refused the datagram: check route, firewall and link to the peer";
    /// The socket's send buffer or the uplink's queue was full. Normal under overload: the uplink is the
    /// bottleneck.
    SendFull = "send_full", "uplink slower than the load: normal in bursts, otherwise check its queue and \
        `net.core.wmem_max`";
    /// Datagrams arrived faster than the worker read them, and the socket's receive buffer overflowed.
    /// Datagrams that the kernel had coalesced count as one. The machine, or a single worker, is the
    /// bottleneck.
    ReceiveFull = "receive_full", "datagrams arrive faster than they are processed: raise -datapath-queues, \
        or use a faster CPU";
    /// The host sent packets to the TAP faster than the worker read them, and the device's queue
    /// (`txqueuelen`) overflowed. The kernel counts these drops per device, so they appear only in the total
    /// and not per peer. The machine, or a single worker, is the bottleneck.
    QueueFull = "queue_full", "packets are sent faster than they are processed: raise -datapath-queues, or \
        use a faster CPU";
    /// The TAP's queue was full. The host's stack does not keep up with what arrives.
    TapFull = "tap_full", "the host's network stack is overloaded: look at softirq time";
    /// The TAP refused a frame: the device is down (`EIO`), or the kernel found the frame or its offload
    /// header inconsistent (`EINVAL`).
    TapFailed = "tap_failed", "the device refused the frame: see whether the device is up (`ip link`)";
}

impl DropReason {
    /// The number of reasons.
    pub const COUNT: usize = DropReason::ALL.len();

    /// Returns the reason with this name.
    pub fn from_name(name: &str) -> Option<DropReason> {
        DropReason::ALL.iter().copied().find(|reason| reason.name() == name)
    }
}

impl std::fmt::Display for DropReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.name())
    }
}

/// The traffic counters of one direction: encap (from the device to the underlay) or decap (the reverse).
#[derive(Debug, Default)]
pub struct Traffic {
    /// The number of frames on the wire. Every segment is counted.
    pub frames: AtomicU64,
    /// The number of frames that system calls transferred. A super-frame (GSO packet) counts once.
    pub super_frames: AtomicU64,
    /// The bytes of the inner frames, including the Ethernet and other headers of every segment.
    pub bytes: AtomicU64,
}

impl Traffic {
    /// Counts one super-frame of `frames` segments and `bytes` in all. Only the worker that owns it may call
    /// this.
    #[inline]
    pub fn add(&self, frames: u64, bytes: u64) {
        bump(&self.frames, frames);
        bump(&self.super_frames, 1);
        bump(&self.bytes, bytes);
    }

    fn snapshot(&self) -> TrafficSnapshot {
        TrafficSnapshot {
            frames: self.frames.load(Relaxed),
            super_frames: self.super_frames.load(Relaxed),
            bytes: self.bytes.load(Relaxed),
        }
    }
}

/// A histogram of batch sizes. Bucket `i` counts sizes from 2^i to 2^(i+1) - 1, and the last bucket counts 64
/// and more.
#[derive(Debug, Default)]
pub struct Histogram([AtomicU64; Histogram::BUCKETS]);

impl Histogram {
    /// Number of buckets: 1, 2, 4, 8, 16, 32, 64 and more.
    pub const BUCKETS: usize = 7;

    /// Counts one batch, unless it is empty. Only the worker that owns the histogram may call this.
    #[inline]
    pub fn record(&self, size: usize) {
        if let Some(log2) = size.checked_ilog2() {
            bump(&self.0[(log2 as usize).min(Self::BUCKETS - 1)], 1);
        }
    }

    fn snapshot(&self) -> [u64; Self::BUCKETS] {
        std::array::from_fn(|i| self.0[i].load(Relaxed))
    }
}

/// Generates both [`Counters`] and [`Snapshot`] from one list of counters.
macro_rules! counters {
    ($($(#[doc = $doc:literal])+ $field:ident: $kind:tt,)+) => {
        /// The counters of one worker. Only that worker writes them, and any thread may read them.
        ///
        /// The alignment keeps two workers' counters off each other's cache lines: 128 bytes, because CPUs
        /// fetch lines of 64 in pairs.
        #[derive(Debug, Default)]
        #[repr(align(128))]
        pub struct Counters {
            $($(#[doc = $doc])+ pub $field: counters!(@atomic $kind),)+
            /// Frames dropped, by reason, indexed as [`DropReason::ALL`].
            pub drops: [AtomicU64; DropReason::COUNT],
        }

        /// [`Counters`] as plain numbers, of one worker or summed over several. The names are stable.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        pub struct Snapshot {
            $($(#[doc = $doc])+ pub $field: counters!(@plain $kind),)+
            /// The dropped frames by [`DropReason::name`]. Every reason is listed, even if its count is zero.
            pub drops: BTreeMap<String, u64>,
        }

        impl Counters {
            /// Returns the current values.
            pub fn snapshot(&self) -> Snapshot {
                Snapshot {
                    $($field: counters!(@load $kind self.$field),)+
                    drops: DropReason::ALL
                        .iter()
                        .map(|reason| (reason.name().to_owned(), self.drops[*reason as usize].load(Relaxed)))
                        .collect(),
                }
            }
        }

        impl Snapshot {
            /// Adds another worker's numbers.
            pub fn add(&mut self, other: &Snapshot) {
                $(counters!(@add $kind self.$field, other.$field);)+
                for (name, frames) in &other.drops {
                    let sum = self.drops.entry(name.clone()).or_default();
                    *sum = sum.wrapping_add(*frames);
                }
            }
        }
    };
    (@atomic count) => { AtomicU64 };
    (@plain count) => { u64 };
    (@load count $from:expr) => { $from.load(Relaxed) };
    (@add count $to:expr, $from:expr) => { $to = $to.wrapping_add($from) };
    (@atomic traffic) => { Traffic };
    (@plain traffic) => { TrafficSnapshot };
    (@load traffic $from:expr) => { $from.snapshot() };
    (@add traffic $to:expr, $from:expr) => { $to.add(&$from) };
    (@atomic histogram) => { Histogram };
    (@plain histogram) => { [u64; Histogram::BUCKETS] };
    (@load histogram $from:expr) => { $from.snapshot() };
    (@add histogram $to:expr, $from:expr) => {
        for (to, from) in $to.iter_mut().zip($from) {
            *to = to.wrapping_add(from);
        }
    };
}

counters! {
    /// From the device to the underlay.
    encap: traffic,
    /// From the underlay to the device.
    decap: traffic,
    /// ARP requests answered locally. This is always zero, and remains because the JSON names are stable.
    answered_arp: count,
    /// Neighbour solicitations answered locally. This is always zero, like `answered_arp`.
    answered_nd: count,
    /// "Fragmentation needed" and "packet too big" messages written to the device.
    too_big_signalled: count,
    /// Reads from the TAP, including those that returned no frame.
    tap_reads: count,
    /// Writes to the TAP.
    tap_writes: count,
    /// `sendmmsg` calls; a repeated call after a refused message does not count.
    sends: count,
    /// Injected super-frames. This is always zero, like `answered_arp`.
    injects: count,
    /// `recvmmsg` calls, including those that returned no datagram.
    receives: count,
    /// `poll` calls: times the worker went to sleep.
    polls: count,
    /// `poll` calls that have returned, because packets arrived or another thread woke the worker.
    wakeups: count,
    /// Busy-poll iterations that found no packet.
    spins: count,
    /// Time spent polling, in nanoseconds, without the time for moving packets.
    spin_ns: count,
    /// Datagrams or frames handled one by one because the kernel refused an offload.
    gso_fallbacks: count,
    /// Frames per round of TAP reads.
    tap_batch: histogram,
    /// Datagrams per `recvmmsg`.
    receive_batch: histogram,
    /// Segments per message sent.
    segments_per_send: histogram,
    /// Segments per TAP write.
    segments_per_tap_write: histogram,
}

impl Counters {
    /// Counts dropped frames. Only the worker that owns the counters may call this.
    #[inline]
    pub fn count_drop(&self, reason: DropReason, frames: u64) {
        bump(&self.drops[reason as usize], frames);
    }
}

/// [`Traffic`] as plain numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficSnapshot {
    /// The number of frames on the wire.
    pub frames: u64,
    /// The number of frames that system calls transferred. A super-frame counts once.
    pub super_frames: u64,
    /// Inner bytes, Ethernet header included.
    pub bytes: u64,
}

impl TrafficSnapshot {
    /// Returns the increase since an earlier snapshot.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        Self {
            frames: self.frames.wrapping_sub(before.frames),
            super_frames: self.super_frames.wrapping_sub(before.super_frames),
            bytes: self.bytes.wrapping_sub(before.bytes),
        }
    }

    /// Adds another worker's numbers.
    pub fn add(&mut self, other: &Self) {
        self.frames = self.frames.wrapping_add(other.frames);
        self.super_frames = self.super_frames.wrapping_add(other.super_frames);
        self.bytes = self.bytes.wrapping_add(other.bytes);
    }
}

impl Snapshot {
    /// Returns the number of frames dropped for this reason.
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.drops.get(reason.name()).copied().unwrap_or(0)
    }

    /// Returns the number of frames dropped for any reason.
    pub fn dropped_total(&self) -> u64 {
        self.drops.values().fold(0, |sum, frames| sum.wrapping_add(*frames))
    }

    /// Returns the number of system calls that moved or waited for packets.
    pub fn system_calls(&self) -> u64 {
        [self.tap_reads, self.tap_writes, self.sends, self.injects, self.receives, self.polls]
            .iter()
            .fold(0, |sum, calls| sum.wrapping_add(*calls))
    }
}

/// The counters of one peer, shared by all workers. They survive a change of the peer's MAC or IP address.
#[derive(Debug, Default)]
pub struct PeerCounters {
    /// Frames sent to the peer, as segments on the wire.
    pub sent_frames: AtomicU64,
    /// Inner bytes sent, Ethernet header included.
    pub sent_bytes: AtomicU64,
    /// Frames received from the peer, as segments on the wire.
    pub received_frames: AtomicU64,
    /// Inner bytes received, Ethernet header included.
    pub received_bytes: AtomicU64,
    /// Frames to or from the peer that were dropped.
    pub dropped: AtomicU64,
}

impl PeerCounters {
    /// Counts frames that were sent.
    #[inline]
    pub fn sent(&self, frames: u64, bytes: u64) {
        self.sent_frames.fetch_add(frames, Relaxed);
        self.sent_bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts frames that were received.
    #[inline]
    pub fn received(&self, frames: u64, bytes: u64) {
        self.received_frames.fetch_add(frames, Relaxed);
        self.received_bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts frames that were dropped.
    #[inline]
    pub fn count_drop(&self, frames: u64) {
        self.dropped.fetch_add(frames, Relaxed);
    }

    /// Returns the current values.
    pub fn snapshot(&self) -> PeerSnapshot {
        PeerSnapshot {
            sent_frames: self.sent_frames.load(Relaxed),
            sent_bytes: self.sent_bytes.load(Relaxed),
            received_frames: self.received_frames.load(Relaxed),
            received_bytes: self.received_bytes.load(Relaxed),
            dropped: self.dropped.load(Relaxed),
        }
    }
}

/// [`PeerCounters`] as plain numbers. The names are stable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSnapshot {
    /// Frames sent to the peer, as segments on the wire.
    pub sent_frames: u64,
    /// Inner bytes sent, Ethernet header included.
    pub sent_bytes: u64,
    /// Frames received from the peer, as segments on the wire.
    pub received_frames: u64,
    /// Inner bytes received, Ethernet header included.
    pub received_bytes: u64,
    /// Frames to or from the peer that were dropped.
    pub dropped: u64,
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
#[path = "counters_tests.rs"]
mod tests;
