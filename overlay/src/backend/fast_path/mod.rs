//! Manages the eBPF fast path. Its programs observe how the kernel forwards one packet of a flow, and for a
//! second forward the flow's other packets in the same way, bypassing the bridge, netfilter and routing. This
//! module loads the programs and keeps them attached to the right devices. `docs/concepts/fast-path.md`
//! describes the feature for users.
//!
//! | file | purpose |
//! |---|---|
//! | `captures` | follows the packet captures of other programs |
//! | `conflicts` | detects device settings and firewall rules that must not be bypassed |
//! | `firewall` | finds the firewall rules that need every packet |
//! | `permission` | decides from those rules which traffic may use the fast path |
//! | `plan` | decides at which devices the programs belong |
//! | `reconciler` | attaches and detaches the programs as containers come and go |
//! | `idle` | lets the reconciler sleep while no packet flows |
//! | `unattached_ports` | counts the packets at ports without programs |
//! | `timeouts` | keeps conntrack's entries of live connections, and releases those of dead ones |
//! | `flow_cache` | measures how full the flow cache is |
//! | `switch` | turns the fast path on and off, and reports its status |

mod captures;
mod conflicts;
mod firewall;
mod flow_cache;
mod idle;
mod permission;
mod plan;
mod reconciler;
mod switch;
mod timeouts;
mod unattached_ports;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join};
use overlay_api::wire::problem::Code;
use overlay_bpf::vxlan::Vtep;
use overlay_datapath::kernel::fast_path::Programs;
use overlay_datapath::kernel::tunnel::PeerMap;
use overlay_datapath::status::Source;
use overlay_types::{Subnet, Vni};
use tokio::time::Instant;
use tracing::info;

use self::idle::Activity;
use self::permission::Permission;
use self::plan::AttachPlan;
use self::reconciler::{PolledState, Reconciler};
use self::switch::Switch;
use self::timeouts::{Leases, ResetHandler, release_departed};
pub(crate) use self::timeouts::{TimeoutPolicy, restore_conntrack};
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::notifications::TopologyChanges;
use crate::host::kernel::topology::LinkInfo;
use crate::host::kernel::traffic_control::{Slot, TcHook};
use crate::problem::log_persistent;

const STARTING: &str = "overlayd is starting";

/// How far a backend lets the fast path forward packets.
#[derive(Debug, Clone)]
pub enum FastPathSupport {
    /// The fast path is not available, for the given reason.
    Unsupported(&'static str),
    /// Packets are redirected to the overlay device or uplink that the host's routes select.
    Device,
    /// The fast path also encapsulates packets and redirects them to the uplink, bypassing the VXLAN device.
    /// This works only over IPv4.
    Uplink { vtep: Vtep, peers: PeerMap },
}

/// This host's part of the network, for one address family.
#[derive(Debug, Clone)]
pub(crate) struct FamilyConfig {
    /// The whole overlay network.
    pub network: Subnet,
    /// This host's subnet.
    pub subnet: Subnet,
    /// The device through which packets leave for other hosts; `uplink` is the interface below it.
    pub device: String,
    pub uplink: String,
}

/// What the operator wants of the fast path.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Options {
    /// Whether the operator has asked for the fast path, so that its status says "off" instead of "declined",
    /// and a failure to load it is a problem.
    pub is_requested: bool,
    pub max_flows: u32,
}

/// This host's part of the overlay network.
pub(crate) struct Host {
    pub netlink: Netlink,
    pub vni: Vni,
    pub families: Vec<FamilyConfig>,
    pub support: FastPathSupport,
    pub timeouts: TimeoutPolicy,
}

