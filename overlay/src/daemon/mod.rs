//! Starts the daemon's parts in flannel's order, then runs the main loop until a signal or a failure.
//! `start.rs` calls a function for each step:
//!
//! 1. restore the tunnel filter if the network was encrypted in the previous run; choose the external
//!    interface and address; if the address in the flags is missing after a reboot, restore `subnet.env` and
//!    wait for it
//! 2. resume the user-space data path, if an earlier run used it
//! 3. read the network config; if the store is unreachable, run the remaining steps from the saved snapshot,
//!    and repeat them when the store answers
//! 4. open the status socket and the device, lease a subnet, set the source check, give the device its
//!    address
//! 5. install the firewall and network isolation rules, write `subnet.env`
//! 6. program the peers, then tell systemd that the service is ready
//!
//! The daemon goes through these steps again, in the same process, when the host's underlay address changes,
//! when a new network overlaps its subnet before any container uses the subnet, when another host reclaims
//! its lease, or when it needs a new WireGuard key.
//!
//! This module connects the subsystems that do not import each other: a `Stack` for each address family
//! passes the peers from `leases` to `backend`, `netfilter` and `catalog`.
//!
//! On exit the device, routes, rules, `subnet.env` and lease all stay, so a restart does not interrupt
//! traffic. [`clean_up`] removes them from a host that stops for good.
//!
//! Departures from flannel v0.10: a lost lease exits with 1 (flannel exits with 0). So does a `subnet.env`
//! that cannot be written (flannel logs a warning and leaves the container runtime without a subnet).
//! Readiness is announced after the peers are programmed.

pub(crate) mod clean_up;
mod error;
mod fallback;
mod fast_path_choice;
pub(crate) mod handover;
mod ipv6_stack;
mod key_clock;
mod leasing;
mod leftovers;
mod local;
mod main_loop;
mod missing_address;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod model;
mod serving;
pub(crate) mod source_check;
mod stack;
mod stack_setup;
mod start;
mod store_wait;
pub(crate) mod supervision;

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use overlay_api::config::Config;
use overlay_api::wire::mesh::node_report::{ENDED, STOPPED};
use overlay_datapath::kernel::handover::inherited;
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

pub(crate) use self::error::DaemonError;
pub use self::fallback::run_fallback_dns;
use self::local::LocalServices;
use self::start::start;
use crate::backend::vxlan::fd_store::FdStore;
use crate::diagnosis::{crash_loop, last_report};
use crate::dns::Role;
use crate::host::system::retry::retry_while_taken;
use crate::host::system::service_manager::notify;
use crate::host::system::unix_socket;
use crate::host::{HostError, saved_subnet};
use crate::leases::lease::LeaseLoss;
use crate::leases::source::{self, SourceError};
pub use crate::netfilter::tunnel_filter::set_saved_filter;
use crate::problem;

/// The delay before retrying a start that may fail again for the same reason.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How long shutdown waits for a task that is blocked in a system call.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until SIGTERM or SIGINT, which is success, or until something fails.
///
/// # Errors
/// Any fatal error. Its text names the flag, key or device at fault, and what to do.
pub fn run(config: Config) -> LocalBoxFuture<'static, Result<(), DaemonError>> {
    Box::pin(async move {
        // Take the descriptors from systemd before starting any child process, which would inherit them.
        let mut files = inherited().unwrap_or_else(|error| {
            debug!("the file descriptors from the service manager cannot be used: {error}");
            Vec::new()
        });
        let fd_stores = FdStore::inherited(&mut files);
        let mut stop = ShutdownSignals::new().map_err(DaemonError::Signal)?;
        // A second daemon must exit before it touches the files and the rules of the first.
        if let Some(path) = &config.status_socket {
            retry_while_taken(|| unix_socket::check_unused(path, "-subnet-file"), |_| true).await?;
        }
        let local = LocalServices::start(&config, Role::Daemon, files);
        crash_loop::record_start(&config);
        let mut tasks = JoinSet::new();
        let outcome = tokio::select! {
            outcome = run_with_restarts(&config, &fd_stores, &local, &mut tasks) => outcome,
            name = stop.wait() => {
                info!(signal = name, "shutdownHandler sent cancel signal...");
                crash_loop::record_clean_stop(&config);
                Ok(())
            }
        };
        tasks.abort_all();
        // The data path has stopped. Hand its descriptors to systemd, so that packets queue up until the next
        // start.
        fd_stores.iter().for_each(FdStore::hand_over);
        let _ = notify(&[NotifyState::Stopping], &[]);
        let why = outcome.as_ref().map_or_else(|error| format!("{ENDED}{error}"), |()| STOPPED.to_owned());
        let cleanup = async {
            // Tasks clean up when they are dropped. Otherwise the kernel would close each port's BPF links
            // during process exit, which takes seconds.
            let _ = timeout(SHUTDOWN_TIMEOUT, tasks.shutdown()).await;
            // Until now, they may have blocked both worker threads, so that this write would time out.
            if let Some(client) = source::open(&config).ok().and_then(|source| source.store()) {
                last_report::record_exit_reason(&client, &config, why).await;
            }
        };
        local.stop(cleanup).await;
        if outcome.is_ok() {
            info!("Exiting cleanly...");
        }
        outcome
    })
}

