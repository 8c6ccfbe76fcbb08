//! Manages the eBPF fast path. Its programs observe how the kernel forwards one packet of a flow, and for a
//! second forward the flow's other packets in the same way, bypassing the bridge, netfilter and routing. This
//! module loads the programs and keeps them attached to the right devices. `docs/concepts/fast-path.md`
//! describes the feature for users.
//!
//! | file | purpose |
//! |---|---|
//! | `conflicts` | detects device settings and firewall rules that must not be bypassed |
//! | `plan` | decides at which devices the programs belong |
//! | `reconciler` | attaches and detaches the programs as containers come and go |
//! | `unattached_ports` | counts the packets at ports without programs |
//! | `resets` | reports TCP resets to conntrack |
//! | `switch` | turns the fast path on and off, and reports its status |

mod bare_ports;
mod expected;
mod keeper;
mod places;
mod resets;
mod switch;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use overlay_api::wire::problem::Code;
use overlay_bpf::vxlan::End;
use overlay_datapath::kernel::shortcut::Programs;
use overlay_datapath::kernel::tunnel::PeerMap;
use overlay_datapath::status::Source;
use overlay_types::{Subnet, Vni};

use self::keeper::{Keeper, Seen};
use self::places::Places;
use self::switch::Switch;
use crate::host::kernel::conntrack;
use crate::host::kernel::netlink::Netlink;
use crate::host::kernel::notifications::WiringChanges;
use crate::host::kernel::traffic_control::{Side, Slot};
use crate::host::kernel::wiring::LinkInfo;
use crate::problem::log_lasting;

/// How far a backend lets the fast path forward packets.
#[derive(Debug, Clone)]
pub enum Reach {
    /// The fast path is not available, for the given reason.
    Nowhere(&'static str),
    /// Packets are redirected to the overlay device or uplink that the host's routes select.
    Device,
    /// The fast path also encapsulates packets and redirects them to the uplink, bypassing the VXLAN device.
    /// This works only over IPv4.
    Uplink { end: End, peers: PeerMap },
}

/// This host's part of the network, for one address family.
#[derive(Debug, Clone)]
pub(crate) struct Half {
    /// The whole overlay network.
    pub network: Subnet,
    /// This host's subnet.
    pub own: Subnet,
    /// The device through which packets leave for other hosts; `uplink` is the interface below it.
    pub device: String,
    pub uplink: String,
}

/// Sets up the fast path. Returns a status source that adds the fast path's status to `source`, and the
/// future that maintains the fast path as long as it is polled. With `allow_external`, packets from and to
/// addresses outside the overlay use it too.
pub(crate) fn start(
    netlink: Netlink,
    vni: Vni,
    halves: Vec<Half>,
    reach: Reach,
    has_outside: bool,
    source: Arc<dyn Source>,
) -> (Arc<dyn Source>, impl Future<Output = ()> + Send + 'static) {
    let switch = Arc::new(Switch::new(source, "overlayd is starting"));
    let source = Arc::clone(&switch) as Arc<dyn Source>;
    let keeping = async move {
        match prepare(reach).await {
            Ok((programs, tunnel, changes)) => {
                let (slot, places, placed) = (Slot::shortcut(vni), Places::default(), BTreeMap::new());
                let seen = Seen::default();
                let keeper = Keeper {
                    netlink,
                    slot,
                    halves,
                    tunnel,
                    has_outside,
                    programs,
                    switch,
                    seen,
                    places,
                    placed,
                    said: None,
                };
                tokio::join!(resets::pass_on(Arc::clone(&keeper.programs)), keeper.run(changes));
            }
            Err(why) => {
                log_lasting(
                    Code::SlowPath,
                    &format!(
                        "the fast path is unavailable, so all packets pass the host's bridge, firewall and routing: {why}"
                    ),
                );
                switch.turn_off(&why.to_string());
                remove(netlink, vni).await;
            }
        }
    };
    (source, keeping)
}

/// Loads the programs, and subscribes to the kernel's notifications about devices.
async fn prepare(reach: Reach) -> anyhow::Result<(Arc<Programs>, Option<End>, WiringChanges)> {
    let (tunnel, peers) = match reach {
        Reach::Nowhere(why) => bail!(why),
        Reach::Device => (None, None),
        Reach::Uplink { end, peers } => (Some(end), Some(peers)),
    };
    let loading = tokio::task::spawn_blocking(move || {
        conntrack::load();
        Programs::load(peers)
    });
    let programs = loading.await.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(|error| {
        anyhow!("cannot load the eBPF programs, which need Linux 5.10 or later, and root or CAP_BPF: {error}")
    })?;
    let changes = WiringChanges::open()
        .map_err(|error| anyhow!("cannot subscribe to device notifications: {error}"))?;
    Ok((Arc::new(programs), tunnel, changes))
}

/// Removes the tc filters that the previous overlayd process left. They have been idle since it exited.
pub(crate) async fn remove(netlink: Netlink, vni: Vni) {
    let (slot, devices) = (Slot::shortcut(vni), netlink.wiring().await.unwrap_or_default());
    for (device, side) in filters_in(&devices, slot) {
        let _ = netlink.remove_filter(device, side, slot).await;
    }
}

/// Returns the devices and directions that have a tc filter with the priority and handle of `slot`.
fn filters_in(devices: &[LinkInfo], slot: Slot) -> BTreeSet<(u32, Side)> {
    let of = |device: &LinkInfo| {
        let sides = device.filters.iter().filter(|(_, found)| *found == slot);
        sides.map(|(side, _)| (device.index, *side)).collect::<Vec<_>>()
    };
    devices.iter().flat_map(of).collect()
}
