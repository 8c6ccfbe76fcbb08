//! Maintains the tunnel filter ([`super::rules::tunnel_only`]): the firewall rules that drop an encrypted
//! network's packets unless they go through the tunnel. The filter is installed before the store responds, is
//! saved for the next boot, and stays in the kernel when overlayd exits.
//!
//! It prefers nftables, because a drop in one table cannot be overridden by another. It falls back to
//! `iptables` if that fails, or if the host has no `nft` with which an administrator could see the table.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use overlay_api::config::Config;
use overlay_api::config::network::NetworkConfig;
use overlay_api::host_networks::{ReachableNetwork, ReachedBy};
use overlay_api::wire::mesh::ProbeTarget;
use overlay_api::wire::problem::Code;
use overlay_types::{Family, Subnet, Vni};
use tokio::sync::{Mutex, Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{debug, warn};

use super::reconciler::mangle::{Installed, Iptables};
use super::reconciler::program::{FirewallError, find};
use super::reconciler::{self, MIN_CHECK_INTERVAL, Outcome, OutcomeReporter, Reconcile};
use super::rules::mangle::MangleChains;
use super::rules::tunnel_only::{DIRECTIONS, TABLE, TunnelOnly, network_in_chain, network_in_mangle};
use crate::host::kernel::netlink::{Netlink, NetlinkError};
use crate::host::kernel::nftables::managed::ManagedTable;
use crate::host::kernel::nftables::owner::Nftables;
use crate::host::kernel::nftables::table::NetlinkTable;
use crate::host::kernel::notifications::TopologyChanges;
use crate::host::saved_config::read_config;
use crate::host::system::file;
use crate::host::system::lookup::addresses;
use crate::problem::{Problems, log_warn};

/// How often the names of the store's members are resolved.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);

/// Why [`set_saved_filter`] failed.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    /// The tunnel filter of an encrypted network cannot be installed.
    #[error("{0}")]
    Install(anyhow::Error),
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
}

/// Installs the filter of the previous run, if the network was encrypted then. This implements
/// `-firewall-only`, which runs before the host's network is up.
///
/// # Errors
/// Fails if the filter cannot be installed.
pub fn set_saved_filter(config: &Config) -> LocalBoxFuture<'_, Result<(), FilterError>> {
    Box::pin(async move {
        let mut state = State::load(config, Nftables::start())?;
        // Interfaces may not be up yet, so prefer what was saved about them.
        if state.saved.is_empty() {
            state.read_host().await;
        }
        for managed in &mut state.managed {
            if filtered_network(managed.filter.network.family()).await.is_none() {
                managed.ensure().await.map_err(FilterError::Install)?;
            }
        }
        Ok(())
    })
}

/// Returns placeholder chains with the filter's names, for finding or removing the filter of any network.
fn any_chains(family: Family) -> MangleChains {
    TunnelOnly::new(Subnet::host(family.unspecified())).mangle_chains()
}

/// Returns the network whose filter is installed for this family, if any.
pub(crate) async fn filtered_network(family: Family) -> Option<Subnet> {
    if let Ok(Some(network)) = spawn_blocking(move || network_in_table(family)).await {
        return Some(network);
    }
    network_in_mangle(&Iptables::find(family)?.read(&any_chains(family)).await)
}

fn network_in_table(family: Family) -> Option<Subnet> {
    let table = NetlinkTable::open(family, TABLE.to_owned()).ok()?;
    let [incoming, outgoing] = DIRECTIONS.map(|direction| {
        table.chain(direction.name).ok()?.filter(|chain| chain.is_at(&direction.attachment))?;
        network_in_chain(family, &table.instructions(direction.name).ok()?)
    });
    if incoming == outgoing && table.is_active().ok()?? { incoming } else { None }
}

