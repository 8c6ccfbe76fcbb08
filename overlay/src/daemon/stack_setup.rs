//! Sets up the device, firewall rules and cloud route of each address family, and the eBPF fast path. This
//! start-up step runs once this host has its subnet.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::FutureExt as _;
use overlay_api::config::Config;
use overlay_api::config::network::{BackendConfig, NetworkConfig};
use overlay_api::leases::peers::ThisHost;
use overlay_api::runtimes::Runtime;
use overlay_api::wire::env::Previous;
use overlay_api::wire::problem::Code;
use overlay_datapath::status::Source;
use overlay_types::{DeviceName, Routing, Subnet};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::info;

use super::stack::Stack;
use super::{DaemonError, fast_path_choice, source_check};
use crate::backend::DataPath;
use crate::backend::fast_path::{self, FamilyConfig, FastPathSupport, TimeoutPolicy};
use crate::cloud::{self, CloudHost};
use crate::diagnosis::probe::ProbeContext;
use crate::host::CloudRoute;
use crate::host::kernel::bridge::Bridge;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::sysctl;
use crate::host::watch::HostWatch;
use crate::netfilter::{self, Firewall, FirewallConfig, RuleScope, ScopeChoice, peer_tables};
use crate::problem::log_only;
use crate::services::balancer::Kernel;

/// The inputs that both families share.
pub(super) struct StackSetup<'a> {
    pub(super) config: &'a Config,
    pub(super) kernel: &'a Kernel,
    pub(super) network: &'a NetworkConfig,
    /// The `subnet.env` of the previous run.
    pub(super) previous_env: &'a str,
    pub(super) cloud_route: &'a watch::Sender<CloudRoute>,
    /// Whether the leases come from their source, rather than from a saved snapshot.
    pub(super) is_current: bool,
    /// The current value of `NonMasqueradeCIDRs`.
    pub(super) unmasqueraded: &'a watch::Receiver<BTreeSet<Subnet>>,
}

