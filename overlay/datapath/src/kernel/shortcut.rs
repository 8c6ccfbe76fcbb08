//! The user-space handle to the eBPF fast path. It creates the maps, loads the programs, writes their
//! settings, and reads their counters and recorded TCP resets. `overlay::backend::fast_path` decides at which
//! devices the programs are attached.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::{fs, io};

use nix::time::{ClockId, clock_getres};
use overlay_bpf::packet::{Address, Flow, address};
use overlay_bpf::question::{Key, Question};
use overlay_bpf::resident::Resident;
use overlay_bpf::shortcut::{PROCESSORS, ProcessorBytes, QUESTIONS_EACH, RESETS, RESIDENTS, Settings, WAYS};
use overlay_bpf::way::Way;

use super::programs;
use super::sys::bpf::{self, Map, MapKind, MapSpec, Purpose};
use super::tunnel::PeerMap;
use crate::status::Share;

/// How long a flow entry is valid. A new firewall rule thus takes effect within a second, with a jiffy to
/// spare.
const ANSWER_NS: i64 = 950_000_000;

/// An entry point of the fast path. `overlay/bpf/src/programs/shortcut/mod.rs` describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    FromContainer,
    ToContainer,
    ToPort,
    Leaving,
    LeavingBare,
    Arriving,
    ArrivingBare,
}

/// The name of each program in `programs.o`.
const NAMES: [(Program, &str); 7] = [
    (Program::FromContainer, "from_container"),
    (Program::ToContainer, "to_container"),
    (Program::ToPort, "to_port"),
    (Program::Leaving, "leaving"),
    (Program::LeavingBare, "leaving_bare"),
    (Program::Arriving, "arriving"),
    (Program::ArrivingBare, "arriving_bare"),
];

/// The loaded programs and maps of one overlay network. At first they are not attached, and they learn no
/// flows until the settings allow it.
#[derive(Debug)]
pub struct Programs {
    loaded: BTreeMap<Program, OwnedFd>,
    settings: Map<u32, Settings>,
    processors: Map<u32, ProcessorBytes>,
    processor_count: u32,
    residents: Map<Resident, u32>,
    resets: Map<Flow, u32>,
    /// The settings that depend on the kernel alone.
    pub basis: Settings,
}

impl Programs {
    /// Creates the maps and loads the programs. `peers` is the counter map of the VXLAN device, if there is
    /// one.
    ///
    /// # Errors
    /// Fails if this process may not use BPF, or the kernel is older than Linux 5.10.
    pub fn load(peers: Option<PeerMap>) -> io::Result<Self> {
        let possible = fs::read_to_string("/sys/devices/system/cpu/possible").unwrap_or_default();
        let last = possible.trim().rsplit(['-', ',']).next().and_then(|last| last.parse::<u32>().ok());
        let count = last.map_or(PROCESSORS, |last| PROCESSORS.min(last + 1));
        let array = |name, entries| MapSpec { kind: MapKind::ARRAY, name, entries };
        let processors = Map::create(array("processors", count))?;
        let questions = Map::<u32, Question>::create(array("questions", 1 + count * QUESTIONS_EACH))?;
        let ways = Map::<Key, Way>::create(MapSpec { kind: MapKind::RECENT, name: "ways", entries: WAYS })?;
        let residents =
            Map::create(MapSpec { kind: MapKind::RECENT, name: "residents", entries: RESIDENTS })?;
        let resets = Map::create(MapSpec { kind: MapKind::HASH, name: "resets", entries: RESETS })?;
        let (settings, peers) =
            (programs::settings(Settings::default())?, peers.map_or_else(PeerMap::create, Ok)?.0);
        let maps = [
            ("SETTINGS", settings.as_fd()),
            ("PROCESSORS", processors.as_fd()),
            ("QUESTIONS", questions.as_fd()),
            ("WAYS", ways.as_fd()),
            ("RESIDENTS", residents.as_fd()),
            ("RESETS", resets.as_fd()),
            ("PEERS", peers.as_fd()),
        ];
        let load = |name| programs::load(Purpose::DEVICE, name, &maps);
        let basis = basis(&settings, load("try_flags")?.as_fd())?;
        let loaded = NAMES.into_iter().map(|(program, name)| Ok((program, load(name)?)));
        let loaded = loaded.collect::<io::Result<_>>()?;
        Ok(Self { loaded, settings, processors, processor_count: count, residents, resets, basis })
    }