/// Removes the filter of this family, if there is one. A host with `nft` is searched for the chains of
/// `iptables` only if a filter `is_expected`.
pub(crate) async fn remove(
    nftables: &Nftables,
    family: Family,
    is_expected: bool,
) -> Result<(), FirewallError> {
    nftables.table(family, TABLE.to_owned()).apply(None).await?;
    if is_expected || find("nft").is_none() { remove_from_mangle(family).await } else { Ok(()) }
}

async fn remove_from_mangle(family: Family) -> Result<(), FirewallError> {
    let Some(iptables) = Iptables::find(family) else { return Ok(()) };
    iptables.remove(&any_chains(family)).await
}

/// A shared handle to the tunnel filters of both address families.
#[derive(Clone)]
pub(crate) struct TunnelFilter {
    state: Arc<Mutex<State>>,
    /// Notified when the leases, the store's addresses or the networks change.
    changed: Arc<Notify>,
}

struct State {
    netlink: Netlink,
    nftables: Nftables,
    file: PathBuf,
    /// The filters that are saved in `file`.
    saved: Vec<TunnelOnly>,
    /// One filter per address family. Empty if the network is not encrypted.
    managed: Vec<ManagedFilter>,
    /// The addresses of the store's members.
    members: BTreeSet<IpAddr>,
    /// Whether this process is known to serve the host's one encrypted network. Until then it leaves another
    /// network's filter alone.
    is_owner: bool,
    /// The warning that is active while `file` cannot be written.
    unsaved: Problems,
    /// The warnings about routes that the filter blocks for containers.
    gaps: Problems,
}

struct ManagedFilter {
    filter: TunnelOnly,
    table: ManagedTable,
    mangle: Installed,
    /// The numbers of incoming and outgoing packets that the filter had dropped at the last check.
    dropped: Vec<u64>,
    reporter: OutcomeReporter,
}

impl ManagedFilter {
    fn new(nftables: &Nftables, filter: TunnelOnly) -> Self {
        let table = nftables.table(filter.network.family(), TABLE.to_owned());
        Self { filter, table, mangle: None, dropped: Vec::new(), reporter: OutcomeReporter::default() }
    }

    /// Writes the filter unless the kernel has it. Also returns the drops of both chains.
    async fn install(&mut self) -> Result<(Outcome, Vec<u64>), FirewallError> {
        let in_table =
            if find("nft").is_some() { self.install_table().await } else { Err(FirewallError::NoProgram) };
        let Err(cause) = in_table else { return in_table };
        let Some(iptables) = Iptables::find(self.filter.network.family()) else { return Err(cause) };

        match (iptables.ensure(self.filter.mangle_chains(), &mut self.mangle).await, cause) {
            (Ok(outcome), _) => {
                Ok((outcome, self.mangle.as_ref().map_or_default(|(_, listed)| listed.dropped.clone())))
            }
            (Err(error), FirewallError::NoProgram) => Err(error),
            (Err(error), cause) => Err(FirewallError::Both(cause.into(), error.into())),
        }
    }

    async fn install_table(&mut self) -> Result<(Outcome, Vec<u64>), FirewallError> {
        let is_first = !self.table.is_written();
        let outcome = self.table.apply(Some(self.filter.layout())).await?;
        if is_first {
            // The outdated rules of a copy from before `nft` was installed would keep dropping packets.
            self.mangle = None;
            remove_from_mangle(self.filter.network.family()).await.unwrap_or_else(|error| debug!("{error}"));
        }

        let rules = self.table.read().and_then(|table| table.rules()).unwrap_or_default();
        let dropped = |chain: &str| {
            rules.iter().filter(|rule| rule.chain == chain).filter_map(|rule| rule.packets).sum::<u64>()
        };
        Ok((outcome, DIRECTIONS.map(|direction| dropped(direction.name)).to_vec()))
    }

