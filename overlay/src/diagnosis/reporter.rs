//! Writes this host's [node report](overlay_api::wire::mesh::node_report) when `cli health` asks for it.

#![expect(clippy::disallowed_methods, reason = "this I/O layer reads the clock")]

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use overlay_api::runtimes::Runtime;
use overlay_api::runtimes::slices::{self, DOCKER_BRIDGE, NAMED_BRIDGE, PODMAN_BRIDGE};
use overlay_api::wire::mesh::Fault;
use overlay_api::wire::mesh::node_report::{
    ContainerBridge, FastPathStatus, NodeReport, REPORT_TTL_S, Warning,
};
use overlay_api::wire::problem::{Code, Severity};
use overlay_datapath::status::Source;
use overlay_types::{Family, Mtu};
use store_client::{ClientError, TlsFiles, pem};
use tokio::sync::{mpsc, watch};
use tracing::{debug, warn};

use super::docker;
use super::duplicate_addresses;
use super::exchange::Exchange;
use super::probe::examine::conntrack_fault;
use super::probe::forwarding::device_faults;
use super::probe::handshakes::HandshakeStatus;
use super::probe::{Identity, Prober, encryption};
use crate::host::claim::belongs_to_other_network;
use crate::host::kernel::bridge::Bridge;
use crate::host::kernel::netlink::{Netlink, NetlinkError};
use crate::host::kernel::sysctl;
use crate::host::system::binary;
use crate::host::underlay::iface::External;
use crate::isolation::Isolation;
use crate::problem;

/// How long a report waits for the main loop to reconcile. After that it uses the result of the previous
/// reconciliation.
const RECONCILE_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a report is written without a request, so that the store always has one.
const REFRESH_INTERVAL: Duration = Duration::from_secs(REPORT_TTL_S / 2);
/// The delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The inputs of the report.
pub(crate) struct Reporter {
    pub(crate) exchange: Exchange,
    pub(crate) me: Identity,
    /// The IPv6 identity, in a dual-stack network.
    pub(crate) ipv6: Option<Identity>,
    /// The MTU for containers.
    pub(crate) mtu: Mtu,
    pub(crate) netlink: Netlink,
    pub(crate) external: External,
    pub(crate) isolation: Isolation,
    pub(crate) renew_margin: Duration,
    /// The file with the client certificate for the store.
    pub(crate) certificate: Option<PathBuf>,
    pub(crate) tls_files: TlsFiles,
    /// Asks the main loop to reconcile the kernel with the leases.
    pub(crate) reconcile: mpsc::Sender<()>,
    /// Changes after each reconciliation.
    pub(crate) reconciled: watch::Receiver<bool>,
    pub(crate) handshakes: watch::Receiver<HandshakeStatus>,
    pub(crate) probers: Vec<Arc<Prober>>,
    pub(crate) datapath: Arc<dyn Source>,
    pub(crate) metrics_port: Option<u16>,
}

impl Reporter {
    /// Writes a report now, whenever `requests` changes, and periodically, until the task is aborted.
    pub(crate) async fn serve(self: Arc<Self>, mut requests: watch::Receiver<u64>) {
        let mut reconciled = self.reconciled.clone();
        let mut was_refused = false;
        // A probe right after the start could spoil the first WireGuard handshake.
        let mut may_probe = !self.me.is_encrypted;
        loop {
            reconciled.mark_unchanged();
            let _ = self.reconcile.try_send(());
            let paths = |prober: Arc<Prober>| async move {
                if may_probe { prober.retest_paths(RECONCILE_TIMEOUT).await } else { prober.failing_paths() }
            };
            let (_, paths) = tokio::join!(
                tokio::time::timeout(RECONCILE_TIMEOUT, reconciled.changed()),
                join_all(self.probers.iter().cloned().map(paths))
            );
            may_probe = true;
            let report = NodeReport { failing_paths: paths.concat(), ..self.report().await };

            let value = serde_json::to_string(&report).unwrap_or_default();
            let next = match self.exchange.report(self.me.subnet, value).await {
                Ok(()) => {
                    was_refused = false;
                    REFRESH_INTERVAL
                }
                Err(error) => {
                    let is_unreachable =
                        error.is_unavailable() || matches!(error, ClientError::Unanswered { .. });
                    if is_unreachable || std::mem::replace(&mut was_refused, true) {
                        debug!("the report cannot be written: {error}");
                    } else {
                        warn!(
                            "the store refuses this host's reports, so `cli health` and `cli ping-mesh` \
                             cannot show its status: {error}{}",
                            self.exchange.fix()
                        );
                    }
                    RETRY_DELAY
                }
            };
            if let Ok(Err(_)) = tokio::time::timeout(next, requests.changed()).await {
                return;
            }
        }
    }

