//! Tests this host's eBPF fast path for `cli ping-mesh`, with bursts of echoes from the probe endpoint, which
//! emulates a container. [`crate::diagnosis::rounds::burst`] has the logic.
//!
//! Both the echoes and their replies take this host's fast path. So a host tests both of its own directions,
//! whichever data path the peer uses.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::wire::mesh::Crossing;
use overlay_types::Subnet;
use tokio::time::{Instant, sleep};

use super::prober::Prober;
use super::stand_in::{Place, StandIn};

/// How long the fast path may take to attach to a new port.
const ATTACHING: Duration = Duration::from_millis(500);
const CHECK: Duration = Duration::from_millis(25);

impl Prober {
    /// Waits for the fast path to attach to the probe endpoint's port, and returns whether it did.
    pub(super) async fn stand_in_has_shortcut(&self) -> bool {
        let (port, end) = (Place::Last.device(&self.me), Instant::now() + ATTACHING);
        while let Some(shortcut) = self.status.report().shortcut.filter(|shortcut| shortcut.on) {
            if shortcut.ports.contains(&port) {
                return true;
            }
            if shortcut.shaped_ports.contains(&port) || Instant::now() >= end {
                break;
            }
            sleep(CHECK).await;
        }
        false
    }

    /// Records in `crossings` whether full-size packets return over the fast path. Tests only the remote
    /// endpoints from which they returned over the slow path.
    pub(super) async fn probe_shortcut(
        &self,
        stand_in: &StandIn,
        id: u64,
        stations: &BTreeMap<Subnet, IpAddr>,
        crossings: &mut BTreeMap<Subnet, Crossing>,
    ) {
        let mtu = self.me.mtu.get();
        let sound = crossings.iter().filter(|(_, crossing)| crossing.longest >= mtu);
        let sound = sound.filter_map(|(subnet, _)| stations.get(subnet).copied()).collect();
        let taken = || self.status.report().shortcut.map(|now| (now.sent.shortcut, now.received.shortcut));
        let before = taken();
        let found = stand_in.send_trains(id, mtu, sound).await;
        // If the host marks or rewrites these packets, none takes the fast path, and the result is
        // meaningless.
        if taken() == before {
            return;
        }
        for (subnet, crossing) in crossings {
            crossing.by_shortcut = stations.get(subnet).and_then(|station| found.get(station)).copied();
        }
    }
}
