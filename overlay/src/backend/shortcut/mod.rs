//! The shortcut through the host: BPF programs observe what the host does with a flow's packet, and for a second do the same
//! to its next packets. `docs/concepts/shortcut.md` describes it for users.
//!
//! | file | holds |
//! |---|---|
//! | `expected` | says what must not be skipped |
//! | `places` | decides at which devices the programs belong |
//! | `keeper` | puts them there while containers come and go |
//! | `bare_ports` | counts the packets at ports without programs |
//! | `resets` | passes on the resets that they have seen |
//! | `switch` | turns them on and off, and reports |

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

/// How far a data path lets the shortcut forward packets.
#[derive(Debug, Clone)]
pub enum Reach {
    /// No shortcut is possible, for this reason.
    Nowhere(&'static str),
    /// To the device or uplink that the host's routes choose.
    Device,
    /// Past the VXLAN device too, straight to the uplink. Only over IPv4.
    Uplink { end: End, peers: PeerMap },
}

/// This host's part of the network, for one address family.
#[derive(Debug, Clone)]
pub(crate) struct Half {
    pub network: Subnet,
    pub own: Subnet,
    /// The device through which packets leave for other hosts; `uplink` is the interface below it.
    pub device: String,
    pub uplink: String,
}

/// Returns the data path's status extended by the shortcut's, and the future that maintains the shortcut while it is polled.
/// With `has_outside`, packets from and to addresses outside the overlay take it too.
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
                        "there is no shortcut, so all packets pass the host's bridge, packet filter and routing: {why}"
                    ),
                );
                switch.turn_off(&why.to_string());
                remove(netlink, vni).await;
            }
        }
    };
    (source, keeping)
}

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
        anyhow!("the kernel does not take its programs, which need Linux 5.10 or later, and root or CAP_BPF: {error}")
    })?;
    let changes =
        WiringChanges::open().map_err(|error| anyhow!("the kernel does not report new ports: {error}"))?;
    Ok((Arc::new(programs), tunnel, changes))
}

/// Removes the filters of the previous run. They have been idle since it ended.
pub(crate) async fn remove(netlink: Netlink, vni: Vni) {
    let (slot, devices) = (Slot::shortcut(vni), netlink.wiring().await.unwrap_or_default());
    for (device, side) in filters_in(&devices, slot) {
        let _ = netlink.remove_filter(device, side, slot).await;
    }
}

/// The devices and directions that have a filter in this slot.
fn filters_in(devices: &[LinkInfo], slot: Slot) -> BTreeSet<(u32, Side)> {
    let of = |device: &LinkInfo| {
        let sides = device.filters.iter().filter(|(_, found)| *found == slot);
        sides.map(|(side, _)| (device.index, *side)).collect::<Vec<_>>()
    };
    devices.iter().flat_map(of).collect()
}