    /// Returns the state of this host's container bridge. If no bridge has this host's subnet, uses the
    /// bridge that the runtime should have configured.
    async fn container_bridge(&self) -> Result<Option<ContainerBridge>, NetlinkError> {
        let bridges = self.netlink.bridges().await?;
        let own = Bridge::for_subnet(&bridges, self.me.subnet);
        let name = own.map_or(&self.me.bridge, |bridge| &bridge.name);
        if own.is_none() && belongs_to_other_network(name, self.me.vni, &self.netlink.interfaces().await?) {
            return Ok(None);
        }
        let containers = self.netlink.container_bridge(name).await?;
        let name = Some(name.clone()).filter(|name| name != DOCKER_BRIDGE);
        Ok(containers.map(|containers| ContainerBridge { name, ..containers }))
    }

    /// Returns a problem message if a CNI runtime shares this host's subnet with another runtime.
    async fn cni_conflict(&self) -> Result<Option<String>, NetlinkError> {
        let bridges = self.netlink.bridges().await?;
        let in_use = bridges.iter().filter(|bridge| bridge.addresses.contains(&self.me.subnet.first_host()));
        // With `-cni-conf`, the conflict is known before the first container creates the bridge.
        let mut names = in_use.map(|bridge| &bridge.name).chain([&self.me.bridge]);
        let Some(name) = names.find(|name| Runtime::from_bridge(name) == Runtime::Cni) else {
            return Ok(None);
        };
        Ok(self.netlink.bridge_conflict(name, self.me.subnet).await?.map(|conflict| conflict.to_string()))
    }

    /// Returns a problem message if this host has an IPv6 subnet but its containers have no IPv6.
    async fn without_ipv6(
        &self,
        containers: Option<&ContainerBridge>,
    ) -> Result<Option<String>, NetlinkError> {
        let Some((subnet, containers)) = self.ipv6.as_ref().map(|me| me.subnet).zip(containers) else {
            return Ok(None);
        };
        let bridge = containers.name.as_deref().unwrap_or(DOCKER_BRIDGE);
        let found = self.netlink.for_family(Family::V6).container_bridge(bridge).await?;
        let has_ipv6 = found.is_none_or(|bridge| bridge.network_in(subnet).is_some());
        Ok((!has_ipv6).then(|| {
            let fix = Runtime::from_bridge(bridge).add_ipv6_advice(subnet);
            format!("containers have no IPv6, because {bridge} has no address in {subnet}: {fix}")
        }))
    }

    /// Returns the faults of the `weft` network's bridges. `primary` is the bridge that has, or should have,
    /// the subnet's first address.
    async fn faults_of_named_networks(
        &self,
        primary: Option<&ContainerBridge>,
    ) -> Result<Vec<(Code, String)>, NetlinkError> {
        let Some(primary) = primary else { return Ok(Vec::new()) };
        let named = [
            self.netlink.container_bridge(NAMED_BRIDGE).await?,
            self.netlink.container_bridge(PODMAN_BRIDGE).await?,
        ];
        Ok(slices::faults(self.me.subnet, self.mtu.get(), primary, &named))
    }

    fn fast_path(&self) -> FastPathStatus {
        let report = self.datapath.report();
        let (on, reason) = match report.fast_path {
            Some(fast_path) => (fast_path.on, fast_path.reason),
            None => (false, report.fast_path_declined.unwrap_or_default()),
        };
        FastPathStatus { on, reason }
    }

