//! Has the kernel say what becomes of the probes: which rule of nftables, or of today's `iptables`, drops them.
//!
//! ```text
//! our tables      at the head of every hook: UDP port 8473, also inside the tunnel's packets, and questions for the stand-in: meta nftrace set 1
//! the kernel      NFT_MSG_TRACE to the group NFNLGRP_NFTRACE, for each rule and policy that a marked packet meets
//! ```
//!
//! The tables belong to the socket (`NFT_TABLE_F_OWNER`, Linux 5.12), so they go with this process, however that ends. An older kernel keeps
//! them until the next time. Nothing else is slowed down but by a comparison of ports, while probes are under way.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_sys::{AsyncSocket as _, AsyncSocketExt as _, SocketAddr, TokioSocket};
use nix::libc;
use tracing::debug;

use super::answers::{ERROR, messages};
use super::nftables::{ARP, BRIDGE, DEVICE, INET, PROBES, PROTOCOL};
use super::trace_events::{IP_IN_IP, NEIGHBOUR_DISCOVERY, TCP, TraceEvent, UDP, event, icmp};
use crate::mesh::PORT;
use crate::mesh::station::ip_header_bytes;
use crate::types::{Family, Vni, Wrapping};

/// `NFNLGRP_NFTRACE`.
const GROUP: u32 = 9;
/// `NFNL_MSG_BATCH_BEGIN` and its end, and the messages of nftables between them.
const BEGIN: u16 = 0x10;
const END: u16 = 0x11;
const NEW_TABLE: u16 = 10 << 8;
const DELETE_TABLE: u16 = (10 << 8) | 2;
const NEW_CHAIN: u16 = (10 << 8) | 3;
const NEW_RULE: u16 = (10 << 8) | 6;
/// `NFT_TABLE_F_OWNER`.
const OWNER: u32 = 2;
/// Before everybody else's chains.
const FIRST: u32 = i32::MIN.cast_unsigned();
/// Hooks: `NF_INET_PRE_ROUTING`, which is also `NF_ARP_IN` and `NF_NETDEV_INGRESS`, `NF_ARP_OUT`, and `NF_INET_LOCAL_OUT`.
const IN: u32 = 0;
const ARP_OUT: u32 = 1;
const OUT: u32 = 3;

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
    socket: TokioSocket,
    table: String,
}

impl Tracing {
    /// Turns it on.
    ///
    /// # Errors
    /// When the kernel has no nftables, or this process may not change it.
    pub(crate) fn start(wanted: &TraceScope<'_>) -> io::Result<Self> {
        let mut socket = TokioSocket::new(PROTOCOL)?;
        socket.socket_mut().bind_auto()?;
        let name = if wanted.family == Family::V6 { "-ipv6" } else { "" };
        let mut tracing = Self { socket, table: format!("{PROBES}{}{name}", wanted.vni) };
        tracing.remove();
        let (mut ip, mut arp) = (ip_rules(wanted.family, wanted.wrapping), Vec::new());
        match wanted.station {
            Some(IpAddr::V4(station)) => arp.extend(arp_rules(station)),
            Some(IpAddr::V6(station)) => ip.extend(discovery_rules(station)),
            None => {}
        }
        let both = [&ip[..], &arp].concat();
        tracing.install(INET, IN, None, &ip)?;
        tracing.install(INET, OUT, None, &ip)?;
        let mut others = vec![(BRIDGE, IN, None, &both), (BRIDGE, OUT, None, &both)];
        others.extend([(ARP, IN, None, &arp), (ARP, ARP_OUT, None, &arp)]);
        others.extend(wanted.devices.iter().map(|device| (DEVICE, IN, Some(*device), &both)));
        for (family, hook, device, rules) in others {
            if let Err(error) = tracing.install(family, hook, device, rules) {
                debug!(family, hook, device, "the kernel traces nothing there: {error}");
            }
        }
        tracing.socket.socket_mut().add_membership(GROUP)?;
        Ok(tracing)
    }

    /// What the kernel says next.
    pub(crate) async fn next(&mut self) -> Vec<TraceEvent> {
        loop {
            match self.socket.recv_from_full().await {
                Ok((bytes, _)) => return messages(&bytes).filter_map(|message| event(&message)).collect(),
                // Some were lost. The others will do.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {}
                Err(error) => {
                    debug!("what the kernel traces cannot be read: {error}");
                    return std::future::pending().await;
                }
            }
        }
    }

