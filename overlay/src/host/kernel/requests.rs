//! Encodes rtnetlink requests for the peers' routes, neighbours, FDB entries and nexthop objects. This module
//! performs no I/O.
//!
//! The messages match those of flannel v0.10. They are encoded here rather than with the `rtnetlink` crate,
//! because there may be tens of thousands of them, and because the crate does not support nexthop objects.
//! The layout is:
//!
//! ```text
//!   header   length (4)  type (2)  flags (2)  sequence number (4)  port (4)      man 7 netlink
//!   body     struct ndmsg, rtmsg or nhmsg                                        man 7 rtnetlink
//!   then     attributes: length (2)  type (2)  value, padded to 4 bytes
//! ```

use std::net::IpAddr;

use overlay_types::{Family, Octets};

use super::state::{Change, Route};

// From linux/rtnetlink.h.
const NEW_ROUTE: u16 = 24;
const DELETE_ROUTE: u16 = 25;
const NEW_NEIGHBOUR: u16 = 28;
const DELETE_NEIGHBOUR: u16 = 29;
const LIST_ROUTES: u16 = 26;
const LIST_NEIGHBOURS: u16 = 30;
const NEW_NEXT_HOP: u16 = 104;
const DELETE_NEXT_HOP: u16 = 105;
const LIST_NEXT_HOPS: u16 = 106;
const LIST_QDISCS: u16 = 38;
const LIST_CLASSES: u16 = 42;
const LIST_FILTERS: u16 = 46;
const TABLE_MAIN: u8 = 254;
const PROTOCOL_BOOT: u8 = 3;
const TYPE_UNICAST: u8 = 1;
const SCOPE_LINK: u8 = 253;
const ONLINK: u32 = 4;

// From linux/netlink.h. Without `NLM_F_ACK`, the kernel responds only to requests that fail.
const REQUEST: u16 = 0x001;
const REPLACE: u16 = 0x100;
const EXCLUSIVE: u16 = 0x200;
const CREATE: u16 = 0x400;
const DUMP: u16 = 0x300;
pub(super) const NESTED: u16 = 0x8000;

// From linux/neighbour.h.
const PERMANENT: u16 = 0x80;
const SELF: u8 = 0x02;

const INET: u8 = 2;
const INET6: u8 = 10;
const BRIDGE: u8 = 7;

/// A batch of encoded requests.
#[derive(Debug, Default)]
pub(super) struct Requests {
    bytes: Vec<u8>,
    /// The offset of each request in `bytes`.
    starts: Vec<usize>,
}

/// The kind of object that a dump request lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DumpKind {
    /// Routes of all tables.
    Routes,
    Neighbours,
    Fdb,
    /// IPv4 next hop objects.
    NextHops,
    /// The queueing disciplines of all devices.
    Qdiscs,
    /// The tc classes of a device.
    Classes {
        device: u32,
    },
    /// The tc filters of a device under this parent handle.
    Filters {
        device: u32,
        parent: u32,
    },
}

/// Returns the kernel's `AF_*` number for an address family.
pub(super) fn family_code(family: Family) -> u8 {
    match family {
        Family::V4 => INET,
        Family::V6 => INET6,
    }
}

impl DumpKind {
    /// Encodes the dump request for `family`, with the given sequence number.
    pub(super) fn request(self, sequence: u32, family: Family) -> Vec<u8> {
        let (kind, family, rest): (u16, u8, &[u8]) = match self {
            Self::Routes => (LIST_ROUTES, family_code(family), &[0; 8]),
            Self::Neighbours => (LIST_NEIGHBOURS, family_code(family), &[0; 8]),
            Self::Fdb => (LIST_NEIGHBOURS, BRIDGE, &[0; 8]),
            Self::NextHops => (LIST_NEXT_HOPS, INET, &[0; 4]),
            Self::Qdiscs => (LIST_QDISCS, 0, &[0; 16]),
            Self::Classes { device } => (LIST_CLASSES, 0, &[device, 0, 0, 0].map(u32::to_ne_bytes).concat()),
            Self::Filters { device, parent } => {
                (LIST_FILTERS, 0, &[device, 0, parent, 0].map(u32::to_ne_bytes).concat())
            }
        };
        let mut requests = Requests::default();
        requests.start(kind, DUMP, sequence);
        requests.body(&[family, 0, 0, 0]);
        requests.body(rest);
        requests.attributes(&[]);
        requests.bytes
    }
}

impl Requests {
    pub(super) fn is_empty(&self) -> bool {
        self.starts.is_empty()
    }

    /// Splits the batch into chunks of at most `count` requests, one chunk per `send` call.
    pub(super) fn chunks(&self, count: usize) -> impl Iterator<Item = &[u8]> {
        let ends = self.starts.iter().skip(count).step_by(count).copied().chain([self.bytes.len()]);
        let starts = self.starts.iter().step_by(count).copied();
        starts.zip(ends).map(|(start, end)| &self.bytes[start..end])
    }

