//! Has the kernel say what becomes of the probes: which rule of nftables, or of today's `iptables`, drops them.
//!
//! ```text
//! our tables      at the head of every hook: UDP port 8473, also inside the tunnel's packets, and questions for the stand-in: meta nftrace set 1
//! the kernel      NFT_MSG_TRACE to the group NFNLGRP_NFTRACE, for each rule and policy that a marked packet meets
//! ```
//!
//! Nothing else is slowed down but by a comparison of ports, while probes are under way.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_sys::{AsyncSocket as _, AsyncSocketExt as _, SocketAddr};
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use overlay_api::wire::mesh::{PORT, ip_header_bytes};
use overlay_types::{Family, Vni, Wrapping};
use tracing::debug;

use super::answers::messages;
use super::nftables::batch::{attribute, equal, expression, is, load, meta, nested, number};
use super::nftables::{ARP, BRIDGE, DEVICE, INET};
use super::probe_table::{ARP_OUT, IN, OUT, ProbeTable};
use super::trace_events::{NEIGHBOUR_DISCOVERY, event};
use super::traced::{IP_IN_IP, TCP, TraceEvent, UDP, icmp};

/// `NFNLGRP_NFTRACE`.
const GROUP: u32 = 9;
/// Room for the events that wait to be read, at about 1 KiB each. One packet's events come at once, one for each rule that fits it, and the
/// drop is the last. With firewalld's chains, a few packets fill a socket of the usual size.
const QUEUE_BYTES: usize = 16 << 20;
/// How many events are kept at most.
const EVENTS: usize = 20_000;

/// Where probes are to be seen.
#[derive(Debug)]
pub(crate) struct TraceScope<'a> {
    /// The overlay and its family, which name the tables.
    pub(crate) vni: Vni,
    pub(crate) family: Family,
    pub(crate) wrapping: Wrapping,
    /// The devices that packets come in through.
    pub(crate) devices: &'a [&'a str],
    /// The stand-in for a container, if there is one.
    pub(crate) station: Option<IpAddr>,
}

pub(crate) struct Tracing {
    table: ProbeTable,
}

impl Tracing {
    /// Turns it on.
    ///
    /// # Errors
    /// When the kernel has no nftables, or this process may not change it.
    pub(crate) fn start(wanted: &TraceScope<'_>) -> io::Result<Self> {
        let name = if wanted.family == Family::V6 { "-ipv6" } else { "" };
        let mut table = ProbeTable::open(&format!("{}{name}", wanted.vni))?;
        let (mut ip, mut arp) = (ip_rules(wanted.family, wanted.wrapping), Vec::new());
        match wanted.station {
            Some(IpAddr::V4(station)) => arp.extend(arp_rules(station)),
            Some(IpAddr::V6(station)) => ip.extend(discovery_rules(station)),
            None => {}
        }
        let both = [&ip[..], &arp].concat();
        table.install(INET, IN, None, &ip)?;
        table.install(INET, OUT, None, &ip)?;
        let mut others = vec![(BRIDGE, IN, None, &both), (BRIDGE, OUT, None, &both)];
        others.extend([(ARP, IN, None, &arp), (ARP, ARP_OUT, None, &arp)]);
        others.extend(wanted.devices.iter().map(|device| (DEVICE, IN, Some(*device), &both)));
        for (family, hook, device, rules) in others {
            if let Err(error) = table.install(family, hook, device, rules) {
                debug!(family, hook, device, "the kernel traces nothing there: {error}");
            }
        }
        let socket = table.socket.socket_mut();
        // A user namespace may not exceed the host's limit.
        setsockopt(socket, sockopt::RcvBufForce, &QUEUE_BYTES)
            .or_else(|_| setsockopt(socket, sockopt::RcvBuf, &QUEUE_BYTES))?;
        socket.add_membership(GROUP)?;
        Ok(Self { table })
    }

