//! Sends ARP probes to detect whether another machine on the LAN has an address of this host (address
//! conflict detection, RFC 5227), and announces the addresses of new containers.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;
use std::time::Duration;

use etherparse::{ArpEthIpv4Packet, ArpOperation, ArpPacket, EtherType, Ethernet2Header};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::{LinkAddr, bind};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::timeout;

use crate::host::system::async_fd;

/// The number of probes to send. A switch may lose the first packets.
const PROBES: usize = 4;
/// How long to wait for a reply to each probe. A machine on the LAN replies in less than a millisecond.
const REPLY_TIMEOUT: Duration = Duration::from_millis(250);
/// The maximum number of MAC addresses that [`find_owners`] returns.
const MAX_OWNERS: usize = 4;
/// The ARP table of this process's network namespace.
const NEIGHBOURS: &str = "/proc/net/arp";

/// The MAC address of a NIC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NicMac(pub(crate) [u8; 6]);

impl fmt::Display for NicMac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits: Vec<String> = self.0.iter().map(|byte| format!("{byte:02x}")).collect();
        f.write_str(&digits.join(":"))
    }
}

/// Returns the MAC address of another machine that answers ARP requests for `address`, one of this host's
/// addresses.
///
/// Returns `None` if there is no reply, if no local interface has the address, or if the interface does not
/// use ARP. IPv6 addresses are not probed, because the kernel runs duplicate address detection for them.
///
/// # Errors
/// Without `CAP_NET_RAW`, and when the interface is down.
pub(crate) async fn find_conflict(address: IpAddr) -> io::Result<Option<NicMac>> {
    let IpAddr::V4(address) = address else { return Ok(None) };
    let interfaces: Vec<InterfaceAddress> = getifaddrs()?.collect();
    let Some((link, own)) = interface_of(address, &interfaces) else { return Ok(None) };
    let socket = open(&link)?;
    // Ignore our own replies: each of this host's NICs on the LAN answers for all of the host's addresses.
    let ours: BTreeSet<NicMac> =
        interfaces.iter().filter_map(|interface| mac(interface.address?.as_link_addr()?)).collect();
    for _ in 0..PROBES {
        socket.get_ref().send(&probe(own, address))?;
        if let Ok(answer) = timeout(REPLY_TIMEOUT, wait_for_reply(&socket, address, &ours)).await {
            let other = answer?;
            let neighbours = std::fs::read_to_string(NEIGHBOURS).unwrap_or_default();
            return Ok(Some(other).filter(|other| !answers_for_others(&neighbours, *other, address)));
        }
    }
    Ok(None)
}

/// Returns the MAC addresses that answer ARP requests for `address` on the LAN of this host's address
/// `local`.
///
/// # Errors
/// See [`find_conflict`].
pub(crate) async fn find_owners(local: IpAddr, address: IpAddr) -> io::Result<BTreeSet<NicMac>> {
    let mut owners = BTreeSet::new();
    let (IpAddr::V4(local), IpAddr::V4(address)) = (local, address) else { return Ok(owners) };
    let interfaces: Vec<InterfaceAddress> = getifaddrs()?.collect();
    let Some((link, own)) = interface_of(local, &interfaces) else { return Ok(owners) };
    let socket = open(&link)?;
    // This is an ordinary request, because a probe would make a booting host believe that its address is
    // taken.
    socket.get_ref().send(&request(own, local, address))?;
    while owners.len() < MAX_OWNERS
        && let Ok(owner) = timeout(REPLY_TIMEOUT, wait_for_reply(&socket, address, &owners)).await
    {
        owners.insert(owner?);
    }
    Ok(owners)
}

/// Sends an ARP announcement for each IPv4 address of an interface, so that its neighbours forget the
/// previous owner.
///
/// # Errors
/// Fails without `CAP_NET_RAW`, and when the interface is down.
pub fn announce(interface: &str) -> io::Result<()> {
    let entries: Vec<_> = getifaddrs()?.filter(|entry| entry.interface_name == interface).collect();

    for address in entries.iter().filter_map(|entry| Some(entry.address?.as_sockaddr_in()?.ip())) {
        let Some((link, own)) = interface_of(address, &entries) else { continue };
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking().cloexec(), None)?;
        bind(socket.as_raw_fd(), &link)?;
        socket.send(&request(own, address, address))?;
    }
    Ok(())
}

fn open(link: &LinkAddr) -> io::Result<AsyncFd<Socket>> {
    let arp = Protocol::from(i32::from(EtherType::ARP.0.to_be()));
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking().cloexec(), Some(arp))?;
    bind(socket.as_raw_fd(), link)?;
    async_fd::register(socket, Interest::READABLE | Interest::WRITABLE)
}

