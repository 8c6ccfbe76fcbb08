//! Loads the shortcut's BPF programs with their maps. `overlay::backend::shortcut` attaches them.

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

/// For how long the host's answer counts: so that a new rule holds within a second, with a tick of the kernel's clock to spare.
const ANSWER_NS: i64 = 950_000_000;

/// `overlay/bpf/src/programs/shortcut.rs` says what each does.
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

const NAMES: [(Program, &str); 7] = [
    (Program::FromContainer, "from_container"),
    (Program::ToContainer, "to_container"),
    (Program::ToPort, "to_port"),
    (Program::Leaving, "leaving"),
    (Program::LeavingBare, "leaving_bare"),
    (Program::Arriving, "arriving"),
    (Program::ArrivingBare, "arriving_bare"),
];

/// The programs of one network. They are at no device yet, and learn nothing until they are told to.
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
    /// # Errors
    /// The kernel does not let us, or is older than Linux 5.10.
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

    /// # Errors
    /// When the kernel refuses.
    pub fn tell(&self, settings: Settings) -> io::Result<()> {
        self.settings.set(0, settings)
    }

    /// Says who is behind a port. The programs see that for themselves as soon as it sends something.
    pub fn introduce(&self, ip: IpAddr, mac: [u8; 6], port: u32) {
        let _ = self.residents.set(Resident::new(address(ip), mac, port), 0);
    }

    /// Gives `tell` the two ends of each connection that was reset since the last call, if there are any. Until it returns,
    /// the programs keep new connections from having these ends.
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
            // The programs may have removed it.
            let _ = self.resets.remove(flow);
        }
        Some(told)
    }

    /// What was sent, and what was received.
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

    /// Shows a program what leaves by a device, or what comes in by it, until the file is closed (TCX). Both take some milliseconds.
    ///
    /// # Errors
    /// The device is gone, or the kernel is older than Linux 6.6.
    pub fn link(&self, program: Program, device: u32, is_leaving: bool) -> io::Result<OwnedFd> {
        bpf::link(self.file(program), device, is_leaving)
    }
}

/// How many programs, ours and others', a side of a device has as by [`Programs::link`]. `None` if the kernel has no such links.
pub fn linked(device: u32, is_leaving: bool) -> Option<u32> {
    bpf::linked(device, is_leaving).ok()
}

/// Asks the kernel for the length of its tick, and for the flags that it knows.
fn basis(map: &Map<u32, Settings>, trying: BorrowedFd<'_>) -> io::Result<Settings> {
    let tick = clock_getres(ClockId::CLOCK_MONOTONIC_COARSE)?.tv_nsec().max(1);
    let mut basis = Settings { ticks: u32::try_from(ANSWER_NS / tick).unwrap_or(0), ..Settings::default() };
    let frame = [&[2; 12][..], &[8, 0, 0x45], &[0; 113]].concat();
    // The worst first, so that a better one takes its place.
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
