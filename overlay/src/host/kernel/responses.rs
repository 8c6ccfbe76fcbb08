//! Parses netlink responses about routes, neighbours and FDB entries. There may be tens of thousands, so it
//! reads only the fields that [`crate::backend::plan`] compares, and does not copy. This module performs no
//! I/O. It is the counterpart of [`requests`](super::requests).

use std::net::IpAddr;

use overlay_types::{Family, Subnet, VtepMac};

use super::route_tags::{PROTOCOL, SERVICE_METRIC};
use super::state::Route;

// `NLMSG_ERROR` and `NLMSG_DONE` from linux/netlink.h.
pub(super) const ERROR: u16 = 2;
pub(super) const DONE: u16 = 3;

const TABLE_MAIN: u32 = 254;
const ONLINK: u32 = 4;
const CLONED: u32 = 0x200;
const PROTOCOL_KERNEL: u8 = 2;
const INET6: u8 = 10;
const PERMANENT: u16 = 0x80;
/// `NLA_TYPE_MASK`.
const TYPE_MASK: u16 = 0x3fff;

/// One netlink message from the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ResponseMessage<'a> {
    pub(super) kind: u16,
    /// The sequence number of the request.
    pub(super) sequence: u32,
    /// The payload after the netlink header.
    pub(super) body: &'a [u8],
}

impl ResponseMessage<'_> {
    /// Returns the positive errno of an [`ERROR`] message, or 0 for an acknowledgement.
    pub(super) fn error(&self) -> i32 {
        read_u32(self.body, 0).map_or(0, |error| -error.cast_signed())
    }
}