    /// Installs the filter, and warns if it has dropped packets since the last call. The error message names
    /// the cause and the fix.
    async fn ensure(&mut self) -> anyhow::Result<Outcome> {
        let network = self.filter.network;
        let (outcome, dropped) = self.install().await.map_err(|error| {
            let why =
                if matches!(error, FirewallError::NoProgram) { "" } else { "its filter cannot be set: " };
            anyhow::anyhow!(
                "packets of {network} can leave and enter this host unencrypted, because {why}{error}"
            )
        })?;
        let before = std::mem::replace(&mut self.dropped, dropped);
        let counts = before.iter().zip(&self.dropped);
        for (packets, (before, now)) in ["incoming packets from", "outgoing packets for"].iter().zip(counts) {
            // Log this without raising a standing problem, because the drops may be intended. The message
            // omits the counts, so that repetitions appear as one line in `cli health`.
            if outcome == Outcome::Unchanged && now > before {
                log_warn(&format!(
                    "the filter of the encrypted network has dropped {packets} addresses of {network} \
                     outside the tunnel. That is normal while hosts boot or switch to encryption. If \
                     machines other than containers have such addresses, give this host a route to their \
                     network through their interface, or choose a Network that nothing else uses; otherwise \
                     look for a route that bypasses the tunnel"
                ));
            }
        }
        Ok(outcome)
    }
}

impl TunnelFilter {
    /// Installs the filter if the network was encrypted in overlayd's previous run.
    pub(crate) async fn resume(config: &Config, nftables: Nftables) -> Result<Self, NetlinkError> {
        let mut state = State::load(config, nftables)?;
        state.read_host().await;
        state.check().await;
        Ok(Self { state: Arc::new(Mutex::new(state)), changed: Arc::default() })
    }

    /// Installs or removes the filter according to the network config from the store. The caller must have
    /// claimed the network's VNI.
    pub(crate) async fn configure(&self, config: &NetworkConfig, is_kubernetes: bool) {
        let mut state = self.state.lock().await;
        let networks = encrypted(config);
        let had_filter = !state.managed.is_empty() || !state.saved.is_empty();
        state.set_networks(&networks);
        state.is_owner = true;
        // Kubernetes assigns subnets regardless of the configured range.
        let ranges = [Some(config.range), config.ipv6.map(|(_, range)| range)]
            .map(|range| range.filter(|_| !is_kubernetes));
        for ManagedFilter { filter, .. } in &mut state.managed {
            filter.set_range(ranges.into_iter().flatten().find(|range| filter.network.contains(range.min)));
        }
        state.read_host().await;
        // An encrypted network counts as VNI 1, so with that VNI a filter without a saved record must be
        // ours.
        if had_filter || config.backend.vni() == Vni::DEFAULT {
            for family in Family::ALL
                .into_iter()
                .filter(|candidate| !networks.iter().any(|network| network.family() == *candidate))
            {
                if let Err(error) = remove(&state.nftables, family, had_filter).await {
                    warn!(
                        "the filter of an encrypted network cannot be removed, and drops containers' \
                         {family} packets: {error}"
                    );
                }
            }
        }
        state.check().await;
        self.changed.notify_one();
    }

    /// Puts the rules for this host's subnet into the kernel, before containers get addresses there.
    pub(crate) async fn set_own_subnet(&self, own: Subnet) {
        let mut state = self.state.lock().await;
        let Some(managed) =
            state.managed.iter_mut().find(|managed| managed.filter.network.contains_subnet(own))
        else {
            return;
        };
        managed.filter.set_leases(own, None);
        state.read_host().await;
        state.check().await;
    }

    /// Keeps the filter of one family up to date with the leased subnets.
    pub(crate) async fn follow_leases(
        self,
        own: Subnet,
        mut targets: watch::Receiver<Option<Vec<ProbeTarget>>>,
    ) {
        loop {
            let mut state = self.state.lock().await;
            let Some(managed) =
                state.managed.iter_mut().find(|managed| managed.filter.network.contains_subnet(own))
            else {
                return;
            };
            managed.filter.set_leases(own, targets.borrow_and_update().as_deref().map(leased));
            drop(state);
            self.changed.notify_one();
            if targets.changed().await.is_err() {
                return;
            }
            sleep(MIN_CHECK_INTERVAL).await;
        }
    }

