//! Uses nftables tracing to find which nftables or `iptables-nft` rule drops overlayd's connectivity probes.
//!
//! ```text
//! our tables      run first, and set nftrace on port 8473 (also when encapsulated) and on ARP, NDP and DNS
//!                 of the probe endpoint
//! the kernel      sends NFT_MSG_TRACE to the group NFNLGRP_NFTRACE, for each rule and policy that a marked
//!                 packet matches
//! ```
//!
//! The only cost for other traffic is a port comparison while probes are running. The tables have no owner
//! (`NFT_TABLE_F_OWNER`), because a ruleset that was saved with them could not be loaded while they exist.
//! After a crash, they stay until the next trace.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_sys::{AsyncSocket as _, AsyncSocketExt as _, SocketAddr, TokioSocket};
use nix::libc;
use overlay_api::wire::dns;
use overlay_api::wire::mesh::{PORT, ip_header_bytes};
use overlay_types::{Encapsulation, Family, Vni};
use tracing::debug;

use super::bulk::enlarge_receive_buffer;
use super::nftables::expression::Expression::{self, Is, IsUdp, Trace};
use super::nftables::expression::{Field, bytes};
use super::nftables::layout::{Chain, Layout};
use super::nftables::managed::ManagedTable;
use super::nftables::owner::Nftables;
use super::nftables::table::{Attachment, Hook};
use super::nftables::{ARP, BRIDGE, FLOWS, INET, NETDEV, PROBE_TABLE_PREFIX, PROTOCOL};
use super::responses::messages;
use super::rule_effects;
use super::trace_events::{NEIGHBOUR_DISCOVERY, parse_event};
use super::traced::{IP_IN_IP, RuleId, TCP, TraceEvent, UDP, icmp};

/// `NFNLGRP_NFTRACE`.
pub(super) const GROUP: u32 = 9;
/// The receive buffer size. An event takes about 1 KiB. A packet produces a burst of events, one per matching
/// rule, and the drop comes last. With firewalld's chains, a few packets would fill a buffer of the default
/// size.
const QUEUE_BYTES: usize = 16 << 20;
/// How many events are kept at most.
const MAX_EVENTS: usize = 20_000;

/// The chain priority that runs before all other chains.
const FIRST_PRIORITY: i32 = i32::MIN;
/// The name and the priority of the chain that runs right after DNAT.
const AFTER_DNAT: (&str, i32) = ("after_dnat", -99);

type Rule = Vec<Expression<'static>>;

/// Describes which packets to trace, and on which devices.
#[derive(Debug)]
pub(crate) struct TraceScope {
    /// The overlay's VNI. Together with `family`, it determines the table name.
    pub(crate) vni: Vni,
    pub(crate) family: Family,
    pub(crate) encapsulation: Encapsulation,
    /// The devices that packets come in through.
    pub(crate) devices: Vec<String>,
    /// The address of the probe endpoint, which emulates a container, if there is one.
    pub(crate) probe_endpoint: Option<IpAddr>,
}

/// Returns whether this rule sees packets as they arrive or are created, before any address is translated.
pub(crate) fn sees_new_packets(rule: &RuleId) -> bool {
    rule.table.starts_with(PROBE_TABLE_PREFIX) && !rule.table.starts_with(FLOWS) && rule.chain != AFTER_DNAT.0
}

/// An active trace. Dropping it removes the tracing rules. Both starting and dropping it block the thread for
/// several RCU grace periods, which take seconds on a busy host.
pub(crate) struct Tracing {
    tables: Vec<ManagedTable>,
    socket: TokioSocket,
}

impl Tracing {
    /// Installs the tracing rules, and subscribes to trace events.
    ///
    /// # Errors
    /// Fails if the kernel has no nftables, or this process may not change it.
    pub(crate) fn start(nftables: &Nftables, scope: &TraceScope) -> io::Result<Self> {
        let suffix = if scope.family == Family::V6 { "-ipv6" } else { "" };
        let mut tracing = Self { tables: Vec::new(), socket: TokioSocket::new(PROTOCOL)? };

        // A saved ruleset fails to load if it names a missing device, so hook only those that others have.
        let hooked = rule_effects::hooked_devices().unwrap_or_default();
        let devices = scope.devices.iter().filter(|device| hooked.iter().any(|(name, _)| name == *device));
        for (family, layout) in layouts(scope, devices) {
            let table = nftables.table_in(family, format!("{PROBE_TABLE_PREFIX}{}{suffix}", scope.vni));
            match table.set(layout) {
                Ok(_) => tracing.tables.push(table),
                Err(error) if family == INET => return Err(error),
                Err(error) => debug!(family, "cannot trace the packets of this family: {error}"),
            }
        }

        let socket = tracing.socket.socket_ref();
        socket.bind_auto()?;
        enlarge_receive_buffer(socket, QUEUE_BYTES)?;
        socket.add_membership(GROUP)?;
        Ok(tracing)
    }