/// Waits for SIGTERM or SIGINT.
struct ShutdownSignals {
    term: Signal,
    int: Signal,
}

impl ShutdownSignals {
    fn new() -> std::io::Result<Self> {
        Ok(Self { term: signal(SignalKind::terminate())?, int: signal(SignalKind::interrupt())? })
    }

    async fn wait(&mut self) -> &'static str {
        tokio::select! {
            _ = self.term.recv() => "SIGTERM",
            _ = self.int.recv() => "SIGINT",
        }
    }
}

/// Runs the start-up sequence and the main loop, and repeats both after an error that a restart resolves,
/// such as an address change.
async fn run_with_restarts(
    config: &Config,
    fd_stores: &[FdStore; 2],
    local: &LocalServices,
    tasks: &mut JoinSet<()>,
) -> Result<(), DaemonError> {
    let mut has_moved = false;
    let mut rejected_key = None;
    // The device is deleted with its parent interface. The next device gets the same VTEP address, so that it
    // matches the lease.
    let mut mac = rand::random();
    loop {
        problem::clear_persistent();
        let outcome =
            Box::pin(start(config, fd_stores, local, has_moved, rejected_key, &mut mac, tasks)).await;
        // Wait until the tasks have closed their sockets, because the next start needs the ports.
        tasks.shutdown().await;
        match outcome {
            Err(DaemonError::Host(moved @ HostError::Moved(_))) => {
                info!("{moved}: restarting to notify the other hosts");
                has_moved = true;
            }
            Err(DaemonError::Source(changed @ SourceError::Reassigned(_))) => {
                info!("{changed}: restarting");
                has_moved = true;
            }
            Err(DaemonError::Host(moved @ HostError::StoreMoved { .. })) => {
                warn!("{moved}: restarting to connect to the new address");
            }
            Err(DaemonError::Host(overlap @ HostError::Overlap { .. })) => {
                saved_subnet::remove_files(config);
                warn!("{overlap}, and no containers use the subnet: leasing a different one");
                has_moved = true;
            }
            Err(DaemonError::Source(SourceError::Lost(loss @ LeaseLoss::Reclaimed { .. }))) => {
                // With `subnet.env`, the next start would take the lease over without asking its holder.
                saved_subnet::remove_files(config);
                warn!(
                    "{loss}: restarting without that subnet. Restart the container runtime once this host \
                     has a new lease"
                );
            }
            Err(error @ DaemonError::ClockSetBack { key, .. }) => {
                warn!("{error}: restarting with a new key");
                rejected_key = Some(key);
            }
            Err(error) => {
                let Some(address) = error.lost_address(|family| config.public_ip(family)) else {
                    return Err(error);
                };
                warn!("this host does not have its public address {address}: restarting");
                sleep(RESTART_DELAY).await;
                has_moved = true;
            }
            Ok(()) => return Ok(()),
        }
    }
}
