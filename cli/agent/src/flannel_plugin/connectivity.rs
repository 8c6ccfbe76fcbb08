//! Connectivity checks of the CNI plugin that the `bridge` plugin does not perform. They query the kernel to
//! find out whether a container's network namespace still exists, and whether other hosts can reach the
//! container.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{env, fs, io, thread};

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sched::{CloneFlags, setns};
use overlay::exports::{
    host::{Netlink, NetlinkError},
    sysctl,
};
use overlay_api::wire::env::{VERSION_FILE, sibling_file};
use overlay_types::Subnet;

use super::result::Expected;

/// Runs `act` in the network namespace `CNI_NETNS`. Returns `None` if that namespace no longer exists or is
/// the host's.
pub(super) fn in_container<T: Send>(act: impl FnOnce() -> T + Send) -> Option<T> {
    let namespace = fs::File::open(env::var_os("CNI_NETNS")?).ok()?;
    let id = |file: io::Result<fs::Metadata>| file.ok().map(|file| (file.dev(), file.ino()));
    if id(namespace.metadata()) == id(fs::metadata("/proc/self/ns/net")) {
        return None;
    }
    // Use a separate thread, so that the rest of the process stays in the host's namespace.
    let enter = || setns(&namespace, CloneFlags::CLONE_NEWNET).ok().map(|()| act());
    thread::scope(|scope| scope.spawn(enter).join().unwrap_or_default())
}

/// Returns the flags of `interface` in the current container, or `None` if there is no such interface.
pub(super) fn flags_in_container(interface: &str) -> Option<InterfaceFlags> {
    in_container(|| Some(getifaddrs().ok()?.find(|link| link.interface_name == interface)?.flags))?
}

/// Returns whether overlayd wrote this `subnet.env` and flanneld has not replaced it since.
pub(super) fn is_written_by_overlayd(subnet_file: &Path) -> bool {
    let written = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok();
    written(&sibling_file(subnet_file, VERSION_FILE)) >= written(subnet_file)
}

/// Describes the first expected address or route that the container lacks, if any. `netlink` must be open in
/// the container's namespace.
pub(super) async fn fault_in_container(
    netlink: &Netlink,
    expected: &Expected,
) -> Result<Option<String>, NetlinkError> {
    for address in &expected.addresses {
        if !netlink.has_address(*address).await? {
            return Ok(Some(format!("it has lost its address {address}: recreate the container")));
        }
    }
    for to in &expected.routes {
        if !netlink.has_route(*to).await? {
            return Ok(Some(format!("it has lost its route to {to}: recreate the container")));
        }
    }
    Ok(None)
}

/// Describes the fault, if any, that prevents the container's `interface` from sending through its gateway on
/// `bridge`.
pub(super) async fn fault_at_gateway(
    netlink: &Netlink,
    interface: &str,
    bridge: &str,
    subnets: &[Subnet],
) -> Result<Option<String>, NetlinkError> {
    if flags_in_container(interface).is_some_and(|flags| !flags.contains(InterfaceFlags::IFF_LOWER_UP)) {
        return Ok(Some(format!("the host's end of its {interface} is down: recreate the container")));
    }
    if !netlink.link(bridge).await?.is_some_and(|link| link.up) {
        return Ok(Some(format!("the bridge {bridge} is down: run `ip link set {bridge} up`")));
    }
    for subnet in subnets {
        let gateway = subnet.first_host();
        if !netlink.has_address(gateway).await? {
            let fix = format!("ip address add {gateway}/{} dev {bridge}", subnet.len());
            return Ok(Some(format!("the bridge {bridge} has lost its address: run `{fix}`")));
        }
        if sysctl::forwards(subnet.family()) == Some(false) {
            let setting = sysctl::forwarding(subnet.family());
            return Ok(Some(format!("the host forwards no packets: run `sysctl -w {setting}=1`")));
        }
    }
    Ok(None)
}

/// Describes the fault, if any, that prevents packets from other hosts from arriving. With every backend,
/// overlayd assigns the subnet's base address to a device, so that address is checked. overlayd itself need
/// not be running, because most backends keep forwarding without it.
pub(super) async fn fault_in_overlay(
    netlink: &Netlink,
    subnets: &[Subnet],
) -> Result<Option<String>, NetlinkError> {
    for subnet in subnets {
        if !netlink.receives_at(subnet.base()).await? {
            return Ok(Some(format!(
                "other hosts cannot reach {subnet}, because no device that is up has the overlay's address \
                 {}. overlayd sets it up: see `journalctl -u overlayd -u flanneld`",
                subnet.base()
            )));
        }
    }
    Ok(None)
}
