//! The parts of the requests of `cli cluster`, and the responses. Any text that may reach the operator is
//! sanitized by [`checked`] during deserialization.

use std::{collections::BTreeMap, net::Ipv4Addr, time::Duration};

use overlay_api::vpn::Vpn;
use overlay_types::Subnet;
use serde::{Deserialize, Serialize};
use weft_common::flags;

pub use super::service::Service;
use super::{
    checked,
    clients::HostClients,
    packages::{DockerSource, PackageManager},
};

/// The first line that `cli host serve` prints. Output of the login shell may come before it.
pub const READY: &str = "weft-host 1";
/// The lock file that allows only one `cli cluster` command on a host at a time.
pub const LOCK: &str = "/run/weft-cluster.lock";
/// The error of `cli host serve` if another command holds [`LOCK`].
pub const LOCKED: &str = "another `cli cluster` command is running on this host";

/// The timeout for one step on a host. It allows for an installation on a slow disk.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for saving or restoring a backup.
pub const BACKUP_TIMEOUT: Duration = Duration::from_mins(30);

/// A report that a host can produce for the operator.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Diagnosis {
    /// The output of `cli health`.
    Health { is_json: bool },
    /// The output of `cli ping-mesh`.
    Mesh,
    /// The output of `cli reach --if-isolated`.
    IfIsolated,
    /// The last log line of the host's member.
    StoreLog,
}

/// The response to a request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response<T> {
    Done(T),
    Failed(#[serde(deserialize_with = "checked::error")] String),
    /// A message for the operator, after which the actual response follows. Only a caller that has asked for
    /// warnings gets them.
    Warning(#[serde(deserialize_with = "checked::error")] String),
}

/// A port of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Port {
    Tcp(u16),
    Udp(u16),
}

impl Port {
    /// Returns the number and the protocol's name.
    pub fn parts(self) -> (u16, &'static str) {
        match self {
            Self::Tcp(number) => (number, "tcp"),
            Self::Udp(number) => (number, "udp"),
        }
    }
}

impl std::fmt::Display for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (number, protocol) = self.parts();
        write!(f, "{number}/{protocol}")
    }
}

/// A port to probe on another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeTarget {
    pub address: Ipv4Addr,
    pub port: Port,
}

/// The result of probing a port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reachability {
    pub target: ProbeTarget,
    /// Whether the probe reached the port.
    pub arrives: bool,
    /// For UDP: the path MTU, if it is below the MTU of the interface.
    #[serde(rename = "longest", default, deserialize_with = "checked::mtu")]
    pub path_mtu: Option<u16>,
    /// For TCP: the connection is established, but full-sized segments are lost.
    pub hangs: bool,
    /// The VPN into which the sender routes the probe, if it was lost.
    pub captured_by: Option<Vpn>,
}

