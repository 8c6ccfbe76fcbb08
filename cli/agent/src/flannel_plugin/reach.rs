//! Asks the kernel what the plugin `bridge` overlooks: whether a container is still there, and whether other hosts can reach it.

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
use overlay_api::wire::env::{VERSION_FILE, beside};
use overlay_types::Subnet;

use super::result::Expected;

/// Does something in the network namespace of this call's container. `None` if that is gone, or is the host's own.
pub(super) fn in_container<T: Send>(act: impl FnOnce() -> T + Send) -> Option<T> {
    let namespace = fs::File::open(env::var_os("CNI_NETNS")?).ok()?;
    let id = |file: io::Result<fs::Metadata>| file.ok().map(|file| (file.dev(), file.ino()));
    if id(namespace.metadata()) == id(fs::metadata("/proc/self/ns/net")) {
        return None;
    }
    // Only that thread enters the namespace.
    let enter = || setns(&namespace, CloneFlags::CLONE_NEWNET).ok().map(|()| act());
    thread::scope(|scope| scope.spawn(enter).join().unwrap_or_default())
}

/// The flags of an interface of this call's container, if that has one of this name.
pub(super) fn flags_in_container(interface: &str) -> Option<InterfaceFlags> {
    in_container(|| Some(getifaddrs().ok()?.find(|it| it.interface_name == interface)?.flags))?
}

/// Whether overlayd has written this `subnet.env`, and flanneld has not replaced it since.
pub(super) fn is_of_overlayd(subnet_file: &Path) -> bool {
    let written = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok();
    written(&beside(subnet_file, VERSION_FILE)) >= written(subnet_file)
}

/// What the container has lost. `netlink` is in its namespace.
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

/// What keeps the container's `interface` from sending through its gateway on `bridge`.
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
            let cure = format!("ip address add {gateway}/{} dev {bridge}", subnet.len());
            return Ok(Some(format!("the bridge {bridge} has lost its address: run `{cure}`")));
        }
        if sysctl::forwards(subnet.family()) == Some(false) {
            let setting = sysctl::forwarding(subnet.family());
            return Ok(Some(format!("the host forwards no packets: run `sysctl -w {setting}=1`")));
        }
    }
    Ok(None)
}

/// What keeps packets of other hosts from arriving. With every backend, overlayd receives at the base of the subnet. It need not run for
/// that: most backends go on without it.
pub(super) async fn fault_in_overlay(
    netlink: &Netlink,
    subnets: &[Subnet],
) -> Result<Option<String>, NetlinkError> {
    for subnet in subnets {
        if !netlink.receives_at(subnet.base()).await? {
            return Ok(Some(format!(
                "other hosts cannot reach {subnet}, because no device that is up has the overlay's address {}. overlayd sets it up: see \
                 `systemctl status overlayd`",
                subnet.base()
            )));
        }
    }
    Ok(None)
}
