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
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::sysctl_record::SysctlRecorder;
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

/// The handles through which the load balancer changes the kernel.
#[derive(Clone)]
pub(crate) struct Kernel {
    pub nftables: Nftables,
    pub sysctls: SysctlRecorder,
}

/// Applies each plan to the kernel, until the sender is dropped. The kernel's state is left alone while the
/// plan is `None`, and after this future has ended.
pub fn run(settings: Settings, plans: watch::Receiver<Option<Plan>>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let kernel = Kernel { nftables: Nftables::start(), sysctls: SysctlRecorder::default() };
        run_with_receipts(settings, plans, watch::Sender::default(), kernel).await;
    })
}

/// The plan that each address family has last applied, or has failed to apply.
pub(crate) type Receipts = BTreeMap<Family, Plan>;

/// Like [`run`], and also reports the plans that it has processed.
pub(crate) fn run_with_receipts(
    settings: Settings,
    plans: watch::Receiver<Option<Plan>>,
    receipts: watch::Sender<Receipts>,
    kernel: Kernel,
) -> BoxFuture<'static, ()> {
    let run = move |family| run_family(family, settings, plans.clone(), receipts.clone(), kernel.clone());
    join_all(Family::ALL.map(run)).map(drop).boxed()
}

async fn run_family(
    family: Family,
    settings: Settings,
    mut plans: watch::Receiver<Option<Plan>>,
    receipts: watch::Sender<Receipts>,
    kernel: Kernel,
) {
    let nftables = &kernel.nftables;
    loop {
        let current = demand(plans.borrow().as_ref(), family);
        let Some((vni, true)) = current else {
            if let Some((vni, _)) = current {
                remove(nftables, family, vni).await;
            }
            if wait_for_change(&mut plans, family, current).await {
                continue;
            }
            return;
        };

        let installer = SharedInstaller::new(&kernel, family, vni);
        let (access, access_rx) = watch::channel(None);
        let interval = settings.interval;
        let checks =
            Checks::new(family, plans.clone(), receipts.clone(), installer.clone(), access, interval);
        let docker_rules = docker_rules::maintain(nftables, (family, vni), access_rx, interval);
        tokio::select! {
            has_sender = wait_for_change(&mut plans, family, current) => if !has_sender { return },
            () = reconciler::run_loop(checks, interval, nftables.repairs()) => {}
            () = docker_rules, if settings.docker_rules => {}
        }

        receipts.send_modify(|all| drop(all.remove(&family)));
        installer.with(Installer::withdraw).await;
        remove(nftables, family, vni).await;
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

/// Returns whether the kernel may have a load balancer for any address family.
pub(crate) fn exists(nftables: &Nftables, vni: Vni) -> bool {
    Family::ALL.into_iter().any(|family| nftables.table(family, table::name(vni)).may_exist())
}

/// Removes the load balancer of one address family, if there is one. The table goes last, so that the next
/// start completes an interrupted removal. Logs a failure.
pub(crate) fn remove(nftables: &Nftables, family: Family, vni: Vni) -> BoxFuture<'_, ()> {
    let removal = async move {
        let table = nftables.table(family, table::name(vni));
        if !table.may_exist() {
            return Ok(());
        }
        docker_rules::remove(nftables, family, vni).await;
        let rules = table.read()?.rules()?;
        if let Some(network) = rules.iter().find_map(|rule| table::network_in(&rule.comment)) {
            Netlink::open()?.reconcile_service_routes(network, &BTreeSet::new()).await?;
        }
        table.apply(None).await?;
        anyhow::Ok(())
    };
    Box::pin(async move {
        removal.await.unwrap_or_else(|error| warn!("cannot remove the load balancer for {family}: {error}"));
    })
}