/// The facts about a host that checks and plans depend on.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent facts")]
pub struct Facts {
    #[serde(deserialize_with = "checked::host_name")]
    pub name: String,
    #[serde(deserialize_with = "checked::word")]
    pub machine_id: String,
    /// The CPU architecture, as printed by `uname -m`.
    #[serde(deserialize_with = "checked::word")]
    pub machine: String,
    /// The clock, in milliseconds since 1970.
    #[serde(deserialize_with = "checked::unix_ms")]
    pub unix_ms: i64,
    /// The distribution's name, from /etc/os-release.
    #[serde(deserialize_with = "checked::line")]
    pub system: String,
    pub package_manager: Option<PackageManager>,
    pub docker_source: DockerSource,
    /// A directory that an installation would write to, and that is read-only.
    #[serde(deserialize_with = "checked::optional_line")]
    pub read_only_dir: Option<String>,
    /// The directory for the binaries, if it is mounted with `noexec`.
    #[serde(deserialize_with = "checked::optional_line")]
    pub noexec_dir: Option<String>,
    pub systemd: Option<u32>,
    pub has_vxlan: bool,
    /// Whether WireGuard is available, in the kernel or in user space.
    pub has_wireguard: bool,
    /// Whether WireGuard needs /dev/net/tun, which overlayd's user may not open.
    pub is_tun_closed: bool,
    /// Whether it has the key of `cli ingress`.
    pub is_entry_host: bool,
    /// Whether other hosts can reach it by IPv6.
    pub has_ipv6: bool,
    /// Whether new devices, such as the tunnel, cannot have an IPv6 address.
    pub disables_ipv6: bool,
    /// Whether the kernel can limit the memory of containers.
    pub has_memory_limits: bool,
    /// Whether there is `iptables` or `nft`.
    #[serde(rename = "has_packet_filter")]
    pub has_firewall_tool: bool,
    pub firewall: Option<Firewall>,
    /// The rules that `--open-ports` has added to the firewall, or has found there.
    pub opened: Vec<AllowRule>,
    /// Weft's binaries whose labels differ from the policy, if `SELinux` enforces one.
    #[serde(deserialize_with = "checked::programs")]
    pub mislabeled: Vec<String>,
    /// The free disk space for the store's data, in bytes.
    pub free: u64,
    /// The latency of a write with fsync, in microseconds.
    #[serde(rename = "save_us")]
    pub fsync_latency_us: u64,
    /// The addresses of the host, with their interfaces and networks.
    pub addresses: Vec<Address>,
    /// The address of the default route's interface.
    pub default_address: Option<Ipv4Addr>,
    /// The MAC address of the default route's gateway, which tells two LANs with the same addresses apart.
    #[serde(deserialize_with = "checked::optional_line")]
    pub gateway_mac: Option<String>,
    /// The interfaces that have an IPv6 address other than the link-local one.
    #[serde(deserialize_with = "checked::words")]
    pub ipv6_interfaces: Vec<String>,
    pub tunnel: Tunnel,
    /// The networks that the host has addresses in or routes to, each with a description. The default route
    /// is omitted.
    #[serde(deserialize_with = "checked::described")]
    pub networks: Vec<(Subnet, String)>,
    /// The ports that Weft needs and that are in use, each with its program.
    #[serde(rename = "taken", deserialize_with = "checked::described")]
    pub ports_in_use: Vec<(Port, String)>,
    /// Running services that conflict with Weft, such as etcd.
    #[serde(rename = "rivals", deserialize_with = "checked::words")]
    pub conflicting_services: Vec<String>,
    pub docker: Option<Docker>,
    /// Whether this is a new host without a Compose that `cli deploy` can use. The hosts of a cluster are not
    /// checked, so that a cluster that needs no Compose is warned only once.
    pub lacks_compose: bool,
    pub lacks_restic: bool,
    /// Whether containerd, or podman with CNI, is installed.
    pub has_other_runtime: bool,
    /// Whether the standard CNI plugins are installed.
    pub has_cni_plugins: bool,
    #[serde(rename = "names", default)]
    pub dns: DnsFacts,
    pub weft: Installed,
    #[serde(default)]
    pub clients: HostClients,
}

/// The facts that container DNS and the network `weft` depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsFacts {
    /// Whether overlayd runs with DNS enabled.
    pub is_served: bool,
    /// The running services for DNS and the network `weft`.
    #[serde(deserialize_with = "checked::words")]
    pub services: Vec<String>,
    /// Another process that holds port 53 at the address that overlayd needs.
    #[serde(deserialize_with = "checked::optional_word")]
    pub port_holder: Option<String>,
    /// Whether podman is installed and uses netavark instead of CNI.
    pub has_netavark: bool,
    /// podman's running containers in the network `weft`.
    #[serde(deserialize_with = "checked::words")]
    pub podman_containers: Vec<String>,
}

/// A description of what was verified to work.
#[derive(Debug, Serialize, Deserialize)]
pub struct VerifiedFeatures(#[serde(deserialize_with = "checked::line")] pub String);

/// A response that consists of an optional, sanitized line of text.
#[derive(Debug, Serialize, Deserialize)]
pub struct OptionalLine(#[serde(deserialize_with = "checked::optional_line")] pub Option<String>);

/// A backup on a host that is ready to be read.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenedBackup {
    #[serde(deserialize_with = "checked::line")]
    pub path: String,
    /// One line for each newer backup that was skipped.
    #[serde(rename = "passed_over", deserialize_with = "checked::lines")]
    pub skipped: Vec<String>,
}

/// A line for each thing that a step has left undone, such as a container that has not come back.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PartialFailures(#[serde(deserialize_with = "checked::lines")] pub Vec<String>);

/// The addresses that overlayd uses, as far as they can be determined.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tunnel {
    /// The source address of the kernel's VXLAN device.
    pub source: Option<Ipv4Addr>,
    /// The public address in the host's subnet lease.
    pub advertised: Option<Ipv4Addr>,
}

