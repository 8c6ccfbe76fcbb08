//! Reads everything about a host that `cli cluster` decides by.

#![expect(clippy::disallowed_methods, reason = "a shell: it reads the clock")]

use std::{
    collections::BTreeMap,
    fs,
    io::Write as _,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, Result};
use nix::sys::statvfs::statvfs;
use overlay::{
    net::{netlink::Netlink, sysctl, wireguard},
    plan::KindState,
    types::{Family, Subnet},
    underlay::endpoint::{Wishes, choose},
    underlay::networks::{RUNTIME_BRIDGES, Reached, ReachedBy, is_overlay_device},
    wire::saved_subnet::SavedSubnet,
};

use super::{
    docker, names,
    run::{LIMIT, output, said},
};
use crate::cluster::{
    planning::ports,
    protocol::{
        files::{self, SEEN, sha256},
        wire::{Address, Facts, Firewall, Installed, Port, Tunnel},
    },
};

/// That of a network which `cli cluster` has configured.
const VXLAN_DEVICE: &str = "flannel.1";
/// Where the unit lets overlayd keep a copy of its lease.
const SAVED_LEASE: &str = "/var/lib/weft/overlay/subnet.env";
/// Services that do a part of Weft's work.
const RIVALS: [&str; 7] = ["etcd", "flanneld", "k3s", "k3s-agent", "rke2-server", "rke2-agent", "microk8s"];
/// Where runtimes look for the plugins that make containers' networks.
const CNI_PLUGINS: [&str; 3] = ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"];

/// Looks at this host.
pub(super) async fn facts() -> Result<Facts> {
    let netlink = Netlink::open()?;
    let state = netlink.host_state(None, Some(Subnet::ANY)).await?;
    let network_of = |ip: Ipv4Addr, interface: &str| {
        let is_its = |reached: &&Reached| {
            matches!(reached.by, ReachedBy::Address { .. })
                && reached.interface == interface
                && reached.network.contains(ip)
        };
        state.networks.iter().find(is_its).map_or(Subnet::host(ip), |reached| reached.network)
    };
    let addresses = state.interfaces.iter().flat_map(|interface| {
        interface.addresses.iter().filter_map(|ip| match ip {
            IpAddr::V4(ip) => Some(Address {
                ip: *ip,
                network: network_of(*ip, &interface.name),
                interface: interface.name.clone(),
            }),
            IpAddr::V6(_) => None,
        })
    });
    let addresses: Vec<Address> = addresses.collect();
    let is_other = |reached: &&Reached| {
        !RUNTIME_BRIDGES.contains(&reached.interface.as_str()) && !is_overlay_device(&reached.interface)
    };
    let networks = state.networks.iter().filter(is_other).map(|found| (found.network, found.to_string()));
    let (weft, names) = (installed().await, names::inspect().await);
    let is_global_ipv6 = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if !ip.is_unicast_link_local());
    let with_ipv6 =
        state.interfaces.iter().filter(|interface| interface.addresses.iter().any(is_global_ipv6));
    Ok(Facts {
        name: sysctl::hostname(),
        machine_id: text("/etc/machine-id"),
        machine: std::env::consts::ARCH.to_owned(),
        system: system_name(&text("/etc/os-release")).to_owned(),
        systemd: said(&["systemctl", "--version"]).await.and_then(|text| systemd_version(&text)),
        has_vxlan: netlink.has_vxlan().await.unwrap_or(false),
        has_wireguard: wireguard::is_in_kernel() || has_program("wireguard-go"),
        has_ipv6: has_ipv6(&netlink).await,
        has_memory_limits: limits_memory(&text("/sys/fs/cgroup/cgroup.controllers"), &text("/proc/cgroups")),
        has_packet_filter: has_program("iptables") || has_program("nft"),
        firewall: firewall().await,
        mislabeled: mislabeled().await,
        free: statvfs("/var/lib")
            .map(|room| room.blocks_available() * room.fragment_size())
            .context("/var/lib")?,
        save_us: save_us(Path::new("/var/lib")).context("/var/lib")?,
        networks: networks.collect(),
        taken: ports::ALL.into_iter().filter_map(|port| Some((port, holder(port, &[])?))).collect(),
        rivals: active(&RIVALS).await,
        docker: docker::inspect().await,
        has_other_runtime: has_program("containerd") || has_program("podman") && !names.has_netavark,
        has_cni_plugins: CNI_PLUGINS.iter().any(|folder| Path::new(folder).join("bridge").exists()),
        addresses,
        default_address: choose(&Wishes::default(), &state).ok().and_then(|found| ipv4(found.public_ip)),
        ipv6_interfaces: with_ipv6.map(|interface| interface.name.clone()).collect(),
        tunnel: tunnel(&netlink).await,
        names,
        weft,
        unix_ms: SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .map_or(0, |since| i64::try_from(since.as_millis()).unwrap_or(i64::MAX)),
    })
}