    /// Runs `probes`, and returns the events that show a packet or its end.
    pub(crate) async fn during<T>(
        mut self,
        mut probes: impl Future<Output = T> + Unpin,
    ) -> (T, Vec<TraceEvent>) {
        let (mut events, socket) = (Vec::new(), &mut self.table.socket);
        // Returns whether more may follow.
        let mut keep = |read: io::Result<(Vec<u8>, SocketAddr)>| match read {
            Ok((bytes, _)) => {
                let all = messages(&bytes).filter_map(|message| event(&message));
                events.extend(
                    all.filter(|it| it.packet.is_some() || it.is_dropped).take(EVENTS - events.len()),
                );
                true
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => false,
            Err(error) => {
                debug!("a part of the kernel's trace is lost: {error}");
                error.raw_os_error() == Some(libc::ENOBUFS)
            }
        };
        let mut is_readable = true;
        let outcome = loop {
            tokio::select! {
                // The probes have deadlines, and the events can wait.
                biased;
                outcome = &mut probes => break outcome,
                read = socket.recv_from_full(), if is_readable => is_readable = keep(read),
            }
        };
        // The rest, without any that come later.
        if socket.socket_mut().drop_membership(GROUP).is_ok() {
            while keep(socket.socket_ref().recv_from_full()) {}
        }
        (outcome, events)
    }
}

impl Drop for Tracing {
    fn drop(&mut self) {
        let _ = self.table.socket.socket_mut().drop_membership(GROUP);
    }
}

/// Marks UDP and TCP from or to the port of the probes, the tunnel's packets with the former in them, and the errors by which containers
/// answer them.
fn ip_rules(family: Family, wrapping: Wrapping) -> Vec<Vec<u8>> {
    let header = u32::from(ip_header_bytes(family));
    let port = |at: u32, port: u16| [load(2, at, 2), equal(&port.to_be_bytes())].concat();
    let inner = |at| match wrapping {
        // Before the inner UDP header are those of UDP, VXLAN, Ethernet and IP.
        Wrapping::Udp(tunnel) => {
            Some([is(UDP), port(2, tunnel), port(8 + 8 + 14 + header + at, PORT)].concat())
        }
        Wrapping::IpInIp => Some([is(IP_IN_IP), port(header + at, PORT)].concat()),
        Wrapping::Bare => None,
    };
    // Behind 8 bytes of ICMP and an IP header are the ports of the packet that it is about.
    let error = [is(icmp(family)), port(8 + header, PORT)].concat();
    let plain = |protocol, at| [is(protocol), port(at, PORT)].concat();
    let all = [plain(UDP, 0), plain(UDP, 2), plain(TCP, 0), plain(TCP, 2), error].into_iter();
    all.chain(inner(0)).chain(inner(2)).map(|conditions| rule(&conditions)).collect()
}

/// Marks the questions for the stand-in's hardware address, and its own.
fn arp_rules(station: Ipv4Addr) -> [Vec<u8>; 2] {
    /// `NFT_META_PROTOCOL`, and where a packet of ARP has the addresses of sender and target.
    const PROTOCOL: u32 = 1;
    [14, 24].map(|at| {
        let conditions =
            [meta(PROTOCOL), equal(&0x0806_u16.to_be_bytes()), load(1, at, 4), equal(&station.octets())];
        rule(&conditions.concat())
    })
}

/// The same for IPv6, whose questions and answers name the address behind 8 bytes of ICMP.
fn discovery_rules(station: Ipv6Addr) -> [Vec<u8>; 2] {
    NEIGHBOUR_DISCOVERY.map(|kind| {
        let is_it = [load(2, 0, 1), equal(&[kind]), load(2, 8, 16), equal(&station.octets())];
        rule(&[is(icmp(Family::V6)), is_it.concat()].concat())
    })
}

/// `NFTA_RULE_EXPRESSIONS`: these conditions, and `meta nftrace set 1`.
fn rule(conditions: &[u8]) -> Vec<u8> {
    const TRACE: u32 = 12;
    let one = expression("immediate", &[number(1, 1), nested(2, &[attribute(1, &[1])])]);
    let set = expression("meta", &[number(2, TRACE), number(3, 1)]);
    nested(4, &[conditions.to_vec(), one, set])
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::process::Command;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    #[ignore = "needs root: tests/run"]
    fn tables_are_there_while_tracing_is_on() {
        let inspect = || {
            unshare(CloneFlags::CLONE_NEWNET).expect("a namespace (these tests need root)");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
            let _runtime = runtime.enter();
            let tables = || {
                let listed = Command::new("nft").args(["list", "tables"]).output().expect("nft").stdout;
                String::from_utf8(listed).unwrap()
            };
            let station = Some([172, 17, 5, 254].into());
            let wanted = TraceScope {
                vni: Vni::DEFAULT,
                family: Family::V4,
                wrapping: Wrapping::Udp(8472),
                devices: &["lo"],
                station,
            };
            let tracing = Tracing::start(&wanted).unwrap();
            for family in ["inet", "bridge", "arp", "netdev"] {
                assert!(tables().contains(&format!("table {family} overlayd-probes-1")), "{}", tables());
            }
            drop(tracing);
            assert_eq!(tables(), "");
        };
        std::thread::spawn(inspect).join().unwrap();
    }
}