    /// Checks the filter at this interval, and at once when rules or interfaces change.
    pub(crate) async fn maintain(self, interval: Duration, endpoints: Vec<String>) {
        // Most networks are not encrypted, so stay idle until there is a filter.
        while self.state.lock().await.managed.is_empty() {
            self.changed.notified().await;
        }
        let changes = self.state.lock().await.nftables.changes();
        let checking = reconciler::run_loop(self.clone(), interval, changes);
        tokio::join!(checking, self.follow_interfaces(), self.follow_store(&endpoints));
    }

    async fn follow_interfaces(&self) {
        let Ok(changes) = TopologyChanges::open() else { return };
        loop {
            changes.next().await;
            changes.drain();
            self.changed.notify_one();
        }
    }

    async fn follow_store(&self, endpoints: &[String]) {
        loop {
            let members = addresses(endpoints).await;
            if !members.is_empty() {
                self.state.lock().await.members = members;
                self.changed.notify_one();
            }
            sleep(LOOKUP_INTERVAL).await;
        }
    }
}

impl Reconcile for TunnelFilter {
    async fn changed(&mut self) {
        self.changed.notified().await;
    }

    async fn check(&mut self, is_notified: bool) {
        let mut state = self.state.lock().await;
        if !is_notified {
            state.read_host().await;
        }
        state.check().await;
    }
}

/// Returns the networks that need the filter.
fn encrypted(config: &NetworkConfig) -> Vec<Subnet> {
    config.networks().filter(|_| config.backend.is_encrypted()).collect()
}

/// Returns the leased subnets, except any that contains a host's underlay address. Such a subnet has no
/// containers, and the tunnel needs that address.
fn leased(targets: &[ProbeTarget]) -> BTreeSet<Subnet> {
    let hosts: BTreeSet<IpAddr> = targets.iter().map(|target| target.public_ip).collect();
    let subnets = targets.iter().map(|target| target.subnet);
    subnets.filter(|subnet| hosts.range(subnet.base()..=subnet.last()).next().is_none()).collect()
}

impl State {
    /// Loads the saved filters. The saved network config decides which networks have one, because earlier
    /// releases saved only that config.
    fn load(config: &Config, nftables: Nftables) -> Result<Self, NetlinkError> {
        let file = config.persistent_file("filter.json");
        let text = file::read(&file, true).unwrap_or_default();
        let saved: Vec<TunnelOnly> = serde_json::from_str(&text).unwrap_or_default();
        let mut state = Self {
            netlink: Netlink::open()?,
            file,
            managed: saved.iter().map(|filter| ManagedFilter::new(&nftables, filter.clone())).collect(),
            nftables,
            saved,
            members: BTreeSet::new(),
            is_owner: false,
            unsaved: Problems::new(Code::OwnRules),
            gaps: Problems::new(Code::EncryptionGap),
        };
        if let Some(network) = read_config(&config.persistent_file("config.json")) {
            state.set_networks(&encrypted(&network));
        }
        Ok(state)
    }

    fn set_networks(&mut self, networks: &[Subnet]) {
        self.managed.retain(|managed| networks.contains(&managed.filter.network));
        for network in networks {
            if !self.managed.iter().any(|managed| managed.filter.network == *network) {
                self.managed.push(ManagedFilter::new(&self.nftables, TunnelOnly::new(*network)));
            }
        }
    }

    /// Reads the host's own networks inside the overlay networks. If that fails, the rules stay as they are.
    async fn read_host(&mut self) {
        for ManagedFilter { filter, .. } in &mut self.managed {
            match reachable_networks(
                &self.netlink.for_family(filter.network.family()),
                filter.network,
                &self.members,
            )
            .await
            {
                Ok(reached) => filter.set_host(reached),
                Err(error) => debug!("{error}"),
            }
        }
    }

