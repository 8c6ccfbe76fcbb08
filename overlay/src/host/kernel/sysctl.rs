//! Kernel parameters under `/proc/sys`, for the network namespace of this process.

use std::fs;
use std::io::{self, Write as _};

use anyhow::{Context as _, bail};
use overlay_types::Family;

/// Writes a parameter. In a container `/proc/sys` is read-only and nothing may be mounted over it, so a manifest that lets overlayd change
/// parameters mounts `/proc/sys/net` below `/host`.
fn write(path: &str, value: &str) -> io::Result<()> {
    match fs::write(path, value) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let file = fs::OpenOptions::new().write(true).open(format!("/host{path}"));
            file.and_then(|mut file| file.write_all(value.as_bytes())).map_err(|_| error)
        }
        outcome => outcome,
    }
}

/// Whether `/proc/sys` is mounted as in a container.
pub(crate) fn is_read_only() -> bool {
    let opened = fs::OpenOptions::new().write(true).open("/proc/sys/net/ipv4/ip_forward");
    opened.is_err_and(|error| error.kind() == io::ErrorKind::ReadOnlyFilesystem)
}

/// The parameter that lets the kernel forward packets of this family.
pub fn forwarding(family: Family) -> &'static str {
    match family {
        Family::V4 => "net.ipv4.ip_forward",
        Family::V6 => "net.ipv6.conf.all.forwarding",
    }
}

/// Whether it does. `None` when that cannot be read.
pub fn forwards(family: Family) -> Option<bool> {
    let path = format!("/proc/sys/{}", forwarding(family).replace('.', "/"));
    fs::read_to_string(path).ok().map(|text| text.trim() != "0")
}

/// Whether the kernel forwards IPv4 packets that come in through `device`. `None` when that cannot be read.
pub(crate) fn forwards_from(device: &str) -> Option<bool> {
    let path = format!("/proc/sys/net/ipv4/conf/{device}/forwarding");
    fs::read_to_string(path).ok().map(|text| text.trim() != "0")
}

/// The parameter that shows bridged packets of this family to the packet filter, and whether it is on. `None` without the module
/// `br_netfilter`.
pub(crate) fn bridges_call_filter(family: Family) -> (&'static str, Option<bool>) {
    let parameter = match family {
        Family::V4 => "net.bridge.bridge-nf-call-iptables",
        Family::V6 => "net.bridge.bridge-nf-call-ip6tables",
    };
    let value = fs::read_to_string(format!("/proc/sys/{}", parameter.replace('.', "/")));
    (parameter, value.ok().map(|text| text.trim() != "0"))
}

/// Keeps bridged packets from the packet filter, except at the bridges that ask for it.
pub(super) fn leave_bridges_alone() -> io::Result<()> {
    let turn_off = |tables| write(&format!("/proc/sys/net/bridge/bridge-nf-call-{tables}"), "0");
    ["iptables", "ip6tables", "arptables"].into_iter().try_for_each(turn_off)
}

/// Whether the kernel has next hop objects (Linux 5.3), and shows gateway and interface of the routes that use them.
pub(crate) fn shows_next_hops() -> bool {
    fs::read_to_string("/proc/sys/net/ipv4/nexthop_compat_mode").is_ok_and(|text| text.trim() == "1")
}

/// Keeps `device` from taking IPv6 addresses and routes from router advertisements that come through the tunnel, as
/// newer flannels do.
///
/// # Errors
/// When the parameter cannot be written; a kernel without IPv6 does not have it.
pub(crate) fn ignore_router_advertisements(device: &str) -> io::Result<()> {
    write(&format!("/proc/sys/net/ipv6/conf/{device}/accept_ra"), "0")
}

/// Whether `device` acts as an IPv6 router's, and by default ignores other routers. `None` when that cannot be read.
pub(crate) fn is_ipv6_router(device: &str) -> Option<bool> {
    let path = format!("/proc/sys/net/ipv6/conf/{device}/forwarding");
    fs::read_to_string(path).ok().map(|text| text.trim() != "0")
}

/// Lets `device` take router advertisements also while the host forwards IPv6, unless it takes none at all. Returns whether there was a need to.
///
/// # Errors
/// When the parameter cannot be written.
pub(crate) fn keep_router_advertisements(device: &str) -> io::Result<bool> {
    let path = format!("/proc/sys/net/ipv6/conf/{device}/accept_ra");
    let is_default = fs::read_to_string(&path).is_ok_and(|text| text.trim() == "1");
    if is_default {
        write(&path, "2")?;
    }
    Ok(is_default)
}

/// Keeps `device` without IPv6 addresses.
///
/// # Errors
/// As [`ignore_router_advertisements`].
pub(crate) fn no_ipv6(device: &str) -> io::Result<()> {
    write(&format!("/proc/sys/net/ipv6/conf/{device}/disable_ipv6"), "1")
}

/// Lets packets in from `device` that have an address of this host as source.
///
/// # Errors
/// When the parameter cannot be written.
pub(crate) fn accept_local(device: &str) -> io::Result<()> {
    write(&format!("/proc/sys/net/ipv4/conf/{device}/accept_local"), "1")
}

/// Has connection tracking bear with TCP connections of which it sees a packet now and then. Returns what it has changed.
///
/// # Errors
/// Names the parameter that cannot be written. One that this kernel is too old for is no error. A missing module is one:
/// the rule that loads it would meet the default values, and break connections.
pub(crate) fn track_sampled_connections() -> anyhow::Result<Vec<String>> {
    let path = |name| format!("/proc/sys/net/netfilter/nf_conntrack_tcp_{name}");
    let read = |name| fs::read_to_string(path(name)).ok()?.trim().parse::<u64>().ok();
    let established = read("timeout_established")
        .context("connection tracking is not loaded, and so cannot be set up: run `modprobe nf_conntrack`")?;
    let least = [
        // A packet outside the window that it remembers would be INVALID, and so would a reset.
        ("be_liberal", 1),
        ("ignore_invalid_rst", 1),
        // It sees data but not their acknowledgement, and would forget an idle connection after five minutes.
        ("timeout_unacknowledged", established),
    ];
    let too_low = least.into_iter().filter(|(name, least)| read(name).is_some_and(|now| now < *least));
    let raise = |(name, value): (&'static str, u64)| {
        let setting = format!("net.netfilter.nf_conntrack_tcp_{name}={value}");
        match write(&path(name), &value.to_string()) {
            Ok(()) => Ok(setting),
            Err(error) => bail!("overlayd cannot set {setting} ({error}): set it with sysctl"),
        }
    };
    too_low.map(raise).collect()
}

/// The first and the last of the ports that the kernel gives to clients, and to VXLAN's outer packets.
pub(crate) fn local_ports() -> Option<(u16, u16)> {
    let text = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let (first, last) = text.trim().split_once('\t')?;
    Some((first.parse().ok()?, last.parse().ok()?))
}
