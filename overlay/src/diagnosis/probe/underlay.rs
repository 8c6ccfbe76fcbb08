//! Probes on the underlay network, outside the tunnel. ICMP pings distinguish a host that is down from one
//! whose UDP port is blocked, and traceable datagrams reveal the rule that blocks it.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use etherparse::{
    IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Slice, Icmpv6Type, NetSlice, SlicedPacket,
    TransportSlice,
};
use overlay_api::wire::mesh::PORT;
use overlay_types::Family;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

/// How many pings each host gets. Each attempt waits for [`WAIT`].
const ATTEMPTS: u16 = 3;
const WAIT: Duration = Duration::from_millis(100);

/// Sends a datagram from the address `own` to the tunnel's `port` on each host. Its source port is the probe
/// port, so both kernels trace it, which they cannot do for encrypted probes. Like the port test, it belongs
/// to no established flow.
///
/// # Errors
/// Fails if the socket cannot be opened or bound.
pub(super) fn knock(own: IpAddr, hosts: impl Iterator<Item = IpAddr>, port: u16) -> io::Result<()> {
    let own = SocketAddr::new(own, PORT);
    let socket = Socket::new(Domain::for_address(own), Type::DGRAM.nonblocking(), None)?;
    // The prober of the other address family may bind the same address.
    socket.set_reuse_address(true)?;
    socket.bind(&own.into())?;
    for host in hosts {
        // Ignore errors: the trace shows any rule that drops the datagram.
        let _ = socket.send_to(&[], &SocketAddr::new(host, port).into());
    }
    Ok(())
}

/// Pings `hosts`, and returns those that reply. `id` distinguishes the replies from those for other
/// processes.
///
/// # Errors
/// Fails if this process lacks `CAP_NET_RAW`.
pub(super) async fn ping(hosts: &BTreeSet<IpAddr>, id: u16) -> io::Result<BTreeSet<IpAddr>> {
    let (ipv4, ipv6) = hosts.iter().partition(|host| host.is_ipv4());
    let (ipv4, ipv6) = tokio::try_join!(ping_by(Family::V4, ipv4, id), ping_by(Family::V6, ipv6, id))?;
    Ok(&ipv4 | &ipv6)
}

async fn ping_by(family: Family, hosts: BTreeSet<IpAddr>, id: u16) -> io::Result<BTreeSet<IpAddr>> {
    let socket = match family {
        _ if hosts.is_empty() => return Ok(hosts),
        Family::V4 => Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?,
        Family::V6 => Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?,
    };
    socket.set_nonblocking(true)?;
    // Tokio's `UdpSocket` works for a raw socket too. The port is then ignored.
    let socket = UdpSocket::from_std(socket.into())?;
    let mut answering = BTreeSet::new();
    let mut buffer = [0; 256];
    for seq in 0..ATTEMPTS {
        let echo = IcmpEchoHeader { id, seq };
        let packet = match family {
            Family::V4 => Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), &[]).to_bytes().to_vec(),
            // The kernel computes the checksum.
            Family::V6 => Icmpv6Header::new(Icmpv6Type::EchoRequest(echo)).to_bytes().to_vec(),
        };
        for host in hosts.difference(&answering) {
            // A host without a route does not answer.
            let _ = socket.send_to(&packet, (*host, 0)).await;
        }
        let deadline = Instant::now() + WAIT;
        while answering.len() < hosts.len() {
            let received = timeout_at(deadline, socket.recv_from(&mut buffer)).await;
            let Ok(Ok((length, from))) = received else { break };
            if hosts.contains(&from.ip()) && is_reply(family, &buffer[..length], id) {
                answering.insert(from.ip());
            }
        }
    }
    Ok(answering)
}

/// Returns whether a packet is an echo reply with this ID. A raw socket includes the IP header only for IPv4.
fn is_reply(family: Family, packet: &[u8], id: u16) -> bool {
    if family == Family::V6 {
        let kind = Icmpv6Slice::from_slice(packet).map(|icmp| icmp.icmp_type());
        return matches!(kind, Ok(Icmpv6Type::EchoReply(echo)) if echo.id == id);
    }
    let Ok(packet) = SlicedPacket::from_ip(packet) else { return false };
    let (Some(NetSlice::Ipv4(_)), Some(TransportSlice::Icmpv4(icmp))) = (packet.net, packet.transport) else {
        return false;
    };
    matches!(icmp.icmp_type(), Icmpv4Type::EchoReply(echo) if echo.id == id)
}
