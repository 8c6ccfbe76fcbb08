//! Implements the lease source for Kubernetes (`-kube-subnet-mgr`), where a lease consists of a Node's
//! podCIDR and annotations. This module drives the client and the decision logic in [`overlay_kube`].
//!
//! | file | responsibility |
//! |---|---|
//! | `mod` | start-up: finds this host's Node, waits for its podCIDR, and annotates the Node |
//! | `peers` | lists and watches all Nodes |
//! | `own` | maintains the annotations and condition of this host's Node |
//! | `host` | compares the Nodes with this host's addresses and routes |
//! | `reflector` | the list-and-watch loop, also for NetworkPolicies |
//! | `retry` | backoff between attempts |
//! | `saved_state` | the files that must survive a reboot |

mod host;
mod own;
pub(crate) mod peers;
pub(crate) mod reflector;
pub(crate) mod retry;
mod saved_state;

use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use overlay_api::config::network::NetworkConfig;
use overlay_api::config::{ApiOptions, Config, InterfaceChoice, KubeOptions, NodeName};
use overlay_api::keys::Keys;
use overlay_api::wire::config_keys::unknown_keys;
use overlay_api::wire::lease::{Lease, LeaseName, VXLAN};
use overlay_api::wire::problem::Code;
use overlay_kube::own_node::{Announced, NodeAction, OwnNode, foreign_address};
use overlay_kube::{
    Access, AccessError, ApiError, Client, Families, Node, RunningBackends, Search, annotations,
    running_network_config,
};
use overlay_types::{Family, HostId, IPV6_EXTRA_HEADER_BYTES, Mtu, Routing, Subnet, VtepMac};
use tokio::sync::{OnceCell, mpsc, watch};
use tokio::time::timeout;
use tracing::{info, warn};

use self::own::{NodeMaintainer, Status};
use self::peers::NodeSnapshot;
use self::retry::Retry;
use super::duplicate::Claim;
use super::{
    Acquired, Connected, LeaseMaintainer, LeaseSource, Leases, OnNode, ProtectionMonitor, SourceError,
};
use crate::host::CloudRoute;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::sysctl;
use crate::host::saved_subnet;
use crate::host::system::mutex::lock;
use crate::leases::lease::LeaseSettings;
use crate::leases::registry::Update;
use crate::problem::log_only;

/// How long start-up waits for this host's address from the API server before it uses the saved one.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses in the Node annotations `node-public-ip` and `node-public-ipv6`.
type PublicIps = [Option<IpAddr>; 2];

/// Creates a client of the API server. Does not connect yet.
pub(crate) fn api_client(options: &ApiOptions) -> Result<Client, AccessError> {
    let ApiOptions { kubeconfig, api_url, in_cluster } = options.clone();
    let search = Search { files: Vec::from_iter(kubeconfig), context: None, url: api_url, in_cluster };
    Client::new(Access::find(&search)?)
}

pub(super) struct Kubernetes {
    client: Client,
    options: KubeOptions,
    /// The mounted network config and its text. If it names no backend, the Nodes decide on that later.
    network: NetworkConfig,
    network_text: String,
    name: OnceCell<String>,
    /// Whether the underlay address is auto-detected, because no flag selects an interface or an address.
    guesses_address: bool,
    /// The addresses from the annotations, which override the flags in this run.
    public_ips: Mutex<PublicIps>,
}

impl Kubernetes {
    pub(super) fn open(config: &Config, options: &KubeOptions) -> Result<Self, SourceError> {
        let KubeOptions { api, net_config, .. } = options;
        let config_error = |why: String| SourceError::NetConf { path: net_config.clone(), why };
        // This reader follows symlinks, which matters because a ConfigMap's files are symlinks.
        let text = weft_common::text::read(net_config).map_err(|error| config_error(error.to_string()))?;
        let (network, network_text) =
            overlay_kube::network_config(&text).map_err(|error| config_error(error.to_string()))?;
        for unknown in unknown_keys(&text) {
            log_only(Code::ConfigUnknownKey, &unknown.to_string());
        }
        let client = api_client(api)?;
        let guesses_address =
            config.interface.is_empty() && config.public_ip.or(config.public_ipv6).is_none();
        let options = options.clone();
        let name = OnceCell::new();
        let public_ips = Mutex::default();
        Ok(Self { client, options, network, network_text, name, guesses_address, public_ips })
    }