/// An address of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    pub ip: Ipv4Addr,
    pub network: Subnet,
    #[serde(deserialize_with = "checked::word")]
    pub interface: String,
}

/// The firewall manager of a host, through which ports are opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Firewall {
    Firewalld,
    Ufw,
}

/// A firewall rule that allows incoming traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AllowRule {
    /// A port, for all sources.
    Port(Port),
    PortFrom(Port, Subnet),
    /// The traffic that the host must accept from this container network.
    Network(Subnet),
}

impl AllowRule {
    pub fn port(self) -> Option<Port> {
        match self {
            Self::Port(port) | Self::PortFrom(port, _) => Some(port),
            Self::Network(_) => None,
        }
    }
}

/// Docker on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent facts")]
pub struct Docker {
    pub is_running: bool,
    /// Whether Docker has exited with an error, even if systemd is restarting it.
    pub has_failed: bool,
    /// The unit that starts it, if that is not `docker`.
    #[serde(deserialize_with = "checked::optional_word")]
    pub other_unit: Option<String>,
    /// The command line in its unit, without our drop-ins.
    pub command: String,
    /// The operator's options that affect the overlay.
    pub options: Vec<DockerOption>,
    /// The text of Weft's drop-in that overrides Docker's command line, or an empty string.
    pub command_drop_in: String,
    /// The address of `docker0`.
    pub bridge: Option<Ipv4Addr>,
    /// The prefix length of `docker0`.
    pub bridge_len: Option<u8>,
    /// Whether dockerd was started with the address of `docker0` as the containers' DNS server.
    pub asks_overlayd: bool,
    /// The MTU that dockerd was started with.
    pub mtu: Option<u16>,
    /// Whether it was started with an IPv6 subnet.
    pub has_ipv6: bool,
    /// The macvlan and ipvlan networks, whose containers cannot reach the host.
    #[serde(deserialize_with = "checked::words")]
    pub networks_without_host: Vec<String>,
    /// The running containers.
    pub containers: Vec<Container>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Container {
    #[serde(deserialize_with = "checked::word")]
    pub name: String,
    #[serde(rename = "fate")]
    pub restart_outcome: RestartOutcome,
    pub is_in_weft: bool,
    /// Whether the user has given the container a static address in the network `weft`.
    pub has_fixed_address: bool,
    /// Whether the container's labels isolate it, so that it must not run outside a cluster.
    pub needs_isolation: bool,
}

/// The effect of a Docker restart on a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartOutcome {
    #[default]
    ComesBack,
    /// It was started with `--rm`.
    Deleted,
    /// It publishes a port at the address of docker0 or weft0, and restarts only if that address is
    /// unchanged.
    NeedsBridge,
    /// It needs isolation, and its host leaves a cluster.
    StaysStopped,
}

impl Docker {
    pub fn option(&self, name: &str) -> Option<&DockerOption> {
        self.options.iter().rfind(|option| option.name == name)
    }

    /// Returns whether this boolean option is set to true.
    pub fn is_on(&self, name: &str) -> bool {
        self.option(name).is_some_and(|option| flags::parse_bool(&option.value) == Some(true))
    }
}

/// An option of dockerd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerOption {
    #[serde(deserialize_with = "checked::word")]
    pub name: String,
    pub value: String,
    /// The configuration file that sets it. `None` for the command line.
    #[serde(deserialize_with = "checked::optional_line")]
    pub file: Option<String>,
}

