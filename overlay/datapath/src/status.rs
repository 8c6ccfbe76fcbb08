//! The [`Report`] that `cli overlay datapath` shows, and the [`Source`] that makes it.
//!
//! Names in the JSON are stable; fields may be added. All counts are zero when overlayd starts.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_types::Subnet;
use serde::{Deserialize, Serialize};

use crate::capture::Capture;
use crate::counters::{DropReason, PeerSnapshot, Snapshot, TrafficSnapshot};
use crate::packet::forwarding::{Entry, ForwardingTable};

/// Where the socket is unless a flag says otherwise.
pub const DEFAULT_SOCKET: &str = "/run/flannel/overlayd.sock";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Kernel,
    Rust,
}

/// The data path, all of it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub datapath: Kind,
    pub version: String,
    /// What carries the packets if it is not VXLAN: `wireguard`, `host-gw`...
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
    pub device: String,
    /// Empty where there is none.
    pub mac: String,
    pub mtu: u16,
    /// 0 if it is not VXLAN.
    pub vni: u32,
    /// The UDP port of the underlay; 0 if packets are no UDP.
    pub port: u16,
    /// This host's address on the underlay.
    pub underlay: IpAddr,
    pub subnet: Subnet,
    pub peers: usize,
    /// The engine's counters and settings. `None` where the kernel carries the packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<Engine>,
    /// What each peer sent and got where the kernel carries the packets. Empty where the kernel cannot be made to count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub traffic: Vec<PeerReport>,
    /// Whether `traffic` has what was dropped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub knows_drops: bool,
    /// `None` if the shortcut through the host was not asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortcut: Option<ShortcutReport>,
}

/// The [`ShortcutReport::reason`] after a stall of overlayd. It passes by itself.
pub const TOO_BUSY: &str = "overlayd is too busy to watch the host's devices";

/// The shortcut that packets of running flows take through this host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShortcutReport {
    /// Whether packets may take it now.
    pub on: bool,
    /// Why none may; or, if it is `on`, which may not and why. Empty if there is nothing to say.
    pub reason: String,
    /// The names of the containers' ports that have it.
    pub ports: Vec<String>,
    /// Those that do not, because they have another program's queue, filter or chain.
    pub shaped_ports: Vec<String>,
    /// All packets from the containers, also at ports that do not have it.
    pub sent: Share,
    /// All to them.
    pub received: Share,
}

/// Packets as on the wire, by the way that they took through the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Share {
    pub shortcut: u64,
    pub ordinary: u64,
}

/// What overlayd's own data path counts and has found.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Engine {
    /// False once a worker has ended; the log has the reason.
    pub running: bool,
    /// For how long it has counted, in milliseconds.
    pub uptime_ms: u64,
    pub capturing: bool,
    /// How it was told to work.
    pub settings: Settings,
    /// How packets travel, and why not in the better way.
    pub tier: Tier,
    /// What kernel and device can do, as found at start.
    pub features: Vec<Feature>,
    /// All workers together, what was dropped before a worker saw it, and `offloaded`.
    pub total: Snapshot,
    /// What BPF programs have sent, without a worker.
    pub offloaded: TrafficSnapshot,
    pub offloaded_in: TrafficSnapshot,
    /// Each worker, in the order of its queue.
    pub workers: Vec<Snapshot>,
    /// Each peer, in the order of their subnets.
    pub peers: Vec<PeerReport>,
}

/// How the engine was told to work.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    pub queues: usize,
    /// The longest time that a worker looks again before it sleeps, in microseconds (`-datapath-spin-us`).
    pub spin_us: u64,
    /// The processors that workers are pinned to, in their order; empty if they are not (`-datapath-cpus`).
    pub cpus: Vec<usize>,
    /// Whether only known VTEPs are heard, from their own underlay address (`-datapath-source-check`).
    pub source_check: bool,
    /// Has no meaning any more.
    pub inject: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tier {
    /// `ebpf` if the kernel's VXLAN device and our BPF programs carry them, `portable` if workers do; empty before these have started.
    pub name: String,
    pub reason: String,
}

/// Something that the kernel or the device can do or cannot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Feature {
    /// Its name, such as `udp_segment`.
    pub name: String,
    /// Whether it is in use.
    pub on: bool,
    /// What is done instead, or why not; may be empty.
    pub note: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReport {
    /// The subnet that it leases.
    pub subnet: Subnet,
    /// Its address on the underlay.
    pub underlay: IpAddr,
    /// The hardware address of its VTEP; of a WireGuard peer its public key.
    pub mac: String,
    /// How long ago WireGuard has agreed with it on a key, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handshake_s: Option<u64>,
    /// What was counted for it.
    #[serde(flatten)]
    pub counters: PeerSnapshot,
}

impl Feature {
    /// A feature under its name.
    pub fn new(name: &str, on: bool, note: &str) -> Self {
        Self { name: name.to_owned(), on, note: note.to_owned() }
    }
}

impl From<&Entry> for PeerReport {
    fn from(entry: &Entry) -> Self {
        Self {
            subnet: entry.subnet,
            underlay: entry.underlay,
            mac: entry.mac.to_string(),
            handshake_s: None,
            counters: entry.counters.snapshot(),
        }
    }
}

impl Engine {
    /// Puts in what the workers counted, and their sum.
    #[must_use]
    pub fn with_workers(mut self, workers: Vec<Snapshot>) -> Self {
        self.total = Snapshot::default();
        for worker in &workers {
            self.total.add(worker);
        }
        self.workers = workers;
        self
    }

    /// Adds dropped packets that no worker has seen.
    #[must_use]
    pub fn with_dropped(mut self, reason: DropReason, packets: u64) -> Self {
        let sum = self.total.drops.entry(reason.name().to_owned()).or_default();
        *sum = sum.wrapping_add(packets);
        self
    }

    /// Adds what was sent and received without a worker.
    #[must_use]
    pub fn with_offloaded(mut self, sent: TrafficSnapshot, received: TrafficSnapshot) -> Self {
        self.total.encap.add(&sent);
        self.total.decap.add(&received);
        (self.offloaded, self.offloaded_in) = (sent, received);
        self
    }

    /// Puts in the peers of the table.
    #[must_use]
    pub fn with_peers(mut self, table: &ForwardingTable) -> Self {
        self.peers = table.iter().map(PeerReport::from).collect();
        self.peers.sort_by_key(|peer| peer.subnet);
        self
    }
}

/// Where the [`server`] gets its answers; called for each request.
pub trait Source: Send + Sync {
    /// The data path as it is now. Must not take long: it runs on the runtime's threads.
    fn report(&self) -> Report;

    /// Where frames are left for a capture; `None` if that is not possible.
    fn capture(&self) -> Option<Arc<Capture>>;

    /// A capture has begun. Whoever does not see the packets anyway has to look for them now.
    fn capturing(&self) {}

    /// Has all packets take the ordinary way through the host for this long from now on, in the place of an earlier pause. Returns
    /// whether there is a shortcut to pause.
    fn pause_shortcut(&self, _time: Duration) -> bool {
        false
    }
}
