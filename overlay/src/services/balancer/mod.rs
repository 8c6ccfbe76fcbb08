//! Programs the kernel to balance the connections to service addresses and published ports.
//! `docs/dev/load-balancing.md` explains the design. Each address family is handled independently.
//!
//! | module | purpose | free of I/O |
//! |---|---|---|
//! | `plan` | defines the input | yes |
//! | `translations` | combines the plan with the host's addresses and sockets | yes |
//! | `table` | builds the nftables table | yes |
//! | `flows` | decides which conntrack entries are stale | yes |
//! | `ports` | finds the programs that listen on published ports | |
//! | `installer` | writes the table, prepares the bridges, and deletes stale conntrack entries | |
//! | `checks` | schedules the updates, and maintains the routes | |
//! | this module | starts the load balancer with the first service, and removes it after the last | |

mod checks;
mod flows;
mod installer;
mod plan;
mod ports;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod removal_tests;
mod table;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
mod translations;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use overlay_api::config::Config;
use overlay_types::{Family, Vni};
use tokio::sync::watch;
use tracing::warn;

use self::checks::Checks;
use self::installer::{Installer, SharedInstaller};
pub use self::plan::{Plan, Proxy, PublishedPort, Range, Service};
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::nftables::table::{NetlinkTable, is_missing};
use crate::host::kernel::packet_queue::QueueState;
use crate::netfilter::firewall::services as docker_rules;
use crate::netfilter::reconciler;

/// The flags of overlayd that concern the load balancer.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// The interval between checks of the kernel's state, unless the kernel reports a change.
    pub interval: Duration,
    /// Whether to add rules to dockerd's chains.
    pub docker_rules: bool,
}

impl From<&Config> for Settings {
    fn from(config: &Config) -> Self {
        Self { interval: config.iptables_resync, docker_rules: config.docker_forward_rules }
    }
}

/// Applies each plan to the kernel, until the sender is dropped. The kernel's state is left alone while the
/// plan is `None`, and after this future has ended.
pub fn run(settings: Settings, plans: watch::Receiver<Option<Plan>>) -> BoxFuture<'static, ()> {
    run_with_receipts(settings, plans, watch::Sender::default(), QueueState::default())
}

/// The plan that each address family has last applied, or has failed to apply.
pub(crate) type Receipts = BTreeMap<Family, Plan>;

/// Like [`run`], and also reports the plans that it has processed.
pub(crate) fn run_with_receipts(
    settings: Settings,
    plans: watch::Receiver<Option<Plan>>,
    receipts: watch::Sender<Receipts>,
    queue: QueueState,
) -> BoxFuture<'static, ()> {
    let run = move |family| run_family(family, settings, plans.clone(), receipts.clone(), queue.clone());
    join_all(Family::ALL.map(run)).map(drop).boxed()
}

async fn run_family(
    family: Family,
    settings: Settings,
    mut plans: watch::Receiver<Option<Plan>>,
    receipts: watch::Sender<Receipts>,
    queue: QueueState,
) {
    loop {
        let current = demand(plans.borrow().as_ref(), family);
        let Some((vni, true)) = current else {
            if let Some((vni, _)) = current
                && remove_after_queue(family, vni, &mut plans, &queue).await == Removal::Cancelled
            {
                continue;
            }
            if wait_for_change(&mut plans, family, current).await {
                continue;
            }
            return;
        };

        // The installer outlasts a cancelled removal. A new one would replace the whole table, and the kernel
        // would then drop the queued packets.
        let installer = SharedInstaller::new(family, vni);
        loop {
            let (access, access_rx) = watch::channel(None);
            let interval = settings.interval;
            let checks =
                Checks::new(family, plans.clone(), receipts.clone(), installer.clone(), access, interval);
            tokio::select! {
                has_sender = wait_for_change(&mut plans, family, current) => if !has_sender { return },
                () = reconciler::run_loop(checks, interval) => {}
                () = docker_rules::maintain(vni, access_rx, interval), if settings.docker_rules => {}
            }

            receipts.send_modify(|all| drop(all.remove(&family)));
            installer.with(Installer::withdraw).await;
            if remove_after_queue(family, vni, &mut plans, &queue).await == Removal::Finished {
                break;
            }
        }
    }
}

/// Waits for a plan whose [`demand`] differs from `current`. Returns false if the sender is dropped first.
async fn wait_for_change(
    plans: &mut watch::Receiver<Option<Plan>>,
    family: Family,
    current: Option<(Vni, bool)>,
) -> bool {
    plans.wait_for(|plan| plan.is_some() && demand(plan.as_ref(), family) != current).await.is_ok()
}

/// Returns the plan's VNI, and whether the address family needs a load balancer.
fn demand(plan: Option<&Plan>, family: Family) -> Option<(Vni, bool)> {
    plan.map(|plan| (plan.vni, plan.uses(family)))
}

#[derive(PartialEq, Eq)]
enum Removal {
    /// The table is gone, or a failure has been logged.
    Finished,
    /// A new service needs the table.
    Cancelled,
}

/// Like [`remove`], but keeps the table while packets are queued, because its deletion would drop them.
async fn remove_after_queue(
    family: Family,
    vni: Vni,
    plans: &mut watch::Receiver<Option<Plan>>,
    queue: &QueueState,
) -> Removal {
    let Some(table) = prepare_removal(family, vni).await else { return Removal::Finished };

    // A new service must not wait for the queue. It takes the table over.
    let is_needed =
        async { plans.wait_for(|plan| demand(plan.as_ref(), family) == Some((vni, true))).await.is_ok() };
    tokio::select! {
        biased;
        () = queue.drain() => remove_table(family, &table),
        true = is_needed => return Removal::Cancelled,
    }
    Removal::Finished
}

/// Returns whether the kernel may have a load balancer for any address family.
pub(crate) fn exists(vni: Vni) -> bool {
    !Family::ALL.into_iter().all(|family| is_missing(family, &table::name(vni)))
}

/// Removes the load balancer of one address family, if there is one. Logs a failure.
pub(crate) fn remove(family: Family, vni: Vni) -> BoxFuture<'static, ()> {
    let removal = async move {
        if let Some(table) = prepare_removal(family, vni).await {
            remove_table(family, &table);
        }
    };
    removal.boxed()
}

/// Removes everything except the load balancer's table, and returns that if it is ready to be deleted. The
/// table goes last, so that the next start completes an interrupted removal. Logs a failure.
async fn prepare_removal(family: Family, vni: Vni) -> Option<NetlinkTable> {
    let name = table::name(vni);
    if is_missing(family, &name) {
        return None;
    }
    let removal = async {
        let table = NetlinkTable::open(family, name)?;
        docker_rules::remove(family, vni).await;
        if let Some(network) = table.rules()?.iter().find_map(|rule| table::network_in(&rule.comment)) {
            Netlink::open()?.reconcile_service_routes(network, &BTreeSet::new()).await?;
        }
        anyhow::Ok(table)
    };
    removal.await.inspect_err(|error| warn!("cannot remove the load balancer for {family}: {error}")).ok()
}

fn remove_table(family: Family, table: &NetlinkTable) {
    table.remove().unwrap_or_else(|error| warn!("cannot remove the load balancer for {family}: {error}"));
}
