//! The user-space handle to the eBPF fast path. It creates the maps, loads the programs, writes their
//! settings, and reads their counters and the TCP resets that they record. `overlay::backend::fast_path`
//! decides at which devices the programs are attached.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use nix::time::{ClockId, clock_getres};
use overlay_bpf::endpoint::Endpoint;
use overlay_bpf::external::{self, ExternalDestination};
use overlay_bpf::fast_path::{
    Activity, MAX_CPUS, MAX_ENDPOINTS, MAX_RESETS, RawCpuState, SAMPLES_PER_CPU, Settings,
};
use overlay_bpf::flow_entry::FlowEntry;
use overlay_bpf::packet::{Address, Flow, address};
use overlay_bpf::path_mtu::{self, PathMtu};
use overlay_bpf::sample::{FlowKey, Sample};
use overlay_bpf::young::{self, YoungFlow};

use super::programs;
use super::sys::bpf::{self, Map, MapKind, MapSpec, PerCpu, ProgramType};
pub use super::sys::notifier::Notifier;
use super::tunnel::PeerMap;
use crate::status::PathCounts;

/// How long a flow entry is valid. A new firewall rule thus takes effect within a second, with a jiffy to
/// spare.
pub const VALIDITY: Duration = Duration::from_millis(950);

/// An entry point of the fast path. `overlay/bpf/src/programs/fast_path/mod.rs` describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    FromContainer,
    ToContainer,
    ToPort,
    Egress,
    EgressL3,
    Ingress,
    IngressL3,
}

/// The name of each program in `programs.o`.
const NAMES: [(Program, &str); 7] = [
    (Program::FromContainer, "from_container"),
    (Program::ToContainer, "to_container"),
    (Program::ToPort, "to_port"),
    (Program::Egress, "egress"),
    (Program::EgressL3, "egress_l3"),
    (Program::Ingress, "ingress"),
    (Program::IngressL3, "ingress_l3"),
];

/// The loaded programs and maps of one overlay network. At first they are not attached, and they learn no
/// flows until the settings allow it.
#[derive(Debug)]
pub struct Programs {
    loaded: BTreeMap<Program, OwnedFd>,
    settings: Map<u32, Settings>,
    cpu_states: PerCpu<RawCpuState>,
    endpoints: Map<Endpoint, u32>,
    resets: Map<Flow, u64>,
    reported_resets: Map<u32, u64>,
    activity: Map<u32, Activity>,
    /// Reports a packet that the programs may not sample, because the settings say that the host is idle.
    pub traffic_notifier: Notifier,
    /// Reports a new TCP reset for [`Self::drain_resets`].
    pub reset_notifier: Notifier,
    /// The settings that depend on the kernel alone.
    pub base_settings: Settings,
}