    /// Fetches this host's Node.
    async fn own_node(&self) -> Result<(OwnNode, Option<Node>), ApiError> {
        let find = || async move {
            match &self.options.node {
                NodeName::Given(name) => Ok(name.clone()),
                NodeName::OfPod { namespace, name } => self.client.node_of_pod(namespace, name).await,
            }
        };
        let name = self.name.get_or_try_init(find).await?.clone();
        let node = self.client.node(&name).await?;
        let network = self.network.network;
        let ipv6 = self.network.ipv6.map(|(network, _)| network);
        let prefix = self.options.prefix.clone();
        let guesses_address = self.guesses_address;
        Ok((OwnNode { name, prefix, network, ipv6, guesses_address }, node))
    }

    /// Counts the Nodes' backends, if the network config names none.
    async fn running_backends(&self) -> RunningBackends {
        if !self.network.is_backend_missing {
            return RunningBackends::default();
        }

        let mut retry = Retry::default();
        loop {
            let mut running = RunningBackends::default();
            match self.client.list(|node: Node| running.count(&node, &self.options.prefix)).await {
                Ok(_) => return running,
                Err(error) => retry.after_error("the Nodes cannot be listed", &error).await,
            }
        }
    }

    /// Waits until the API server responds and the Node has no `node-public-ip` at which this host would be
    /// unreachable. Until then, the other Nodes keep using the last announced address.
    async fn usable_node(
        &self,
        config: &Config,
        netlink: &Netlink,
    ) -> Result<(OwnNode, Option<Node>), SourceError> {
        let mut retry = Retry::default();
        'ask: loop {
            let (own, node) = match self.own_node().await {
                Ok(found) => found,
                Err(error) => {
                    retry.after_error("this host's Node cannot be read", &error).await;
                    continue;
                }
            };
            let Some(node) = node else { return Ok((own, None)) };
            let used = *lock(&self.public_ips);
            check_public_ips(config, &own, &node, used)?;
            for family in Families::from_config(&self.network).each() {
                let Some(address) = annotations::node_public_ip(&node, &own.prefix, family) else { continue };
                if let Some(interface) =
                    host::interface_of_foreign_address(netlink, &config.interface, address).await
                {
                    let key = annotations::node_public_ip_key(&own.prefix, family);
                    retry.wait_briefly(&foreign_address(&key, address, &interface)).await;
                    continue 'ask;
                }
            }
            return Ok((own, Some(node)));
        }
    }
}

impl LeaseSource for Kubernetes {
    fn endpoints(&self) -> Vec<String> {
        vec![self.client.server().to_owned()]
    }

    fn kubernetes(&self) -> Option<Client> {
        Some(self.client.clone())
    }

    fn apply_overrides<'a>(&'a self, config: &'a Config) -> BoxFuture<'a, Config> {
        Box::pin(async move {
            if let Ok(Ok((own, Some(node)))) = timeout(TIMEOUT, self.own_node()).await {
                let public_ips = own.public_ips(&node);
                saved_state::save_public_ips(config, public_ips);
                *lock(&self.public_ips) = public_ips;
            } else {
                *lock(&self.public_ips) = saved_state::public_ips(config);
            }
            let [ipv4, ipv6] = *lock(&self.public_ips);
            for address in [ipv4, ipv6].into_iter().flatten() {
                info!("the Node's annotations give this host the public address {address}");
            }
            let mut config = config.clone();
            config.public_ip = ipv4.or(config.public_ip);
            config.public_ipv6 = ipv6.or(config.public_ipv6);
            config
        })
    }

