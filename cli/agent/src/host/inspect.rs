//! Collects the facts about this host that the installer, `cli cluster`, needs for its preflight checks and
//! its plan: addresses, kernel features, ports in use, disk speed, container runtimes and the installed
//! release.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::{
    collections::BTreeMap,
    fs,
    io::Write as _,
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::MetadataExt as _,
    path::Path,
    time::{Duration, Instant, SystemTime},
};

use anyhow::Result;
use cli_common::run::{SUBPROCESS_TIMEOUT, output, try_stdout};
use cli_protocol::cluster::{
    files,
    files::{INSPECTED, SAVED_LEASE, sha256},
    ports,
    wire::{Address, Facts, Firewall, Installed, Tunnel},
};
use nix::sys::statvfs::statvfs;
use overlay::exports::{
    host::{EndpointFlags, KindState, Netlink, choose},
    wireguard,
};
use overlay_api::{
    host_networks::{ReachableNetwork, ReachedBy, is_overlay_device},
    runtimes::RUNTIME_BRIDGES,
    wire::saved_subnet::SavedSubnet,
};
use overlay_datapath::kernel::tap;
use overlay_types::{Family, Subnet};
use weft_common::host::hostname;

use super::{
    aside, dns, docker, prefix, projects,
    system::{
        active, docker_source, environ_value, existing_ancestor, is_deleted, keeps_failing, package_manager,
        port_owner, proc_dir, read_trimmed,
    },
};

/// The VXLAN device of a network that `cli cluster` configured.
const VXLAN_DEVICE: &str = "flannel.1";
/// Services that conflict with Weft, because they do part of its job.
const CONFLICTING_SERVICES: [&str; 7] =
    ["etcd", "flanneld", "k3s", "k3s-agent", "rke2-server", "rke2-agent", "microk8s"];
/// The directories in which runtimes look for CNI plugins.
pub(super) const CNI_PLUGINS: [&str; 3] = ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"];

/// Inspects this host.
pub(super) async fn facts() -> Result<Facts> {
    let netlink = Netlink::open()?;
    let state = netlink.host_state(None, Some(Subnet::ANY)).await?;
    let floating = state.floating_addresses();
    let network_of = |ip: Ipv4Addr, interface: &str| {
        if floating.contains(&ip.into()) {
            return Subnet::host(ip);
        }
        let is_match = |reached: &&ReachableNetwork| {
            matches!(reached.by, ReachedBy::Address { .. })
                && reached.interface == interface
                && reached.network.contains(ip)
        };
        state.networks.iter().find(is_match).map_or(Subnet::host(ip), |reached| reached.network)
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
    let is_other = |reached: &&ReachableNetwork| {
        !RUNTIME_BRIDGES.contains(&reached.interface.as_str()) && !is_overlay_device(&reached.interface)
    };
    let networks = state.networks.iter().filter(is_other).map(|found| (found.network, found.to_string()));
    let weft = installed().await;
    let dns = dns::inspect().await;
    let is_global_ipv6 = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if !ip.is_unicast_link_local());
    let with_ipv6 =
        state.interfaces.iter().filter(|interface| interface.addresses.iter().any(is_global_ipv6));
    // The store's data may have its own disk.
    let data_disk = existing_ancestor(Path::new(files::DATA));
    Ok(Facts {
        name: hostname(),
        machine_id: read_trimmed("/etc/machine-id"),
        machine: std::env::consts::ARCH.to_owned(),
        system: system_name(&read_trimmed("/etc/os-release")).to_owned(),
        package_manager: package_manager(),
        docker_source: docker_source(),
        read_only_dir: prefix::read_only_dir(),
        noexec_dir: prefix::noexec_dir(),
        systemd: try_stdout(&["systemctl", "--version"]).await.and_then(|text| systemd_version(&text)),
        has_vxlan: netlink.has_vxlan().await.unwrap_or(false),
        has_wireguard: wireguard::is_in_kernel() || tap::check().is_ok(),
        is_tun_closed: !wireguard::is_in_kernel() && is_tun_closed().await,
        is_entry_host: crate::ingress::Files::of_host().exist(),
        has_ipv6: has_ipv6(&netlink).await,
        disables_ipv6: read_trimmed("/proc/sys/net/ipv6/conf/default/disable_ipv6") != "0",
        has_memory_limits: has_memory_controller(
            &read_trimmed("/sys/fs/cgroup/cgroup.controllers"),
            &read_trimmed("/proc/cgroups"),
        ),
        has_firewall_tool: has_program("iptables") || has_program("nft"),
        firewall: firewall().await,
        opened: super::firewall::opened().unwrap_or_default(),
        mislabeled: mislabeled().await,
        free: statvfs(data_disk).map_or(0, |stats| stats.blocks_available() * stats.fragment_size()),
        // A full or failed disk must not prevent the commands that repair it.
        fsync_latency_us: fsync_latency_us(data_disk).unwrap_or_default(),
        networks: networks.collect(),
        ports_in_use: ports::CLUSTER_PORTS
            .into_iter()
            .chain(ports::METRICS_PORTS)
            .filter_map(|port| Some((port, port_owner(port, &[])?)))
            .collect(),
        conflicting_services: active(&CONFLICTING_SERVICES).await,
        docker: docker::inspect().await,
        lacks_compose: !weft.files.contains_key(files::HOSTS) && !projects::has_compose().await,
        lacks_restic: cli_restic::require_installed().is_err(),
        has_other_runtime: has_program("containerd") || has_program("podman") && !dns.has_netavark,
        has_cni_plugins: CNI_PLUGINS.iter().any(|dir| Path::new(dir).join("bridge").exists()),
        addresses,
        default_address: choose(&EndpointFlags::default(), &state)
            .ok()
            .and_then(|found| ipv4(found.public_ip)),
        gateway_mac: gateway_mac(&read_trimmed("/proc/net/route"), &read_trimmed("/proc/net/arp")),
        ipv6_interfaces: with_ipv6.map(|interface| interface.name.clone()).collect(),
        tunnel: tunnel(&netlink).await,
        dns,
        weft,
        clients: Box::pin(super::registered::inspect_all()).await,
        unix_ms: SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .map_or(0, |since| i64::try_from(since.as_millis()).unwrap_or(i64::MAX)),
    })
}