impl Programs {
    /// Creates the maps and loads the programs. `peers` is the counter map of the VXLAN device, if there is
    /// one. The flow cache evicts the least recently used entry when it has `max_flows` entries.
    ///
    /// # Errors
    /// Fails if this process may not use BPF, or the kernel is older than Linux 5.10.
    pub fn load(peers: Option<PeerMap>, max_flows: u32) -> io::Result<Self> {
        let count = bpf::possible_cpus().min(MAX_CPUS);
        let array = |name, entries| MapSpec { kind: MapKind::ARRAY, name, entries };
        let cpu_states = PerCpu::create("cpu_states")?;
        let samples = Map::<u32, Sample>::create(array("samples", 1 + count * SAMPLES_PER_CPU))?;
        let flows = Map::<FlowKey, FlowEntry>::create(MapSpec {
            kind: MapKind::LRU_HASH,
            name: "flows",
            entries: max_flows,
        })?;
        let young_flows = Map::<u32, YoungFlow>::create(array("young", young::SLOTS))?;
        let path_mtus = Map::<u32, PathMtu>::create(array("path_mtus", path_mtu::SLOTS))?;
        let endpoints =
            Map::create(MapSpec { kind: MapKind::LRU_HASH, name: "endpoints", entries: MAX_ENDPOINTS })?;
        let resets = Map::create(MapSpec { kind: MapKind::HASH, name: "resets", entries: MAX_RESETS })?;
        let reported_resets = Map::create(array("reported", 1))?;
        let activity = Map::create(array("activity", 1))?;
        let external = Map::<u32, ExternalDestination>::create(array("external", external::SLOTS))?;
        let traffic_notifier = Notifier::create("on_traffic")?;
        let reset_notifier = Notifier::create("on_reset")?;
        let settings = programs::create_settings_map(Settings::default())?;
        let peers = peers.map_or_else(PeerMap::create, Ok)?.0;
        let maps = [
            ("SETTINGS", settings.as_fd()),
            ("CPU_STATES", cpu_states.as_fd()),
            ("SAMPLES", samples.as_fd()),
            ("FLOWS", flows.as_fd()),
            ("YOUNG_FLOWS", young_flows.as_fd()),
            ("PATH_MTUS", path_mtus.as_fd()),
            ("ENDPOINTS", endpoints.as_fd()),
            ("RESETS", resets.as_fd()),
            ("REPORTED_RESETS", reported_resets.as_fd()),
            ("ACTIVITY", activity.as_fd()),
            ("EXTERNAL", external.as_fd()),
            ("TRAFFIC_NOTIFIER", traffic_notifier.as_fd()),
            ("RESET_NOTIFIER", reset_notifier.as_fd()),
            ("PEERS", peers.as_fd()),
        ];
        let load = |name| programs::load(ProgramType::SCHED_CLS, name, &maps);
        let base_settings = probe_kernel(&settings, load("probe_flags")?.as_fd())?;
        let loaded = NAMES.into_iter().map(|(program, name)| Ok((program, load(name)?)));
        let loaded = loaded.collect::<io::Result<_>>()?;
        Ok(Self {
            loaded,
            settings,
            cpu_states,
            endpoints,
            resets,
            reported_resets,
            activity,
            traffic_notifier,
            reset_notifier,
            base_settings,
        })
    }

    pub fn fd(&self, program: Program) -> BorrowedFd<'_> {
        self.loaded[&program].as_fd()
    }

    /// Replaces the settings that the programs read.
    ///
    /// # Errors
    /// Fails if the map cannot be updated.
    pub fn write_settings(&self, settings: Settings) -> io::Result<()> {
        self.settings.set(0, settings)
    }

    /// Records that a container with these addresses is behind the bridge port. The programs also learn this
    /// themselves as soon as the container sends a packet.
    pub fn add_endpoint(&self, ip: IpAddr, mac: [u8; 6], port: u32) {
        let _ = self.endpoints.set(Endpoint::new(address(ip), mac, port), 0);
    }

    /// Returns whether [`Self::drain_resets`] has anything to do.
    pub fn has_resets(&self) -> bool {
        self.activity.get(0).ok().map(|activity| activity.resets) != self.reported_resets.get(0).ok()
    }

    /// Passes the two socket addresses of each TCP connection that was reset since the last call to `report`,
    /// and then forgets them. Returns `None` if there are none. Until `report` returns, the programs block
    /// new connections between the same addresses, but for at most a second after the reset.
    pub fn drain_resets<T>(&self, report: impl FnOnce(&[[SocketAddr; 2]]) -> T) -> Option<T> {
        // Read the count first. If the set is empty afterwards, all of those resets have been reported.
        let recorded = self.activity.get(0).ok()?.resets;
        let first = match self.resets.next_key(None) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let _ = self.reported_resets.set(0, recorded);
                return None;
            }
            first => first.ok()?,
        };
        let all = std::iter::successors(Some(first), |last| self.resets.next_key(Some(last)).ok());
        let flows: Vec<Flow> = all.take(MAX_RESETS as usize).collect();
        let result = report(&flows.iter().map(socket_addresses).collect::<Vec<_>>());
        for flow in flows {
            // The programs may have removed the entry already.
            let _ = self.resets.remove(flow);
        }
        Some(result)
    }

    /// Returns a number that grows by one for each flow entry in each [`VALIDITY`] period in which the entry
    /// is used.
    pub fn flow_uses(&self) -> u64 {
        self.cpu_states.values().unwrap_or_default().iter().map(|cpu| cpu.counters.flow_uses).sum()
    }

    /// Returns the packet counts of all CPUs as `[sent, received]`.
    pub fn counters(&self) -> [PathCounts; 2] {
        let mut sums = [PathCounts::default(); 2];
        for cpu in self.cpu_states.values().unwrap_or_default() {
            for (sum, counts) in sums.iter_mut().zip([cpu.counters.sent, cpu.counters.received]) {
                sum.fast_path += counts.fast_path;
                sum.slow_path += counts.slow_path;
            }
        }
        sums
    }

    /// Attaches a program to the egress or ingress of a device with a TCX link. Closing the returned
    /// descriptor detaches it. Attaching and detaching each take a few milliseconds.
    ///
    /// # Errors
    /// The device was removed, or the kernel is older than Linux 6.6.
    pub fn attach_tcx(&self, program: Program, device: u32, is_egress: bool) -> io::Result<OwnedFd> {
        bpf::attach_tcx(self.fd(program), device, is_egress)
    }
}

