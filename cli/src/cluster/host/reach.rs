//! Finds out which ports of other hosts can be reached: one host answers, the others send. Packets to a VXLAN port look like VXLAN,
//! because some networks drop just these.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use futures_util::future::join_all;
use nix::sys::socket::{getsockopt, setsockopt, sockopt};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, UdpSocket},
    task::JoinSet,
    time::timeout,
};

use crate::cluster::{
    planning::ports,
    protocol::wire::{Port, Reached, Target},
};

/// How long an answer is waited for.
const LIMIT: Duration = Duration::from_millis(700);
/// How often a datagram is sent: one may be lost, or wait for ARP.
const ATTEMPTS: u32 = 2;
/// How long TCP is waited for. The kernel sends its first packet again after a second.
const TCP_LIMIT_MS: u32 = 1400;
const TCP_LIMIT: Duration = Duration::from_millis(TCP_LIMIT_MS as u64);
/// Longer IP packets are not tried: the overlay's are as long as those of Ethernet at least.
const LONGEST: u16 = 1500;
/// The least that IPv4 must carry.
const SHORTEST: u16 = 576;
/// The least that IPv6 must carry, and so most tunnels do. From there on lengths are tried that are [`STEP`] apart.
const SHORT: u16 = 1280;
const STEP: usize = 10;
/// An IP header and a UDP header.
const HEADERS: u16 = 28;
/// A VXLAN header with the network 0xffffff, and an Ethernet header with a type for experiments, to nobody.
const VXLAN: [u8; 22] = [8, 0, 0, 0, 255, 255, 255, 0, 2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2, 0x88, 0xb5];

/// The ports at which this host answers.
#[derive(Default)]
pub(super) struct Answering(JoinSet<()>);

impl Answering {
    /// Answers at these ports, and no longer at others. Returns those that are free.
    pub(super) async fn start(&mut self, ports: &[Port]) -> Vec<Port> {
        self.0.shutdown().await;
        let mut free = Vec::new();
        for &port in ports {
            match port {
                Port::Tcp(number) => {
                    let Ok(listener) = TcpListener::bind((Ipv4Addr::UNSPECIFIED, number)).await else {
                        continue;
                    };
                    self.0.spawn(async move {
                        while let Ok((mut stream, _)) = listener.accept().await {
                            // The end of the connection is the answer.
                            tokio::spawn(async move { timeout(LIMIT * 8, stream.read(&mut [0])).await });
                        }
                    });
                }
                Port::Udp(number) => {
                    let Ok(socket) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, number)).await else { continue };
                    self.0.spawn(async move {
                        let mut packet = [0; 2048];
                        while let Ok((_, from)) = socket.recv_from(&mut packet).await {
                            let _ = socket.send_to(&VXLAN, from).await;
                        }
                    });
                }
            }
            free.push(port);
        }
        free
    }
}

/// Sends something to each of these ports.
pub(super) async fn reach(targets: &[Target]) -> Vec<Reached> {
    join_all(targets.iter().map(async |&target| {
        let lost = Reached { target, arrives: false, longest: None, hangs: false };
        match target.port {
            Port::Tcp(port) => match timeout(TCP_LIMIT, TcpStream::connect((target.address, port))).await {
                Ok(Ok(stream)) => {
                    let hangs = ports::ALL.contains(&target.port) && hangs(stream).await;
                    Reached { arrives: true, hangs, ..lost }
                }
                _ => lost,
            },
            Port::Udp(port) => match datagrams((target.address, port).into()).await {
                Ok(longest) => Reached { arrives: true, longest, ..lost },
                Err(_) => lost,
            },
        }
    }))
    .await
}

/// Whether a packet of the connection's full length is never acknowledged. The kernel sends shorter ones only if a router tells it to.
async fn hangs(mut stream: TcpStream) -> bool {
    let sent = async {
        setsockopt(&stream, sockopt::TcpUserTimeout, &TCP_LIMIT_MS)?;
        stream.write_all(&vec![0; getsockopt(&stream, sockopt::TcpMaxSeg)? as usize]).await?;
        stream.read(&mut [0]).await
    };
    // A program that does not answer is another matter.
    matches!(timeout(TCP_LIMIT + LIMIT, sent).await, Ok(Err(error)) if error.kind() == io::ErrorKind::TimedOut)
}

/// Sends a packet as long as the interface takes it, and if that is lost, shorter ones. Returns the longest of those that arrives.
///
/// # Errors
/// None arrives.
async fn datagrams(to: SocketAddr) -> io::Result<Option<u16>> {
    let first = path_mtu(&socket_to(to).await?)?.min(LONGEST);
    if datagram(to, first).await.is_ok() {
        return Ok(None);
    }
    let told = path_mtu(&socket_to(to).await?)?;
    let shorter = [SHORTEST, told].into_iter().chain((SHORT..first).step_by(STEP));
    let shorter = shorter.filter(|length| *length < first);
    let sent = join_all(shorter.map(async |length| datagram(to, length).await.map(|()| length))).await;
    sent.into_iter().flatten().max().map(Some).ok_or(io::ErrorKind::TimedOut.into())
}

/// Sends a packet of this length until it is answered. With a socket of its own, a late answer counts for no other.
async fn datagram(to: SocketAddr, length: u16) -> io::Result<()> {
    let socket = socket_to(to).await?;
    let mut packet = VXLAN.to_vec();
    packet.resize(usize::from(length - HEADERS), 0);
    let mut answer = [0; 64];
    for _ in 0..ATTEMPTS {
        // An error may be that of the packet before: nobody listens there, or it was too long.
        if path_mtu(&socket)? >= length
            && socket.send(&packet).await.is_ok()
            && let Ok(Ok(len)) = timeout(LIMIT, socket.recv(&mut answer)).await
            && answer[..len] == VXLAN
        {
            return Ok(());
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

async fn socket_to(to: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect(to).await?;
    Ok(socket)
}

/// The kernel sends a packet whole that is not longer than this, and learns what routers say about it.
fn path_mtu(socket: &UdpSocket) -> io::Result<u16> {
    Ok(u16::try_from(getsockopt(socket, sockopt::IpMtu)?).unwrap_or(u16::MAX))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_another_program_says_is_no_answer() {
        let other = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let to = other.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((_, from)) = other.recv_from(&mut [0]).await {
                other.send_to(b"what?", from).await.unwrap();
            }
        });
        assert!(datagram(to, SHORTEST).await.is_err());
    }

    #[tokio::test]
    async fn free_ports_answer_until_others_are_named() {
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
        let taken = Port::Tcp(taken.local_addr().unwrap().port());
        let (tcp, udp) = (Port::Tcp(free), Port::Udp(free));
        let target = |port| Target { address: Ipv4Addr::LOCALHOST, port };
        let mut answering = Answering::default();
        assert_eq!(answering.start(&[taken, tcp, udp]).await, [tcp, udp]);
        let reached = reach(&[target(tcp), target(udp)]).await;
        assert!(
            reached.iter().all(|reached| reached.arrives && reached.longest.is_none() && !reached.hangs),
            "{reached:?}"
        );
        assert_eq!(answering.start(&[udp]).await, [udp]);
        assert!(!reach(&[target(tcp)]).await[0].arrives);
    }
}
