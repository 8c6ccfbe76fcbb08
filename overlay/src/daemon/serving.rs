//! The start-up steps between acquiring the lease and entering the main loop: set up devices and rules,
//! publish the subnet to the container runtimes, and start the background tasks.

use std::sync::Arc;

use futures_util::FutureExt as _;
use overlay_api::host_networks::HostNetworks;
use overlay_api::leases::peers::ThisHost;
use overlay_api::names;
use overlay_api::wire::cni::CniNetwork;
use overlay_api::wire::dns;
use overlay_api::wire::env::SubnetEnv;
use overlay_api::wire::lease::LeaseName;
use overlay_datapath::status::Source;
use overlay_types::Family;
use store_client::v3::Client;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::info;
use weft_common::host::hostname;

use super::DaemonError;
use super::leasing::LeasedHost;
use super::main_loop::MainLoop;
use super::setting_up::StackSetup;
use super::source_check::Checked;
use super::stack::Stack;
use super::start::Start;
use crate::backend::DualStack;
use crate::daemon::leftovers;
use crate::diagnosis::Reporter;
use crate::diagnosis::probe::{self, Identity, ProbeContext, Prober};
use crate::host::cni;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::notifications::watch_kernel;
use crate::host::saved_subnet::write_subnet_env;
use crate::host::underlay::endpoint::Endpoint;
use crate::leases::Saver;
use crate::leases::source::Upkeep;
use crate::names::Names;

/// How many lease updates can queue while the device is programmed. A full queue blocks the watch.
const UPDATES: usize = 4096;

/// This host once its devices and rules are set up. No peers are programmed yet.
pub(super) struct Node {
    endpoint: Endpoint,
    upkeep: Box<dyn Upkeep>,
    name: LeaseName,
    /// One stack for each address family.
    stacks: Vec<Stack>,
    /// The context for connectivity probes, one for each stack.
    probed: Vec<ProbeContext>,
    /// The contents of `subnet.env`.
    env: SubnetEnv,
    /// The source of the status that the status socket and `/metrics` report.
    pub(super) source: Arc<dyn Source>,
}

impl Node {
    /// Returns the task that publishes the DNS records of this host's containers, and watches those of its
    /// peers.
    pub(super) fn share_names(
        &self,
        names: &Names,
        client: Client,
        prefix: &str,
    ) -> impl Future<Output = ()> + use<> {
        let peers = self.probed.iter().map(|context| context.targets.clone()).collect();
        names.share(client, prefix.to_owned(), self.name.clone(), peers)
    }
}

