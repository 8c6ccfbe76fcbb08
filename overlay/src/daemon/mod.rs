//! Starts the daemon's parts in flannel's order, then runs the main loop until a signal or a failure.
//!
//! 1. set the filter of a network that was encrypted when overlayd ran last; choose the external interface and address
//! 2. resume our own data path, if an earlier run used it
//! 3. wait for the network config in the store; if that is away after a reboot, write `subnet.env` as it was and set the packet
//!    filter rules, if the lease is still valid
//! 4. open the status socket and the device, lease a subnet, give the device its address
//! 5. set the packet filter rules, write `subnet.env`
//! 6. program the peers, then tell systemd that the service is ready
//!
//! When the host's address on the underlay changes, or a network appears where its subnet is and no containers are yet, all of this is done
//! again within the same process.
//!
//! At exit everything stays: device, routes, rules, `subnet.env` and lease. So a restart does not interrupt traffic.
//!
//! Departures from flannel v0.10: a lost lease is a failure (exit code 1, flannel's is 0); so is a `subnet.env` that
//! cannot be written (flannel logs a warning and leaves the container runtime without a subnet); readiness is announced
//! after the peers are programmed.

mod cni;
mod error;
mod last_report;
mod main_loop;
mod peer_log;
mod reporter;
mod saved_subnet;
mod second_stack;
mod setting_up;
mod stack;
mod surroundings;
mod tunnel_filter;
mod upkeep;

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom;
use sd_notify::NotifyState;
use store_client::{ClientError, v3::Client};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{info, warn};

pub use self::error::DaemonError;
use self::main_loop::MainLoop;
use self::reporter::Reporter;
use self::saved_subnet::Saver;
use self::second_stack::Ipv6Host;
use self::setting_up::SettingUp;
use self::stack::Stack;
use self::surroundings::HostWatch;
use self::tunnel_filter::TunnelFilter;
pub use self::tunnel_filter::set_saved_filter;
use self::upkeep::Upkeep;
use crate::backend::claim::VniClaim;
use crate::backend::vxlan::rust::HostOptions;
use crate::backend::vxlan::waiting::Waiting;
use crate::backend::{DeviceError, DualStack, HostSetup, Place, vxlan};
use crate::config::Config;
use crate::datapath::status::server::StatusServer;
use crate::endpoint::Endpoint;
use crate::file::{Directory, read, write_atomically, write_secret};
use crate::health::Health;
use crate::lease::peers::ThisHost;
use crate::lease::{Keeper, KeeperSettings};
use crate::leftovers;
use crate::net::netlink::Netlink;
use crate::net::notifications::watch_kernel;
use crate::net::sysctl;
use crate::netconf::NetworkConfig;
use crate::networks::HostNetworks;
use crate::node_report::{ENDED, STOPPED};
use crate::probe::{self, Identity, ProbeContext, Prober};
use crate::recent_warnings;
use crate::registry::{self, FoundNetwork, Keys, Registry, RegistryError};
use crate::repeated_warning::{RepeatedWarning, log_only};
use crate::service_manager::tell;
use crate::twin::{self, Claim, TwinError};
use crate::types::{Family, HostId};
use crate::wire::cni::CniNetwork;
use crate::wire::env::{Previous, SubnetEnv};
use crate::wire::lease::{LeaseName, LeaseValue};

const CONFIG_RETRY: Duration = Duration::from_secs(1);
/// How long the store may take to answer after a reboot, before containers start without it.
const STORE_PATIENCE: Duration = Duration::from_secs(2);
/// How long it may take to answer without routes that lead to it through the overlay. An attempt to connect may have begun with them.
const WITHOUT_ROUTES: Duration = Duration::from_secs(15);
/// Changes of leases that wait while the device is programmed. With more the watch waits as well.
const UPDATES: usize = 4096;

/// Runs until SIGTERM or SIGINT, which is success, or until something fails.
///
/// # Errors
/// Whatever makes it impossible to go on. The text names the flag, key or device and what to do.
pub async fn run(config: Config) -> Result<(), DaemonError> {
    let waiting = Waiting::inherited();
    let mut stop = Stop::new().map_err(DaemonError::Signal)?;
    let outcome = tokio::select! {
        outcome = start_anew_when_moved(&config, &waiting) => outcome,
        name = stop.wait() => {
            info!(signal = name, "shutdownHandler sent cancel signal...");
            Ok(())
        }
    };
    // The data path has ended: packets wait from now on.
    waiting.iter().for_each(Waiting::hand_over);
    let _ = tell(&[NotifyState::Stopping], &[]);
    let why = outcome.as_ref().map_or_else(|error| format!("{ENDED}{error}"), |()| STOPPED.to_owned());
    last_report::leave(&config, why).await;
    if outcome.is_ok() {
        info!("Exiting cleanly...");
    }
    outcome
}