    fn connect<'a>(
        &'a self,
        config: &'a Config,
        on_node: OnNode,
    ) -> BoxFuture<'a, Result<Connected, SourceError>> {
        Box::pin(async move {
            info!("taking subnets from the Nodes of Kubernetes at {}", self.client.server());
            let netlink = Netlink::open()?;
            let (own, node) = self.usable_node(config, &netlink).await?;
            let families = Families::from_config(&self.network);
            let is_announced = |node: &Node| annotations::lease(node, &own.prefix, families) != Ok(None);
            if !node.as_ref().is_some_and(is_announced) {
                host::check_no_flanneld_serves_docker(config, &netlink).await?;
            }
            warn_of_unfiltered_bridges(self.network.network.family());

            let running = self.running_backends().await;
            let (network, network_text) =
                running_network_config(&self.network_text, running).map_err(|error| {
                    SourceError::NetConf { path: self.options.net_config.clone(), why: error.to_string() }
                })?;
            if self.network.is_backend_missing {
                info!("the network config names no backend, so this Node uses {}", network.backend.name());
            }
            saved_state::save_network(config, &network_text);
            if network.backend.is_encrypted() {
                saved_state::restore_key(config);
            }
            let mac = |family| annotations::former_mac(node.as_ref()?, &own.prefix, family);
            let former_macs = Family::ALL.map(mac);
            let cluster = Cluster {
                client: self.client.clone(),
                netlink,
                interface: config.interface.clone(),
                own,
                families,
                sets_condition: self.options.sets_condition,
                node: watch::Sender::new(None),
                status: watch::Sender::new(Status::default()),
                on_node,
                address: OnceLock::new(),
                has_address_conflict: AtomicBool::new(false),
            };
            let nodes = Nodes {
                cluster: Arc::new(cluster),
                network: network.clone(),
                running,
                public_ips: *lock(&self.public_ips),
                former_macs,
                listed: Mutex::default(),
                announced: Mutex::default(),
            };
            Ok((Box::new(nodes) as Box<dyn Leases>, network))
        })
    }
}

/// Returns an error that restarts the daemon if the Node's `node-public-ip` annotations differ from the
/// addresses `used` in this run.
fn check_public_ips(config: &Config, own: &OwnNode, node: &Node, used: PublicIps) -> Result<(), SourceError> {
    let public_ips = own.public_ips(node);
    if public_ips == used {
        return Ok(());
    }
    saved_state::save_public_ips(config, public_ips);
    Err(SourceError::Reassigned(format!("the Node {} now has a different public address", node.name)))
}

/// Warns if bridged traffic bypasses netfilter (`br_netfilter`). flanneld exits in this case.
fn warn_of_unfiltered_bridges(family: Family) {
    let (parameter, is_on) = sysctl::bridges_call_filter(family);
    if is_on != Some(true) {
        log_only(
            Code::BridgeFilter,
            &format!(
                "pods cannot reach a Service whose pod is on the same Node, because {parameter} is not 1: on \
             the host run `modprobe br_netfilter` and `sysctl -w {parameter}=1`, and set both for the next \
             boot"
            ),
        );
    }
}

/// The state that the Kubernetes tasks of a running daemon share.
struct Cluster {
    client: Client,
    netlink: Netlink,
    /// The flags that select the external interface.
    interface: InterfaceChoice,
    own: OwnNode,
    families: Families,
    /// Whether to set the Node's `NetworkUnavailable` condition (`-set-node-network-unavailable`).
    sets_condition: bool,
    /// This host's Node, as the watch reports it.
    node: watch::Sender<Option<Node>>,
    status: watch::Sender<Status>,
    /// Receives the Nodes, which carry the requests of `cli` and the addresses of new pods.
    on_node: OnNode,
    /// This host's public address.
    address: OnceLock<IpAddr>,
    /// Whether another Node has been seen with this host's public address.
    has_address_conflict: AtomicBool,
}

