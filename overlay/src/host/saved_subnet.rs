//! Saves the subnet in a file that survives a reboot, so that containers can start while the store is unreachable.

#![expect(clippy::disallowed_methods, reason = "a shell: it reads the clock")]

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{debug, info, warn};

use super::cni;
use super::kernel::arp;
use super::kernel::netlink::Netlink;
use super::kernel::own_routes::OwnRoute;
use super::system::file::{self, write_atomically};
use super::underlay::networks::{HostNetworks, Reached, ReachedBy};
use super::watch::HostWatch;
use crate::config::Config;
use crate::config::network::NetworkConfig;
use crate::filter::firewall::Firewall;
use crate::filter::rules::FirewallConfig;
use crate::filter::rules::basis::BasisChoice;
use crate::leases::lease::Held;
use crate::leases::source::network_config::read_config;
use crate::types::{DeviceName, Family, Routing};
use crate::wire::env::{Previous, VERSION_FILE};
use crate::wire::saved_subnet::SavedSubnet;

/// Writes `subnet.env`, and after it the [`VERSION_FILE`], which only the plugin's `CHECK` needs.
pub(crate) fn write_subnet_env(config: &Config, text: &str) -> io::Result<()> {
    write_atomically(&config.subnet_file, text)?;
    let _ = write_atomically(&config.beside(VERSION_FILE), concat!(env!("CARGO_PKG_VERSION"), "\n"));
    Ok(())
}

/// Writes the file after each change of the lease.
#[derive(Debug)]
pub(crate) struct Saver {
    file: Option<PathBuf>,
    subnet_env: String,
    public_ip: IpAddr,
    saved: Option<Held>,
}

impl Saver {
    /// `subnet_env` is the current text of `subnet.env`.
    pub(crate) fn new(config: &Config, subnet_env: String, public_ip: IpAddr) -> Self {
        Self { file: config.saved_subnet_file.clone(), subnet_env, public_ip, saved: None }
    }

    /// Saves the lease if it has changed. Deletes the file if the lease is lost, because another host may take the subnet.
    pub(crate) fn save(&mut self, held: Option<&Held>) {
        let Some(file) = self.file.as_ref().filter(|_| self.saved.as_ref() != held) else { return };
        self.saved = held.copied();
        let outcome = match held {
            Some(held) => {
                let left_s = held.expires.map(|at| at.saturating_duration_since(Instant::now()).as_secs());
                let saved_s = now_s();
                let saved = SavedSubnet {
                    subnet_env: self.subnet_env.clone(),
                    public_ip: self.public_ip,
                    saved_s,
                    expires_s: left_s.map(|left_s| saved_s + left_s),
                };
                write_atomically(file, &saved.render())
            }
            None => file::remove(file),
        };
        if let Err(error) = outcome {
            warn!(
                "flag -saved-subnet-file: containers will wait for the store after a reboot, because {} cannot be written: {error}",
                file.display()
            );
        }
    }
}

/// The network's address family in the previous run; IPv4 if it was dual-stack.
pub(crate) fn last_family(config: &Config) -> Family {
    let files = [Some(&config.subnet_file), config.saved_subnet_file.as_ref()];
    let texts = files.into_iter().flatten().filter_map(|file| file::read(file, false).ok());
    let mut left = texts.map(|text| Family::ALL.map(|family| Previous::of(family, &text).subnet.is_some()));
    if left.any(|has| has == [false, true]) { Family::V6 } else { Family::V4 }
}

/// The subnet saved before a reboot, if its lease is still valid.
pub(crate) fn from_before_reboot(config: &Config, public_ip: IpAddr) -> Option<SavedSubnet> {
    // `subnet.env` survives a restart of the daemon, but not a reboot.
    if config.subnet_file.exists() {
        return None;
    }
    let saved = config.saved_subnet_file.as_deref().and_then(read).filter(|saved| {
        let is_valid = saved.belongs_to(public_ip, now_s());
        if !is_valid {
            info!(
                "the lease from before the reboot has expired or belongs to another host: containers wait for a new one"
            );
        }
        is_valid
    });
    if saved.is_none() {
        cni::withdraw(config);
    }
    saved
}

