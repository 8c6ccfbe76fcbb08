//! Maintains the CNI configuration list (conflist) that gives container runtimes this host's subnet, if
//! `-cni-conf` is set.
//!
//! overlayd normally writes its conflist to the `-cni-conf` file. With `-cni-state-dir`, root owns that file,
//! which then refers to overlayd's conflist in the state directory.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt as _;
use overlay_api::config::Config;
use overlay_api::config::network::NetworkConfig;
use overlay_api::runtimes::slices::DOCKER_BRIDGE;
use overlay_api::wire::cni::{CniNetwork, own_list_path, root_owned_list};
use overlay_api::wire::problem::Code;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use super::HostError;
use super::kernel::cni_bridge::{STOP_CONTAINERS, StaleAddress};
use super::kernel::netlink::Netlink;
use super::saved_config::read_config;
use super::system::file::{persist, read, remove};
use crate::problem::{Problems, log_warn};

/// The interval for checking the conflists, and for rechecking a bridge that still has an address of an
/// earlier subnet.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the path of the conflist that overlayd writes, or `None` without `-cni-conf`.
fn own_list(config: &Config) -> Option<PathBuf> {
    let file = config.cni_conf.as_ref()?;
    Some(config.cni_state_dir.as_ref().map_or_else(|| file.clone(), |dir| own_list_path(dir, file)))
}

/// Renders a conflist that makes the plugin wait for `subnet.env`.
///
/// The conflist survives a reboot, but the lease may expire, and the firewall rules of an encrypted network
/// are lost. `subnet.env` is written only when both are in place.
fn render(config: &Config, network: &CniNetwork) -> String {
    let file = &config.subnet_file;
    network.render_waiting_for(&std::path::absolute(file).unwrap_or_else(|_| file.clone()))
}

/// Writes the conflist if `-cni-conf` is set, and spawns the tasks that maintain it. Returns the name of the
/// bridge that the container runtime will use.
///
/// # Errors
/// Fails if the file cannot be written.
pub(crate) fn install(
    config: &Config,
    network: CniNetwork,
    tasks: &mut JoinSet<()>,
) -> Result<String, HostError> {
    let Some((file, own)) = config.cni_conf.clone().zip(own_list(config)) else {
        return Ok(DOCKER_BRIDGE.to_owned());
    };
    let text = render(config, &network);
    persist(&own, &text).map_err(|error| HostError::CniConf { path: own.clone(), error })?;
    info!(file = %own.display(), "container runtimes get this host's subnet from {}", file.display());
    if file != own {
        tasks.spawn(watch_root_owned_list(file, own.clone()).boxed());
    }
    tasks.spawn(reconcile_list(own, text).boxed());
    tasks.spawn(remove_stale_bridge(Netlink::open()?, network).boxed());
    Ok(network.bridge())
}

/// Restores the conflist from `subnet.env`, so that CNI containers, like Docker's, can start while the store
/// is unreachable.
pub(crate) fn restore(config: &Config) {
    let Some(own) = own_list(config) else { return };
    let Some(NetworkConfig { backend, .. }) = read_config(&config.persistent_file("config.json")) else {
        return;
    };
    let subnet_env = read(&config.subnet_file, true).unwrap_or_default();
    let Some(network) = CniNetwork::from_subnet_env(&subnet_env, backend.vni()) else { return };
    if let Err(why) = repair(&own, &render(config, &network)) {
        warn!("{why}");
    }
}

/// Removes the conflist, so that containers wait until this host has a subnet. Unlike `subnet.env`, the
/// conflist would survive a reboot.
pub(crate) fn withdraw(config: &Config) {
    if let Some(path) = own_list(config)
        && let Err(error) = remove(&path)
    {
        warn!("flag -cni-conf: {}: {error}", path.display());
    }
}

/// Periodically rewrites overlayd's conflist if it was deleted or modified.
async fn reconcile_list(own: PathBuf, text: String) {
    let mut failing = Problems::new(Code::Cni);
    loop {
        sleep(CHECK_INTERVAL).await;
        match repair(&own, &text) {
            Ok(()) => drop(failing.resolve()),
            Err(why) => failing.warn(&why.to_string()),
        }
    }
}

fn repair(own: &Path, text: &str) -> anyhow::Result<()> {
    if read(own, false).is_ok_and(|found| found == text) {
        return Ok(());
    }
    let path = own.display();
    persist(own, text).map_err(|error| {
        anyhow::anyhow!("the CNI list {path} is missing or changed, and cannot be written: {error}")
    })?;
    log_warn(&format!("the CNI list {path} was missing or changed: wrote it again"));
    Ok(())
}

/// Warns while the root-owned conflist that runtimes read differs from what `cli cni-list` writes. Only root
/// can repair it.
async fn watch_root_owned_list(file: PathBuf, own: PathBuf) {
    let wanted = root_owned_list(&file, &own);
    let path = file.display();
    let fix = format!("restart overlayd, or run `cli cni-list weft-overlay {path}` as root");
    let mut problem = Problems::new(Code::Cni);
    let mut was_accessible = false;
    loop {
        let found = fs::read(&file);
        was_accessible |= found.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::NotFound);
        match found {
            Ok(text) if serde_json::from_slice::<Value>(&text).is_ok_and(|list| list == wanted) => {
                problem.resolve();
            }
            Ok(_) => problem.warn(&format!(
                "the CNI list {path} has been changed, so new containers may not get this host's subnet: \
                 {fix}"
            )),
            Err(error) if error.kind() == ErrorKind::NotFound => problem.warn(&format!(
                "the CNI list {path} is missing, so new containers do not get this host's subnet: {fix}"
            )),
            // For example, the directory was deleted, and containerd has recreated it with access for root
            // only.
            Err(error) if was_accessible => problem.warn(&format!(
                "the CNI list {path} can no longer be read, and may be missing ({}): {fix}",
                error.kind()
            )),
            // Runtimes run as root, so they may still be able to read it.
            Err(error) => {
                debug!("{path} cannot be checked: {error}");
                problem.resolve();
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Removes the CNI bridge if it still has an address of an earlier subnet, as soon as no container is
/// attached to it.
async fn remove_stale_bridge(netlink: Netlink, network: CniNetwork) {
    let bridge = network.bridge();
    let subnets: Vec<_> = [network.subnet].into_iter().chain(network.ipv6).collect();
    let mut waiting = Problems::new(Code::Cni);
    loop {
        match netlink.remove_stale_bridge(&bridge, &subnets).await {
            Ok(None) => return,
            Ok(Some(StaleAddress { address, has_containers: false })) => {
                return info!(
                    "removed the bridge {bridge}, which had the earlier address {address} and no \
                     containers: it is recreated when the next container starts"
                );
            }
            Ok(Some(stale)) => {
                let impact = if stale.blocks_new_containers() {
                    "no new container can start on this host"
                } else {
                    "some containers have IPv6 addresses that other hosts cannot reach"
                };
                waiting.warn(&format!(
                    "{impact} while {bridge} has the earlier address {}: {STOP_CONTAINERS}; overlayd then \
                     removes the bridge",
                    stale.address
                ));
            }
            Err(error) => waiting.warn(&format!("{bridge}: {error}")),
        }
        sleep(CHECK_INTERVAL).await;
    }
}