/// The leases of all Nodes.
struct Nodes {
    cluster: Arc<Cluster>,
    network: NetworkConfig,
    /// The Nodes' backends at start-up.
    running: RunningBackends,
    /// The addresses from the annotations, which override the flags in this run.
    public_ips: PublicIps,
    /// The VTEP MAC addresses for IPv4 and IPv6 that the Node's annotations had at start-up.
    former_macs: [Option<VtepMac>; 2],
    /// The initial list, from which the watch continues. With thousands of Nodes, reading it is the slowest
    /// part of the start.
    listed: Mutex<Option<NodeSnapshot>>,
    announced: Mutex<Option<Announced>>,
}

impl Nodes {
    /// Waits until this host's Node has its pod CIDRs. If the Node no longer has the `previous` subnet,
    /// removes the files that let containers start in that subnet, because it may now belong to another Node.
    async fn wait_for_pod_cidrs(
        &self,
        config: &Config,
        previous: Option<Subnet>,
    ) -> Result<(Node, LeaseName), SourceError> {
        let Cluster { client, own, .. } = &*self.cluster;
        let mut retry = Retry::default();
        loop {
            let node = match client.node(&own.name).await {
                Ok(node) => node,
                Err(error) => {
                    retry.after_error("this host's Node cannot be read", &error).await;
                    continue;
                }
            };
            let is_lost = |previous: Subnet| {
                node.as_ref().and_then(|node| node.subnet(previous.family())) != Some(previous)
            };
            if previous.is_some_and(is_lost) {
                saved_subnet::remove_files(config);
            }
            match own.subnets(node.as_ref()) {
                Ok(name) => return Ok((node.unwrap_or_default(), name)),
                Err(why) if why.is_fatal() => return Err(why.into()),
                Err(why) => retry.wait_briefly(&why.to_string()).await,
            }
        }
    }

    /// Writes all annotations at once, and only after the Node has its subnets, because flanneld would miss
    /// later changes.
    async fn announce(&self, announced: &Announced) -> Result<Node, SourceError> {
        let mut retry = Retry::default();
        loop {
            match self.cluster.repair(announced).await {
                Ok((NodeAction::Restart(why), _)) => return Err(SourceError::Reassigned(why)),
                Ok((NodeAction::Wait(why), _)) => retry.wait_briefly(&why.to_string()).await,
                Ok((NodeAction::Nothing | NodeAction::Patch(_), node)) => return Ok(node.unwrap_or_default()),
                Err(error) => retry.after_error("this host's Node cannot be annotated", &error).await,
            }
        }
    }
}

impl Leases for Nodes {
    fn name(&self) -> &str {
        self.cluster.client.server()
    }

    fn endpoints(&self) -> Vec<String> {
        vec![self.cluster.client.server().to_owned()]
    }

    fn keys(&self) -> Option<(Keys, String)> {
        None
    }

    fn shortest_prefix(&self, network: Subnet) -> u8 {
        network.len()
    }

    fn subnets_are_assigned(&self) -> bool {
        true
    }

    /// Returns the same MTU as flanneld, which ignores VXLAN's larger overhead over IPv6. Pods outlive a
    /// switch between the daemons, and a bridge silently drops packets that exceed the MTU of its smallest
    /// port. Packets that are too large for the tunnel get an ICMP Packet Too Big.
    fn containers_mtu(&self, primary: Mtu, _: Option<Mtu>) -> Mtu {
        if self.network.backend.lease_type() != VXLAN || self.cluster.families.ipv4 {
            return primary;
        }
        Mtu::try_from(u64::from(primary.get()) + u64::from(IPV6_EXTRA_HEADER_BYTES)).unwrap_or(primary)
    }

    fn former_mac(&self, family: Family) -> Option<VtepMac> {
        self.former_macs[usize::from(family == Family::V6)]
    }

