//! Keeps the [table of `PublishedPortsOnly`](super::rules::unpublished) in line with the leases.

use std::io;
use std::time::Duration;

use anyhow::anyhow;
use overlay_api::wire::mesh::ProbeTarget;
use overlay_types::{Family, Vni};
use tokio::sync::watch;

use super::reconciler::{self, Outcome, OutcomeReporter, Reconcile};
use super::rules::unpublished::layout;
use super::{FirewallConfig, ScopeChoice};
use crate::host::kernel::nftables::family_number;
use crate::host::kernel::nftables::layout::ManagedTable;
use crate::host::kernel::nftables::table::{NetlinkTable, is_missing};

pub(crate) const TABLE_PREFIX: &str = "overlayd-unpublished-";

pub(crate) struct Settings {
    pub firewall: FirewallConfig,
    /// The name of the interface that leads to the other hosts.
    pub uplink: String,
    pub scope: watch::Receiver<ScopeChoice>,
    /// The other hosts, once the leases are listed.
    pub targets: watch::Receiver<Option<Vec<ProbeTarget>>>,
}

struct UnpublishedPorts {
    settings: Settings,
    table: Option<ManagedTable>,
    reporter: OutcomeReporter,
}

fn table_name(vni: Vni) -> String {
    format!("{TABLE_PREFIX}{vni}")
}

/// Maintains the table until the task is aborted. The table then stays in the kernel.
pub(crate) async fn maintain(settings: Settings, interval: Duration) {
    let ports = UnpublishedPorts { settings, table: None, reporter: OutcomeReporter::default() };
    reconciler::run_loop(ports, interval).await;
}

/// Removes the table, if there is one.
pub(crate) fn remove(family: Family, vni: Vni) -> io::Result<()> {
    NetlinkTable::remove_named(family, table_name(vni))
}

impl UnpublishedPorts {
    fn update(&mut self, targets: &[ProbeTarget]) -> io::Result<Outcome> {
        let Settings { firewall, uplink, scope, .. } = &mut self.settings;
        let family = firewall.subnet.family();
        let table = match &mut self.table {
            Some(table) => table,
            empty => empty.insert(ManagedTable::open(family_number(family), table_name(firewall.vni))?),
        };

        let routed = targets.iter().filter(|target| target.skip.is_none());
        let peers = routed.map(|target| (target.subnet, target.public_ip)).collect();
        let shares_range = scope.borrow_and_update().inside.is_some();

        let was_intact = table.verify();
        table.write(layout(firewall, uplink, &peers, shares_range))?;
        Ok(if was_intact { Outcome::Written } else { Outcome::Repaired })
    }
}

impl Reconcile for UnpublishedPorts {
    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.settings.targets.changed() => {}
            Ok(()) = self.settings.scope.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn check(&mut self, _is_notified: bool) {
        let family = self.settings.firewall.subnet.family();
        let targets = self.settings.targets.borrow_and_update().clone();
        // The previous run's table applies until the leases are listed. After a reboot there is none, and the
        // FORWARD rules do not wait for that listing.
        if targets.is_none() && !is_missing(family, &table_name(self.settings.firewall.vni)) {
            return;
        }

        let rules = format!("the rules of PublishedPortsOnly for {family}");
        let result = self.update(&targets.unwrap_or_default()).map_err(|error| {
            anyhow!(
                "other machines may reach unpublished ports, because {rules} cannot be set: {error}; run \
                 `modprobe -a nf_tables nft_ct`, or `cli overlay config PublishedPortsOnly=false`"
            )
        });
        self.reporter.report(
            result,
            &format!("{rules} were removed or changed: restored them"),
            &format!("{rules} are set"),
        );
    }
}
