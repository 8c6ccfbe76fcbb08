//! Passes the leases and the host's routes to the three tables that depend on them: those of
//! [`PublishedPortsOnly`](unpublished), of [unused addresses](unused), and of
//! [`StrictDirectRouting`](super::rules::direct). A table that the config does not need is removed.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::anyhow;
use overlay_api::config::network::NetworkConfig;
use overlay_api::wire::mesh::ProbeTarget;
use overlay_types::{Routing, Subnet};
use tokio::sync::watch;
use tracing::debug;

use super::direct_routes::DirectRoutes;
use super::reconciler::{self, Outcome, OutcomeReporter, Reconcile};
use super::rules::{unpublished, unused};
use super::{FirewallConfig, ScopeChoice};
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::nftables::DIRECT;
use crate::host::kernel::nftables::managed::ManagedTable;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::underlay::iface::External;
use crate::problem::log_warn;

pub(crate) struct Inputs {
    pub netlink: Netlink,
    pub firewall: FirewallConfig,
    /// The interface that leads to the other hosts.
    pub uplink: External,
    /// `-datapath-source-check`.
    pub checks_sources: bool,
    pub scope: watch::Receiver<ScopeChoice>,
    /// The other hosts, once the leases are listed.
    pub targets: watch::Receiver<Option<Vec<ProbeTarget>>>,
}

/// A table is `None` if the config does not need it.
struct PeerTables {
    inputs: Inputs,
    routing: Routing,
    unpublished: Option<(ManagedTable, OutcomeReporter)>,
    unused: Option<ManagedTable>,
    /// The subnets that other hosts have had since the start.
    leased: BTreeSet<Subnet>,
    direct: Option<(ManagedTable, OutcomeReporter)>,
    routes: DirectRoutes,
}

/// Removes the tables that `network` does not need, and returns the task that maintains the others. They stay
/// in the kernel when it is aborted.
pub(crate) fn start(
    nftables: &Nftables,
    network: &NetworkConfig,
    inputs: Inputs,
    interval: Duration,
) -> impl Future<Output = ()> + use<> {
    let FirewallConfig { subnet, vni, .. } = inputs.firewall;
    let table_if = |is_needed: bool, prefix: &str| {
        let table = nftables.table(subnet.family(), format!("{prefix}{vni}"));
        if !is_needed && let Err(error) = table.set(None) {
            log_warn(&format!("cannot remove the nftables table {prefix}{vni}: {error}"));
        }
        is_needed.then_some(table)
    };
    let with_reporter = |table| (table, OutcomeReporter::default());

    let backend = &network.backend;
    let routing = backend.routing();
    let tables = PeerTables {
        inputs,
        routing,
        unpublished: table_if(network.published_ports_only, unpublished::TABLE_PREFIX).map(with_reporter),
        // The operator's routes may lead anywhere, and an encrypted network has a stricter filter.
        unused: table_if(routing != Routing::Operator && !backend.is_encrypted(), unused::TABLE_PREFIX),
        leased: BTreeSet::new(),
        direct: table_if(backend.has_strict_direct_routing(), DIRECT).map(with_reporter),
        routes: DirectRoutes::default(),
    };
    reconciler::run_loop(tables, interval, nftables.repairs())
}

impl PeerTables {
    async fn close_unpublished_ports(&mut self, peers: Option<&[ProbeTarget]>, shares_range: bool) {
        let Some((table, reporter)) = &mut self.unpublished else { return };
        // The previous run's table applies until the leases are listed. After a reboot there is none, and the
        // FORWARD rules do not wait for that listing.
        if peers.is_none() && !table.is_written() && table.may_exist() {
            return;
        }

        let Inputs { firewall, uplink, .. } = &self.inputs;
        let hosts = peers.unwrap_or_default().iter().map(|peer| (peer.subnet, peer.public_ip)).collect();
        let layout = unpublished::layout(firewall, &uplink.name, &hosts, shares_range);
        report(
            reporter,
            table.apply(Some(layout)).await.map_err(Into::into),
            &format!("the rules of PublishedPortsOnly for {}", firewall.subnet.family()),
            "other machines may reach unpublished ports",
            "run `modprobe -a nf_tables nft_ct`, or `cli overlay config PublishedPortsOnly=false`",
        );
    }