/// Sets up the fast path, or keeps the kernel's path for the reason in `choice`. Returns a status source that
/// adds the fast path's status to `source`, and the future that maintains the fast path as long as it is
/// polled.
pub(crate) fn start(
    host: Host,
    leases: Leases,
    choice: Result<Options, &str>,
    source: Arc<dyn Source>,
) -> (Arc<dyn Source>, BoxFuture<'static, ()>) {
    let switch = Arc::new(Switch::new(source, choice.map_or(0, |options| options.max_flows)));
    let families = host.families.clone();
    let task = match choice {
        Ok(options) => {
            if options.is_requested {
                switch.turn_off(STARTING);
            } else {
                switch.decline(STARTING);
            }
            run(host, options, Arc::clone(&switch)).boxed()
        }
        Err(reason) => {
            info!("the fast path is off: {reason}");
            switch.decline(reason);
            stay_off(host).boxed()
        }
    };
    (switch, join(task, release_departed(families, leases)).map(drop).boxed())
}

async fn run(host: Host, options: Options, switch: Arc<Switch>) {
    let Prepared { programs, resets, tunnel, changes } = match prepare(&host, options).await {
        Ok(prepared) => prepared,
        Err(why) => {
            if options.is_requested {
                log_persistent(
                    Code::SlowPath,
                    &format!(
                        "the fast path is unavailable, so all packets pass the host's bridge, firewall and \
                         routing: {why}"
                    ),
                );
            } else {
                info!("the fast path is off: {why}");
            }
            switch.turn_off(&why.to_string());
            return stay_off(host).await;
        }
    };

    let reconciler = Reconciler {
        timeouts: host.timeouts,
        netlink: host.netlink,
        slot: Slot::fast_path(host.vni),
        families: host.families,
        tunnel,
        is_requested: options.is_requested,
        permission: Permission::default(),
        programs: Arc::clone(&programs),
        switch,
        polled: PolledState::default(),
        activity: Activity::new(Instant::now()),
        plan: AttachPlan::default(),
        attached: BTreeMap::new(),
        last_logged: None,
    };
    tokio::join!(resets.run(programs), reconciler.run(changes));
}

struct Prepared {
    programs: Arc<Programs>,
    resets: ResetHandler,
    tunnel: Option<Vtep>,
    changes: TopologyChanges,
}

/// Loads the programs, and subscribes to the kernel's notifications about devices.
async fn prepare(host: &Host, options: Options) -> anyhow::Result<Prepared> {
    let (tunnel, peers) = match host.support.clone() {
        FastPathSupport::Unsupported(why) => bail!(why),
        FastPathSupport::Device => (None, None),
        FastPathSupport::Uplink { vtep, peers } => (Some(vtep), Some(peers)),
    };
    let families = host.families.clone();
    let loading = tokio::task::spawn_blocking(move || {
        Ok((Programs::load(peers, options.max_flows)?, ResetHandler::open(families)?))
    });
    let (programs, resets) =
        loading.await.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(|error| {
            anyhow!(
                "cannot load the eBPF programs, which need Linux 5.10 or later, and root or CAP_BPF: {error}"
            )
        })?;
    let changes = TopologyChanges::open()
        .map_err(|error| anyhow!("cannot subscribe to device notifications: {error}"))?;
    Ok(Prepared { programs: Arc::new(programs), resets, tunnel, changes })
}

/// Cleans up after the fast path of an earlier overlayd process: removes its idle tc filters, and keeps
/// the timeout policy up to date if it has raised conntrack's timeouts.
async fn stay_off(host: Host) {
    let Host { netlink, vni, timeouts, .. } = host;
    let slot = Slot::fast_path(vni);
    let devices = netlink.topology().await.unwrap_or_default();
    for (device, hook) in filters_in(&devices, slot) {
        let _ = netlink.remove_filter(device, hook, slot).await;
    }

    timeouts.maintain().await;
}

/// Returns the devices and directions that have a tc filter with the priority and handle of `slot`.
fn filters_in(devices: &[LinkInfo], slot: Slot) -> BTreeSet<(u32, TcHook)> {
    let device_filters = |device: &LinkInfo| {
        let in_slot = device.filters.iter().filter(|(_, found)| *found == slot);
        in_slot.map(|(hook, _)| (device.index, *hook)).collect::<Vec<_>>()
    };
    devices.iter().flat_map(device_filters).collect()
}