/// Waits for SIGTERM or SIGINT.
struct Stop {
    term: Signal,
    int: Signal,
}

impl Stop {
    fn new() -> std::io::Result<Self> {
        Ok(Self { term: signal(SignalKind::terminate())?, int: signal(SignalKind::interrupt())? })
    }

    async fn wait(&mut self) -> &'static str {
        tokio::select! {
            _ = self.term.recv() => "SIGTERM",
            _ = self.int.recv() => "SIGINT",
        }
    }
}

async fn start_anew_when_moved(config: &Config, waiting: &[Waiting; 2]) -> Result<(), DaemonError> {
    let mut has_moved = false;
    // The device goes with its interface. With the same VTEP address the next one belongs to the same lease.
    let mut mac = rand::random();
    loop {
        // Dropped, and with it every task, when a signal cancels this.
        let mut tasks = JoinSet::new();
        recent_warnings::withdraw_lasting();
        let outcome = Box::pin(start(config, waiting, has_moved, &mut mac, &mut tasks)).await;
        // Waits until their sockets are closed, because the next start needs the ports.
        tasks.shutdown().await;
        match outcome {
            Err(moved @ DaemonError::Moved(_)) => {
                info!("{moved}: starting again, to tell the other hosts");
                has_moved = true;
            }
            Err(moved @ DaemonError::StoreMoved { .. }) => {
                warn!("{moved}: starting again, to look for it there");
            }
            Err(overlap @ DaemonError::Overlap { .. }) => {
                warn!("{overlap}, and no containers are there: taking another subnet");
                saved_subnet::forget(config);
                has_moved = true;
            }
            outcome => return outcome,
        }
    }
}

