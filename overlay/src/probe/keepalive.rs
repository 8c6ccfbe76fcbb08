//! Keeps stateful firewalls open for IP in IP.
//!
//! It has no ports, so a firewall takes all packets between two hosts for one flow. No probe can then tell whether the firewall lets in only
//! replies: whichever host sends first opens the way for the other. Instead, each host sends to each peer often enough to keep it open.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::{BURST, Prober, bind};
use crate::mesh::PORT;
use crate::types::{Subnet, Wrapping};

/// Linux forgets an idle flow without ports after 600 s, other firewalls after as little as 30.
const INTERVAL_S: u16 = 20;
/// How soon a new peer gets its first keepalive, and one that could not be sent is tried again: a peer is known before its route is there.
const RETRY: Duration = Duration::from_millis(500);

/// Sends keepalives until the task is aborted, if the backend needs them.
pub async fn send_keepalives(prober: Arc<Prober>) {
    if prober.me.wrapping != Wrapping::IpInIp {
        return;
    }
    let mut targets = prober.context.targets.clone();
    loop {
        let next_round = Instant::now() + Duration::from_secs(INTERVAL_S.into());
        let mut served = BTreeSet::new();
        while Instant::now() < next_round {
            let are_all_sent = send(&prober, &mut served).await;
            prober.keepalive_s.store(if are_all_sent { INTERVAL_S } else { 0 }, Ordering::Relaxed);
            if are_all_sent && timeout_at(next_round, targets.changed()).await.is_err() {
                break;
            }
            sleep(RETRY).await;
        }
    }
}

/// Sends an empty datagram, which overlayd ignores, through the tunnel to each peer that is not `served` yet at its public address. Returns
/// whether the kernel has taken them all.
async fn send(prober: &Prober, served: &mut BTreeSet<(Subnet, IpAddr)>) -> bool {
    let Ok(socket) = bind(SocketAddr::new(prober.me.subnet.base(), 0)) else { return false };
    let mut due = prober.targets();
    due.retain(|peer| peer.skip.is_none() && !served.contains(&(peer.subnet, peer.public_ip)));
    let mut are_all_sent = true;
    for burst in due.chunks(BURST) {
        for peer in burst {
            if socket.send_to(&[], (peer.subnet.base(), PORT)).await.is_ok() {
                served.insert((peer.subnet, peer.public_ip));
            } else {
                are_all_sent = false;
            }
        }
        sleep(Duration::from_millis(1)).await;
    }
    are_all_sent
}
