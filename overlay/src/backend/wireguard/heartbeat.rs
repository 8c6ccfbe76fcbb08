//! Sends the heartbeats of a host behind NAT through the tunnel, and applies the choices of [`super::relays`].
//!
//! Each relay gets a ping, from which it learns a new address of this host's router. Each host of another site gets a
//! ping, which its kernel answers even without overlayd, and a datagram. Both ends send that from and to the same
//! port, so it also passes a stateful firewall that drops pings.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use etherparse::IcmpEchoHeader;
use overlay_types::Family;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::sleep;
use tracing::debug;

use super::relays::Relays;
use crate::host::kernel::icmp;
use crate::host::kernel::wireguard::{self, DeviceChange, WantedPeer};
use crate::host::system::mutex::lock;

/// The length of a round. All releases must use the same, because the two ends of a path count rounds to meet.
const ROUND: Duration = Duration::from_secs(1);
/// The UDP port of the heartbeats, and the identifier of the pings.
const PORT: u16 = 8474;

/// Runs until the task is aborted.
pub(super) async fn run(device: &'static str, relays: Arc<Mutex<Relays>>) {
    loop {
        if let Err(error) = round(device, &relays).await {
            // The data path reports and repairs a missing device.
            debug!(device, "heartbeats: {error}");
            sleep(ROUND).await;
        }
    }
}

async fn round(device: &str, relays: &Mutex<Relays>) -> io::Result<()> {
    let reachable = lock(relays).relay_addresses();
    let monitored = lock(relays).monitored_addresses();
    let family = reachable.first().map_or(Family::V4, |address| Family::of(*address));

    // Each round has new sockets, because the device may have been replaced.
    let pings = icmp::open(family.unspecified())?;
    SockRef::from(&pings).bind_device(Some(device.as_bytes()))?;
    let datagrams = open_udp(device, family)?;

    // A failed send counts as packet loss.
    let request = icmp::request(family, IcmpEchoHeader { id: PORT, seq: 0 }, &[]);
    for &to in reachable.iter().chain(&monitored) {
        let _ = SockRef::from(&pings).send_to(&request, &SocketAddr::new(to, 0).into());
    }
    for &to in &monitored {
        let _ = SockRef::from(&datagrams).send_to(&[], &SocketAddr::new(to, PORT).into());
    }

    let heard = listen(&pings, &datagrams, family).await;
    let mut relays = lock(relays);
    let has_changed = relays.finish_round(&heard);
    if has_changed { move_subnets(device, &relays) } else { Ok(()) }
}

fn open_udp(device: &str, family: Family) -> io::Result<UdpSocket> {
    let address = SocketAddr::new(family.unspecified(), PORT);
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
    socket.bind_device(Some(device.as_bytes()))?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

/// Returns the senders of the replies and heartbeats that arrive during one round.
async fn listen(pings: &UdpSocket, datagrams: &UdpSocket, family: Family) -> BTreeSet<IpAddr> {
    let mut heard = BTreeSet::new();
    let mut end = std::pin::pin!(sleep(ROUND));
    let (mut reply, mut heartbeat) = ([0; 128], [0]);
    loop {
        tokio::select! {
            Ok((length, from)) = pings.recv_from(&mut reply) => {
                if icmp::parse_reply(family, &reply[..length]).is_some() {
                    heard.insert(from.ip());
                }
            }
            Ok((_, from)) = datagrams.recv_from(&mut heartbeat) => {
                heard.insert(from.ip());
            }
            () = &mut end => return heard,
        }
    }
}

/// Updates the relays that gain a subnet. WireGuard takes it from the previous one by itself.
fn move_subnets(device: &str, relays: &Relays) -> io::Result<()> {
    let state = wireguard::read(device)?;
    let peers = relays.peers().into_iter().filter_map(|(key, host)| {
        let found = state.peers.get(&key).filter(|found| !host.subnets.is_subset(&found.allowed))?;
        debug!(device, relay = %host.endpoint, subnets = ?host.subnets, "trying another relay");
        Some(WantedPeer {
            key,
            endpoint: None,
            subnets: host.subnets,
            shared_key: found.shared_key,
            keepalive_s: found.keepalive_s,
            initiate_handshake: false,
        })
    });
    wireguard::change(device, &DeviceChange { peers: peers.collect(), ..DeviceChange::default() })
}