#[allow(clippy::too_many_lines, reason = "the order of the steps is what there is to read")]
async fn start(
    config: &Config,
    waiting: &[Waiting; 2],
    has_moved: bool,
    mac: &mut [u8; 6],
    tasks: &mut JoinSet<()>,
) -> Result<(), DaemonError> {
    let netlink = Netlink::open()?;
    let filter = TunnelFilter::resume(config).await?;
    tasks.spawn(filter.clone().keep(config.iptables_resync, config.endpoints.clone()));
    // The config says for certain which families the network has.
    let likely = saved_subnet::last_family(config);
    let other = if likely == Family::V4 { Family::V6 } else { Family::V4 };
    let (mut surroundings, mut endpoint) = match HostWatch::new(&netlink, config, likely).await {
        Ok(found) => found,
        Err(error) => HostWatch::new(&netlink, config, other).await.map_err(|_| error)?,
    };
    let [first, second] = waiting;
    let local = |waiting: &Waiting, handover| HostOptions {
        options: config.datapath.clone(),
        handover: config.beside(handover),
        waiting: waiting.clone(),
    };
    let (local, ipv6_local) = (local(first, "handover.json"), local(second, "handover-ipv6.json"));
    let resumed = vxlan::resume(&netlink, &endpoint.external, &local).await;
    let ipv6_resumed = vxlan::resume(&netlink, &endpoint.external, &ipv6_local).await;
    for waiting in waiting {
        tasks.spawn(waiting.clone().close_when_too_old());
    }
    let client = client(config)?;
    let saved = saved_subnet::of_before_the_reboot(config, endpoint.public_ip);
    let left = saved.as_ref().map_or_else(|| left_in(&config.subnet_file), |saved| saved.subnet_env.clone());
    if let Some(network) = Previous::parse(&left).network {
        surroundings.withdraw(network).await;
    }
    if Previous::of(Family::V6, &left).subnet.is_some() {
        // Containers may start, and turn on forwarding, before the store answers.
        netlink.keep_router_advertisements(None).await;
    }
    let (ready, is_ready) = watch::channel(false);
    let (carries, carrying) = watch::channel(None);
    if let Some(address) = config.healthz {
        let health = Health::bind(address).await.map_err(|error| DaemonError::Health { address, error })?;
        tasks.spawn(health.serve(is_ready.clone(), carrying, netlink.clone()));
    }

    info!("reading {}/config from {}", config.prefix, config.endpoints.join(","));
    let mut waiting = pin!(wait_for_config(&client, config));
    let found = if let Ok(found) = timeout(STORE_PATIENCE, &mut waiting).await {
        found
    } else {
        // They end when the store has answered.
        let mut meanwhile = JoinSet::new();
        if let Some(saved) = &saved {
            saved_subnet::restore(config, saved, &surroundings, &netlink).await;
            saved_subnet::keep_rules(config, saved, &surroundings, &netlink, &mut meanwhile).await;
        }
        cni::restore(config);
        let routes = surroundings.uncover(&config.endpoints).await;
        let patience = if routes.is_empty() { Duration::ZERO } else { WITHOUT_ROUTES };
        if let Ok(found) = timeout(patience, &mut waiting).await {
            found
        } else {
            surroundings.cover(routes).await;
            waiting.await
        }
    };
    let (registry, network) = found?;
    info!(network = %network.network, "using network config");
    let backend = Arc::clone(&network.backend);
    let family = network.network.family();
    let families = [Some(family), network.ipv6.map(|_| Family::V6)];
    if let Some(why) = families.into_iter().flatten().find_map(|family| backend.lacks(family)) {
        return Err(DeviceError::Family(why).into());
    }
    if Family::of(endpoint.public_ip) != family {
        (surroundings, endpoint) = HostWatch::new(&netlink, config, family).await?;
    }
    let Endpoint { external, public_ip } = endpoint;
    let host = surroundings.survey(network.network, &*backend, &registry).await?.clone();
    let mut ipv6_host = if let Some(ipv6) = network.ipv6 {
        let left_there = (ipv6_local, ipv6_resumed);
        Some(Ipv6Host::find(&netlink, config, ipv6, &left, &registry, &*backend, left_there).await?)
    } else {
        vxlan::end(ipv6_resumed, &ipv6_local);
        None
    };
    if backend.takes_all() {
        let ipv6 = ipv6_host.as_ref().map(Ipv6Host::networks);
        let hidden = [Some(&host), ipv6].into_iter().flatten().find_map(HostNetworks::lone_member);
        if let Some(address) = hidden {
            // The leases of one do not say what they are.
            let name = Some(backend.lease_type()).filter(|name| !name.is_empty()).unwrap_or("udp");
            return Err(DaemonError::StoreHidden { address, backend: name });
        }
    }
    // All before anything is changed. The last two fail if another network of this host has the same files or VNI.
    Directory::make_for(&config.subnet_file)
        .map_err(|error| DaemonError::SubnetFile { path: config.subnet_file.clone(), error })?;
    let status = config.status_socket.as_deref().map(StatusServer::bind).transpose()?;
    let _vni = VniClaim::take(backend.vni(), registry.prefix()).await?;
    filter.configure(&network).await;
    let previous = Previous::of(family, &left);
    let mut host_setup = HostSetup {
        place: Place {
            netlink: netlink.of(family),
            external: external.clone(),
            network: network.network,
            former: previous.network.filter(|former| *former != network.network),
            key_file: config.kept("wgkey"),
        },
        local,
        random: *mac,
        resumed,
        has_moved,
    };
    if let Some(host) = &mut ipv6_host {
        host.setup.has_moved = has_moved;
    }
    let id = backend.known_id(&host_setup.place).await?;
    let is_there = match previous.subnet {
        Some(subnet) => netlink.has_address(subnet.base()).await?,
        None => false,
    };
    let claim =
        Claim { public_ip, id, previous: previous.subnet, is_there, has_moved, network: network.network };
    let settled = twin::settle(&registry, &netlink, claim, &config.kept("refused.json")).await;
    if let Err(TwinError::SamePublicIp { .. } | TwinError::Neighbour { .. }) = &settled {
        // This host has no lease, and what it knows of one may be another host's.
        saved_subnet::forget(config);
    }
    let is_copy = settled?;
    // Afterwards, because another host that has the address is the better explanation.
    surroundings.check().await?;
    if is_copy {
        backend.take_new_id(&mut host_setup).await?;
        if let Some(host) = &mut ipv6_host {
            backend.take_new_id(&mut host.setup).await?;
        }
    }
    let (datapath, second) = match ipv6_host {
        Some(host) => host.open(&*backend, host_setup).await.map(|(first, second)| (first, Some(second)))?,
        None => (backend.open(host_setup).await?, None),
    };
    carries.send_replace(Some(datapath.source()));

    let value = LeaseValue {
        public_ip,
        backend_type: backend.lease_type().to_owned(),
        backend_data: datapath.lease_data(),
        ipv6: second.as_ref().map(|second| second.half.clone()),
    };
    let id = value.host_id().unwrap_or(HostId::Address);
    if let HostId::Vtep(own) = id {
        *mac = own.octets();
    }
    let settings = KeeperSettings {
        value,
        id,
        network: network.network,
        range: network.range,
        host,
        previous: previous.subnet,
        ipv6: second.as_ref().map(|second| second.settings.clone()),
        has_moved,
        renew_margin: config.renew_margin,
        seed: rand::random(),
    };
    let mut upkeep = Upkeep::new(Keeper::new(settings), registry.clone());
    let name = upkeep.acquire().await?;
    let own = name.subnet;
    let us = |name: &LeaseName, id, network| ThisHost {
        name: name.clone(),
        id,
        backend: backend.lease_type(),
        network,
        networks: HostNetworks::default(),
    };
    let setting_up = SettingUp { config, network: &network, left: &left };
    let us_first = us(&name, id, network.network);
    let (stack, probed) = setting_up.stack(us_first, datapath, surroundings, tasks).await?;
    for other in Family::ALL.into_iter().filter(|other| !families.contains(&Some(*other))) {
        leftovers::remove(&netlink, other, &left, backend.vni(), network.nftables).await?;
    }
    setting_up.tell_of_new_subnet(&netlink, own, previous.subnet).await;
    let mut mtu = stack.datapath.mtu();
    let mut source = stack.datapath.source();
    let (mut stacks, mut probed) = (vec![stack], vec![probed]);
    let mut ipv6 = None;
    if let Some((second, half)) = second.zip(name.of_ipv6()) {
        let (network, subnet) = (second.settings.network, half.subnet);
        ipv6 = Some((network, subnet));
        let us = us(&half, second.id, network);
        let (stack, context) = setting_up.stack(us, second.datapath, second.surroundings, tasks).await?;
        probed.push(context);
        // Containers have one MTU for both.
        mtu = mtu.min(stack.datapath.mtu());
        source = Arc::new(DualStack { ipv4: source, ipv6: stack.datapath.source() });
        stacks.push(stack);
    }
    for context in &probed {
        tasks.spawn(filter.clone().follow(context.wanted.subnet, context.targets.clone()));
    }
    let source = setting_up.shortcut(&stacks, source, tasks)?;
    carries.send_replace(Some(Arc::clone(&source)));

    let env = SubnetEnv { network: network.network, subnet: own, ipv6, mtu, ip_masq: config.ip_masq };
    write_atomically(&config.subnet_file, &env.render())
        .map_err(|error| DaemonError::SubnetFile { path: config.subnet_file.clone(), error })?;
    info!(file = %config.subnet_file.display(), "Wrote subnet file to {}", config.subnet_file.display());
    let ipv6 = ipv6.map(|(_, subnet)| subnet);
    let offered = CniNetwork { subnet: own, ipv6, mtu, vni: backend.vni() };
    let bridge = cni::offer(config, offered, backend.is_encrypted(), tasks)?;

    // Dropped with everything else, and its socket with it.
    let _status = status.map(|status| status.serve(Arc::clone(&source)));

    let (updates, received) = mpsc::channel(UPDATES);
    tasks.spawn(registry.clone().watch(updates));
    let identity = |stack: &Stack, context: &ProbeContext| Identity {
        subnet: context.wanted.subnet,
        public_ip: stack.surroundings.endpoint().public_ip,
        hostname: sysctl::hostname(),
        network: context.wanted.network,
        vni: backend.vni(),
        device: context.wanted.device,
        wrapping: backend.wrapping(context.wanted.network.family()),
        is_encrypted: backend.is_encrypted(),
        mtu,
        bridge: bridge.clone(),
    };
    let me = identity(&stacks[0], &probed[0]);
    let ipv6 = stacks.iter().zip(&probed).nth(1).map(|(stack, context)| identity(stack, context));
    let mut probers = Vec::new();
    for (stack, context) in stacks.iter().zip(probed) {
        let me = identity(stack, &context);
        tasks.spawn(probe::respond(me.clone(), context.heard.clone()));
        let prober = Arc::new(Prober::new(me, context, Arc::clone(&source)));
        tasks.spawn(probe::watch(Arc::clone(&prober)));
        probers.push(prober);
    }
    let (keys, prefix) = (registry.keys().clone(), registry.prefix().to_owned());
    let (asked, is_asked) = watch::channel(0);
    tasks.spawn(probe::serve(keys.clone(), prefix.clone(), probers, asked));

    let (device_changed, device_changes) = mpsc::channel(1);
    for stack in &stacks {
        let devices =
            [stack.datapath.device(), &stack.surroundings.endpoint().external.name].map(str::to_owned);
        tasks.spawn(watch_kernel(devices, device_changed.clone()));
    }
    let reporter = Reporter {
        keys,
        prefix,
        me,
        ipv6,
        netlink: Netlink::open()?.of(family),
        external,
        renew_margin: config.renew_margin,
        certificate: config.tls.cert.clone(),
        compare: device_changed,
        compared: is_ready,
    };
    tasks.spawn(reporter.serve(is_asked));

    let saver = Saver::new(config, env.render(), public_ip);
    let node = MainLoop {
        upkeep,
        own: name,
        stacks,
        updates: received,
        ready,
        device_changes,
        saver,
        is_listed: false,
    };
    Err(node.run().await)
}