/// Returns the source and the destination of a flow.
fn socket_addresses(flow: &Flow) -> [SocketAddr; 2] {
    let socket_address = |address: Address, port: [u8; 2]| {
        let bytes = address.map(u32::to_ne_bytes);
        let ipv6 = || IpAddr::from(std::array::from_fn::<u8, 16, _>(|n| bytes[n / 4][n % 4]));
        SocketAddr::new(if flow.version == 4 { bytes[0].into() } else { ipv6() }, u16::from_be_bytes(port))
    };
    let [from @ .., _, _] = flow.ports;
    let [_, _, to @ ..] = flow.ports;
    [socket_address(flow.source, from), socket_address(flow.destination, to)]
}

/// Returns the number of TCX programs at the egress or ingress of a device, including those of other
/// software. Returns `None` if the kernel has no TCX.
pub fn count_tcx_programs(device: u32, is_egress: bool) -> Option<u32> {
    bpf::count_tcx_programs(device, is_egress).ok()
}

/// Returns the settings that depend on the kernel: the validity period in jiffies, and the supported
/// `bpf_skb_adjust_room` flags. `probe` is the program that tests the flags.
fn probe_kernel(map: &Map<u32, Settings>, probe: BorrowedFd<'_>) -> io::Result<Settings> {
    let tick = Duration::from(clock_getres(ClockId::CLOCK_MONOTONIC_COARSE)?).as_nanos().max(1);
    let mut base_settings = Settings {
        validity_jiffies: u32::try_from(VALIDITY.as_nanos() / tick).unwrap_or(0),
        ..Settings::default()
    };
    // A minimal test frame: two MAC addresses, the IPv4 ether type, and the first byte of an IPv4 header.
    let frame = [&[2; 12][..], &[8, 0, 0x45], &[0; 113]].concat();
    // Try the least preferred flags first, so that better ones replace them.
    for (encap_flags, decap_flags) in Settings::ENCAP_FLAGS.into_iter().zip(Settings::DECAP_FLAGS).rev() {
        map.set(0, Settings { encap_flags, decap_flags, ..Settings::default() })?;
        let (supported, _) = bpf::test_run(probe, &frame, &mut [0; 256])?;
        if supported & 1 != 0 {
            base_settings.encap_flags = encap_flags;
        }
        if supported & 2 != 0 {
            base_settings.decap_flags = decap_flags;
        }
    }
    if base_settings.encap_flags == 0 || base_settings.decap_flags == 0 {
        return Err(io::Error::other("the kernel is older than Linux 5.10"));
    }
    Ok(base_settings)
}