    async fn check(&mut self) {
        for managed in &mut self.managed {
            let network = managed.filter.network;
            managed.table.set_contested(!self.is_owner);
            if !self.is_owner
                && filtered_network(network.family()).await.is_some_and(|filtered| filtered != network)
            {
                continue;
            }
            let filter = format!("the filter that keeps {network} in the tunnel");
            let repaired = format!("another program had removed or changed {filter}: restored it");
            let result = managed.ensure().await;
            managed.reporter.report(result, &repaired, &format!("{filter} is set"));
        }
        if self.is_owner {
            self.save();
            self.warn_of_gaps();
        }
    }

    fn warn_of_gaps(&mut self) {
        self.gaps.set(self.managed.iter().filter_map(|managed| managed.filter.gap()));
    }

    fn save(&mut self) {
        if self.managed.iter().map(|managed| &managed.filter).eq(&self.saved) {
            return;
        }
        let filters: Vec<TunnelOnly> = self.managed.iter().map(|managed| managed.filter.clone()).collect();
        let outcome = match serde_json::to_string(&filters) {
            _ if filters.is_empty() => file::remove(&self.file),
            Ok(text) => file::persist(&self.file, &text),
            Err(error) => Err(error.into()),
        };
        match outcome {
            Ok(()) => {
                self.saved = filters;
                self.unsaved.resolve();
            }
            Err(error) => self.unsaved.warn(&format!(
                "the next boot begins with outdated firewall rules, because {} cannot be written: {error}",
                self.file.display()
            )),
        }
    }
}

/// Returns the host's networks, its routes in all tables, and the interfaces that lead to those store
/// `members` whose addresses are in `network`.
async fn reachable_networks(
    netlink: &Netlink,
    network: Subnet,
    members: &BTreeSet<IpAddr>,
) -> Result<Vec<ReachableNetwork>, NetlinkError> {
    let mut host = netlink.host_state(None, Some(network)).await?;
    // Skip a policy route that covers the whole network: it would carry the packets for every new host until
    // that host's lease is known here.
    host.networks
        .extend(host.policy_routes.drain(..).filter(|route| !route.network.contains_subnet(network)));
    for member in members.iter().filter(|member| network.contains(**member)) {
        let index = netlink.interface_towards(*member).await?;
        if let Some(interface) = host.interfaces.iter().find(|interface| Some(interface.index) == index) {
            let interface = interface.name.clone();
            host.networks.push(ReachableNetwork {
                network: Subnet::host(*member),
                interface,
                by: ReachedBy::Store,
            });
        }
    }
    Ok(host.networks)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::host::kernel::test_namespace::{in_namespace, run};

    /// Weft 0.8.0 wrote the table with `nft`, which encodes prefixes in its own way.
    #[test]
    #[ignore = "needs root: tests/run"]
    fn only_a_complete_table_counts_as_a_filter_whoever_has_written_it() {
        in_namespace(async {
            for network in ["172.17.0.0/16", "10.64.0.0/10", "fd00:17::/48"] {
                let network: Subnet = network.parse().unwrap();
                let family = network.family();
                let layout = TunnelOnly::new(network).layout();
                Nftables::start().table(family, TABLE.to_owned()).set(Some(layout)).unwrap();
                assert_eq!(network_in_table(family), Some(network));

                let listing = run("nft", &["list", "ruleset"]);
                let network_after = |ruleset: &str| {
                    run("nft", &[&format!("flush ruleset\n{ruleset}")]);
                    network_in_table(family)
                };
                assert_eq!(network_after(&listing), Some(network));
                for (part, replacement) in [
                    ("counter packets 0 bytes 0 drop\n", ""),
                    ("hook prerouting", "hook input"),
                    ("policy accept;", "policy accept; accept;"),
                    ("chain prerouting", "flags dormant\nchain prerouting"),
                ] {
                    assert_eq!(network_after(&listing.replacen(part, replacement, 1)), None, "{part}");
                }
                network_after("");
            }
        });
    }
}
