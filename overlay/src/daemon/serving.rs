//! The start-up steps between acquiring the lease and entering the main loop: set up devices and rules,
//! publish the subnet to the container runtimes, and start the background tasks.

use std::sync::Arc;

use futures_util::FutureExt as _;
use overlay_api::host_networks::HostNetworks;
use overlay_api::leases::peers::ThisHost;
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
use super::source_check::SourceCheckStatus;
use super::stack::Stack;
use super::stack_setup::StackSetup;
use super::start::Startup;
use crate::backend::DualStack;
use crate::catalog::Catalog;
use crate::daemon::leftovers;
use crate::diagnosis::Reporter;
use crate::diagnosis::flows::{Flows, Sources};
use crate::diagnosis::probe::{self, Identity, ProbeContext, Prober};
use crate::host::CloudRoute;
use crate::host::cni;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::notifications::watch_kernel;
use crate::host::kernel::stale_neighbours;
use crate::host::saved_subnet::write_subnet_env;
use crate::host::underlay::endpoint::Endpoint;
use crate::leases::LeaseSaver;
use crate::leases::source::LeaseMaintainer;
use crate::services::{self, Registrar};

/// How many lease updates can queue while the device is programmed. A full queue blocks the watch.
const UPDATE_QUEUE_CAPACITY: usize = 4096;

/// This host once its devices and rules are set up. No peers are programmed yet.
pub(super) struct ConfiguredHost {
    endpoint: Endpoint,
    maintainer: Box<dyn LeaseMaintainer>,
    name: LeaseName,
    /// One stack for each address family.
    stacks: Vec<Stack>,
    /// The context for connectivity probes, one for each stack.
    probe_contexts: Vec<ProbeContext>,
    cloud_route: watch::Receiver<CloudRoute>,
    /// The contents of `subnet.env`.
    env: SubnetEnv,
    /// The source of the status that the status socket and `/metrics` report.
    pub(super) source: Arc<dyn Source>,
}

impl ConfiguredHost {
    /// Returns the task that publishes the DNS records of this host's containers, and watches those of its
    /// peers.
    fn sync_dns_records(
        &self,
        catalog: &Catalog,
        client: Client,
        prefix: &str,
    ) -> impl Future<Output = ()> + use<> {
        let peers = self.probe_contexts.iter().map(|context| context.targets.clone()).collect();
        catalog.sync_with_store(client, prefix.to_owned(), self.name.clone(), peers)
    }
}

