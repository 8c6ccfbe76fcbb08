//! Parses overlayd's flags that select and tune the data path (`-datapath*`, `-wireguard-implementation`,
//! `-site`), and `-status-socket`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use overlay_types::DatapathChoice;
use overlay_types::site::{ID_RANGE, is_id_address};
use weft_common::flags::Parsed;

use super::flag_table::WITHOUT_EFFECT;
use super::{UsageError, invalid_value, number, sibling_file, text};

/// The highest CPU number that a thread can be pinned to: the kernel's `cpu_set_t` has 1024 bits.
const MAX_CPU: usize = 1023;

/// The limits of `-datapath-flows`. The largest cache takes more than a gigabyte.
const MIN_FLOWS: u32 = 16;
const MAX_FLOWS: u32 = 1 << 22;

pub(super) fn options(parsed: &Parsed) -> Result<DatapathOptions, UsageError> {
    let choice = parsed.value("datapath");
    let choice =
        choice.map(|c| c.parse().map_err(|_| invalid_value("datapath", c, "must be kernel, rust or auto")));
    let choice = choice.transpose()?;
    let user_space = parsed.bool("datapath-user-space");
    if user_space && choice == Some(DatapathChoice::Kernel) {
        return Err(invalid_value(
            "datapath",
            "kernel",
            "contradicts -datapath-user-space: remove one of them",
        ));
    }
    let queues = usize::try_from(number(parsed, "datapath-queues", 16)?).unwrap_or(0);
    if queues == 0 {
        return Err(invalid_value("datapath-queues", "0", "must be 1 to 16"));
    }
    let max_flows = u32::try_from(number(parsed, "datapath-flows", MAX_FLOWS.into())?).unwrap_or(0);
    if max_flows < MIN_FLOWS {
        let why = format!("must be {MIN_FLOWS} to {MAX_FLOWS}");
        return Err(invalid_value("datapath-flows", &max_flows.to_string(), &why));
    }
    Ok(DatapathOptions {
        choice,
        wireguard: wireguard(text(parsed, "wireguard-implementation"))?,
        site: site(parsed)?,
        spin: Duration::from_micros(number(parsed, "datapath-spin-us", 1000)?),
        queues,
        cpus: cpus(parsed.value("datapath-cpus"), queues)?,
        source_check: parsed.bool("datapath-source-check"),
        fast_path: given_bool(parsed, "datapath-fast-path").unwrap_or(true),
        max_flows,
        user_space,
        obsolete_flags: WITHOUT_EFFECT.iter().copied().filter(|name| parsed.source(name).is_some()).collect(),
    })
}

/// Returns the value of a boolean flag, unless it has its default because it was not given.
fn given_bool(parsed: &Parsed, name: &str) -> Option<bool> {
    parsed.source(name).and(Some(parsed.bool(name)))
}

fn wireguard(value: &str) -> Result<Option<WireGuardImplementation>, UsageError> {
    use WireGuardImplementation::{BuiltIn, Kernel, WireGuardGo};
    let found = [Kernel, BuiltIn, WireGuardGo].into_iter().find(|choice| choice.name() == value);
    if found.is_none() && !matches!(value, "auto" | "") {
        return Err(invalid_value(
            "wireguard-implementation",
            value,
            "must be auto, kernel, built-in or wireguard-go",
        ));
    }
    Ok(found)
}

fn site(parsed: &Parsed) -> Result<Option<String>, UsageError> {
    let Some(name) = parsed.value("site") else { return Ok(None) };
    if parsed.bool("kube-subnet-mgr") {
        return Err(invalid_value("site", name, "needs a store, so remove it or -kube-subnet-mgr"));
    }
    if !text(parsed, "public-ip").parse::<IpAddr>().is_ok_and(is_id_address) {
        let why = format!("needs -public-ip with an address in {ID_RANGE} that no other host has");
        return Err(invalid_value("site", name, &why));
    }
    Ok(Some(name.to_owned()))
}

fn cpus(value: Option<&str>, queues: usize) -> Result<Vec<usize>, UsageError> {
    let Some(value) = value else { return Ok(Vec::new()) };
    let invalid = |why: &str| invalid_value("datapath-cpus", value, why);
    let number = |word: &str| word.trim().parse().ok().filter(|cpu| *cpu <= MAX_CPU);
    let cpus: Option<Vec<usize>> = value.split(',').map(number).collect();
    let cpus = cpus.ok_or_else(|| invalid("must be a comma-separated list of CPU numbers from 0 to 1023"))?;
    if cpus.len() != queues {
        let why =
            format!("lists {} CPUs, but -datapath-queues is {queues}: pass one CPU per queue", cpus.len());
        return Err(invalid(&why));
    }
    Ok(cpus)
}

pub(super) fn status_socket(parsed: &Parsed) -> Option<PathBuf> {
    match parsed.value("status-socket") {
        Some("off") => None,
        Some(path) => Some(PathBuf::from(path)),
        None => Some(sibling_file(Path::new(text(parsed, "subnet-file")), "sock")),
    }
}

/// The code that encrypts the packets of the `wireguard` backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WireGuardImplementation {
    Kernel,
    BuiltIn,
    WireGuardGo,
}

impl WireGuardImplementation {
    /// Returns the value of `-wireguard-implementation` that selects it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kernel => "kernel",
            Self::BuiltIn => "built-in",
            Self::WireGuardGo => "wireguard-go",
        }
    }
}

/// The data path options from the command line. All except `choice`, `wireguard` and `site` apply only to the
/// Rust data path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatapathOptions {
    /// `-datapath`: the data path to use. If it is `None`, the network config decides.
    pub choice: Option<DatapathChoice>,
    /// `-wireguard-implementation`, or `None` for `auto`.
    pub wireguard: Option<WireGuardImplementation>,
    /// `-site`: the name of this host's LAN, if it is behind NAT.
    pub site: Option<String>,
    /// `-datapath-spin-us`: the maximum time that a thread busy-polls for the next packet. Zero disables busy
    /// polling.
    pub spin: Duration,
    /// `-datapath-queues`: the number of device queues (1 to 16), each with its own thread.
    pub queues: usize,
    /// `-datapath-cpus`: the CPU to which each thread is pinned. The list is empty or has one entry per
    /// queue.
    pub cpus: Vec<usize>,
    /// `-datapath-source-check`: whether packets are accepted only from known peers at their own underlay
    /// address.
    pub source_check: bool,
    /// `-datapath-fast-path`: whether packets of established flows may bypass the host's bridge, firewall and
    /// routing.
    pub fast_path: bool,
    /// `-datapath-flows`: the capacity of the fast path's flow cache.
    pub max_flows: u32,
    /// `-datapath-user-space`: whether VXLAN is forwarded in user space although the kernel could do it.
    pub user_space: bool,
    /// Flags that were given and have no effect any more.
    pub obsolete_flags: Vec<&'static str>,
}

impl Default for DatapathOptions {
    fn default() -> Self {
        Self {
            choice: None,
            wireguard: None,
            site: None,
            spin: Duration::from_micros(50),
            queues: 1,
            cpus: Vec::new(),
            source_check: true,
            fast_path: true,
            max_flows: 65_536,
            user_space: false,
            obsolete_flags: Vec::new(),
        }
    }
}