impl Start<'_> {
    /// Gives the devices their addresses, and starts the tasks that maintain the firewall rules.
    pub(super) async fn set_up(
        &self,
        host: LeasedHost,
        tasks: &mut JoinSet<()>,
    ) -> Result<Node, DaemonError> {
        let Self { config, netlink, network, left, .. } = self;
        let LeasedHost { host_watch, endpoint, datapath, second, upkeep, name, id } = host;
        let us = |name: &LeaseName, id, of| ThisHost {
            name: name.clone(),
            id,
            backend: network.backend.lease_type(),
            network: of,
            shortest: self.leases.shortest_prefix(of),
            networks: HostNetworks::default(),
        };
        let setting_up = StackSetup { config, network, left };
        let (stack, probed) =
            setting_up.stack(us(&name, id, network.network), datapath, host_watch, tasks).await?;
        for other in
            Family::ALL.into_iter().filter(|other| network.networks().all(|it| it.family() != *other))
        {
            leftovers::remove(netlink, other, left, network.backend.vni(), network.nftables).await?;
        }
        setting_up.warn_of_new_subnet(netlink, name.subnet, self.previous().subnet).await;
        let (first_mtu, mut ipv6_mtu) = (stack.datapath.mtu(), None);
        let mut source = stack.datapath.source();
        let (mut stacks, mut probed) = (vec![stack], vec![probed]);
        let mut ipv6 = None;
        if let Some((second, half)) = second.zip(name.of_ipv6()) {
            ipv6 = Some((second.settings.network, half.subnet));
            let us = us(&half, second.id, second.settings.network);
            let (stack, context) = setting_up.stack(us, second.datapath, second.host_watch, tasks).await?;
            probed.push(context);
            ipv6_mtu = Some(stack.datapath.mtu());
            source = Arc::new(DualStack { ipv4: source, ipv6: stack.datapath.source() });
            stacks.push(stack);
        }
        for context in &probed {
            self.filter.restore_routes(context.wanted.subnet).await;
            tasks.spawn(self.filter.clone().follow(context.wanted.subnet, context.targets.clone()).boxed());
        }
        let checks = stacks.iter().filter_map(|stack| stack.source_check.clone()).collect();
        let source = setting_up.shortcut(&stacks, Arc::new(Checked { source, checks }), tasks)?;
        self.carries.send_replace(Some(Arc::clone(&source)));
        let mtu = self.leases.containers_mtu(first_mtu, ipv6_mtu);
        let env =
            SubnetEnv { network: network.network, subnet: name.subnet, ipv6, mtu, ip_masq: config.ip_masq };
        Ok(Node { endpoint, upkeep, name, stacks, probed, env, source })
    }

    /// Installs the network isolation rules, before any container can start.
    pub(super) async fn separate(&self, node: &Node, tasks: &mut JoinSet<()>) {
        self.separation.configure(&self.network, &node.env.render()).await;
        for context in &node.probed {
            tasks.spawn(
                self.separation
                    .clone()
                    .follow_hosts(context.wanted.subnet.family(), context.targets.clone())
                    .boxed(),
            );
        }
    }

    /// Writes `subnet.env` and the CNI list. Returns the name of the bridge that the container runtime will create.
    pub(super) fn offer_subnet(&self, node: &Node, tasks: &mut JoinSet<()>) -> Result<String, DaemonError> {
        let (file, backend, env) = (&self.config.subnet_file, &self.network.backend, &node.env);
        let ipv6 = env.ipv6.map(|(_, subnet)| subnet);
        let offered = CniNetwork { subnet: env.subnet, ipv6, mtu: env.mtu, vni: backend.vni() };
        // Write the CNI list first, because the plugin reads it as soon as `subnet.env` exists.
        let bridge = cni::offer(self.config, offered, tasks)?;
        write_subnet_env(self.config, &self.render(env))
            .map_err(|error| DaemonError::SubnetFile { path: file.clone(), error })?;
        info!(file = %file.display(), "Wrote subnet file to {}", file.display());
        Ok(bridge)
    }

    /// Starts the tasks that watch the leases and the kernel and answer `cli`. Returns the main loop, which programs the
    /// peers and sets `ready`.
    pub(super) fn serve(
        &self,
        node: Node,
        bridge: &str,
        ready: watch::Sender<bool>,
        is_ready: watch::Receiver<bool>,
        tasks: &mut JoinSet<()>,
    ) -> Result<MainLoop, DaemonError> {
        let Self { config, leases, .. } = self;
        let identities = self.identities(&node, bridge);
        let Node { endpoint, upkeep, name, stacks, probed, env, source } = node;
        let (updates, received) = mpsc::channel(UPDATES);
        tasks.spawn(leases.watch(updates).boxed());

        let mut probers: Vec<Arc<Prober>> = Vec::new();
        for (me, context) in identities.iter().zip(probed) {
            let prober = Arc::new(Prober::new(
                me.clone(),
                context,
                Arc::clone(&source),
                probers.first().map(Arc::as_ref),
            ));
            tasks.spawn(probe::respond(Arc::clone(&prober)).boxed());
            tasks.spawn(probe::watch(Arc::clone(&prober)).boxed());
            tasks.spawn(probe::send_keepalives(Arc::clone(&prober)).boxed());
            probers.push(prober);
        }

        let (device_changed, device_changes) = mpsc::channel(1);
        for stack in &stacks {
            let devices =
                [stack.datapath.device(), &stack.host_watch.endpoint().external.name].map(str::to_owned);
            tasks.spawn(watch_kernel(devices, device_changed.clone()).boxed());
        }
        let (asked, is_asked) = watch::channel(0);
        tasks.spawn(probe::serve(self.exchange.clone(), probers, self.separation.clone(), asked).boxed());
        let reporter = Reporter {
            exchange: self.exchange.clone(),
            me: identities[0].clone(),
            ipv6: identities.get(1).cloned(),
            mtu: env.mtu,
            netlink: Netlink::open()?.of(self.family()),
            external: endpoint.external,
            separation: self.separation.clone(),
            renew_margin: config.renew_margin,
            certificate: config.tls.cert.clone(),
            compare: device_changed,
            compared: is_ready,
        };
        let reporter = Arc::new(reporter);
        self.reports.send_replace(Some(Arc::clone(&reporter)));
        tasks.spawn(reporter.serve(is_asked).boxed());

        let saver = Saver::new(config, self.render(&env), endpoint.public_ip);
        Ok(MainLoop {
            upkeep,
            endpoints: leases.endpoints(),
            own: name,
            stacks,
            updates: received,
            ready,
            device_changes,
            saver,
            is_listed: false,
        })
    }

    /// Renders `subnet.env`, including the DNS server's address if DNS is enabled.
    fn render(&self, env: &SubnetEnv) -> String {
        let dns = format!("{}={}\n", names::ENV_VARIABLE, dns::server_address(env.subnet));
        env.render() + if self.config.names.is_some() { &dns } else { "" }
    }

    /// Returns this host's identity in probes and reports, for each address family.
    fn identities(&self, node: &Node, bridge: &str) -> Vec<Identity> {
        let backend = &self.network.backend;
        let identity = |(stack, context): (&Stack, &ProbeContext)| Identity {
            subnet: context.wanted.subnet,
            public_ip: stack.host_watch.endpoint().public_ip,
            hostname: hostname(),
            network: context.wanted.network,
            vni: backend.vni(),
            device: context.wanted.device,
            wrapping: backend.wrapping(context.wanted.network.family()),
            is_encrypted: backend.is_encrypted(),
            mtu: node.env.mtu.min(stack.datapath.mtu()),
            bridge: bridge.to_owned(),
        };
        node.stacks.iter().zip(&node.probed).map(identity).collect()
    }
}