/// Returns the tunnel source address and the advertised address that overlayd uses or last used.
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

/// Returns whether overlayd would find an IPv6 underlay address.
async fn has_ipv6(netlink: &Netlink) -> bool {
    let host = netlink.for_family(Family::V6).host_state(None, None).await.unwrap_or_default();
    choose(&EndpointFlags { family: Family::V6, ..EndpointFlags::default() }, &host).is_ok()
}

/// Finds the MAC address of the default gateway in the kernel's tables of routes and of neighbours.
fn gateway_mac(routes: &str, neighbours: &str) -> Option<String> {
    let gateway = routes.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, "00000000", gateway, ..] => u32::from_str_radix(gateway, 16).ok(),
        _ => None,
    })?;
    let gateway = Ipv4Addr::from(gateway.to_ne_bytes()).to_string();
    neighbours.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [address, _, flags, mac, ..] if address == gateway && flags != "0x0" => Some(mac.to_owned()),
        _ => None,
    })
}

fn system_name(os_release: &str) -> &str {
    let name = os_release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.map_or("", |name| name.trim_matches('"'))
}

/// Returns whether the memory controller is enabled in cgroup v2 or v1.
fn has_memory_controller(controllers: &str, cgroups: &str) -> bool {
    let is_on = |line: &str| line.starts_with("memory") && line.ends_with('1');
    controllers.split_whitespace().any(|name| name == "memory") || cgroups.lines().any(is_on)
}

/// Parses the major version from output such as `systemd 252 (252.39-1~deb12u1)`.
fn systemd_version(text: &str) -> Option<u32> {
    text.split_whitespace().nth(1)?.parse().ok()
}

/// Returns whether the user that systemd gives overlayd lacks the permission to open the TUN device.
async fn is_tun_closed() -> bool {
    const TUN: &str = "/dev/net/tun";
    let is_restricted = fs::metadata(TUN).is_ok_and(|device| device.mode() & 0o006 != 0o006);
    if !is_restricted || !Path::new("/run/systemd/system").exists() {
        return false;
    }

    let unit =
        try_stdout(&["systemctl", "show", "--property=User,LoadState", "overlayd"]).await.unwrap_or_default();
    if files::variable(&unit, "LoadState") != Some("loaded") {
        return true;
    }
    match files::variable(&unit, "User") {
        None | Some("") => false,
        // A group or an ACL may grant the permission.
        Some(user) => {
            try_stdout(&["runuser", "-u", user, "--", "test", "-r", TUN, "-a", "-w", TUN]).await.is_none()
        }
    }
}

fn has_program(name: &str) -> bool {
    ["/usr/sbin", "/usr/bin", "/sbin", "/bin", "/usr/local/bin"]
        .iter()
        .any(|dir| Path::new(dir).join(name).exists())
}