    /// Appends the request that applies `change` to an entry of the interface with index `device`. An error
    /// response will carry the same `sequence` number. Changes to the device itself are not supported.
    pub(super) fn push(&mut self, sequence: u32, device: u32, change: &Change) {
        // The neighbour attributes are `NDA_DST` (1) and `NDA_LLADDR` (2).
        match change {
            Change::SetNeighbour(ip, mac) => {
                self.start(NEW_NEIGHBOUR, CREATE | REPLACE, sequence);
                self.neighbour(family_code(Family::of(*ip)), device, 0, TYPE_UNICAST);
                self.attributes(&[(1, &Octets::of(*ip)), (2, &mac.octets())]);
            }
            Change::RemoveNeighbour(ip) => {
                self.start(DELETE_NEIGHBOUR, 0, sequence);
                self.neighbour(family_code(Family::of(*ip)), device, 0, 0);
                self.attributes(&[(1, &Octets::of(*ip))]);
            }
            Change::SetFdb(mac, ip) => {
                self.start(NEW_NEIGHBOUR, CREATE | REPLACE, sequence);
                self.neighbour(BRIDGE, device, SELF, 0);
                self.attributes(&[(1, &Octets::of(*ip)), (2, &mac.octets())]);
            }
            Change::RemoveFdb(mac, ip) => {
                self.start(DELETE_NEIGHBOUR, 0, sequence);
                self.neighbour(BRIDGE, device, SELF, 0);
                self.attributes(&[(1, &Octets::of(*ip)), (2, &mac.octets())]);
            }
            Change::SetRoute(route) => {
                self.start(NEW_ROUTE, CREATE | REPLACE, sequence);
                self.route(device, route);
            }
            Change::RemoveRoute(route) => {
                self.start(DELETE_ROUTE, 0, sequence);
                self.route(device, route);
                if let Some(id) = route.next_hop.filter(|_| route.has_own_next_hop()) {
                    self.push(sequence, device, &Change::RemoveNextHop(id));
                }
                // Also remove the host route to the gateway that `Netlink::apply_entries` may have added.
                if matches!(route.gateway, Some(IpAddr::V6(_))) {
                    self.push(sequence, device, &Change::RemoveRoute(Route::to_gateway(route.to)));
                }
            }
            Change::RemoveNextHop(id) => {
                self.start(DELETE_NEXT_HOP, 0, sequence);
                self.body(&[0; 8]);
                self.attributes(&[(1, &id.to_ne_bytes())]);
            }
            _ => debug_assert!(false, "{change:?} is not a change to an entry"),
        }
    }

    /// Appends a request that creates a nexthop object. The kernel rejects it if `id` is in use.
    pub(super) fn create_next_hop(&mut self, sequence: u32, device: u32, id: u32, gateway: IpAddr) {
        self.start(NEW_NEXT_HOP, CREATE | EXCLUSIVE, sequence);
        // struct nhmsg: family, scope, protocol, reserved, flags.
        self.body(&[INET, 0, PROTOCOL_BOOT, 0]);
        self.body(&ONLINK.to_ne_bytes());
        // `NHA_ID`, `NHA_OIF` and `NHA_GATEWAY`.
        self.attributes(&[(1, &id.to_ne_bytes()), (5, &device.to_ne_bytes()), (6, &Octets::of(gateway))]);
    }

    fn start(&mut self, kind: u16, flags: u16, sequence: u32) {
        self.starts.push(self.bytes.len());
        self.body(&[0; 4]); // the length, which `attributes` fills in
        self.body(&kind.to_ne_bytes());
        self.body(&(REQUEST | flags).to_ne_bytes());
        self.body(&sequence.to_ne_bytes());
        self.body(&[0; 4]);
    }