    async fn drop_unused_addresses(
        &mut self,
        peers: Option<&[ProbeTarget]>,
        shares_range: bool,
    ) -> anyhow::Result<()> {
        let Some(table) = &self.unused else { return Ok(()) };
        let Inputs { netlink, firewall, .. } = &self.inputs;
        let mut gateway = netlink.default_gateway().await?;

        // Without a tunnel, the gateway may also be the next hop to its own containers.
        if self.routing == Routing::OneLan || firewall.uplink.is_some() {
            let Some(peers) = peers else { return Ok(()) };
            gateway = gateway.filter(|gateway| peers.iter().all(|peer| peer.public_ip != *gateway));
        }
        // A cloud's gateway leads to the other hosts. A route into the overlay's range may name it too.
        if self.routing == Routing::Cloud || shares_range {
            self.leased.clear();
        } else {
            self.leased.extend(peers.unwrap_or_default().iter().map(|peer| peer.subnet));
        }

        table.apply(unused::layout(firewall.subnet, &self.leased, gateway)).await?;
        Ok(())
    }

    async fn check_direct_routes(&mut self, peers: &[ProbeTarget], shares_range: bool) {
        let Some((table, reporter)) = &mut self.direct else { return };
        let Inputs { netlink, firewall, uplink, checks_sources, .. } = &self.inputs;
        let checked = if !checks_sources {
            Vec::new()
        } else if shares_range {
            peers.iter().map(|peer| peer.subnet).chain([firewall.subnet]).collect()
        } else {
            vec![firewall.network]
        };

        let routes = &mut self.routes;
        let write = async {
            let direct = routes.update(netlink, uplink.address, peers).await?;
            let layout = direct.layout(firewall.subnet, &checked, &uplink.name);
            anyhow::Ok(table.apply(Some(layout)).await?)
        };
        report(
            reporter,
            write.await,
            &format!("the rules of direct routing for {}", firewall.subnet.family()),
            "machines in the LAN may be able to use containers' addresses",
            "run `modprobe -a nf_tables nft_nat`, or `cli cluster up --no-direct-routing`",
        );
    }
}

/// Reports the result of writing the `rules`. A failure has this `risk` and this `fix`.
fn report(
    reporter: &mut OutcomeReporter,
    result: anyhow::Result<Outcome>,
    rules: &str,
    risk: &str,
    fix: &str,
) {
    reporter.report(
        result.map_err(|error| anyhow!("{risk}, because {rules} cannot be set: {error}; {fix}")),
        &format!("{rules} were removed or changed: restored them"),
        &format!("{rules} are set"),
    );
}

impl Reconcile for PeerTables {
    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.inputs.targets.changed() => {}
            Ok(()) = self.inputs.scope.changed() => {}
            () = self.routes.new_neighbour() => {}
        }
    }

    async fn check(&mut self, _is_notified: bool) {
        // Other machines have addresses in the overlay's range.
        let shares_range = self.inputs.scope.borrow_and_update().inside.is_some();
        let mut peers = self.inputs.targets.borrow_and_update().clone();
        if let Some(peers) = &mut peers {
            peers.retain(|peer| peer.skip.is_none());
        }

        self.close_unpublished_ports(peers.as_deref(), shares_range).await;
        // The overlay works without this table, so a failure is no problem for `cli health`.
        if let Err(error) = self.drop_unused_addresses(peers.as_deref(), shares_range).await {
            debug!("packets for unused addresses cannot be dropped: {error}");
        }
        // The previous run's table applies until the leases are listed.
        if let Some(peers) = &peers {
            self.check_direct_routes(peers, shares_range).await;
        }
    }
}
