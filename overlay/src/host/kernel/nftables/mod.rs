//! Access to nftables over netlink, without running `nft`. This file has the shared constants and the
//! queries. [`table`] reads and writes one of overlayd's tables, and [`layout`] reconciles a table with its
//! desired contents.
//!
//! ```text
//! request   nlmsghdr 16 | nfgenmsg: family u8, version u8, resource u16      NFT_MSG_GETRULE
//! response  a message for each rule, then NLMSG_DONE
//! ```

pub(super) mod batch;
pub(crate) mod expression;
pub(crate) mod layout;
pub(crate) mod table;

use std::io;

use netlink_sys::Socket;

use super::bulk::{REQUEST_ACK, REQUEST_DUMP, query};
use super::responses::{attribute, read_u32};

/// `NETLINK_NETFILTER` of `linux/netlink.h`.
pub(super) const PROTOCOL: isize = 12;
/// `NFNL_SUBSYS_NFTABLES` and `NFT_MSG_GETRULE`.
pub(super) const GET_RULE: u16 = (10 << 8) | 7;
const GET_GENERATION: u16 = (10 << 8) | 0x10;
/// `NFTA_TABLE_NAME`, which is also `NFTA_CHAIN_TABLE` and `NFTA_RULE_TABLE`.
pub(super) const TABLE: u16 = 1;

/// The name prefix of the tables that [`super::probe_table`] creates.
pub(super) const PROBE_TABLE_PREFIX: &str = "overlayd-probes-";
/// The name prefix of the source check's tables.
pub(crate) const SOURCES: &str = "overlayd-sources-";
/// The name prefix of the network isolation tables.
pub(crate) const ISOLATION: &str = "overlayd-separation-";

/// `NFPROTO_INET` of `linux/netfilter.h`.
pub(crate) const INET: u8 = 1;
/// `NFPROTO_IPV4`.
pub(super) const IPV4: u8 = 2;
/// `NFPROTO_ARP`.
pub(super) const ARP: u8 = 3;
/// `NFPROTO_NETDEV`.
pub(super) const NETDEV: u8 = 5;
/// `NFPROTO_BRIDGE`.
pub(crate) const BRIDGE: u8 = 7;
/// `NFPROTO_IPV6`.
const IPV6: u8 = 10;

/// Returns the 1-based position of a rule in its chain, or `None` if the rule no longer exists.
pub(crate) fn rule_position(family: &str, table: &str, chain: &str, handle: u64) -> Option<usize> {
    let family =
        [INET, IPV4, IPV6, ARP, NETDEV, BRIDGE].into_iter().find(|it| family_name(*it) == Some(family))?;
    // `NFTA_RULE_CHAIN` and `NFTA_RULE_HANDLE`.
    let rules = list(GET_RULE, family, |rule| {
        let has_name = |kind, name: &str| attribute(rule, 4, kind).is_some_and(|value| text(value) == name);
        let handle = <[u8; 8]>::try_from(attribute(rule, 4, 3)?).ok()?;
        (has_name(TABLE, table) && has_name(2, chain)).then(|| u64::from_be_bytes(handle))
    });
    rules.ok()?.iter().position(|rule| *rule == handle).map(|before| before + 1)
}

/// Returns the name that `nft` uses for a family.
pub(crate) fn family_name(family: u8) -> Option<&'static str> {
    Some(match family {
        INET => "inet",
        IPV4 => "ip",
        IPV6 => "ip6",
        ARP => "arp",
        NETDEV => "netdev",
        BRIDGE => "bridge",
        _ => return None,
    })
}

/// Decodes a NUL-terminated string attribute.
pub(crate) fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).trim_end_matches('\0').to_owned()
}

/// Returns the ruleset's generation ID, which changes with every nftables transaction.
pub(super) fn generation(socket: &Socket) -> io::Result<u32> {
    let mut found =
        query(socket, [GET_GENERATION, REQUEST_ACK], 0, &[], |body| read_u32(attribute(body, 4, 1)?, 0))?;
    found.pop().ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Requests a dump, and collects the values that `read` parses from the responses. The list is empty if the
/// kernel has no nftables.
pub(super) fn list<T>(request: u16, family: u8, read: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    empty_without_nftables(query(&Socket::new(PROTOCOL)?, [request, REQUEST_DUMP], family, &[], read))
}

fn empty_without_nftables<T>(dump: io::Result<Vec<T>>) -> io::Result<Vec<T>> {
    dump.or_else(|error| if table::means_no_nftables(&error) { Ok(Vec::new()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use nix::libc;

    use super::*;

    #[test]
    fn failed_dump_is_not_an_empty_ruleset() {
        let after = |code| empty_without_nftables::<()>(Err(io::Error::from_raw_os_error(code))).ok();
        assert_eq!(after(libc::EINVAL), Some(Vec::new()));
        assert_eq!([libc::ENOMEM, libc::ENOBUFS, libc::EPERM].map(after), [None, None, None]);
    }
}