async fn firewall() -> Option<Firewall> {
    // `firewall-cmd --state` takes seconds on a slow host.
    if !active(&["firewalld"]).await.is_empty() {
        return Some(Firewall::Firewalld);
    }
    try_stdout(&["ufw", "status"]).await.filter(|text| text.contains("Status: active")).map(|_| Firewall::Ufw)
}

/// Returns the Weft binaries that have a wrong `SELinux` label. A moved file keeps its label, and systemd may
/// refuse one that is labelled for /tmp or a home directory.
async fn mislabeled() -> Vec<String> {
    if read_trimmed("/sys/fs/selinux/enforce") != "1" {
        return Vec::new();
    }
    let binaries = prefix::binaries();
    let binaries = binaries.each_ref().map(String::as_str);
    // This is a dry run, which lists the files that would be relabelled.
    let command = [&["restorecon", "-inv"][..], &binaries].concat();
    let dry_run_output = try_stdout(&command).await.unwrap_or_default();
    let is_listed = |binary: &&str| dry_run_output.split_whitespace().any(|word| word == *binary);
    binaries.into_iter().filter(is_listed).map(str::to_owned).collect()
}

/// Measures the average time of a small write with fsync, in microseconds.
fn fsync_latency_us(dir: &Path) -> std::io::Result<u64> {
    const WRITES: u32 = 50;
    let mut file = tempfile::tempfile_in(dir)?;
    let begin = Instant::now();
    let mut done = 0;
    // On very slow disks a few writes are enough.
    while done < WRITES && begin.elapsed() < Duration::from_secs(1) {
        file.write_all(&[0; 2048])?;
        file.sync_data()?;
        done += 1;
    }
    Ok(u64::try_from((begin.elapsed() / done).as_micros()).unwrap_or(u64::MAX))
}

pub(super) async fn installed() -> Installed {
    let binaries = prefix::binaries();
    let [store, _, cli] = binaries.each_ref().map(String::as_str);
    let has_all_binaries = binaries.iter().all(|program| Path::new(program).exists());
    let version = if has_all_binaries { try_stdout(&[cli, "--version"]).await } else { None };
    let read = |path: &&str| Some(((*path).to_owned(), fs::read_to_string(path).ok()?));
    let mut running = Vec::new();
    let mut outdated = Vec::new();
    let mut in_force = BTreeMap::new();
    for service in active(&["store", "overlayd"]).await {
        // A service has no process while systemd waits to restart it.
        let Some(process) = proc_dir(&service).await else { continue };
        if keeps_failing(&service).await {
            continue;
        }
        if fs::read_link(process.join("exe")).is_ok_and(|program| is_deleted(&program)) {
            outdated.push(service.clone());
        }
        let environment = fs::read(process.join("environ")).unwrap_or_default();
        let names =
            files::WATCHED.iter().filter(|(owner, _)| owner.name() == service).flat_map(|(_, names)| *names);
        in_force
            .extend(names.filter_map(|name| Some(((*name).to_owned(), environ_value(&environment, name)?))));
        running.push(service);
    }
    // Ignore the exit code, which is nonzero for a timer that is not enabled.
    let timer = output(&["systemctl", "is-enabled", files::BACKUP_TIMER], SUBPROCESS_TIMEOUT)
        .await
        .unwrap_or_default()
        .stdout;
    Installed {
        sums: binaries.iter().filter_map(|program| sha256(Path::new(program)).ok()).collect(),
        package: super::system::owning_package(store).await,
        // Omit the commit, because `sums` already distinguishes builds of the same version.
        version: version.and_then(|text| Some(text.split('(').next()?.trim().to_owned())),
        files: INSPECTED.iter().filter_map(read).collect::<BTreeMap<_, _>>(),
        has_data: aside::has_data(Path::new(files::DATA)),
        running,
        outdated,
        in_force,
        backup_timer: Some(timer.trim().to_owned())
            .filter(|state| !["", "not-found"].contains(&state.as_str())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_os_name_cgroup_controllers_and_systemd_version() {
        assert_eq!(
            system_name("NAME=x\nPRETTY_NAME=\"Debian GNU/Linux 12 (bookworm)\"\n"),
            "Debian GNU/Linux 12 (bookworm)"
        );
        assert!(
            has_memory_controller("cpuset cpu io memory pids", "")
                && has_memory_controller("", "cpu\t0\t1\t1\nmemory\t0\t135\t1")
        );
        assert!(!has_memory_controller("cpuset cpu io", "memory\t0\t135\t0"));
        assert_eq!(systemd_version("systemd 252 (252.39-1~deb12u1)\n+PAM +AUDIT"), Some(252));
    }
}
