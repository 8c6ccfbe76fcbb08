//! The data path's status [`Report`], which overlayd serves on its status socket for `cli overlay datapath`,
//! and the [`Source`] trait that produces it.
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

/// The default path of overlayd's status socket.
pub const DEFAULT_SOCKET: &str = "/run/flannel/overlayd.sock";

/// The data path that is in use (`-datapath`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Kernel,
    Rust,
}

/// The complete status of the data path.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub datapath: Kind,
    pub version: String,
    /// The backend if it is not VXLAN, such as `wireguard` or `host-gw`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
    pub device: String,
    /// The device's MAC address, or empty if it has none.
    pub mac: String,
    pub mtu: u16,
    /// The VNI, or 0 if the backend is not VXLAN.
    pub vni: u32,
    /// The UDP port on the underlay, or 0 if the backend does not use UDP.
    pub port: u16,
    /// This host's address on the underlay.
    pub underlay: IpAddr,
    pub subnet: Subnet,
    pub peers: usize,
    /// The counters and settings of the Rust data path. `None` with the kernel data path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<Engine>,
    /// The traffic of each peer with the kernel data path. Empty if the kernel cannot count it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub traffic: Vec<PeerReport>,
    /// Whether `traffic` includes drop counts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub knows_drops: bool,
    /// The status of the eBPF fast path, or `None` if it is not enabled.
    #[serde(rename = "shortcut", default, skip_serializing_if = "Option::is_none")]
    pub fast_path: Option<FastPathReport>,
    /// Why `fast_path` is `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_path_declined: Option<String>,
}

/// The [`FastPathReport::reason`] after overlayd has stalled. The condition clears by itself.
pub const TOO_BUSY: &str = "overlayd is too busy to watch the host's devices";

/// The status of the eBPF fast path on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FastPathReport {
    /// Whether the fast path is active.
    pub on: bool,
    /// Why the fast path is off. If it is on, this names the traffic that is excluded and why, or is empty.
    pub reason: String,
    /// The names of the container ports that use the fast path.
    pub ports: Vec<String>,
    /// The ports that are excluded because another program has attached a qdisc, filter or chain to them.
    pub shaped_ports: Vec<String>,
    /// All packets from containers, including those at excluded ports.
    pub sent: PathCounts,
    /// All packets to containers, including those at excluded ports.
    pub received: PathCounts,
    pub flow_cache: Option<FlowCacheReport>,
}

/// The use of the fast path's flow cache. Each direction of a connection is one flow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowCacheReport {
    /// The number of entries (`-datapath-flows`).
    pub capacity: u32,
    /// The number of entries that were used in the last second, up to the capacity.
    pub flows: u32,
    /// Whether active flows evict each other, so that more of their packets take the slow path.
    pub is_full: bool,
    /// How long the cache has been full since overlayd started, in milliseconds.
    pub full_ms: u64,
}

/// The number of packets on the wire that took each path through the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathCounts {
    /// Packets on the eBPF fast path.
    #[serde(rename = "shortcut")]
    pub fast_path: u64,
    /// Packets on the slow path.
    #[serde(rename = "ordinary")]
    pub slow_path: u64,
}

/// The counters, settings and detected features of the Rust data path.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Engine {
    /// False once a worker has exited; the log has the reason.
    pub running: bool,
    /// The time since the counters started, in milliseconds.
    pub uptime_ms: u64,
    pub capturing: bool,
    /// The configured settings.
    pub settings: Settings,
    /// The variant of the data path that is in use.
    pub tier: Tier,
    /// The features of the kernel and the device, as detected at startup.
    pub features: Vec<Feature>,
    /// The sum of all workers' counters, the drops that no worker saw, and the offloaded traffic.
    pub total: Snapshot,
    /// The traffic that the kernel and the eBPF programs have sent without a worker.
    pub offloaded: TrafficSnapshot,
    /// The traffic that the kernel and the eBPF programs have received without a worker.
    pub offloaded_in: TrafficSnapshot,
    /// The counters of each worker, in queue order.
    pub workers: Vec<Snapshot>,
    /// The peers, sorted by subnet.
    pub peers: Vec<PeerReport>,
}

/// The configuration of the Rust data path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub queues: usize,
    /// The maximum time that a worker busy-polls before it sleeps, in microseconds (`-datapath-spin-us`).
    pub spin_us: u64,
    /// The CPU to which each worker is pinned, or empty if they are not pinned (`-datapath-cpus`).
    pub cpus: Vec<usize>,
    /// Whether packets are accepted only from known VTEPs at their own underlay address
    /// (`-datapath-source-check`).
    pub source_check: bool,
    /// Unused. The field remains because the JSON names are stable.
    pub inject: bool,
}

/// The variant of the Rust data path: eBPF or user space.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tier {
    /// `ebpf` for the kernel's VXLAN device with the eBPF programs, or `portable` for the user-space data
    /// path. It is empty until the workers have started.
    pub name: String,
    /// Why the faster variant is not in use.
    pub reason: String,
}

/// An optional feature of the kernel or the device.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Feature {
    /// The feature's name, such as `udp_segment`.
    pub name: String,
    /// Whether the feature is in use.
    pub on: bool,
    /// The fallback, or the reason why the feature is off. It may be empty.
    pub note: String,
}

/// The addresses and traffic counters of one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReport {
    /// The peer's leased subnet.
    pub subnet: Subnet,
    /// The peer's address on the underlay.
    pub underlay: IpAddr,
    /// The MAC address of the peer's VTEP, or the public key of a WireGuard peer.
    pub mac: String,
    /// The time since the last WireGuard handshake, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handshake_s: Option<u64>,
    /// The peer's traffic counters.
    #[serde(flatten)]
    pub counters: PeerSnapshot,
}

impl Feature {
    /// Creates the status of the feature `name`.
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
    /// Sets the workers' counters, and sets `total` to their sum.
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

    /// Adds the traffic that was sent and received without a worker.
    #[must_use]
    pub fn with_offloaded(mut self, sent: TrafficSnapshot, received: TrafficSnapshot) -> Self {
        self.total.encap.add(&sent);
        self.total.decap.add(&received);
        self.offloaded = sent;
        self.offloaded_in = received;
        self
    }

    /// Sets the peers from the forwarding table.
    #[must_use]
    pub fn with_peers(mut self, table: &ForwardingTable) -> Self {
        self.peers = table.iter().map(PeerReport::from).collect();
        self.peers.sort_by_key(|peer| peer.subnet);
        self
    }
}

/// The data path as the status server sees it. The server calls these methods for each request.
pub trait Source: Send + Sync {
    /// Returns the current status. It must not block, because it runs on the async runtime's threads.
    fn report(&self) -> Report;

    /// Returns the packet capture, or `None` if this data path cannot capture packets.
    fn capture(&self) -> Option<Arc<Capture>>;

    /// Notifies the data path that a capture has started. A data path that does not see the packets itself
    /// must now start copying them.
    fn on_capture_started(&self) {}

    /// Empties the fast path's flow cache, so that the host's rules decide on every flow again.
    fn invalidate_flows(&self) {}

    /// Sends all packets through the slow path for the given time, which replaces any earlier pause. Returns
    /// whether there is a fast path to pause.
    fn pause_fast_path(&self, _time: Duration) -> bool {
        false
    }
}
