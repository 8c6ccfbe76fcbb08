//! Installs and repairs the [rules](services) that let the load balancer's connections pass dockerd's rules.

use std::time::Duration;

use anyhow::{Context as _, anyhow};
use overlay_api::wire::problem::Code;
use overlay_types::{Family, Vni};
use tokio::sync::watch;
use tracing::debug;

use super::{
    ManagedTable, Nftables, Outcome, OutcomeReporter, Reconcile, RuleListing, check_chain, find,
    iptables_name, reconciler, remove_table, ruleset_version, run,
};
use crate::host::kernel::nftables::table::is_missing;
use crate::netfilter::rules::docker_table::{DOCKER_TABLE, Mark};
use crate::netfilter::rules::nftables;
use crate::netfilter::rules::services::{self, ServiceAccess};

/// Keeps the rules equal to `wanted`, for as long as the future is polled. Does nothing while that is `None`.
pub(crate) async fn maintain(
    nftables: &Nftables,
    (family, vni): (Family, Vni),
    wanted: watch::Receiver<Option<ServiceAccess>>,
    interval: Duration,
) {
    let reporter = OutcomeReporter::new(Code::LoadBalancer);
    let table = nftables.table(family, services::name(vni));
    let checks = Checks { vni, wanted, nftables: nftables.clone(), table, in_sync: None, reporter };
    reconciler::run_loop(checks, interval, nftables.changes()).await;
}

/// Removes the rules. A failure is ignored, because they match nothing without the load balancer.
pub(crate) async fn remove(nftables: &Nftables, family: Family, vni: Vni) {
    if let Err(error) = reconcile_iptables(family, vni, None).await {
        debug!(%error, "the iptables rules for services cannot be removed");
    }
    remove_table(&nftables.table(family, services::name(vni))).await;
}

async fn reconcile_iptables(family: Family, vni: Vni, access: Option<&ServiceAccess>) -> anyhow::Result<()> {
    let Some(program) = find(iptables_name(family)) else { return Ok(()) };
    let listing = match run(&program, &["--wait", "-t", "filter", "-S"], None).await {
        // dockerd cannot have rules there either.
        Err(error) if error.lacks_table() || error.lacks_module() => return Ok(()),
        listing => listing?,
    };
    let filter = RuleListing::parse(&listing);
    for chain in services::chains(vni, access, &filter) {
        if filter.has(chain.chain) {
            check_chain(&program, &chain, &filter, true).await?;
        }
    }
    Ok(())
}

struct Checks {
    vni: Vni,
    wanted: watch::Receiver<Option<ServiceAccess>>,
    nftables: Nftables,
    table: ManagedTable,
    /// What the last check has installed, and the [`ruleset_version`] before it.
    in_sync: Option<(ServiceAccess, u32)>,
    reporter: OutcomeReporter,
}

impl Checks {
    async fn reconcile_marking(&self, access: &ServiceAccess) -> anyhow::Result<Outcome> {
        let family = access.own.family();
        let Some(nft) = find("nft").filter(|_| !is_missing(family, DOCKER_TABLE)) else {
            remove_table(&self.table).await;
            return Ok(Outcome::Unchanged);
        };
        let listing = run(&nft, &["list", "table", nftables::family(family), DOCKER_TABLE], None).await?;
        let mark = Mark::accepted(&listing);
        if mark.is_none() && access.ports.is_empty() {
            // Connections between the overlay's bridges have a rule in dockerd's own table.
            return Ok(Outcome::Unchanged);
        }
        let mark = mark.context("start dockerd with --bridge-accept-fwmark, as `cli docker-opts` does")?;
        Ok(self.table.apply(Some(services::layout(access, mark))).await?)
    }
}

impl Reconcile for Checks {
    const CHANGE_DELAY: Duration = Duration::from_millis(200);
    const MIN_NOTIFIED_INTERVAL: Duration = Duration::from_secs(1);

    async fn changed(&mut self) {
        if self.wanted.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    async fn check(&mut self, _: bool) {
        let Some(access) = self.wanted.borrow_and_update().clone() else { return };
        let family = access.own.family();
        let version = ruleset_version(&self.nftables, family);
        let state = version.map(|version| (access.clone(), version));
        if state.is_some() && state == self.in_sync {
            return;
        }

        let iptables = reconcile_iptables(family, self.vni, Some(&access)).await;
        let result = iptables.and(self.reconcile_marking(&access).await);
        self.in_sync = state.filter(|_| result.is_ok());
        self.reporter.report(
            result.map_err(|error| anyhow!("dockerd may drop connections to this host's replicas: {error}")),
            "repairing the rules that let connections to services pass dockerd's rules",
            "connections to services pass dockerd's rules again",
        );
    }
}