impl Startup<'_> {
    /// Gives the devices their addresses, and starts the tasks that maintain the firewall rules.
    pub(super) async fn set_up(
        &self,
        host: LeasedHost,
        tasks: &mut JoinSet<()>,
    ) -> Result<ConfiguredHost, DaemonError> {
        let Self { config, netlink, network, previous_env, .. } = self;
        let LeasedHost { host_watch, endpoint, datapath, ipv6: opened_ipv6, maintainer, name, id } = host;
        let this_host = |name: &LeaseName, id, overlay| ThisHost {
            name: name.clone(),
            id,
            backend: network.backend.lease_type(),
            network: overlay,
            min_prefix_len: self.leases.shortest_prefix(overlay),
            networks: HostNetworks::default(),
        };
        let (cloud_route_tx, cloud_route) = watch::channel(CloudRoute::Ready);
        let setup = StackSetup {
            config,
            kernel: self.kernel,
            network,
            previous_env,
            cloud_route: &cloud_route_tx,
            is_current: self.leases.is_current(),
            unmasqueraded: &self
                .leases
                .unmasqueraded()
                .unwrap_or_else(|| watch::channel(network.unmasqueraded.clone()).1),
        };
        let (stack, probe_contexts) =
            setup.stack(this_host(&name, id, network.network), datapath, host_watch, tasks).await?;
        for other in
            Family::ALL.into_iter().filter(|other| network.networks().all(|subnet| subnet.family() != *other))
        {
            let vni = network.backend.vni();
            leftovers::remove(netlink, &self.kernel.nftables, other, previous_env, vni, network.nftables)
                .await?;
        }
        setup.warn_of_new_subnet(netlink, name.subnet, self.previous().subnet).await;
        let primary_mtu = stack.datapath.mtu();
        let mut ipv6_mtu = None;
        let mut source = stack.datapath.status_source();
        let mut stacks = vec![stack];
        let mut probe_contexts = vec![probe_contexts];
        let mut ipv6 = None;
        if let Some((opened_ipv6, ipv6_name)) = opened_ipv6.zip(name.ipv6_name()) {
            ipv6 = Some((opened_ipv6.settings.network, ipv6_name.subnet));
            let this_host = this_host(&ipv6_name, opened_ipv6.id, opened_ipv6.settings.network);
            let (stack, context) =
                setup.stack(this_host, opened_ipv6.datapath, opened_ipv6.host_watch, tasks).await?;
            probe_contexts.push(context);
            ipv6_mtu = Some(stack.datapath.mtu());
            source = Arc::new(DualStack { ipv4: source, ipv6: stack.datapath.status_source() });
            stacks.push(stack);
        }
        for context in &probe_contexts {
            self.filter.set_own_subnet(context.firewall.subnet).await;
            tasks.spawn(
                self.filter.clone().follow_leases(context.firewall.subnet, context.targets.clone()).boxed(),
            );
        }
        let checks = stacks.iter().filter_map(|stack| stack.source_check.clone()).collect();
        let source = Arc::new(SourceCheckStatus { source, checks });
        let source = setup.fast_path(&stacks, &probe_contexts, source, tasks)?;
        self.status_tx.send_replace(Some(Arc::clone(&source)));
        let mtu = self.leases.containers_mtu(primary_mtu, ipv6_mtu);
        let env =
            SubnetEnv { network: network.network, subnet: name.subnet, ipv6, mtu, ip_masq: config.ip_masq };
        Ok(ConfiguredHost { endpoint, maintainer, name, stacks, probe_contexts, cloud_route, env, source })
    }

    /// Installs the network isolation rules, before any container can start.
    pub(super) async fn start_isolation(&self, host: &ConfiguredHost, tasks: &mut JoinSet<()>) {
        self.isolation.set_datapath(Some(Arc::clone(&host.source))).await;
        self.isolation.configure(&self.network, &host.env.render()).await;
        for context in &host.probe_contexts {
            tasks.spawn(
                self.isolation
                    .clone()
                    .follow_hosts(context.firewall.subnet.family(), context.targets.clone())
                    .boxed(),
            );
        }
    }

    /// Starts the tasks that keep the DNS records and the service registry in the store up to date.
    pub(super) fn start_records(
        &self,
        host: &ConfiguredHost,
        catalog: &Catalog,
        client: Client,
        tasks: &mut JoinSet<()>,
    ) {
        let Some((keys, prefix)) = self.leases.keys() else { return };
        let networks = host.stacks.iter().map(|stack| stack.own_networks.subscribe()).collect();
        tasks.spawn(services::publish_networks(networks, catalog.balancer_facts()).boxed());
        tasks.spawn(host.sync_dns_records(catalog, client.clone(), &prefix).boxed());
        let (network, table, facts) = (self.network.clone(), catalog.subscribe().1, catalog.balancer_facts());
        tasks.spawn(Registrar { client, keys, prefix, network, table, facts }.run().boxed());
    }

    /// Writes `subnet.env` and the CNI list. Returns the name of the bridge that the container runtime will
    /// create.
    pub(super) fn publish_subnet(
        &self,
        host: &ConfiguredHost,
        tasks: &mut JoinSet<()>,
    ) -> Result<String, DaemonError> {
        let file = &self.config.subnet_file;
        let backend = &self.network.backend;
        let env = &host.env;
        let ipv6 = env.ipv6.map(|(_, subnet)| subnet);
        let cni_network = CniNetwork { subnet: env.subnet, ipv6, mtu: env.mtu, vni: backend.vni() };
        // Write the CNI list first, because the plugin reads it as soon as `subnet.env` exists.
        let bridge = cni::install(self.config, cni_network, tasks)?;
        write_subnet_env(self.config, &self.render(env))
            .map_err(|error| DaemonError::SubnetFile { path: file.clone(), error })?;
        info!(file = %file.display(), "Wrote subnet file to {}", file.display());
        Ok(bridge)
    }

    /// Starts the tasks that watch the leases and the kernel and answer `cli`. Returns the main loop, which
    /// programs the peers and sets `ready`.
    pub(super) fn serve(
        &self,
        host: ConfiguredHost,
        bridge: &str,
        tasks: &mut JoinSet<()>,
    ) -> Result<MainLoop, DaemonError> {
        let Self { config, leases, .. } = self;
        let identities = self.identities(&host, bridge);
        let ConfiguredHost { endpoint, maintainer, name, stacks, probe_contexts, cloud_route, env, source } =
            host;
        let (updates, updates_rx) = mpsc::channel(UPDATE_QUEUE_CAPACITY);
        tasks.spawn(leases.watch(updates, cloud_route.clone()).boxed());

        let mut probers: Vec<Arc<Prober>> = Vec::new();
        for (identity, context) in identities.iter().zip(probe_contexts) {
            let prober = Arc::new(Prober::new(
                identity.clone(),
                context,
                Arc::clone(&source),
                probers.first().map(Arc::as_ref),
            ));
            tasks.spawn(probe::respond(Arc::clone(&prober)).boxed());
            tasks.spawn(probe::watch(Arc::clone(&prober)).boxed());
            tasks.spawn(probe::send_keepalives(Arc::clone(&prober)).boxed());
            if config.monitors_paths {
                let name = if identity.subnet.base().is_ipv4() { "paths.json" } else { "paths-v6.json" };
                tasks.spawn(probe::monitor_paths(Arc::clone(&prober), config.persistent_file(name)).boxed());
                tasks.spawn(probe::watch_address_conflicts(Arc::clone(&prober)).boxed());
            }
            probers.push(prober);
        }
        tasks.spawn(probe::handshakes::watch_handshakes(probers.clone(), self.handshakes.clone()).boxed());

        let (device_changed, device_changes) = mpsc::channel(1);
        for stack in &stacks {
            let devices =
                [stack.datapath.device(), &stack.host_watch.endpoint().external.name].map(str::to_owned);
            tasks.spawn(watch_kernel(devices, device_changed.clone()).boxed());
            tasks.spawn(stale_neighbours::keep_deleting(stack.own_subnet()).boxed());
        }
        let (requests_tx, requests_rx) = watch::channel(0);
        let flows = self.start_flows(&identities, tasks);
        let (exchange, isolation) = (self.exchange.clone(), self.isolation.clone());
        tasks.spawn(probe::serve(exchange, probers.clone(), isolation, flows, requests_tx).boxed());
        let reporter = Reporter {
            exchange: self.exchange.clone(),
            me: identities[0].clone(),
            ipv6: identities.get(1).cloned(),
            mtu: env.mtu,
            netlink: Netlink::open()?.for_family(self.family()),
            external: endpoint.external,
            isolation: self.isolation.clone(),
            renew_margin: config.renew_margin,
            certificate: config.tls.cert.clone(),
            tls_files: config.tls.clone(),
            reconcile: device_changed,
            reconciled: self.ready.subscribe(),
            handshakes: self.handshakes.subscribe(),
            probers,
            datapath: source,
            metrics_port: config
                .healthz
                .filter(|address| !address.ip().is_loopback())
                .map(|address| address.port()),
        };
        let reporter = Arc::new(reporter);
        self.reporter_tx.send_replace(Some(Arc::clone(&reporter)));
        tasks.spawn(reporter.serve(requests_rx).boxed());

        let is_current = leases.is_current();
        let saver = if is_current {
            LeaseSaver::start(config, &name, self.render(&env), endpoint.public_ip, tasks)
        } else {
            None
        };
        Ok(MainLoop {
            maintainer,
            endpoints: leases.endpoints(),
            own_lease: name,
            stacks,
            updates: updates_rx,
            ready: self.ready.clone(),
            cloud_route,
            device_changes,
            saver,
            is_current,
            is_listed: false,
        })
    }

    /// Starts the task that serves `cli flows`.
    fn start_flows(&self, identities: &[Identity], tasks: &mut JoinSet<()>) -> Flows {
        let sources = Sources {
            vni: self.network.backend.vni(),
            networks: identities.iter().map(|identity| identity.network).collect(),
            own: identities.iter().map(|identity| identity.subnet).collect(),
            nftables: self.kernel.nftables.clone(),
            isolation: self.isolation.clone(),
            failed_lookups: self.records.as_ref().map(|(catalog, _)| catalog.failed_lookups()),
        };
        let (flows, task) = Flows::new(sources, self.exchange.clone());
        tasks.spawn(task.boxed());
        flows
    }

    /// Renders `subnet.env`, including the DNS server's address if DNS is enabled.
    fn render(&self, env: &SubnetEnv) -> String {
        let dns = format!("{}={}\n", overlay_api::dns::ENV_VARIABLE, dns::server_address(env.subnet));
        env.render() + if self.config.dns.is_some() { &dns } else { "" }
    }

    /// Returns this host's identity in probes and reports, for each address family.
    fn identities(&self, host: &ConfiguredHost, bridge: &str) -> Vec<Identity> {
        let backend = &self.network.backend;
        let identity = |(stack, context): (&Stack, &ProbeContext)| Identity {
            subnet: context.firewall.subnet,
            public_ip: stack.host_watch.endpoint().public_ip,
            hostname: hostname(),
            network: context.firewall.network,
            vni: backend.vni(),
            device: context.firewall.device,
            encapsulation: backend.encapsulation(context.firewall.network.family()),
            is_encrypted: backend.is_encrypted(),
            mtu: host.env.mtu.min(stack.datapath.mtu()),
            bridge: bridge.to_owned(),
        };
        host.stacks.iter().zip(&host.probe_contexts).map(identity).collect()
    }
}