    fn body(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Writes a `struct ndmsg`: family, 3 bytes of padding, interface, state, flags, type.
    fn neighbour(&mut self, family: u8, device: u32, flags: u8, kind: u8) {
        self.body(&[family, 0, 0, 0]);
        self.body(&device.to_ne_bytes());
        self.body(&PERMANENT.to_ne_bytes());
        self.body(&[flags, kind]);
    }

    /// Writes a `struct rtmsg` (family, lengths of destination and source, TOS, table, protocol, scope, type,
    /// flags) and its attributes: `RTA_DST` (1), and either `RTA_NH_ID` (30) or `RTA_OIF` (4) and
    /// `RTA_GATEWAY` (5).
    fn route(&mut self, device: u32, route: &Route) {
        let scope = if route.gateway.is_none() && route.next_hop.is_none() { SCOPE_LINK } else { 0 };
        let family = family_code(route.to.family());
        self.body(&[family, route.to.len(), 0, route.tos, TABLE_MAIN, PROTOCOL_BOOT, scope, TYPE_UNICAST]);
        let to = Octets::of(route.to.base());
        if let Some(id) = route.next_hop {
            self.body(&[0; 4]);
            return self.attributes(&[(1, &to), (30, &id.to_ne_bytes())]);
        }
        self.body(&if route.onlink { ONLINK } else { 0 }.to_ne_bytes());
        let device = device.to_ne_bytes();
        let gateway = route.gateway.map(Octets::of);
        let mut attributes: Vec<(u16, &[u8])> = vec![(1, &to), (4, &device)];
        attributes.extend(gateway.as_deref().map(|gateway| (5, gateway)));
        self.attributes(&attributes);
    }

    /// Writes the attributes, and completes the request by filling in its length.
    fn attributes(&mut self, attributes: &[(u16, &[u8])]) {
        append(&mut self.bytes, attributes);
        let start = self.starts.last().copied().unwrap_or_default();
        let length = u32::try_from(self.bytes.len() - start).unwrap_or(u32::MAX);
        self.bytes[start..start + 4].copy_from_slice(&length.to_ne_bytes());
    }
}

/// Appends netlink attributes, each given as a type and a value.
pub(super) fn append(bytes: &mut Vec<u8>, attributes: &[(u16, &[u8])]) {
    for (kind, value) in attributes {
        let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
        bytes.extend(length.to_ne_bytes());
        bytes.extend(kind.to_ne_bytes());
        bytes.extend(*value);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use netlink_packet_route::RouteNetlinkMessage;
    use overlay_types::VtepMac;
    use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};

    use super::*;
    use crate::host::kernel::decode::{self, output_interface};
    use crate::host::kernel::responses::{ResponseMessage, messages, neighbour, route};

    const DEVICE: u32 = 3;

    fn encode(change: &Change) -> Vec<u8> {
        let mut requests = Requests::default();
        requests.push(7, DEVICE, change);
        requests.bytes
    }

    #[test]
    fn encoded_requests_round_trip() {
        let mac = VtepMac::locally_administered([2, 0, 0, 0, 0, 9]);
        for ip in ["10.1.2.0", "fd00:1:2::"].map(|ip| ip.parse().unwrap()) {
            for change in [Change::SetNeighbour(ip, mac), Change::SetFdb(mac, ip), Change::RemoveFdb(mac, ip)]
            {
                let bytes = encode(&change);
                let read: Vec<ResponseMessage<'_>> = messages(&bytes).collect();
                assert_eq!((read.len(), read[0].sequence), (1, 7));
                assert_eq!(neighbour(read[0].body, DEVICE), Some((mac, ip)));
                assert_eq!(neighbour(read[0].body, DEVICE + 1), None);
            }
        }
        let to_peer = Route::to_peer("10.1.2.0/24".parse().unwrap());
        let reserving = Route::reserving("10.0.0.0/8".parse().unwrap());
        let to_ipv6_peer = Route::to_peer("fd00:1:2::/64".parse().unwrap());
        for (change, expected) in [
            (Change::SetRoute(to_peer), to_peer),
            (Change::SetRoute(to_ipv6_peer), to_ipv6_peer),
            (Change::RemoveRoute(to_peer), to_peer),
            (Change::SetRoute(reserving), reserving),
        ] {
            let bytes = encode(&change);
            assert_eq!(route(messages(&bytes).next().unwrap().body, DEVICE), Some(expected));
            // The `rtnetlink` crate decodes the same route.
            let message = NetlinkMessage::<RouteNetlinkMessage>::deserialize(&bytes).unwrap();
            let NetlinkPayload::InnerMessage(
                RouteNetlinkMessage::NewRoute(entry) | RouteNetlinkMessage::DelRoute(entry),
            ) = message.payload
            else {
                panic!("{message:?}")
            };
            assert_eq!((output_interface(&entry), decode::route(&entry)), (Some(DEVICE), Some(expected)));
        }
        // A nexthop object is deleted together with its route.
        let by_object = encode(&Change::RemoveRoute(Route::with_next_hop(to_peer.to)));
        let kinds: Vec<u16> = messages(&by_object).map(|m| m.kind).collect();
        assert_eq!(kinds, [DELETE_ROUTE, DELETE_NEXT_HOP]);
    }

    #[test]
    fn chunks_cover_all_requests() {
        let mut requests = Requests::default();
        assert_eq!(requests.chunks(2).map(<[u8]>::len).sum::<usize>(), 0);
        for _ in 0..5 {
            requests.push(7, 3, &Change::RemoveNeighbour([127, 0, 0, 1].into()));
        }
        let sizes: Vec<usize> = requests.chunks(2).map(<[u8]>::len).collect();
        assert_eq!(sizes, [72, 72, 36]);
    }
}
