//! Parses nftables trace messages (`NFT_MSG_TRACE`), which [`trace`](super::trace) receives. This module
//! performs no I/O.

use std::net::IpAddr;

use overlay_types::Family;

use super::nftables;
use super::responses::{ResponseMessage, attribute};
use super::traced::{RuleId, TraceEvent, TracedPacket, icmp};

/// `NFNL_SUBSYS_NFTABLES` and `NFT_MSG_TRACE`.
const TRACE: u16 = (10 << 8) | 0x11;

/// The ICMP types of IPv6 neighbour solicitations and advertisements.
pub(super) const NEIGHBOUR_DISCOVERY: [u8; 2] = [135, 136];

/// Parses a trace event. Returns `None` for any other message.
pub(super) fn parse_event(message: &ResponseMessage<'_>) -> Option<TraceEvent> {
    // The attributes are `NFTA_TRACE_*`: table (1), chain (2), rule handle (3), type (4), verdict (5), ID
    // (6), network header (8), transport header (9), output interface (12) and policy (16).
    let body = message.body;
    let value = |kind| attribute(body, 4, kind);
    let number = |bytes: &[u8]| bytes.first_chunk().copied().map(u32::from_be_bytes);
    let text = |kind| value(kind).map(nftables::text);
    if message.kind != TRACE {
        return None;
    }
    // `NFT_TRACETYPE_POLICY` is 1, `NFT_TRACETYPE_RULE` 3. `NF_DROP` is 0, `NF_STOLEN` 2, and `NF_QUEUE` 3
    // with the number of the queue in the upper half. The verdicts for jumps and returns are -1 to -5.
    let is_policy = number(value(4)?)? == 1;
    let verdict = if is_policy { number(value(16)?) } else { number(attribute(value(5)?, 0, 1)?) };
    let handle = value(3).and_then(|bytes| <[u8; 8]>::try_from(bytes).ok()).map(u64::from_be_bytes);
    let family = nftables::family_name(*body.first()?)?;
    let rule = RuleId { family, table: text(1)?, chain: text(2)?, handle: handle.filter(|_| !is_policy) };
    let is_dropped = verdict.is_some_and(|verdict| matches!(verdict & 0xff, 0 | 2 | 3));
    let is_outgoing = value(12).is_some();
    let packet = value(8).map(|header| packet(header, value(9).unwrap_or_default(), is_outgoing));
    Some(TraceEvent { id: number(value(6)?)?, packet, rule, is_dropped })
}

fn packet(network: &[u8], transport: &[u8], is_outgoing: bool) -> TracedPacket {
    fn addresses<const N: usize>(bytes: Option<&[u8]>) -> Option<[IpAddr; 2]>
    where
        IpAddr: From<[u8; N]>,
    {
        let (from, rest) = bytes?.split_first_chunk::<N>()?;
        Some([*from, *rest.first_chunk()?].map(IpAddr::from))
    }
    let (family, ip, protocol) = match network.first().map(|first| first >> 4) {
        Some(4) => (Family::V4, addresses::<4>(network.get(12..)), network.get(9)),
        Some(6) => (Family::V6, addresses::<16>(network.get(8..)), network.get(6)),
        // ARP.
        _ => (Family::V4, None, None),
    };
    let protocol = protocol.copied().unwrap_or_default();
    let port =
        |at| transport.get(at..).and_then(|rest| rest.first_chunk()).copied().map_or(0, u16::from_be_bytes);
    let is_discovery = protocol == icmp(Family::V6)
        && transport.first().is_some_and(|kind| NEIGHBOUR_DISCOVERY.contains(kind));
    let ports = if protocol == icmp(family) { [0; 2] } else { [port(0), port(2)] };
    TracedPacket { is_outgoing, family, ip: ip.filter(|_| !is_discovery), protocol, ports }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::responses::messages;
    use super::*;

    /// Builds a trace message of the family `ip` with these attributes. Numeric values must be in network
    /// byte order.
    fn message(attributes: &[(u16, &[u8])]) -> Vec<u8> {
        let attribute = |(kind, value): &(u16, &[u8])| {
            let length = u16::try_from(4 + value.len()).unwrap_or_default();
            let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
            bytes.resize(bytes.len().next_multiple_of(4), 0);
            bytes
        };
        let attributes: Vec<u8> = attributes.iter().flat_map(attribute).collect();
        let length = u32::try_from(20 + attributes.len()).unwrap_or_default();
        let head = [&length.to_ne_bytes()[..], &TRACE.to_ne_bytes(), &[0; 10], &[nftables::IPV4, 0, 0, 0]];
        [head.concat(), attributes].concat()
    }

    #[test]
    fn drop_verdicts_are_distinguished_from_other_verdicts() {
        let mut header = [0; 20];
        header[0] = 0x45;
        header[12..].copy_from_slice(&[10, 0, 0, 1, 10, 0, 0, 2]);
        let read = |kind: u32, verdict: i32, policy: u32| {
            let verdict = [&[8, 0, 1, 0][..], &verdict.to_be_bytes()].concat();
            let bytes = message(&[
                (1, b"filter\0"),
                (2, b"FORWARD\0"),
                (3, &7_u64.to_be_bytes()),
                (4, &kind.to_be_bytes()),
                (5, &verdict),
                (6, &[0, 0, 0, 9]),
                (8, &header),
                (9, &[0x21, 0x19, 0x20, 0x18]),
                (16, &policy.to_be_bytes()),
            ]);
            messages(&bytes).find_map(|message| parse_event(&message))
        };
        let packet = TracedPacket {
            is_outgoing: false,
            family: Family::V4,
            ip: Some([[10, 0, 0, 1].into(), [10, 0, 0, 2].into()]),
            ports: [8473, 8216],
            protocol: 0,
        };
        let rule =
            |handle| RuleId { family: "ip", table: "filter".to_owned(), chain: "FORWARD".to_owned(), handle };
        let expected = |handle, is_dropped| {
            Some(TraceEvent { id: 9, packet: Some(packet), rule: rule(handle), is_dropped })
        };
        assert_eq!(read(3, 0, 1), expected(Some(7), true));
        assert_eq!(
            read(3, 3, 1),
            expected(Some(7), true),
            "a packet queued to user space must count as dropped"
        );
        assert_eq!(read(3, ((47_000_u32 << 16) | 3).cast_signed(), 1), expected(Some(7), true));
        assert_eq!(read(3, 1, 0), expected(Some(7), false));
        assert_eq!(read(3, -3, 0), expected(Some(7), false), "a jump must not count as a drop");
        assert_eq!(read(1, 0, 0), expected(None, true));
        assert_eq!(read(1, 0, 1), expected(None, false));
    }

    proptest! {
        #[test]
        fn random_input_never_panics(mut bytes in prop::collection::vec(any::<u8>(), 20..200)) {
            let length = u32::try_from(bytes.len()).unwrap_or_default();
            bytes[..4].copy_from_slice(&length.to_ne_bytes());
            bytes[4..6].copy_from_slice(&TRACE.to_ne_bytes());
            let _ = messages(&bytes).filter_map(|message| parse_event(&message)).count();
        }
    }
}