/// Returns the interface that has `address`, and its MAC address.
fn interface_of(address: Ipv4Addr, interfaces: &[InterfaceAddress]) -> Option<(LinkAddr, NicMac)> {
    let has_address = |interface: &&InterfaceAddress| {
        interface.address.and_then(|at| at.as_sockaddr_in().map(|at| at.ip() == address)) == Some(true)
    };
    // For an address with a label, `interface_name` is the label, such as `eth0:1`.
    let name = interfaces.iter().find(has_address)?.interface_name.split(':').next()?;
    let mut same = interfaces.iter().filter(|interface| interface.interface_name == name);
    let link = same.find_map(|interface| interface.address?.as_link_addr().copied())?;
    Some((link, mac(&link)?))
}

fn mac(link: &LinkAddr) -> Option<NicMac> {
    link.addr().filter(|mac| *mac != [0; 6]).map(NicMac)
}

/// Builds an ARP probe for `target`. The sender address is 0.0.0.0, so that other machines do not update
/// their ARP caches.
fn probe(own: NicMac, target: Ipv4Addr) -> Vec<u8> {
    request(own, Ipv4Addr::UNSPECIFIED, target)
}

fn request(own: NicMac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let ethernet = Ethernet2Header { source: own.0, destination: [0xff; 6], ether_type: EtherType::ARP };
    let request = ArpEthIpv4Packet {
        operation: ArpOperation::REQUEST,
        sender_mac: own.0,
        sender_ipv4: sender.octets(),
        target_mac: [0; 6],
        target_ipv4: target.octets(),
    };
    [&ethernet.to_bytes()[..], &request.to_bytes()].concat()
}

async fn wait_for_reply(
    socket: &AsyncFd<Socket>,
    address: Ipv4Addr,
    ours: &BTreeSet<NicMac>,
) -> io::Result<NicMac> {
    let mut frame = [0; 128];
    loop {
        let mut ready = socket.readable().await?;
        let Ok(read) = ready.try_io(|socket| io::Read::read(&mut socket.get_ref(), &mut frame)) else {
            continue;
        };
        if let Some(other) = reply_sender(&frame[..read?], address).filter(|other| !ours.contains(other)) {
            return Ok(other);
        }
    }
}

/// Returns the sender's MAC address if `frame` is an ARP reply for `address`.
fn reply_sender(frame: &[u8], address: Ipv4Addr) -> Option<NicMac> {
    let packet = ArpPacket::from_slice(frame.get(Ethernet2Header::LEN..)?).ok()?.try_eth_ipv4().ok()?;
    let is_answer = packet.operation == ArpOperation::REPLY && packet.sender_ipv4 == address.octets();
    is_answer.then_some(NicMac(packet.sender_mac))
}

/// Returns whether the ARP table also maps other addresses to `mac`. A proxy ARP router answers for every
/// address, so its reply does not indicate a conflict.
fn answers_for_others(neighbours: &str, mac: NicMac, address: Ipv4Addr) -> bool {
    let mac = mac.to_string();
    neighbours.lines().any(|line| {
        let mut columns = line.split_ascii_whitespace();
        let other = columns.next().and_then(|ip| ip.parse::<Ipv4Addr>().ok());
        other.is_some_and(|other| other != address) && columns.nth(2) == Some(&mac)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);

    fn nic(last: u8) -> NicMac {
        NicMac([2, 0, 0, 0, 0, last])
    }

    #[test]
    fn replies_are_distinguished_from_other_packets() {
        let request = probe(nic(1), ADDRESS);
        assert_eq!(request.len(), 42);
        assert_eq!(reply_sender(&request, ADDRESS), None, "a request must not count as a reply");
        let mut reply = request;
        // Set the operation to "reply", and fill in the sender's IP address.
        reply[21] = 2;
        reply[28..32].copy_from_slice(&ADDRESS.octets());
        assert_eq!(reply_sender(&reply, ADDRESS), Some(nic(1)));
        assert_eq!(reply_sender(&reply, [192, 0, 2, 8].into()), None);
        for length in 0..reply.len() {
            assert_eq!(reply_sender(&reply[..length], ADDRESS), None);
        }
    }

    #[test]
    fn proxy_arp_router_is_not_a_conflict() {
        let table = "IP address       HW type     Flags       HW address            Mask     Device\n\
                     192.0.2.1        0x1         0x2         02:00:00:00:00:01     *        eth0\n\
                     192.0.2.7        0x1         0x2         02:00:00:00:00:02     *        eth0\n";
        assert!(answers_for_others(table, nic(1), ADDRESS));
        assert!(!answers_for_others(table, nic(2), ADDRESS));
    }
}