/// The state of Weft's installation on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Installed {
    /// The output of `weft-cli --version` without the commit, if all binaries are installed.
    #[serde(deserialize_with = "checked::optional_line")]
    pub version: Option<String>,
    /// The contents of settings, certificates and the cluster's other files, by path. Private keys are never
    /// included.
    pub files: BTreeMap<String, String>,
    /// SHA-256 of each binary, in hexadecimal.
    pub sums: Vec<String>,
    /// The system package that owns the binaries.
    #[serde(deserialize_with = "checked::optional_word")]
    pub package: Option<String>,
    /// Whether the store has ever started here.
    pub has_data: bool,
    /// Weft's running services.
    #[serde(deserialize_with = "checked::words")]
    pub running: Vec<String>,
    /// The running services whose binary has been replaced since they started.
    #[serde(deserialize_with = "checked::words")]
    pub outdated: Vec<String>,
    /// The values of the variables in `files::WATCHED` with which the running services were started.
    pub in_force: BTreeMap<String, String>,
    /// The output of `systemctl is-enabled` for the backup timer, or `None` if it is not installed.
    #[serde(deserialize_with = "checked::optional_word")]
    pub backup_timer: Option<String>,
}

impl Installed {
    /// Returns whether the host belongs to any cluster, including one that was installed manually.
    pub fn is_in_use(&self) -> bool {
        let has_identity =
            [super::files::HOSTS, super::files::CA].iter().any(|path| self.files.contains_key(*path));
        has_identity || self.has_data || !self.running.is_empty()
    }

    /// Returns whether the installer must copy its own binaries to the host.
    pub fn needs_binaries(&self) -> bool {
        self.version.is_none() || self.package.is_none() && !self.files.contains_key(super::files::HOSTS)
    }

    /// Returns the contents of a file, or an empty string if it does not exist.
    pub fn file(&self, path: &str) -> &str {
        self.files.get(path).map_or("", String::as_str)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(fields: &serde_json::Value) -> serde_json::Result<Facts> {
        let mut facts = serde_json::to_value(Facts::default()).unwrap();
        facts.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        serde_json::from_value(facts)
    }

    #[test]
    fn host_names_with_paths_options_or_escapes_are_rejected() {
        assert_eq!(read(&json!({"name": "web-1.example_a"})).unwrap().name, "web-1.example_a");
        for name in
            ["", "..", "/home/me", "a/b", "-oProxyCommand", "a=b,c", "a b", "a\x1b[2J", &"a".repeat(65)]
        {
            let error = read(&json!({"name": name})).unwrap_err().to_string();
            assert!(error.contains("hostnamectl set-hostname") && !error.contains('\x1b'), "{error}");
        }
    }

    #[test]
    fn host_error_is_one_line_of_bounded_length() {
        let sent = Response::<()>::Failed("error\n".repeat(100_000));
        let received: Response<()> = serde_json::from_value(serde_json::to_value(sent).unwrap()).unwrap();

        let Response::Failed(error) = received else { panic!("the response is not an error") };
        assert_eq!((error.lines().count(), error.chars().count()), (1, 16_000));
    }

    #[test]
    fn host_text_cannot_inject_lines_or_commands() {
        let facts = read(&json!({
            "name": "web1",
            "system": "Debian\n  web2: run this",
            "unix_ms": i64::MIN,
            "mislabeled": ["/usr/bin/store", "/x; reboot"],
            "taken": [[{"tcp": 2379}, "x".repeat(100_000)]],
            "addresses": [{"ip": "10.0.0.1", "network": "10.0.0.0/24", "interface": "eth0;$(reboot)"}],
            "docker": {"other_unit": "-H x", "containers": [{"name": "shop\n"}]},
        }))
        .unwrap();
        assert_eq!((facts.system.as_str(), facts.unix_ms), ("Debian\\n  web2: run this", 0));
        assert_eq!(facts.mislabeled, ["/usr/bin/store", "/usr/bin/_x__reboot"]);
        assert_eq!(facts.ports_in_use[0].1.len(), cli_common::output::MAX_TEXT);
        assert_eq!(facts.addresses[0].interface, "eth0___reboot_");
        let docker = facts.docker.unwrap();
        assert_eq!(
            (docker.other_unit.unwrap().as_str(), docker.containers[0].name.as_str()),
            ("_H_x", "shop_")
        );
    }
}