/// Writes `subnet.env` as it was before the reboot. For when the store does not answer.
pub(crate) async fn restore(config: &Config, saved: &SavedSubnet, host_watch: &HostWatch, netlink: &Netlink) {
    let before = Previous::parse(&saved.subnet_env);
    if let Some(reached) = host_watch.hidden_by(&before).await {
        warn!(
            "this host's subnet from before the reboot overlaps {reached}: containers wait until the store gives it another one"
        );
        return cni::withdraw(config);
    }
    let public_ip = saved.public_ip;
    match arp::other_holder(public_ip).await {
        Ok(Some(card)) => {
            warn!(
                "the machine with the MAC address {card} has this host's public address {public_ip} too, and the lease may be \
                 its own: containers wait for the store. Give one of the two another address"
            );
            return cni::withdraw(config);
        }
        Ok(None) => {}
        Err(error) => debug!("asking the LAN who has {public_ip}: {error}"),
    }
    let network = read_config(&config.kept("config.json")).filter(|it| it.backend.is_encrypted());
    for network in network.iter().flat_map(NetworkConfig::networks) {
        // Until there is a tunnel, containers' packets would leave unencrypted.
        let guard = BTreeSet::from([OwnRoute::Guard(network)]);
        if let Err(error) = netlink.of(network.family()).add_routes(&guard).await {
            warn!(
                "containers wait for the store, because nothing would keep their packets from leaving unencrypted: {error}"
            );
            return cni::withdraw(config);
        }
    }
    match write_subnet_env(config, &saved.subnet_env) {
        Ok(()) => info!(
            "Wrote subnet file to {} as before the reboot: the store does not answer, and the lease is still valid",
            config.subnet_file.display()
        ),
        Err(error) => warn!("-subnet-file {}: {error}", config.subnet_file.display()),
    }
}

/// Maintains the packet filter rules for the subnet that [`restore`] gave to containers, until `tasks` is dropped. Without
/// masquerading they cannot reach the outside. No tunnel exists yet, so the rules are those of a backend without a tunnel.
pub(crate) async fn keep_rules(
    config: &Config,
    saved: &SavedSubnet,
    host_watch: &HostWatch,
    netlink: &Netlink,
    tasks: &mut JoinSet<()>,
) {
    let last = read_config(&config.kept("config.json"));
    let Some(last) = last.filter(|_| config.subnet_file.exists()) else { return };
    let routing = last.backend.routing();
    for family in Family::ALL {
        let before = Previous::of(family, &saved.subnet_env);
        let Some((network, subnet)) = before.network.zip(before.subnet) else { continue };
        let netlink = netlink.of(family);
        // There was no reboot, only the file was deleted: the tunnel and its rules still exist.
        if netlink.has_address(subnet.base()).await.unwrap_or(true) {
            continue;
        }
        let Ok(host) = netlink.host_state(None, Some(network)).await else { continue };
        let is_foreign = |r: &Reached| routing != Routing::Operator || !matches!(r.by, ReachedBy::Route(_));
        let networks = HostNetworks::new(network, host.networks.into_iter().filter(is_foreign));
        let rule_set = BasisChoice::of(&networks, subnet);
        let wanted = FirewallConfig {
            network,
            subnet,
            vni: last.backend.vni(),
            device: DeviceName::new(&host_watch.endpoint().external.name),
            uplink: None,
            basis: rule_set.basis,
            is_divided: rule_set.is_divided,
            ip_masq: config.ip_masq,
            forward: config.forward_rules,
            // Without the tunnel, these rules would accept from the uplink what may only come through the tunnel.
            docker: config.docker_forward_rules && routing != Routing::Tunnel,
            dns: config.names.is_some() && network == last.network,
        };
        if let Some(firewall) = Firewall::find(wanted, None, last.nftables) {
            tasks.spawn(firewall.keep(config.iptables_resync, watch::channel(rule_set).1));
        }
    }
}

/// Removes the files from which containers get their subnet, because this host will have another subnet or none.
pub(crate) fn forget(config: &Config) {
    for file in [Some(&config.subnet_file), config.saved_subnet_file.as_ref()].into_iter().flatten() {
        if let Err(error) = file::remove(file) {
            warn!("{}: {error}", file.display());
        }
    }
    cni::withdraw(config);
}

fn read(file: &Path) -> Option<SavedSubnet> {
    match file::read(file, true) {
        Ok(text) => SavedSubnet::parse(&text),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            warn!("-saved-subnet-file {}: {error}", file.display());
            None
        }
    }
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
