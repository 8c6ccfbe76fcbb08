//! Sets up container DNS and the `weft` container network on this host for `cli cluster`: inspects them,
//! starts their services, verifies that they work, and removes them.

use std::{fs, net::Ipv4Addr, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use cli_common::{
    output,
    replace::replace,
    run::{SUBPROCESS_TIMEOUT, stdout, try_stdout},
};
use cli_protocol::cluster::{
    dockerd, files,
    packed::DnsSetup,
    settings,
    settings::{CONTAINER_LIST_UNIT, DNS_VARIABLES, SERVICES},
    wire::{DnsFacts, Port},
};
use overlay::exports::host::Netlink;
use overlay_api::{config::DEFAULT_CONTAINER_LIST, runtimes::slices::PODMAN_BRIDGE};
use overlay_types::Subnet;
use tokio::net::UdpSocket;
use weft_common::flags;

use super::system;
use crate::network;

/// The processes of overlayd that hold its DNS sockets.
const OWN_PROCESSES: [&str; 2] = ["overlayd", "weft-handover"];
const DNS_PORT: u16 = 53;
/// A DNS query for the SOA record of `weft.internal`, which overlayd answers itself (RFC 1035 section 4.1).
const SOA_QUERY: &[u8] = b"we\0\0\0\x01\0\0\0\0\0\0\x04weft\x08internal\0\0\x06\0\x01";
/// How many times the setup is verified before the failure is reported.
const ATTEMPTS: u32 = 60;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the address of overlayd's DNS server, if the host has a subnet.
fn server() -> Option<Ipv4Addr> {
    dockerd::gateway(&fs::read_to_string(files::SUBNET_ENV).ok()?)
}

async fn is_dns_enabled() -> bool {
    system::service_environ("overlayd").await.is_some_and(|environ| enables_dns(&environ))
}

/// Returns whether overlayd serves DNS when it runs with this environment.
fn enables_dns(environ: &[u8]) -> bool {
    DNS_VARIABLES
        .iter()
        .find_map(|name| flags::parse_bool(&system::environ_value(environ, name)?))
        .unwrap_or(false)
}

pub(super) async fn inspect() -> DnsFacts {
    let addresses: Vec<Ipv4Addr> = [Ipv4Addr::UNSPECIFIED].into_iter().chain(server()).collect();
    let holders = [Port::Udp(DNS_PORT), Port::Tcp(DNS_PORT)].map(|port| system::port_owner(port, &addresses));
    let backend = try_stdout(&["podman", "info", "--format={{.Host.NetworkBackend}}"]).await;
    let mut podman_containers = Vec::new();
    if nix::net::if_::if_nametoindex(PODMAN_BRIDGE).is_ok() {
        let names = try_stdout(&["podman", "ps", "--filter=network=weft", "--format={{.Names}}"]).await;
        podman_containers.extend(names.unwrap_or_default().split_whitespace().map(str::to_owned));
    }
    DnsFacts {
        is_served: is_dns_enabled().await,
        services: system::active(&SERVICES).await,
        port_holder: holders.into_iter().flatten().find(|program| !OWN_PROCESSES.contains(&program.as_str())),
        has_netavark: backend.is_some_and(|backend| backend.trim() == "netavark"),
        podman_containers,
    }
}

/// Starts `services`, and waits until DNS and the networks work as configured. Returns a summary of what was
/// verified.
pub(super) async fn start(services: &[String]) -> Result<String> {
    for service in services {
        stdout(&["systemctl", "enable", "--now", service.as_str()], 6 * SUBPROCESS_TIMEOUT)
            .await
            .context(service.clone())?;
    }
    for _ in 1..ATTEMPTS {
        if let Ok(working) = verify().await {
            return Ok(working);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    verify().await
}

async fn verify() -> Result<String> {
    let mut working = Vec::new();
    if is_dns_enabled().await {
        let is_listed = Path::new(DEFAULT_CONTAINER_LIST).exists();
        ensure!(is_listed, "its containers are not listed: journalctl -u {CONTAINER_LIST_UNIT}");
        let server = server().context("it has no subnet: journalctl -u overlayd")?;
        // The bridge may not get this address until the first container starts, and the server cannot be
        // queried before that.
        if Netlink::open()?.has_address(server.into()).await? {
            query_dns(server).await.with_context(|| {
                format!("overlayd does not answer DNS at {server} (cli health shows why)")
            })?;
            working.push(format!("DNS answers at {server}"));
        }
    }
    if Path::new(settings::FILE).exists() {
        for (runtime, check) in network::check_running().await? {
            check.context(runtime)?;
            working.push(format!("{runtime} has the network {}", network::NAME));
        }
    }
    Ok(working.join(", "))
}

async fn query_dns(server: Ipv4Addr) -> Result<()> {
    let socket = UdpSocket::bind((server, 0)).await?;
    socket.connect((server, DNS_PORT)).await?;
    socket.send(SOA_QUERY).await?;
    let mut response = [0; 512];
    tokio::time::timeout(RETRY_INTERVAL, socket.recv(&mut response)).await??;
    // The response code (RCODE) is in the low bits of the fourth byte. The first two bytes are the query ID.
    let code = response[3] & 0xf;
    ensure!(response[..2] == SOA_QUERY[..2] && code == 0, "the DNS response has RCODE {code}");
    Ok(())
}

/// Writes `network.env`, unless `text` is `None`.
pub(super) fn set_settings(text: Option<&str>) -> Result<()> {
    text.map_or(Ok(()), |text| replace(Path::new(settings::FILE), text).context(settings::FILE))
}

/// Sets up DNS and the network on a host that is installed from a `cli cluster pack` file, and so could not
/// be inspected beforehand. overlayd and Docker read the settings when they start.
pub(super) async fn set_up(setup: DnsSetup) -> Result<()> {
    setup.warnings.iter().for_each(output::print_stderr);
    replace(Path::new(files::OVERLAYD_ENV), &setup.overlayd_env).context(files::OVERLAYD_ENV)?;
    set_settings(setup.settings.map(settings::Settings::render).as_deref())?;
    for service in setup.services {
        stdout(&["systemctl", "enable", "--now", service], 6 * SUBPROCESS_TIMEOUT).await.context(service)?;
    }
    Ok(())
}

/// Removes the services, the `weft` network and its settings. Docker drops the related options at its next
/// start. Containers that were in the network get addresses from `spare`.
pub(super) async fn release(spare: Option<Subnet>) -> Result<()> {
    for service in SERVICES {
        // Ignore failure, because the installed release may predate these units.
        try_stdout(&["systemctl", "disable", "--now", service]).await;
    }
    let still_active = system::active(&SERVICES).await;
    ensure!(still_active.is_empty(), "failed to stop {}", still_active.join(" and "));
    try_stdout(&["systemctl", "stop", "weft-drain"]).await;
    network::remove(spare).await?;
    system::remove(settings::FILE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_variable_takes_precedence_over_its_old_spelling() {
        for (environ, expected) in [
            ("FLANNELD_DNS_ONLY=false\0FLANNELD_DNS=true\0", true),
            ("FLANNELD_NAMES=1\0", true),
            ("FLANNELD_NAMES=true\0FLANNELD_DNS=false\0", false),
            ("FLANNELD_NAMES=false\0FLANNELD_DNS=true\0", true),
            ("FLANNELD_DNS=\0FLANNELD_NAMES=true\0", true),
            ("", false),
        ] {
            assert_eq!(enables_dns(environ.as_bytes()), expected, "{environ:?}");
        }
    }
}
