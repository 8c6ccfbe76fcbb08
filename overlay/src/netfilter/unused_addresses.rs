//! Keeps packets for unused addresses of the overlay from leaving by the default route.
//!
//! A blackhole route would be simpler, but could lock the host out: machines that it reaches by that route
//! may have addresses in the overlay's range. An nftables table therefore drops only forwarded packets that
//! no such machine could answer. It names the gateway and no lease, so it stays right when flanneld adds
//! routes.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::wire::mesh::ProbeTarget;
use overlay_types::{Family, Routing, Vni};
use tokio::sync::watch;
use tracing::debug;

use super::reconciler::{self, Reconcile};
use super::{FirewallConfig, RuleScope, ScopeChoice};
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::nftables::expression::{Expression, Field, bytes, is_in};
use crate::host::kernel::nftables::family_number;
use crate::host::kernel::nftables::layout::{Layout, ManagedTable};
use crate::host::kernel::nftables::table::{Hook, NetlinkTable};

pub(crate) const TABLE_PREFIX: &str = "overlayd-unused-";
/// The chain runs after the host's firewall.
const PRIORITY: i32 = 20;

pub(crate) struct Settings {
    pub netlink: Netlink,
    pub firewall: FirewallConfig,
    pub routing: Routing,
    pub scope: watch::Receiver<ScopeChoice>,
    /// The other hosts, once the leases are listed.
    pub targets: watch::Receiver<Option<Vec<ProbeTarget>>>,
}

struct UnusedAddresses {
    settings: Settings,
    table: ManagedTable,
}

fn table_name(vni: Vni) -> String {
    format!("{TABLE_PREFIX}{vni}")
}

/// Maintains the table until the task is aborted. The table then stays in the kernel. The overlay works
/// without it, so a failure is no problem for `cli health`.
pub(crate) async fn maintain(settings: Settings, interval: Duration) {
    let FirewallConfig { subnet, vni, .. } = settings.firewall;
    match ManagedTable::open(family_number(subnet.family()), table_name(vni)) {
        Ok(table) => reconciler::run_loop(UnusedAddresses { settings, table }, interval).await,
        Err(error) => debug!("packets for unused addresses cannot be dropped: {error}"),
    }
}

/// Removes the table, if there is one.
pub(crate) fn remove(family: Family, vni: Vni) -> io::Result<()> {
    NetlinkTable::remove_named(family, table_name(vni))
}

fn layout(config: &FirewallConfig, routing: Routing, gateway: Option<IpAddr>) -> Layout {
    let FirewallConfig { network, subnet, .. } = *config;
    let family = network.family();
    let mut layout = Layout::default();
    let chain = layout.base_chain("forward", Hook::Forward, PRIORITY);
    let Some(gateway) = gateway else { return layout };
    let by_default_route = Expression::Is(Field::NextHop(family), bytes(gateway));

    chain
        .rule([by_default_route.clone(), is_in(Field::Destination(family), subnet), Expression::Drop])
        .comment("no such container");

    // A cloud's gateway leads to the other hosts. With other masquerading rules than the default ones,
    // containers may be talking to machines in the overlay's range.
    if routing != Routing::Cloud && config.ip_masq && config.scope == RuleScope::Network {
        chain
            .rule([
                by_default_route,
                is_in(Field::Destination(family), network),
                is_in(Field::Source(family), network),
                // Such a machine may be the client of a published port.
                Expression::Is(Field::Direction, vec![0]),
                Expression::Drop,
            ])
            .comment("no such host");
    }
    layout
}

impl UnusedAddresses {
    async fn update(&mut self) -> anyhow::Result<()> {
        let Settings { netlink, firewall, routing, scope, targets } = &mut self.settings;
        firewall.scope = scope.borrow_and_update().scope;
        let mut gateway = netlink.default_gateway().await?;

        // Without a tunnel, the gateway may also be the next hop to its own containers.
        if *routing == Routing::OneLan || firewall.uplink.is_some() {
            let targets = targets.borrow_and_update();
            let Some(targets) = &*targets else { return Ok(()) };
            gateway = gateway.filter(|gateway| targets.iter().all(|target| target.public_ip != *gateway));
        }

        self.table.verify();
        self.table.write(layout(firewall, *routing, gateway))?;
        Ok(())
    }
}

impl Reconcile for UnusedAddresses {
    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.settings.targets.changed() => {}
            Ok(()) = self.settings.scope.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn check(&mut self, _is_notified: bool) {
        if let Err(error) = self.update().await {
            debug!("packets for unused addresses cannot be dropped: {error}");
        }
    }
}
