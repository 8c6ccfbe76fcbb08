//! Applies the [`Translations`] of one address family to the kernel: the bridges, the nftables table and
//! conntrack. The methods of [`Installer`] block.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{anyhow, ensure};
use overlay_api::wire::mesh::reach::Protocol;
use overlay_api::wire::problem::Code;
use overlay_types::{Family, Subnet, Vni};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tracing::debug;
use weft_common::watchdog::Progress;

use super::flows::Flow;
use super::plan::Plan;
use super::ports::PortCheck;
use super::translations::{HostState, Translations};
use super::{Kernel, table};
use crate::host::kernel::bridge_endpoints::{BridgeEndpoints, has_bridge_filter, load_bridge_filter};
use crate::host::kernel::challenge::{Connection, State};
use crate::host::kernel::conntrack;
use crate::host::kernel::nftables::managed::ManagedTable;
use crate::host::kernel::sysctl;
use crate::host::kernel::sysctl_record::SysctlRecorder;
use crate::netfilter::reconciler::{Outcome, OutcomeReporter};
use crate::netfilter::rules::services::ServiceAccess;
use crate::problem::{Problems, log_info, log_warn};

/// A handle through which asynchronous code uses an [`Installer`].
#[derive(Clone)]
pub(super) struct SharedInstaller(Arc<Mutex<Installer>>);

impl SharedInstaller {
    pub(super) fn new(kernel: &Kernel, family: Family, vni: Vni) -> Self {
        Self(Arc::new(Mutex::new(Installer {
            family,
            table: kernel.nftables.table(family, table::name(vni)),
            sysctls: kernel.sysctls.clone(),
            installed: None,
            swept: None,
            is_sweep_due: false,
            prepared: BTreeSet::new(),
            ports: PortCheck::new(),
            reporter: OutcomeReporter::new(Code::LoadBalancer),
            bridge_problems: Problems::new(Code::LoadBalancer),
            sweep_problems: Problems::new(Code::LoadBalancer),
        })))
    }

    /// Runs `work` on a thread that may block, after all earlier work, even that of a cancelled call.
    pub(super) async fn with<T: Default + Send + 'static>(
        &self,
        work: impl FnOnce(&mut Installer) -> T + Send + 'static,
    ) -> T {
        let _progress = Progress::expect("the load balancer");
        let mut installer = Arc::clone(&self.0).lock_owned().await;
        spawn_blocking(move || work(&mut installer)).await.unwrap_or_default()
    }
}

pub(super) struct Installer {
    family: Family,
    table: ManagedTable,
    sysctls: SysctlRecorder,
    /// The translations that were last written.
    installed: Option<Translations>,
    /// The translations with which the conntrack entries were last compared.
    swept: Option<Translations>,
    pub(super) is_sweep_due: bool,
    /// The local replicas whose bridges and ports have been set up.
    prepared: BTreeSet<IpAddr>,
    ports: PortCheck,
    reporter: OutcomeReporter,
    bridge_problems: Problems,
    sweep_problems: Problems,
}

impl Installer {
    /// Brings the bridges and the table up to date. Returns the destinations that dockerd has to let through.
    pub(super) fn apply(
        &mut self,
        plan: &Plan,
        host: HostState,
        links_changed: bool,
    ) -> Option<ServiceAccess> {
        let wanted = Translations::new(plan, self.family, host, &self.ports.run(plan, self.family))?;
        let local = wanted.local_replicas();
        if links_changed || !local.is_subset(&self.prepared) {
            let failure = prepare_bridges(wanted.own, &local).err();
            self.bridge_problems.set(failure.map(|error| {
                format!(
                    "containers cannot reach replicas on their own bridge through service addresses: {error}"
                )
            }));
        }
        self.prepared = local;
        let access = ServiceAccess {
            own: wanted.own,
            ranges: wanted.ranges.clone(),
            ports: wanted.ports.keys().copied().collect(),
        };
        let result = self.write(wanted).map_err(|error| {
            anyhow!(
                "the {} service addresses are not up to date, because nftables refuses the rules: {error}; \
                 they need Linux 5.10 with the modules nft_chain_nat, nft_ct, nft_fib, nft_masq, nft_nat, \
                 nft_numgen and nft_reject",
                self.family
            )
        });
        self.reporter.report(
            result,
            "the rules for service addresses were removed or changed: they are set again",
            "the rules for service addresses are set",
        );

        // Writing the table has loaded conntrack.
        if links_changed {
            configure_conntrack(&self.sysctls);
        }
        Some(access)
    }

