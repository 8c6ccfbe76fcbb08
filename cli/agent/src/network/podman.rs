//! podman's network `weft`, for netavark.
//!
//! It is a file that podman reads for each container. Unlike `podman network rm`, which removes the containers too, rewriting the file takes
//! stopped containers along to a new subnet.

use std::{fmt::Write as _, fs, io, path::Path};

use anyhow::{Context as _, Result, ensure};
use cli_common::{
    output::say,
    replace::replace,
    run::{LIMIT, stdout, try_stdout},
};
use cli_install::cluster::protocol::settings::Layout;
use overlay::exports::host::Netlink;
use overlay_api::runtimes::{
    Runtime,
    slices::{DNS_BRIDGE, PODMAN_BRIDGE, Slice},
};
use serde_json::{Value, json};

use super::{NAME, SEE};

pub(crate) const FILE: &str = "/etc/containers/networks/weft.json";
/// Containers refer to their network by it, so it never changes.
const ID: &str = "7765667430c1a94be2d86f3517a0c4e9b85d2f61730ea9c84d1b6f0e52a7c398";
/// Ours, of nftables, in the family `inet`.
const TABLE: &str = "weft-podman";

/// The contents of [`FILE`]. podman's own DNS server knows this host's containers, and asks overlayd for all other names.
fn definition(layout: &Layout) -> Value {
    let subnet = |slice: Slice| {
        let [start, end] = slice.automatic_range();
        json!({"subnet": slice.subnet, "gateway": slice.gateway(), "lease_range": {"start_ip": start, "end_ip": end}})
    };
    json!({
        "name": NAME,
        "id": ID,
        "driver": "bridge",
        "network_interface": PODMAN_BRIDGE,
        "subnets": layout.podman().into_iter().map(subnet).collect::<Vec<_>>(),
        "ipv6_enabled": layout.ipv6.is_some(),
        "internal": false,
        "dns_enabled": true,
        "network_dns_servers": Vec::from_iter(layout.settings.names.podman.then(|| layout.dns())),
        "options": {"mtu": layout.mtu.to_string()},
        "ipam_options": {"driver": "host-local"},
    })
}

/// netavark masquerades all that leaves its bridge, in a table of its own. The first translation of a connection counts, so these come before
/// it and change nothing. Connections to published ports are left to netavark.
fn ruleset(layout: &Layout) -> String {
    let mut text = format!(
        "add table inet {TABLE}\nflush table inet {TABLE}\n\
         add chain inet {TABLE} postrouting {{ type nat hook postrouting priority 99; }}\n"
    );
    for family in layout.families() {
        let ip = if family.subnet.base().is_ipv4() { "ip" } else { "ip6" };
        for way in ["oifname \"flannel*\"".to_owned(), format!("{ip} daddr {}", family.subnet)] {
            let _ = writeln!(
                text,
                "add rule inet {TABLE} postrouting iifname \"{PODMAN_BRIDGE}\" {way} ct status & dnat == 0 snat {ip} to {ip} saddr"
            );
        }
    }
    text
}

/// What [`FILE`] has, unless it is somebody else's.
fn read() -> Result<Option<Value>> {
    let text = match fs::read(FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.context(FILE)?,
    };
    let found: Value = serde_json::from_slice(&text).context(FILE)?;
    ensure!(
        found["id"] == ID,
        "somebody else has made a network {NAME}, which is outside the overlay: remove it with `podman network rm {NAME}`"
    );
    Ok(Some(found))
}

/// Whether the file is to be written.
async fn is_due(layout: &Layout, netlink: &Netlink) -> Result<bool> {
    let Some(found) = read()? else { return Ok(true) };
    let is_outdated = found != definition(layout);
    // podman cleans up after a container by what the file says then.
    ensure!(
        !is_outdated || netlink.link(PODMAN_BRIDGE).await?.is_none(),
        "the network {NAME} is out of date: {}",
        Runtime::Podman.new_subnet()
    );
    Ok(is_outdated)
}

/// Fails unless podman has the network as it should be.
pub(super) async fn check(layout: &Layout, netlink: &Netlink) -> Result<()> {
    ensure!(!is_due(layout, netlink).await?, "the network {NAME} is missing or out of date: {SEE}");
    let inspect = ["podman", "network", "inspect", "--format={{.ID}}", NAME];
    let id = stdout(&inspect, LIMIT).await.with_context(|| format!("it does not read {FILE}"))?;
    ensure!(
        id.trim() == ID,
        "it does not read {FILE}: remove network_config_dir and network_backend from containers.conf"
    );
    Ok(())
}

pub(super) async fn apply(layout: &Layout, netlink: &Netlink) -> Result<()> {
    if layout.settings.network.docker {
        remove_dns_bridge(netlink).await?;
    } else {
        netlink.keep_empty_bridge(DNS_BRIDGE, layout.ipv4.subnet).await?;
    }
    if is_due(layout, netlink).await? {
        fs::create_dir_all(Path::new(FILE).with_file_name(""))?;
        replace(Path::new(FILE), &format!("{:#}\n", definition(layout))).context(FILE)?;
        say(format_args!("podman: wrote the network {NAME} to {FILE}"));
    }
    // Without nft, netavark's rules are in the chain of iptables in which overlayd's come first.
    if try_stdout(&["nft", "--version"]).await.is_some() {
        stdout(&["nft", ruleset(layout).as_str()], LIMIT).await.context("nft")?;
    }
    Ok(())
}

/// Whether somebody has removed our rules, as `nft flush ruleset` does.
pub(super) async fn lacks_rules() -> bool {
    try_stdout(&["nft", "list", "tables", "inet"]).await.is_some_and(|tables| !tables.contains(TABLE))
}

async fn remove_dns_bridge(netlink: &Netlink) -> Result<()> {
    if netlink.link(DNS_BRIDGE).await?.is_some() {
        netlink.delete_link(DNS_BRIDGE).await?;
    }
    Ok(())
}

/// Removes the network, if it is ours. Its containers are stopped first, or podman could not clean up after them.
pub(super) async fn remove(netlink: &Netlink) -> Result<()> {
    if read().is_ok_and(|found| found.is_some()) {
        let filter = format!("--filter=network={NAME}");
        for id in try_stdout(&["podman", "ps", "--quiet", filter.as_str()])
            .await
            .unwrap_or_default()
            .split_whitespace()
        {
            stdout(&["podman", "stop", id], 6 * LIMIT).await.context("podman stop")?;
        }
        fs::remove_file(FILE).context(FILE)?;
    }
    // There may be no such table, and no nft.
    try_stdout(&["nft", "delete", "table", "inet", TABLE]).await;
    remove_dns_bridge(netlink).await
}
