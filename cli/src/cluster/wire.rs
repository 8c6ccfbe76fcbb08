//! What `cli cluster` asks a host, and what the host answers. Each is a line of JSON; the contents of a file follow its line.

use std::{collections::BTreeMap, net::Ipv4Addr, path::PathBuf};

use overlay::types::Subnet;
use serde::{Deserialize, Serialize};

/// The line with which a host begins, after whatever its login shell prints.
pub(super) const READY: &str = "weft-host 1";

/// What a host is asked. The type of the answer is in brackets.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// What the checks and the plan need to know (`Facts`).
    Look,
    /// Replaces a file by the `size` bytes that follow (nothing).
    Write { path: PathBuf, mode: u32, size: u64 },
    /// Installs the program that answers (nothing).
    InstallCli { path: PathBuf },
    /// Makes a private key unless there is one, and a signing request for it (PEM).
    Key { path: PathBuf },
    /// Removes what overlayd has left in the kernel (nothing).
    ClearNetwork,
    /// Prints a line for whoever started this on the host (nothing).
    Tell { text: String },
    /// Runs a program (`Output`).
    Run { command: Vec<String>, limit_s: u64 },
    /// Answers other hosts at these ports, as far as they are free, until the next such request (the ports).
    Answer { ports: Vec<Port> },
    /// Sends something to each of these ports, to see whether it arrives (`Vec<Reached>`).
    Reach { targets: Vec<Target> },
}

/// The answer to a request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Answer<T> {
    Done(T),
    Failed(String),
}

/// A port of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Port {
    Tcp(u16),
    Udp(u16),
}

impl std::fmt::Display for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(port) => write!(f, "{port}/tcp"),
            Self::Udp(port) => write!(f, "{port}/udp"),
        }
    }
}

/// A port of another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Target {
    pub(super) address: Ipv4Addr,
    pub(super) port: Port,
}

/// Whether something arrived there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reached {
    pub(super) target: Target,
    pub(super) arrives: bool,
    /// For UDP, the longest IP packet that arrived without being cut, if the longest that the interface takes did not.
    pub(super) longest: Option<u16>,
    /// For TCP, whether a connection is made, but its longest packets get lost.
    pub(super) hangs: bool,
}

/// How a program ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Output {
    /// `None` if a signal or the time limit has ended it.
    pub(super) code: Option<i32>,
    pub(super) stdout: String,
    pub(super) stderr: String,
}

/// A host as it is now.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub(super) struct Facts {
    pub(super) name: String,
    pub(super) machine_id: String,
    /// The kind of its processor, as `uname -m` says it.
    pub(super) machine: String,
    /// The clock, in milliseconds since 1970.
    pub(super) unix_ms: i64,
    /// The name that the system gives itself.
    pub(super) system: String,
    pub(super) systemd: Option<u32>,
    pub(super) has_vxlan: bool,
    /// Whether the kernel, or a program, can encrypt containers' packets.
    #[serde(default)]
    pub(super) has_wireguard: bool,
    /// Whether other hosts can reach it by IPv6.
    #[serde(default)]
    pub(super) has_ipv6: bool,
    /// Whether the kernel can limit the memory of containers.
    pub(super) has_memory_limits: bool,
    /// Whether there is `iptables` or `nft`.
    pub(super) has_packet_filter: bool,
    pub(super) firewall: Option<Firewall>,
    /// Our programs whose labels are not those of the policy, if `SELinux` enforces one.
    #[serde(default)]
    pub(super) mislabeled: Vec<String>,
    /// Free bytes below /var/lib.
    pub(super) free: u64,
    /// How long the disk takes to save a write, in microseconds.
    pub(super) save_us: u64,
    /// The addresses of the host, with their interfaces and networks.
    pub(super) addresses: Vec<Address>,
    /// What the host reaches beside its default route, with the words for it.
    pub(super) networks: Vec<(Subnet, String)>,
    /// Which program has a port that Weft needs.
    pub(super) taken: Vec<(Port, String)>,
    /// Services that run and do a part of Weft's work.
    pub(super) rivals: Vec<String>,
    pub(super) docker: Option<Docker>,
    /// Whether containerd or podman is there, which start containers without Docker.
    #[serde(default)]
    pub(super) has_other_runtime: bool,
    /// Whether the standard plugins are there by which these make a container's network.
    #[serde(default)]
    pub(super) has_cni_plugins: bool,
    pub(super) weft: Installed,
}

/// An address of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Address {
    pub(super) ip: Ipv4Addr,
    pub(super) network: Subnet,
    pub(super) interface: String,
}

/// The program that manages a host's packet filter, which knows how to open a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Firewall {
    Firewalld,
    Ufw,
}

/// Docker on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Docker {
    pub(super) is_running: bool,
    /// The command line in its unit.
    pub(super) command: String,
    /// The address of `docker0`.
    pub(super) bridge: Option<Ipv4Addr>,
    /// Names of the containers that run, and whether they come back after a restart of Docker.
    pub(super) containers: Vec<(String, bool)>,
}

/// What a host has of Weft.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Installed {
    /// The first line of `weft-cli --version`, if all programs are there.
    pub(super) version: Option<String>,
    /// Settings, certificates and what else a cluster's host has, by path. Never a private key.
    pub(super) files: BTreeMap<String, String>,
    /// SHA-256 of each program, in hexadecimal.
    pub(super) sums: Vec<String>,
    /// The package of the system that the programs belong to.
    pub(super) package: Option<String>,
    /// Whether the store has ever started here.
    pub(super) has_data: bool,
    /// Our services that run.
    pub(super) running: Vec<String>,
    /// Those of them whose program has been replaced since they were started.
    pub(super) outdated: Vec<String>,
    /// Where overlayd looks for the store, as it was told when it was started.
    pub(super) endpoints: Option<String>,
}
