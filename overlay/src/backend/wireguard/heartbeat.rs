//! Sends the heartbeats of a host behind NAT through the tunnel, and applies the choices of [`super::relays`].
//!
//! Each relay gets a ping, from which it learns a new address of this host's router. Each host of another site gets a
//! ping, which its kernel answers even without overlayd, and a datagram. Both ends send that from and to the same
//! port, so it also passes a stateful firewall that drops pings.
//!
//! Those datagrams are one established connection for the relay's firewall too. The ID of the pings and the
//! port of a second socket therefore change regularly.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use etherparse::IcmpEchoHeader;
use overlay_api::wire::mesh::ip_header_bytes;
use overlay_types::{Family, Mtu, WireGuardKey};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::sleep;
use tracing::debug;

use super::datagram::{Datagram, SMALL};
use super::relays::{Heard, Outgoing, Relays};
use crate::host::kernel::icmp;
use crate::host::kernel::wireguard::{self, DeviceChange, WantedPeer};
use crate::host::system::mutex::lock;

/// The length of a round. All releases must use the same, because the two ends of a path count rounds to meet.
const ROUND: Duration = Duration::from_secs(1);
/// The UDP port of the heartbeats, and the identifier of the pings to the relays.
const PORT: u16 = 8474;
const UDP_HEADER_BYTES: u16 = 8;
/// How often a proposal and its acceptance are sent, because the relay may be lossy.
const COPIES: u32 = 5;
/// How long a WireGuard process may take to read the acceptance, which must still leave through the old
/// relay. If it takes longer, the two ends meet by searching.
const SEND_DELAY: Duration = Duration::from_millis(20);
/// The socket must hold the replies of all paths that are being measured.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;

/// Runs until the task is aborted.
pub(super) async fn run(device: &'static str, mtu: Mtu, relays: Arc<Mutex<Relays>>) {
    loop {
        if let Err(error) = run_connection(device, mtu, &relays).await {
            // The data path reports and repairs a missing device.
            debug!(device, "heartbeats: {error}");
            sleep(ROUND).await;
        }
    }
}

/// Runs the rounds that share a port and a ping ID.
async fn run_connection(device: &str, mtu: Mtu, relays: &Mutex<Relays>) -> io::Result<()> {
    let current_family = || lock(relays).relay_addresses().first().map_or(Family::V4, |ip| Family::of(*ip));
    let family = current_family();
    let sockets = Sockets::open(device, family)?;

    let rounds = lock(relays).connection_rounds();
    for round in 0..rounds {
        if current_family() != family {
            break;
        }
        // The device may have been replaced.
        for socket in [&sockets.pings, &sockets.fixed_port, &sockets.new_port] {
            SockRef::from(socket).bind_device(Some(device.as_bytes()))?;
        }

        sockets.send_round(&mut lock(relays), round == 0, mtu);
        let heard = sockets.listen(device, relays).await?;

        let mut relays = lock(relays);
        let has_changed = relays.finish_round(&heard);
        if has_changed {
            move_subnets(device, &relays)?;
        }
    }
    Ok(())
}

struct Sockets {
    family: Family,
    pings: UdpSocket,
    ping_id: u16,
    fixed_port: UdpSocket,
    new_port: UdpSocket,
}

impl Sockets {
    fn open(device: &str, family: Family) -> io::Result<Self> {
        Ok(Self {
            family,
            pings: icmp::open(family.unspecified())?,
            ping_id: rand::random(),
            fixed_port: open_udp(device, family, PORT)?,
            new_port: open_udp(device, family, 0)?,
        })
    }

    fn send_round(&self, relays: &mut Relays, is_new_connection: bool, mtu: Mtu) {
        let ping = |to, id, count| {
            let request = icmp::request(self.family, IcmpEchoHeader { id, seq: 0 }, &[]);
            send(&self.pings, SocketAddr::new(to, 0), &request, count);
        };
        for relay in relays.relay_addresses() {
            ping(relay, PORT, 1);
        }

        let full_length =
            usize::from(mtu.get().saturating_sub(ip_header_bytes(self.family) + UDP_HEADER_BYTES));
        let [small, large] = [SMALL, full_length.max(SMALL)].map(|length| Datagram::Echo { length }.encode());
        for Outgoing { to, probes, proposal } in relays.start_round(is_new_connection) {
            ping(to, self.ping_id, probes.pings);

            let to = SocketAddr::new(to, PORT);
            // An echo is a heartbeat too.
            if probes.small == 0 {
                send(&self.fixed_port, to, &Datagram::Heartbeat.encode(), 1);
            }
            send(&self.new_port, to, &small, probes.from_new_port);
            send(&self.fixed_port, to, &large, probes.large);
            send(&self.fixed_port, to, &small, probes.small);
            if let Some(relay) = proposal {
                send(&self.fixed_port, to, &Datagram::Propose(relay).encode(), COPIES);
            }
        }
    }

    /// Responds to the datagrams that arrive during one round, and counts the replies.
    async fn listen(&self, device: &str, relays: &Mutex<Relays>) -> io::Result<Heard> {
        let mut heard = Heard::new();
        let mut end = std::pin::pin!(sleep(ROUND));
        let (mut ping, mut reply, mut datagram) = ([0; 128], [0; SMALL], vec![0; u16::MAX.into()]);
        loop {
            let (length, from) = tokio::select! {
                Ok((length, from)) = self.pings.recv_from(&mut ping) => {
                    if let Some((echo, _)) = icmp::parse_reply(self.family, &ping[..length]) {
                        heard.entry(from.ip()).or_default().pings += u32::from(echo.id == self.ping_id);
                    }
                    continue;
                }
                Ok((_, from)) = self.new_port.recv_from(&mut reply) => {
                    heard.entry(from.ip()).or_default().from_new_port += 1;
                    continue;
                }
                Ok(received) = self.fixed_port.recv_from(&mut datagram) => received,
                () = &mut end => return Ok(heard),
            };

            let replies = heard.entry(from.ip()).or_default();
            match Datagram::decode(&datagram[..length]) {
                Datagram::Echo { length } => {
                    send(&self.fixed_port, from, &Datagram::Reply { length }.encode(), 1);
                }
                // Any process on the other host can send from another port.
                _ if from.port() != PORT => {}
                Datagram::Reply { length: SMALL } => replies.small += 1,
                Datagram::Reply { .. } => replies.large += 1,
                Datagram::Propose(relay) if lock(relays).accepts(from.ip(), relay) => {
                    send(&self.fixed_port, from, &Datagram::Accept(relay).encode(), COPIES);
                    sleep(SEND_DELAY).await;
                    agree(device, &mut lock(relays), from.ip(), relay)?;
                }
                Datagram::Accept(relay) => agree(device, &mut lock(relays), from.ip(), relay)?,
                Datagram::Heartbeat | Datagram::Propose(_) => {}
            }
        }
    }
}

fn open_udp(device: &str, family: Family, port: u16) -> io::Result<UdpSocket> {
    let address = SocketAddr::new(family.unspecified(), port);
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
    socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    socket.bind_device(Some(device.as_bytes()))?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

/// A failed send counts as packet loss.
fn send(socket: &UdpSocket, to: SocketAddr, packet: &[u8], count: u32) {
    for _ in 0..count {
        let _ = SockRef::from(socket).send_to(packet, &to.into());
    }
}

fn agree(device: &str, relays: &mut Relays, peer: IpAddr, relay: WireGuardKey) -> io::Result<()> {
    let has_changed = relays.agree(peer, relay);
    if has_changed { move_subnets(device, relays) } else { Ok(()) }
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