    /// Runs `probes`, and returns its result with the events that contain packet headers or report a drop.
    pub(crate) async fn during<T>(
        &mut self,
        mut probes: impl Future<Output = T> + Unpin,
    ) -> (T, Vec<TraceEvent>) {
        let mut events = Vec::new();
        let socket = &mut self.socket;
        // Collects the events of one read, and returns whether the socket is worth reading again.
        let mut collect_events = |read: io::Result<(Vec<u8>, SocketAddr)>| match read {
            Ok((bytes, _)) => {
                let all = messages(&bytes).filter_map(|message| parse_event(&message));
                events.extend(
                    all.filter(|event| event.packet.is_some() || event.is_dropped)
                        .take(MAX_EVENTS - events.len()),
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
                read = socket.recv_from_full(), if is_readable => is_readable = collect_events(read),
            }
        };
        // Unsubscribe so that no new events arrive, then drain the queued ones.
        if socket.socket_ref().drop_membership(GROUP).is_ok() {
            while collect_events(socket.socket_ref().recv_from_full()) {}
        }
        (outcome, events)
    }
}

impl Drop for Tracing {
    fn drop(&mut self) {
        for table in &self.tables {
            if let Err(error) = table.set(None) {
                debug!("cannot remove the tracing rules: {error}");
            }
        }
    }
}

/// Returns the table of each nftables family. That of `netdev` hooks these `devices`.
fn layouts<'a>(scope: &TraceScope, devices: impl Iterator<Item = &'a String>) -> [(u8, Option<Layout>); 4] {
    let mut ip = ip_rules(scope.family, scope.encapsulation);
    ip.extend(scope.probe_endpoint.map(dns_rule));
    let mut arp = Vec::new();
    match scope.probe_endpoint {
        Some(IpAddr::V4(address)) => arp.extend(arp_rules(address)),
        Some(IpAddr::V6(address)) => ip.extend(discovery_rules(address)),
        None => {}
    }
    let both = [&ip[..], &arp].concat();

    let fill = |chain: &mut Chain, rules: &[Rule]| {
        for rule in rules {
            chain.rule(rule.clone());
        }
    };
    let in_and_out = |output, rules: &[Rule]| {
        let mut layout = Layout::default();
        fill(layout.base_chain("in", Hook::Prerouting, FIRST_PRIORITY), rules);
        fill(layout.base_chain("out", output, FIRST_PRIORITY), rules);
        layout
    };

    let mut inet = in_and_out(Hook::Output, &ip);
    // The reply to a masqueraded packet has the probe port only once it has been translated back.
    fill(inet.base_chain(AFTER_DNAT.0, Hook::Prerouting, AFTER_DNAT.1), &ip);

    let mut netdev: Option<Layout> = None;
    for device in devices.collect::<BTreeSet<_>>() {
        let ingress =
            Attachment { hook: Hook::Prerouting, priority: FIRST_PRIORITY, device: Some(device.clone()) };
        fill(netdev.get_or_insert_default().attach(&format!("in_{device}"), ingress), &both);
    }
    [
        (INET, Some(inet)),
        (BRIDGE, Some(in_and_out(Hook::Output, &both))),
        (ARP, Some(in_and_out(Hook::ArpOutput, &arp))),
        (NETDEV, netdev),
    ]
}

