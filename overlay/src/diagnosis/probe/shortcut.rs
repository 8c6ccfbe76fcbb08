//! Tests the shortcut through this host with trains of echoes from the stand-in ([`crate::diagnosis::rounds::train`]).
//!
//! The echoes leave by it and their answers come in by it. So a host tests both directions of its own, whatever the peer has.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::wire::mesh::Crossing;
use overlay_types::Subnet;
use tokio::time::{Instant, sleep};

use super::prober::Prober;
use super::stand_in::{Place, StandIn};

/// How long a new port may take to get the shortcut, and how often the status is read meanwhile.
const ATTACHING: Duration = Duration::from_millis(500);
const CHECK: Duration = Duration::from_millis(25);

impl Prober {
    /// Waits until the stand-in's port has the shortcut. Returns whether it has.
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

    /// Notes whether packets of full size come back by the shortcut from those `stations` from which they do by the ordinary way.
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
        // Where the host marks or changes these packets, none takes the shortcut, and they say nothing about it.
        if taken() == before {
            return;
        }
        for (subnet, crossing) in crossings {
            crossing.by_shortcut = stations.get(subnet).and_then(|station| found.get(station)).copied();
        }
    }
}