    /// Makes a chain of this family, and the table if there is none yet.
    fn install(&self, family: u8, hook: u32, device: Option<&str>, rules: &[Vec<u8>]) -> io::Result<()> {
        let chain = format!("hook{hook}{}", device.unwrap_or_default());
        let make = |flags: u32| {
            let (table, name) = (text(1, &self.table), text(3, &chain));
            let device = device.map_or_else(Vec::new, |device| text(3, device));
            let hook = nested(4, &[number(1, hook), number(2, FIRST), device]);
            let mut all = vec![
                message(NEW_TABLE, family, &[table.clone(), number(2, flags)]),
                message(NEW_CHAIN, family, &[table.clone(), name, hook, text(7, "filter")]),
            ];
            let rule =
                |rule: &Vec<u8>| message(NEW_RULE, family, &[table.clone(), text(2, &chain), rule.clone()]);
            all.extend(rules.iter().map(rule));
            self.change(&all)
        };
        make(OWNER).or_else(|error| match error.raw_os_error() {
            Some(libc::EOPNOTSUPP | libc::EINVAL) => make(0),
            _ => Err(error),
        })
    }

    /// Takes away what is there.
    fn remove(&self) {
        for family in [INET, BRIDGE, ARP, DEVICE] {
            let _ = self.change(&[message(DELETE_TABLE, family, &[text(1, &self.table)])]);
        }
    }

    /// Makes all of these changes or none.
    fn change(&self, changes: &[Vec<u8>]) -> io::Result<()> {
        let [begin, end] = [BEGIN, END].map(|kind| message(kind, 0, &[]));
        let socket = self.socket.socket_ref();
        socket.send_to(&[begin, changes.concat(), end].concat(), &SocketAddr::new(0, 0), 0)?;
        // The kernel has done it when the call returns, and has answered for each change. Traces may be in between.
        let mut outcome = Ok(());
        loop {
            let mut answer = Vec::with_capacity(8192);
            match socket.recv(&mut answer, 0) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return outcome,
                Err(error) => return Err(error),
                Ok(_) => {}
            }
            if let Some(refused) =
                messages(&answer).find(|answer| answer.kind == ERROR && answer.error() != 0)
            {
                outcome = outcome.and(Err(io::Error::from_raw_os_error(refused.error())));
            }
        }
    }
}

impl Drop for Tracing {
    fn drop(&mut self) {
        let _ = self.socket.socket_mut().drop_membership(GROUP);
        self.remove();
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

/// Goes on only with this protocol (`NFT_META_L4PROTO`).
fn is(protocol: u8) -> Vec<u8> {
    [meta(16), equal(&[protocol])].concat()
}

/// `NFTA_RULE_EXPRESSIONS`: these conditions, and `meta nftrace set 1`.
fn rule(conditions: &[u8]) -> Vec<u8> {
    const TRACE: u32 = 12;
    let one = expression("immediate", &[number(1, 1), nested(2, &[attribute(1, &[1])])]);
    let set = expression("meta", &[number(2, TRACE), number(3, 1)]);
    nested(4, &[conditions.to_vec(), one, set])
}

/// Looks at something that the kernel knows of the packet.
fn meta(key: u32) -> Vec<u8> {
    expression("meta", &[number(1, 1), number(2, key)])
}

/// Looks at bytes of the packet, from the network header (1) or the transport header (2).
fn load(base: u32, at: u32, length: u32) -> Vec<u8> {
    expression("payload", &[number(1, 1), number(2, base), number(3, at), number(4, length)])
}

/// Goes on only if what was looked at is this.
fn equal(value: &[u8]) -> Vec<u8> {
    expression("cmp", &[number(1, 1), number(2, 0), nested(3, &[attribute(1, value)])])
}

fn expression(name: &str, data: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[text(1, name), nested(2, data)])
}

/// `struct nlmsghdr` and `struct nfgenmsg` with attributes. All but the two ends of a batch are answered.
fn message(kind: u16, family: u8, attributes: &[Vec<u8>]) -> Vec<u8> {
    /// `NLM_F_REQUEST`; with `NLM_F_ACK`; with `NLM_F_CREATE` and `NLM_F_APPEND`.
    const PLAIN: u16 = 1;
    const ANSWERED: u16 = 5;
    const MAKE: u16 = 0xc05;
    let (flags, subsystem) = match kind {
        BEGIN | END => (PLAIN, 10_u16),
        DELETE_TABLE => (ANSWERED, 0),
        _ => (MAKE, 0),
    };
    let body = attributes.concat();
    let length = u32::try_from(20 + body.len()).unwrap_or(u32::MAX);
    let head = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &[family, 0]];
    [&head.concat()[..], &subsystem.to_be_bytes(), &body].concat()
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn nested(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | 0x8000, &parts.concat())
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::process::Command;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn tables_are_there_while_tracing_is_on() {
        let look = || {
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
        std::thread::spawn(look).join().unwrap();
    }
}