    fn write(&mut self, wanted: Translations) -> io::Result<Outcome> {
        if self.installed.as_ref() == Some(&wanted) && self.table.is_intact() {
            return Ok(Outcome::Unchanged);
        }
        let outcome = self.table.set(Some(table::layout(&wanted)))?;
        self.installed = Some(wanted);
        self.is_sweep_due = true;
        Ok(outcome)
    }

    /// Deletes the stale conntrack entries. Returns the connections whose clients must be challenged, or
    /// `None` after a failure.
    pub(super) fn sweep(&mut self) -> Option<Vec<Connection>> {
        let Some(current) = &self.installed else { return Some(Vec::new()) };
        let result = delete_stale_flows(current, self.swept.as_ref());
        let failure = result.as_ref().err();
        self.is_sweep_due = failure.is_some();
        if failure.is_none() {
            self.swept = Some(current.clone());
        }
        self.sweep_problems.set(failure.map(|error| {
            format!(
                "flows stay with replicas that are gone, because the conntrack table cannot be read: \
                 {error}; run `modprobe nf_conntrack_netlink`"
            )
        }));
        result.ok()
    }

    /// Withdraws all services and their flows, before the table is removed.
    pub(super) fn withdraw(&mut self) {
        let Some(mut wanted) = self.installed.clone() else { return };
        wanted.addresses.clear();
        wanted.ports.clear();
        if self.write(wanted).is_ok() {
            self.sweep();
        }
    }
}

fn configure_conntrack(recorder: &SysctlRecorder) {
    match sysctl::track_translated_connections(recorder) {
        Ok(changed) => {
            for setting in changed {
                log_info(&format!("service addresses need {setting}, which is set now"));
            }
        }
        Err(error) => log_warn(&format!("connections to service addresses may end early, because {error}")),
    }
}

/// Returns the established connections that have lost their entry, or whose replica may have lost them.
fn delete_stale_flows(
    current: &Translations,
    previous: Option<&Translations>,
) -> io::Result<Vec<Connection>> {
    let affected = conntrack::select(|entry, progress| {
        let protocol = Protocol::ALL.into_iter().find(|protocol| *protocol as u8 == entry.protocol)?;
        let flow = Flow {
            protocol,
            client: entry.client.ip(),
            dialled: entry.destination()?,
            server: entry.server,
            is_answered: progress.is_answered,
        };
        let is_affected = flow.is_stale(current, previous) || flow.has_returned(current, previous);
        is_affected.then_some((entry, flow, progress))
    })?;

    let mut stale = Vec::new();
    let mut connections = Vec::new();
    for (entry, flow, progress) in affected {
        let is_stale = flow.is_stale(current, previous);
        if progress.is_established {
            let state = if is_stale { State::Lost } else { State::InDoubt };
            connections.push(Connection { client: entry.client, dialled: flow.dialled, state });
        }
        if is_stale {
            stale.push(entry);
        }
    }

    conntrack::delete(stale)?;
    Ok(connections)
}

/// Makes the replies of local replicas pass conntrack even if their client is on the same bridge, or is the
/// replica itself.
fn prepare_bridges(own: Subnet, replicas: &BTreeSet<IpAddr>) -> anyhow::Result<()> {
    if replicas.is_empty() {
        return Ok(());
    }
    if !has_bridge_filter() {
        load_bridge_filter(false).unwrap_or_else(|error| debug!("loading br_netfilter: {error}"));
    }
    let endpoints = BridgeEndpoints::read(&[own], &BridgeEndpoints::default())?;
    endpoints.enable_bridge_netfilter()?;
    replicas.iter().try_for_each(|replica| endpoints.enable_hairpin(*replica))?;
    ensure!(has_bridge_filter(), "run `modprobe br_netfilter`");
    Ok(())
}