/// Returns rules that trace UDP and TCP packets from or to the probe port, encapsulated UDP probes, and the
/// ICMP errors with which containers respond to probes.
fn ip_rules(family: Family, encapsulation: Encapsulation) -> Vec<Rule> {
    let header = u32::from(ip_header_bytes(family));
    let inner_port = |offset| is_port(Field::InnerPort(offset), PORT);

    let mut rules = Vec::new();
    for protocol in [UDP, TCP] {
        for field in [Field::SourcePort, Field::DestinationPort] {
            rules.push(vec![is_protocol(protocol), is_port(field, PORT), Trace]);
        }
    }
    // An ICMP error quotes the original packet, whose ports follow the 8-byte ICMP header and an IP header.
    rules.push(vec![is_protocol(icmp(family)), inner_port(8 + header), Trace]);

    // These are the offsets of the source port and the destination port.
    for offset in [0, 2] {
        match encapsulation {
            // The outer UDP, VXLAN, Ethernet and inner IP headers precede the inner UDP header.
            Encapsulation::Udp(tunnel) => rules.push(vec![
                IsUdp,
                is_port(Field::DestinationPort, tunnel),
                inner_port(8 + 8 + 14 + header + offset),
                Trace,
            ]),
            Encapsulation::IpInIp => {
                rules.push(vec![is_protocol(IP_IN_IP), inner_port(header + offset), Trace]);
            }
            Encapsulation::Direct => {}
        }
    }
    rules
}

/// Returns a rule that traces the probe endpoint's DNS queries.
fn dns_rule(probe_endpoint: IpAddr) -> Rule {
    let is_from_endpoint = Is(Field::Source(Family::of(probe_endpoint)), bytes(probe_endpoint));
    vec![IsUdp, is_port(Field::DestinationPort, dns::PORT), is_from_endpoint, Trace]
}

/// Returns rules that trace ARP packets with the probe endpoint as their sender or target.
fn arp_rules(probe_endpoint: Ipv4Addr) -> [Rule; 2] {
    [Field::ArpSender, Field::ArpTarget].map(|field| {
        let is_arp = Is(Field::PacketType, 0x0806_u16.to_be_bytes().to_vec());
        vec![is_arp, Is(field, bytes(probe_endpoint.into())), Trace]
    })
}

/// Returns rules that trace IPv6 neighbour solicitations and advertisements for the probe endpoint.
fn discovery_rules(probe_endpoint: Ipv6Addr) -> [Rule; 2] {
    NEIGHBOUR_DISCOVERY.map(|kind| {
        let is_for_endpoint = Is(Field::NeighbourTarget, bytes(probe_endpoint.into()));
        vec![is_protocol(icmp(Family::V6)), Is(Field::IcmpType, vec![kind]), is_for_endpoint, Trace]
    })
}

fn is_protocol(protocol: u8) -> Expression<'static> {
    Is(Field::Protocol, vec![protocol])
}

fn is_port(field: Field, port: u16) -> Expression<'static> {
    Is(field, port.to_be_bytes().to_vec())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::host::kernel::test_namespace::{in_namespace, run};

    #[test]
    #[ignore = "needs root: tests/run"]
    fn tables_exist_only_while_tracing_and_can_be_saved_and_loaded() {
        let endpoints: [IpAddr; 2] = ["172.17.5.254", "fd00:17::fe"].map(|address| address.parse().unwrap());
        in_namespace(async move {
            let tables = || run("nft", &["list", "tables"]);
            run("nft", &["table netdev t { chain c { type filter hook ingress device lo priority 0; }; }"]);
            let tables_before = tables();

            for endpoint in endpoints {
                run("ip", &["link", "add", "flannel.1", "type", "bridge"]);
                let wanted = TraceScope {
                    vni: Vni::DEFAULT,
                    family: Family::of(endpoint),
                    encapsulation: Encapsulation::Udp(8472),
                    devices: vec!["lo".to_owned(), "flannel.1".to_owned()],
                    probe_endpoint: Some(endpoint),
                };
                let tracing = Tracing::start(&Nftables::start(), &wanted).unwrap();
                for family in ["inet", "bridge", "arp", "netdev"] {
                    assert!(tables().contains(&format!("table {family} overlayd-probes-1")), "{}", tables());
                }

                // At boot, the ruleset is loaded before the tunnel's device exists.
                let reload = r#"saved=$(nft list ruleset); ip link del flannel.1
                    printf 'flush ruleset\n%s\n' "$saved" | nft -f -"#;
                run("sh", &["-ec", reload]);
                drop(tracing);
                assert_eq!(tables(), tables_before);
            }
        });
    }
}