/// Iterates over the messages in one datagram. Stops at the first truncated message.
pub(super) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = ResponseMessage<'_>> {
    std::iter::from_fn(move || {
        let length = usize::try_from(read_u32(bytes, 0)?).ok()?;
        let body = bytes.get(..length)?.get(16..)?;
        let message = ResponseMessage { kind: read_u16(bytes, 4)?, sequence: read_u32(bytes, 8)?, body };
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

/// Parses a `struct ndmsg` and its attributes, if it is a permanent neighbour or FDB entry of the interface
/// with index `device`. The state is a bit mask: entries created by `bridge fdb add` are both `NOARP` and
/// permanent.
pub(super) fn neighbour(body: &[u8], device: u32) -> Option<(VtepMac, IpAddr)> {
    any_neighbour(body, device).filter(|_| read_u16(body, 8).is_some_and(|state| state & PERMANENT != 0))
}

/// Parses a neighbour or FDB entry in any state. Returns `None` for an unresolved neighbour, which has no MAC
/// address.
pub(super) fn any_neighbour(body: &[u8], device: u32) -> Option<(VtepMac, IpAddr)> {
    if read_u32(body, 4)? != device {
        return None;
    }
    let mut mac = None;
    let mut ip = None;
    for (kind, value) in attributes(body, 12) {
        // `NDA_DST` and `NDA_LLADDR`.
        match kind {
            1 => ip = address(value),
            2 => mac = <[u8; 6]>::try_from(value).ok().and_then(|bytes| VtepMac::try_from(bytes).ok()),
            _ => {}
        }
    }
    Some((mac?, ip?))
}

/// Parses a `struct rtmsg` and its attributes, if it is a route in the main table through the interface with
/// index `device`. For IPv6, skips the routes that the kernel creates for addresses, and cached routes to
/// single destinations. Also skips the routes to service addresses.
pub(super) fn route(body: &[u8], device: u32) -> Option<Route> {
    if interface(body)? != device || is_service_route(body) {
        return None;
    }
    let mut table = u32::from(*body.get(4)?);
    let family = if *body.first()? == INET6 { Family::V6 } else { Family::V4 };
    let is_kernel_route = *body.get(5)? == PROTOCOL_KERNEL || read_u32(body, 8)? & CLONED != 0;
    if family == Family::V6 && is_kernel_route {
        return None;
    }
    let mut to = family.unspecified();
    let mut gateway = None;
    let mut next_hop = None;
    for (kind, value) in attributes(body, 12) {
        // `RTA_DST`, `RTA_GATEWAY`, `RTA_TABLE` and `RTA_NH_ID`.
        match kind {
            1 => to = address(value)?,
            5 => gateway = address(value),
            15 => table = read_u32(value, 0)?,
            30 => next_hop = read_u32(value, 0),
            _ => {}
        }
    }
    let onlink = read_u32(body, 8)? & ONLINK != 0;
    let to = Subnet::new(to, *body.get(1)?).filter(|_| table == TABLE_MAIN)?;
    Some(Route { to, gateway, onlink, next_hop, tos: *body.get(3)? })
}

/// Returns the index of a route's output interface, if it has one.
pub(super) fn interface(body: &[u8]) -> Option<u32> {
    attribute(body, 12, 4).and_then(|value| read_u32(value, 0))
}

/// Returns the ID of a nexthop object that overlayd created for the interface with index `device`. Such an
/// object is recognized by an ID that equals its IPv4 gateway address.
pub(super) fn next_hop(body: &[u8], device: u32) -> Option<u32> {
    // The attributes are `NHA_ID` (1), `NHA_OIF` (5) and `NHA_GATEWAY` (6).
    let value = |wanted| attribute(body, 8, wanted);
    let id = read_u32(value(1)?, 0)?;
    let is_ours = read_u32(value(5)?, 0)? == device && address(value(6)?)? == Family::V4.address(id.into());
    is_ours.then_some(id)
}

/// Returns the value of the attribute of type `wanted`. The attributes follow a fixed header of `head` bytes.
pub(super) fn attribute(body: &[u8], head: usize, wanted: u16) -> Option<&[u8]> {
    attributes(body, head).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
}

/// Iterates over the attributes after the `head` bytes of a `struct ndmsg`, `rtmsg`, `nhmsg` or `nfgenmsg`.
/// Yields each type, without its flag bits, and the value.
pub(super) fn attributes(body: &[u8], head: usize) -> impl Iterator<Item = (u16, &[u8])> {
    let mut rest = body.get(head..).unwrap_or_default();
    std::iter::from_fn(move || {
        let length = usize::from(read_u16(rest, 0)?);
        let attribute = (read_u16(rest, 2)? & TYPE_MASK, rest.get(4..length)?);
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(attribute)
    })
}

pub(crate) fn address(value: &[u8]) -> Option<IpAddr> {
    let ipv6 = || <[u8; 16]>::try_from(value).ok().map(IpAddr::from);
    <[u8; 4]>::try_from(value).ok().map(IpAddr::from).or_else(ipv6)
}

pub(super) fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_ne_bytes)
}

/// Returns whether a `struct rtmsg` with its attributes is a route to service addresses.
pub(super) fn is_service_route(body: &[u8]) -> bool {
    // Attribute 6 is `RTA_PRIORITY`.
    body.get(5) == Some(&u8::from(PROTOCOL))
        && attribute(body, 12, 6).and_then(|metric| read_u32(metric, 0)) == Some(SERVICE_METRIC)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn errors_are_distinguished_from_acknowledgements() {
        let answer = |request: u32, error: i32| {
            let kind = [ERROR.to_ne_bytes(), [0; 2]].concat();
            let numbers = [request.to_ne_bytes(), [0; 4], error.to_ne_bytes()].concat();
            [36_u32.to_ne_bytes().to_vec(), kind, numbers, vec![0; 16]].concat()
        };
        let all = [answer(4, -22), answer(5, 0)].concat();
        let read: Vec<(u16, u32, i32)> = messages(&all).map(|m| (m.kind, m.sequence, m.error())).collect();
        assert_eq!(read, [(ERROR, 4, 22), (ERROR, 5, 0)]);
    }

    proptest! {
        #[test]
        fn random_input_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            for message in messages(&bytes) {
                let _ = message.error();
            }
            let _ = (neighbour(&bytes, 0), route(&bytes, 0), interface(&bytes), next_hop(&bytes, 0));
        }
    }
}