    pub(crate) async fn report(&self) -> NodeReport {
        let (errors, warnings): (Vec<_>, Vec<_>) =
            problem::all().into_iter().partition(|problem| problem.code.severity() == Severity::Error);
        let mut problems: Vec<(Code, String)> = Vec::new();
        let error_messages = |error: NetlinkError| vec![error.to_string()];
        let bridge = self.container_bridge().await.unwrap_or_else(|error| {
            problems.push((Code::BridgeAddress, error.to_string()));
            None
        });
        let without_ipv6 =
            self.without_ipv6(bridge.as_ref()).await.map_or_else(error_messages, Vec::from_iter);
        problems.extend(without_ipv6.into_iter().map(|text| (Code::NoIpv6, text)));
        problems.extend(self.cni_conflict().await.unwrap_or_default().map(|text| (Code::Cni, text)));
        let named_network_faults = self.faults_of_named_networks(bridge.as_ref()).await;
        problems.extend(
            named_network_faults.unwrap_or_else(|error| vec![(Code::BridgeAddress, error.to_string())]),
        );

        let mut faults: Vec<Fault> = errors.into_iter().map(problem::Problem::into_fault).collect();
        faults.extend(problems.into_iter().map(|(code, text)| Fault::new(code, text, "")));
        faults.extend(device_faults(&self.netlink, &self.me).await);
        let subnets = [&self.me].into_iter().chain(&self.ipv6).map(|identity| identity.subnet).collect();
        faults.extend(duplicate_addresses::fault(subnets).await);
        faults.extend(conntrack_fault());
        faults.extend(replaced_binary());
        if matches!(self.exchange, Exchange::Store(_)) {
            faults.extend(unusable_tls_file(&self.tls_files));
        }

        let warning = |active: problem::Problem| Warning {
            age_s: active.age().map(|age| age.as_secs()),
            code: Some(active.code),
            text: active.text,
        };
        let mut encryption = Vec::from_iter(encryption::state(&self.me).await);
        if let Some(ipv6) = &self.ipv6 {
            encryption.extend(encryption::state(ipv6).await);
        }
        let has_docker_bridge = bridge
            .as_ref()
            .is_some_and(|bridge| bridge.name.is_none() && bridge.network_in(self.me.subnet).is_some());
        let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        NodeReport {
            subnet: self.me.subnet,
            public_ip: self.me.public_ip,
            hostname: self.me.hostname.clone(),
            overlayd: env!("CARGO_PKG_VERSION").to_owned(),
            unit: own_unit(),
            time_s: i64::try_from(since_1970.as_secs()).unwrap_or(i64::MAX),
            interface: self.external.name.clone(),
            address: self.external.address,
            mtu: self.mtu.get(),
            ip_forward: sysctl::forwards(self.me.subnet.family()),
            docker0: bridge,
            is_docker_down: docker::is_down(has_docker_bridge),
            errors: faults.iter().map(Fault::describe).collect(),
            codes: faults.iter().map(|fault| fault.code).collect(),
            typed_errors: faults,
            warnings: warnings.into_iter().map(warning).collect(),
            encryption,
            handshakes: self.me.is_encrypted.then(|| self.handshakes.borrow().report()),
            failing_paths: self.probers.iter().flat_map(|prober| prober.failing_paths()).collect(),
            metrics_port: self.metrics_port,
            renew_margin_s: self.renew_margin.as_secs(),
            certificate: self.certificate.as_deref().and_then(pem::shown_certificate),
            isolation: self.isolation.summary(),
            fast_path: Some(self.fast_path()),
        }
    }
}

/// Returns a fault if a new client could not load the TLS files. The running client keeps their previous
/// contents, so a renewed key that overlayd cannot read would go unnoticed until the old certificate expires.
fn unusable_tls_file(files: &TlsFiles) -> Option<Fault> {
    let settings = store_client::Config { tls: files.clone(), ..store_client::Config::default() };
    let error = store_client::Client::new(settings).err()?;

    let what = format!("a TLS file cannot be loaded, so its previous contents are still in use: {error}");
    Some(Fault::new(Code::Certificate, what, "correct the file, or let overlayd's user read it"))
}

/// Returns the systemd service that has started this process, such as `flanneld`, unless it is `overlayd`.
pub(super) fn own_unit() -> Option<String> {
    // A process that somebody has started by hand may be in the control group of an unrelated service.
    if std::os::unix::process::parent_id() != 1 {
        return None;
    }
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let unit = groups.lines().find_map(|group| group.rsplit('/').next()?.strip_suffix(".service"))?;
    (unit != "overlayd").then(|| unit.to_owned())
}

/// Returns a fault if another file has taken the place of the running binary.
fn replaced_binary() -> Option<Fault> {
    if !binary::is_replaced() {
        return None;
    }

    let what = "overlayd has not been restarted since its binary was replaced";
    let fix = "finish the upgrade with `cli cluster upgrade`, or restart overlayd";
    Some(Fault::new(Code::UpgradeUnfinished, what, fix))
}