impl StackSetup<'_> {
    /// Gives the device its address, and starts the task that maintains the firewall rules.
    pub(super) async fn stack(
        &self,
        this_host: ThisHost,
        mut datapath: Box<dyn DataPath>,
        host_watch: HostWatch,
        tasks: &mut JoinSet<()>,
    ) -> Result<(Stack, ProbeContext), DaemonError> {
        let Self { config, kernel, network, previous_env, cloud_route, is_current, unmasqueraded } = *self;
        let own = this_host.name.subnet;
        let family = this_host.network.family();
        let nftables = &kernel.nftables;
        let check = source_check::start(nftables, &*datapath, family, config.iptables_resync, tasks).await?;
        if check.is_none() {
            netfilter::source_check::remove(nftables, family, network.backend.vni());
        }
        datapath.configure(own).await?;
        datapath.reserve(this_host.network);
        info!(
            device = datapath.device(), subnet = %own, mtu = %datapath.mtu(), "lease acquired, device ready"
        );
        let wanted = FirewallConfig {
            network: this_host.network,
            subnet: own,
            vni: network.backend.vni(),
            device: DeviceName::new(datapath.device()),
            uplink: datapath.uplink().map(DeviceName::new),
            scope: RuleScope::Network,
            ip_masq: config.ip_masq,
            random_ports: config.random_ports,
            forward: config.forward_rules,
            docker: config.docker_forward_rules,
            dns: config.dns.is_some() && this_host.network == network.network,
            is_divided: false,
        };
        let (targets, targets_rx) = watch::channel(None);
        let (rule_set, rule_set_rx) = watch::channel(ScopeChoice::for_host(host_watch.networks(), own));
        let inputs = peer_tables::Inputs {
            netlink: Netlink::open()?.for_family(family),
            firewall: wanted,
            uplink: host_watch.endpoint().external.clone(),
            checks_sources: config.datapath.source_check,
            scope: rule_set_rx.clone(),
            targets: targets_rx.clone(),
        };
        tasks.spawn(peer_tables::start(nftables, network, inputs, config.iptables_resync).boxed());
        let previous_network = Previous::parse_family(family, previous_env).network;
        if let Some(firewall) = Firewall::find(nftables, wanted, previous_network, network.nftables) {
            let (unmasqueraded, hosts) = (unmasqueraded.clone(), targets_rx.clone());
            tasks.spawn(firewall.maintain(config.iptables_resync, rule_set_rx, unmasqueraded, hosts).boxed());
        }
        // With CNI, the bridge plugin turns forwarding on for the first container.
        if config.cni_conf.is_none() && sysctl::forwards(family) == Some(false) {
            let parameter = sysctl::forwarding(family);
            log_only(
                Code::IpForward,
                &format!(
                    "containers cannot reach other hosts over {family}, because {parameter} is 0: start the \
                     container runtime, which turns it on, or run `sysctl -w {parameter}=1`, which lasts \
                     until the next boot"
                ),
            );
        }
        let external = &host_watch.endpoint().external;
        // All hosts share the route table, so it must not be changed to match outdated leases.
        if is_current && let BackendConfig::Cloud(cloud) = &network.backend {
            cloud_route.send_replace(CloudRoute::Unknown);
            let address = external.address;
            let leases = targets_rx.clone();
            let resync = config.cloud_resync;
            tasks.spawn(
                cloud::reconcile(
                    cloud.clone(),
                    CloudHost {
                        network: this_host.network,
                        own,
                        range: network.range,
                        address,
                        leases,
                        resync,
                        netlink: Netlink::open()?.for_family(family),
                        route: cloud_route.clone(),
                    },
                )
                .boxed(),
            );
        }
        let context = ProbeContext {
            firewall: wanted,
            nftables: nftables.clone(),
            uplink: external.name.clone(),
            address: external.address,
            is_one_flow: network.backend.has_symmetric_ports(),
            keepalive_interval: network.backend.keepalive_interval(),
            routing: if wanted.uplink.is_some() { Routing::DirectInLan } else { network.backend.routing() },
            targets: targets_rx,
        };
        Ok((Stack::new(datapath, check, host_watch, this_host, targets, rule_set), context))
    }

    /// If the subnet has changed from `before` to `own`, logs how to move the containers.
    pub(super) async fn warn_of_new_subnet(&self, netlink: &Netlink, own: Subnet, before: Option<Subnet>) {
        let Some(before) = before.filter(|before| *before != own) else { return };
        let bridges = netlink.for_family(own.family()).bridges().await.unwrap_or_default();
        let runtime = match Bridge::for_subnet(&bridges, before) {
            Some(bridge) => Runtime::from_bridge(&bridge.name),
            None if self.config.cni_conf.is_some() => Runtime::Cni,
            None => Runtime::Unknown,
        };
        log_only(
            Code::BridgeAddress,
            &format!(
                "this host's subnet is {own} now, and was {before}: {}, so that containers move to the new \
                 one",
                runtime.new_subnet_advice()
            ),
        );
    }

    /// Starts the eBPF fast path if it is enabled; otherwise cleans up after that of a previous run. Returns
    /// `source` extended with the fast path's status.
    pub(super) fn fast_path(
        &self,
        stacks: &[Stack],
        contexts: &[ProbeContext],
        source: Arc<dyn Source>,
        tasks: &mut JoinSet<()>,
    ) -> Result<Arc<dyn Source>, DaemonError> {
        let family_config = |(stack, network): (&Stack, Subnet)| FamilyConfig {
            network,
            subnet: stack.own_subnet(),
            device: stack.datapath.device().to_owned(),
            uplink: stack.host_watch.endpoint().external.name.clone(),
        };
        let host = fast_path::Host {
            netlink: Netlink::open()?,
            vni: self.network.backend.vni(),
            families: stacks.iter().zip(self.network.networks()).map(family_config).collect(),
            support: stacks
                .first()
                .map_or(FastPathSupport::Device, |stack| stack.datapath.fast_path_support()),
            timeouts: TimeoutPolicy::new(self.kernel.nftables.clone(), self.kernel.sysctls.clone()),
        };

        let choice = fast_path_choice::choose(self.config, self.network);
        let leases = contexts.iter().map(|context| context.targets.clone()).collect();
        let (source, task) = fast_path::start(host, leases, choice, source);
        tasks.spawn(task);
        Ok(source)
    }
}