    fn check_duplicates<'a>(
        &'a self,
        config: &'a Config,
        netlink: &'a Netlink,
        claim: Claim,
    ) -> BoxFuture<'a, Result<bool, SourceError>> {
        Box::pin(async move {
            let (node, name) = self.wait_for_pod_cidrs(config, claim.previous).await?;
            check_public_ips(config, &self.cluster.own, &node, self.public_ips)?;
            self.cluster.address.get_or_init(|| claim.public_ip);
            let listed = self.cluster.list(&mut Retry::default()).await;
            if matches!(self.network.backend.routing(), Routing::OneLan | Routing::DirectInLan) {
                for network in self.network.networks() {
                    host::remove_dead_routes(netlink, network, &listed.pod_cidrs).await;
                }
            }
            let id = claim.id.or(self.former_mac(claim.network.family()).map(HostId::Vtep));
            let is_original = |(_, lease): &(&str, &Lease)| {
                id.is_some_and(|id| lease.value.host_id() == Ok(id))
                    && lease.value.public_ip != claim.public_ip
                    && (lease.created_index, lease.subnet) < (node.created_s, name.subnet)
            };
            let original = listed.table.others().find(is_original).map(|(other, _)| other.to_owned());
            if let Some((other, id)) = original.as_ref().zip(id) {
                warn!(
                    "this host has the same {} as the Node {other}, so one of the two is a clone: generating \
                     a new one",
                    id.kind()
                );
            }
            *lock(&self.listed) = Some(listed);
            Ok(original.is_some())
        })
    }

    fn acquire<'a>(
        &'a self,
        config: &'a Config,
        settings: LeaseSettings,
    ) -> BoxFuture<'a, Result<Acquired, SourceError>> {
        Box::pin(async move {
            let (_, name) = self.wait_for_pod_cidrs(config, settings.previous).await?;
            let ipv6_subnet = name.ipv6().zip(settings.ipv6.as_ref().map(|ipv6| &ipv6.host_networks));
            for (own, host) in [(name.subnet, &settings.host_networks)].into_iter().chain(ipv6_subnet) {
                if let Some(reached) = host.shadowed_by_own(own).filter(|_| !host.has_containers(own)) {
                    return Err(SourceError::PodCidrInUse { own, reached: reached.clone() });
                }
            }
            if self.network.backend.is_encrypted() {
                saved_state::save_key(config);
            }
            let announced = Announced {
                name: name.clone(),
                value: settings.value,
                vni: self.network.backend.vni(),
                public_ips: self.public_ips,
            };
            let node = self.announce(&announced).await?;
            info!(
                subnet = %name.subnet, "the Node {} has the podCIDR {}", node.name, node.pod_cidrs.join(",")
            );
            if let Some(listed) = &mut *lock(&self.listed) {
                listed.table.insert(&node);
            }
            self.cluster.node.send_replace(Some(node));
            *lock(&self.announced) = Some(announced);
            let maintainer = NodeMaintainer::new(name.subnet, self.cluster.status.subscribe());
            Ok((name, Box::new(maintainer) as Box<dyn LeaseMaintainer>))
        })
    }

    fn confirm_config<'a>(&'a self, config: &'a Config) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let text = config.kube.as_ref().and_then(|kube| weft_common::text::read(&kube.net_config).ok());
            let mounted = text.and_then(|text| running_network_config(&text, self.running).ok());
            mounted.is_some_and(|(network, _)| network == self.network)
                && self.cluster.client.node(&self.cluster.own.name).await.is_ok()
        })
    }

    fn monitor_protection(&self, monitor: ProtectionMonitor) -> BoxFuture<'static, ()> {
        let Cluster { client, node, .. } = &*self.cluster;
        Box::pin(monitor.follow_node(client.clone(), node.subscribe(), self.network.clone()))
    }

    fn watch(
        &self,
        updates: mpsc::Sender<Update>,
        cloud_route: watch::Receiver<CloudRoute>,
    ) -> BoxFuture<'static, ()> {
        let cluster = Arc::clone(&self.cluster);
        let listed = lock(&self.listed).take();
        let announced = lock(&self.announced).take();
        Box::pin(async move {
            let Some((listed, announced)) = listed.zip(announced) else { return };
            tokio::join!(cluster.follow(listed, updates), cluster.maintain_node(&announced, cloud_route));
        })
    }
}