/// The addresses that overlayd uses, or has used last.
pub(super) async fn tunnel(netlink: &Netlink) -> Tunnel {
    let source = match netlink.link(VXLAN_DEVICE).await.ok().flatten().map(|link| link.kind) {
        Some(KindState::Vxlan(vxlan)) => vxlan.local.and_then(ipv4),
        _ => None,
    };
    let lease = SavedSubnet::parse(&fs::read_to_string(SAVED_LEASE).unwrap_or_default());
    Tunnel { source, advertised: lease.and_then(|lease| ipv4(lease.public_ip)) }
}

fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

/// Whether overlayd would find an address for IPv6.
async fn has_ipv6(netlink: &Netlink) -> bool {
    let host = netlink.of(Family::V6).host_state(None, None).await.unwrap_or_default();
    choose(&Wishes { family: Family::V6, ..Wishes::default() }, &host).is_ok()
}

fn text(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

fn system_name(os_release: &str) -> &str {
    let name = os_release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.map_or("", |name| name.trim_matches('"'))
}

/// Whether control groups have a controller for memory, in either version.
fn limits_memory(controllers: &str, cgroups: &str) -> bool {
    let is_on = |line: &str| line.starts_with("memory") && line.ends_with('1');
    controllers.split_whitespace().any(|name| name == "memory") || cgroups.lines().any(is_on)
}

/// `systemd 252 (252.39-1~deb12u1)`
fn systemd_version(text: &str) -> Option<u32> {
    text.split_whitespace().nth(1)?.parse().ok()
}

fn has_program(name: &str) -> bool {
    ["/usr/sbin", "/usr/bin", "/sbin", "/bin", "/usr/local/bin"]
        .iter()
        .any(|folder| Path::new(folder).join(name).exists())
}

async fn firewall() -> Option<Firewall> {
    // `firewall-cmd --state` takes seconds on a slow host.
    if !active(&["firewalld"]).await.is_empty() {
        return Some(Firewall::Firewalld);
    }
    said(&["ufw", "status"]).await.filter(|text| text.contains("Status: active")).map(|_| Firewall::Ufw)
}

/// A program keeps its label when it is moved, and systemd may not start one that has the label of /tmp or of a home directory.
async fn mislabeled() -> Vec<String> {
    if text("/sys/fs/selinux/enforce") != "1" {
        return Vec::new();
    }
    // This only names the files that it would change.
    let command = [&["restorecon", "-inv"][..], &files::PROGRAMS].concat();
    let wrong = said(&command).await.unwrap_or_default();
    let is_named = |program: &&str| wrong.split_whitespace().any(|word| word == *program);
    files::PROGRAMS.into_iter().filter(is_named).map(str::to_owned).collect()
}

/// How long the disk takes to save a small write, on average.
fn save_us(folder: &Path) -> std::io::Result<u64> {
    const WRITES: u32 = 50;
    let mut file = tempfile::tempfile_in(folder)?;
    let begin = Instant::now();
    let mut done = 0;
    // On the slowest disks a few tell enough.
    while done < WRITES && begin.elapsed() < Duration::from_secs(1) {
        file.write_all(&[0; 2048])?;
        file.sync_data()?;
        done += 1;
    }
    Ok(u64::try_from((begin.elapsed() / done).as_micros()).unwrap_or(u64::MAX))
}

/// Those of these services that run.
pub(super) async fn active(services: &[&str]) -> Vec<String> {
    let command =
        ["systemctl", "is-active"].iter().chain(services).map(|word| (*word).to_owned()).collect::<Vec<_>>();
    // It fails if one of them does not run.
    let states = output(&command, LIMIT).await.unwrap_or_default().stdout;
    let running =
        services.iter().zip(states.lines()).filter(|(_, state)| ["active", "activating"].contains(state));
    running.map(|(service, _)| (*service).to_owned()).collect()
}

/// The program that has this port at one of these addresses, or at any if there are none.
pub(super) fn holder(port: Port, addresses: &[Ipv4Addr]) -> Option<String> {
    let (files, number, listening) = match port {
        Port::Tcp(number) => (["tcp", "tcp6"], number, "0A"),
        Port::Udp(number) => (["udp", "udp6"], number, "07"),
    };
    let sockets = files.iter().map(|file| text(&format!("/proc/net/{file}"))).collect::<Vec<_>>().join("\n");
    let inode = socket_at(&sockets, addresses, number, listening)?;
    if inode == "0" {
        return Some("a VXLAN device".to_owned());
    }
    let link = format!("socket:[{inode}]");
    let has_it = |process: &fs::DirEntry| {
        let open = fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        open.into_iter()
            .any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == link.as_str()))
    };
    let process = fs::read_dir("/proc").ok()?.flatten().find(has_it)?;
    fs::read_to_string(process.path().join("comm")).ok().map(|name| name.trim().to_owned())
}