fn client(config: &Config) -> Result<Client, DaemonError> {
    let mut endpoints = config.endpoints.clone();
    // As in flannel: shuffled once, so that the hosts are spread over the members.
    endpoints.shuffle(&mut rand::rng());
    let (username, password) = config.login.clone().map(|l| (l.username, l.password)).unzip();
    let tls = config.tls.clone();
    let settings = store_client::Config { endpoints, tls, username, password, ..Default::default() };
    Client::new(settings).map_err(|error| {
        let flag = match &error {
            ClientError::Config { field: "tls.ca", .. } => "-etcd-cafile",
            ClientError::Config { field: "tls.cert", .. } => "-etcd-certfile",
            ClientError::Config { field: "tls.key", .. } => "-etcd-keyfile",
            ClientError::Config { field: "username" | "password", .. } => "-etcd-username",
            _ => "-etcd-endpoints",
        };
        DaemonError::Store { flag, error }
    })
}

/// What an earlier run left in `subnet.env`; nothing if there is none.
fn left_in(file: &Path) -> String {
    match read(file, false) {
        Ok(text) => {
            if Family::ALL.iter().all(|family| Previous::of(*family, &text).subnet.is_none()) {
                warn!(file = %file.display(), "{} names no subnet, so this host may get another one", file.display());
            }
            text
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(error) => {
            warn!(file = %file.display(), "{} cannot be read, so this host may get another subnet: {error}", file.display());
            String::new()
        }
    }
}

/// Tries once a second, as flannel does, but logs only new reasons, and an old one from time to time.
async fn wait_for_config(
    client: &Client,
    settings: &Config,
) -> Result<(Registry, NetworkConfig), DaemonError> {
    let mut waiting = RepeatedWarning::default();
    loop {
        match network_config(client, settings).await {
            Ok(found) => return Ok(found),
            Err(error) if error.is_fatal() => return Err(error.into()),
            Err(error) => waiting.warn(&format!("Couldn't fetch network config: {error}; trying again")),
        }
        tokio::time::sleep(CONFIG_RETRY).await;
    }
}

/// Finds the network and reads its config. If that is there but was spoilt since the last start, the one of then goes on to
/// count: otherwise the lease would run out, and the containers of this host would lose the others.
async fn network_config(
    client: &Client,
    settings: &Config,
) -> Result<(Registry, NetworkConfig), RegistryError> {
    let last_good = settings.kept("config.json");
    // Each time anew: whoever writes the config chooses the keyspace.
    let found = registry::find(client, &settings.prefix, settings.etcd_api).await?;
    let registry = Registry::new(found.keys.clone(), &found.prefix);
    let config = match registry.network_config().await {
        Ok((config, text)) => {
            if let Err(error) = write_secret(&last_good, &text) {
                warn!(file = %last_good.display(), "the network config cannot be saved for the next start: {error}");
            }
            config
        }
        Err(error @ RegistryError::Config { .. }) => {
            let Some(config) = read_config(&last_good) else { return Err(error) };
            log_only(&format!(
                "the network config is invalid, and the last valid one stays in use, with the Network {}: correct {error}",
                config.network
            ));
            config
        }
        Err(error) => return Err(error),
    };
    tell_keyspace(&found);
    Ok((registry, config))
}

fn tell_keyspace(found: &FoundNetwork) {
    let (api, other) = if matches!(found.keys, Keys::V2(_)) { (2, 3) } else { (3, 2) };
    if found.is_in_both {
        info!(
            "the store has a network config in each of etcd's APIs: this host uses v{api}, and does not see the hosts that \
             use v{other}. To change that, start overlayd with -etcd-api={other}"
        );
    } else {
        info!("using etcd's v{api} API, which has the network config");
    }
}

fn read_config(file: &Path) -> Option<NetworkConfig> {
    NetworkConfig::parse(&read(file, true).ok()?).ok()
}
