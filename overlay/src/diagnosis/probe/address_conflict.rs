//! Finds out with ARP whether packets are lost because two machines on the LAN have the same address.
//!
//! A host checks its own address, and also those of its unreachable peers, because a host whose packets go to
//! another machine may be unable to report. ARP requests are broadcasts, so they are sent only after a loss.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use overlay_api::wire::mesh::Fault;
use overlay_api::wire::problem::{Code, Severity};
use overlay_types::site::is_id_address;
use tokio::time::timeout;

use super::Prober;
use crate::host::kernel::arp;
use crate::host::system::mutex::lock;
use crate::problem::Problems;

const RECHECK_INTERVAL: Duration = Duration::from_secs(20);

/// Checks the addresses whenever a monitored path fails, until the task is aborted.
pub(crate) async fn watch_address_conflicts(prober: Arc<Prober>) {
    let own = prober.context.address;
    let mut problem = Problems::new(Code::SameAddress);
    loop {
        let _ = timeout(RECHECK_INTERVAL, prober.path_failed.notified()).await;
        let mut failing = lock(&prober.monitor).problems();
        failing.retain(|(_, code)| code.severity() == Severity::Error);
        let conflicts = join_all(failing.iter().map(|(peer, _)| peer_conflict(own, peer.public_ip))).await;
        *lock(&prober.address_conflicts) = conflicts.into_iter().flatten().collect();
        // The paths work whenever the peers' ARP caches happen to be right, which does not end the conflict.
        if !failing.is_empty() || problem.is_active() {
            problem.set(own_conflict(own).await.as_ref().map(Fault::describe));
        }
    }
}

/// Returns a fault if another machine has this host's underlay address.
pub(super) async fn own_conflict(address: IpAddr) -> Option<Fault> {
    let mac = arp::find_conflict(address).await.ok()??;
    let what =
        format!("another machine on the LAN, with the MAC address {mac}, also has the address {address}");
    Some(Fault {
        concerns_tunnel: true,
        ..Fault::new(Code::SameAddress, what, "give one of them a different address")
    })
}

/// Returns a peer's address with the MAC addresses that answer for it, if there are several.
async fn peer_conflict(own: IpAddr, peer: IpAddr) -> Option<(IpAddr, Vec<String>)> {
    if is_id_address(peer) {
        return None;
    }
    let macs = arp::find_owners(own, peer).await.ok()?;
    (macs.len() > 1).then(|| (peer, macs.iter().map(ToString::to_string).collect()))
}