/// The inode of the socket that listens at a port, from a table such as /proc/net/tcp.
fn socket_at<'a>(table: &'a str, addresses: &[Ipv4Addr], port: u16, listening: &str) -> Option<&'a str> {
    let end = format!(":{port:04X}");
    // `::` is 0 as well, and takes IPv4 too unless its program says otherwise.
    let is_among = |address: &str| {
        let number = u128::from_str_radix(address, 16).ok();
        addresses.is_empty()
            || addresses.iter().any(|it| number == Some(u32::from_ne_bytes(it.octets()).into()))
    };
    table.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        let is_it = words.nth(1)?.strip_suffix(&end).is_some_and(is_among) && words.nth(1)? == listening;
        is_it.then(|| words.nth(5)).flatten()
    })
}

async fn installed() -> Installed {
    let has_all = files::PROGRAMS.iter().all(|program| Path::new(program).exists());
    let version = if has_all { said(&[files::CLI, "--version"]).await } else { None };
    let read = |path: &&str| Some(((*path).to_owned(), fs::read_to_string(path).ok()?));
    let package = said(&["dpkg-query", "--search", files::PROGRAMS[0]]).await;
    let (mut running, mut outdated) = (Vec::new(), Vec::new());
    for service in active(&["store", "overlayd"]).await {
        // While systemd waits to start it again, there is no process.
        let Some(process) = process(&service).await else { continue };
        if keeps_failing(&service).await {
            continue;
        }
        if fs::read_link(process.join("exe")).is_ok_and(|program| is_deleted(&program)) {
            outdated.push(service.clone());
        }
        running.push(service);
    }
    Installed {
        sums: files::PROGRAMS.iter().filter_map(|program| sha256(Path::new(program)).ok()).collect(),
        package: package.and_then(|text| Some(text.split_once(':')?.0.to_owned())),
        // Without the commit: `sums` tells the builds of one version apart.
        version: version.and_then(|text| Some(text.split('(').next()?.trim().to_owned())),
        files: SEEN.iter().filter_map(read).collect::<BTreeMap<_, _>>(),
        has_data: fs::read_dir(files::DATA).is_ok_and(|mut entries| entries.next().is_some()),
        running,
        outdated,
        endpoints: overlayd_variable(files::ENDPOINTS).await,
        has_names: text(files::DOCKER_CONF).contains(crate::on_host::network::settings::FILE),
    }
}

/// A variable with which overlayd runs.
pub(super) async fn overlayd_variable(name: &str) -> Option<String> {
    value(&fs::read(process("overlayd").await?.join("environ")).ok()?, name)
}

/// Whether systemd starts a service again, because it has failed before it worked.
async fn keeps_failing(service: &str) -> bool {
    let said = said(&["systemctl", "show", "--property=ActiveState,NRestarts", service]).await;
    let said = said.unwrap_or_default();
    let mut restarts = said.lines().filter_map(|line| line.strip_prefix("NRestarts="));
    said.contains("ActiveState=activating") && restarts.any(|count| count != "0")
}

/// The directory in /proc of a service that runs.
async fn process(service: &str) -> Option<PathBuf> {
    let said = said(&["systemctl", "show", "--property=MainPID", service]).await?;
    let pid = said.trim().strip_prefix("MainPID=").filter(|pid| *pid != "0")?;
    Some(Path::new("/proc").join(pid))
}

/// Whether a link in /proc says that its file is there no more.
fn is_deleted(target: &Path) -> bool {
    target.as_os_str().as_encoded_bytes().ends_with(b" (deleted)")
}

/// A variable in /proc/PID/environ.
fn value(variables: &[u8], name: &str) -> Option<String> {
    let mut variables = variables.split(|byte| *byte == 0).map(String::from_utf8_lossy);
    variables.find_map(|variable| Some(variable.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_system_says_is_read() {
        assert_eq!(
            system_name("NAME=x\nPRETTY_NAME=\"Debian GNU/Linux 12 (bookworm)\"\n"),
            "Debian GNU/Linux 12 (bookworm)"
        );
        assert!(
            limits_memory("cpuset cpu io memory pids", "")
                && limits_memory("", "cpu\t0\t1\t1\nmemory\t0\t135\t1")
        );
        assert!(!limits_memory("cpuset cpu io", "memory\t0\t135\t0"));
        assert_eq!(systemd_version("systemd 252 (252.39-1~deb12u1)\n+PAM +AUDIT"), Some(252));
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   \
                     0: 0100007F:094B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 21931 1 0 100\n   \
                     1: 3F1FA8C0:094B 411FA8C0:8A2C 01 00000000:00000000 00:00000000 00000000     0        0 21940 1 0 100";
        assert_eq!(socket_at(table, &[], 2379, "0A"), Some("21931"));
        assert_eq!(socket_at(table, &[Ipv4Addr::LOCALHOST], 2379, "0A"), Some("21931"));
        assert_eq!(socket_at(table, &[Ipv4Addr::UNSPECIFIED], 2379, "0A"), None);
        assert_eq!(socket_at(table, &[], 2380, "0A"), None);
        assert_eq!(value(b"A=1\0AB=2=3\0", "AB").as_deref(), Some("2=3"));
        assert!(
            is_deleted(Path::new("/usr/bin/store (deleted)")) && !is_deleted(Path::new("/usr/bin/store"))
        );
    }
}