    pub fn file(&self, program: Program) -> BorrowedFd<'_> {
        self.loaded[&program].as_fd()
    }

    /// Replaces the settings that the programs read.
    ///
    /// # Errors
    /// Fails if the map cannot be updated.
    pub fn tell(&self, settings: Settings) -> io::Result<()> {
        self.settings.set(0, settings)
    }

    /// Records that a container with these addresses is behind the bridge port. The programs also learn this
    /// themselves as soon as the container sends a packet.
    pub fn introduce(&self, ip: IpAddr, mac: [u8; 6], port: u32) {
        let _ = self.residents.set(Resident::new(address(ip), mac, port), 0);
    }

    /// Passes the two socket addresses of each TCP connection that was reset since the last call to `report`,
    /// and then forgets them. Returns `None` if there are none. Until `report` returns, the programs block
    /// new connections between the same addresses.
    pub fn pass_on_resets<T>(&self, tell: impl FnOnce(&[[SocketAddr; 2]]) -> T) -> Option<T> {
        let ends = |flow: &Flow| {
            let end = |address: Address, port: [u8; 2]| {
                let bytes = address.map(u32::to_ne_bytes);
                let ipv6 = || IpAddr::from(std::array::from_fn::<u8, 16, _>(|n| bytes[n / 4][n % 4]));
                SocketAddr::new(
                    if flow.version == 4 { bytes[0].into() } else { ipv6() },
                    u16::from_be_bytes(port),
                )
            };
            let [from @ .., _, _] = flow.ports;
            let [_, _, to @ ..] = flow.ports;
            [end(flow.source, from), end(flow.destination, to)]
        };
        let first = self.resets.next_key(None).ok()?;
        let all = std::iter::successors(Some(first), |last| self.resets.next_key(Some(last)).ok());
        let flows: Vec<Flow> = all.take(RESETS as usize).collect();
        let told = tell(&flows.iter().map(ends).collect::<Vec<_>>());
        for flow in flows {
            // The programs may have removed the entry already.
            let _ = self.resets.remove(flow);
        }
        Some(told)
    }

    /// Returns the packet counts of all CPUs as `[sent, received]`.
    pub fn counted(&self) -> [Share; 2] {
        let mut sums = [Share::default(); 2];
        for processor in (0..self.processor_count).filter_map(|number| self.processors.get(number).ok()) {
            for (sum, share) in sums.iter_mut().zip([processor.tally.sent, processor.tally.received]) {
                sum.shortcut += share.shortcut;
                sum.ordinary += share.ordinary;
            }
        }
        sums
    }

    /// Attaches a program to the egress or ingress of a device with a TCX link. Closing the returned
    /// descriptor detaches it. Attaching and detaching each take a few milliseconds.
    ///
    /// # Errors
    /// The device was removed, or the kernel is older than Linux 6.6.
    pub fn link(&self, program: Program, device: u32, is_leaving: bool) -> io::Result<OwnedFd> {
        bpf::link(self.file(program), device, is_leaving)
    }
}

/// Returns the number of TCX programs at the egress or ingress of a device, including those of other
/// software. Returns `None` if the kernel has no TCX.
pub fn linked(device: u32, is_leaving: bool) -> Option<u32> {
    bpf::linked(device, is_leaving).ok()
}

/// Returns the settings that depend on the kernel: the validity period in jiffies, and the supported
/// `bpf_skb_adjust_room` flags. `probe` is the program that tests the flags.
fn basis(map: &Map<u32, Settings>, trying: BorrowedFd<'_>) -> io::Result<Settings> {
    let tick = clock_getres(ClockId::CLOCK_MONOTONIC_COARSE)?.tv_nsec().max(1);
    let mut basis = Settings { ticks: u32::try_from(ANSWER_NS / tick).unwrap_or(0), ..Settings::default() };
    let frame = [&[2; 12][..], &[8, 0, 0x45], &[0; 113]].concat();
    // Try the least preferred flags first, so that better ones replace them.
    for (wrap_flags, unwrap_flags) in Settings::WRAP_FLAGS.into_iter().zip(Settings::UNWRAP_FLAGS).rev() {
        map.set(0, Settings { wrap_flags, unwrap_flags, ..Settings::default() })?;
        let (taken, _) = bpf::try_out(trying, &frame, &mut [0; 256])?;
        if taken & 1 != 0 {
            basis.wrap_flags = wrap_flags;
        }
        if taken & 2 != 0 {
            basis.unwrap_flags = unwrap_flags;
        }
    }
    if basis.wrap_flags == 0 || basis.unwrap_flags == 0 {
        return Err(io::Error::other("the kernel is older than Linux 5.10"));
    }
    Ok(basis)
}
