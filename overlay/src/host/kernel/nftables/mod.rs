//! Access to nftables over netlink, without running `nft`. This file has the shared constants and the
//! queries. A [`layout`] describes one of overlayd's tables, and the [`owner`] keeps the kernel equal to it.
//! [`ruleset`] reads the tables of other programs.
//!
//! ```text
//! request   nlmsghdr 16 | nfgenmsg: family u8, version u8, resource u16      NFT_MSG_GETRULE
//! response  a message for each rule, then NLMSG_DONE
//! ```

pub(super) mod batch;
mod contents;
pub(crate) mod expression;
pub(crate) mod instruction;
pub(crate) mod intervals;
pub(crate) mod layout;
pub(crate) mod managed;
pub(crate) mod owner;
pub(crate) mod ruleset;
pub(crate) mod table;

use std::io;
use std::net::IpAddr;

use netlink_sys::Socket;
use nix::libc;
use overlay_types::Family;

use self::instruction::Instruction::{self, Equals, Load, Other, Target};
use self::instruction::Operand::Constant;
use super::bulk::{REQUEST_ACK, REQUEST_DUMP, query};
use super::responses::{attribute, read_u32};

/// `NETLINK_NETFILTER` of `linux/netlink.h`.
pub(super) const PROTOCOL: i32 = 12;
/// `NFNL_SUBSYS_NFTABLES` and `NFT_MSG_GETRULE`.
const GET_RULE: u16 = (10 << 8) | 7;
pub(super) const GET_TABLE: u16 = (10 << 8) | 1;
pub(super) const GET_CHAIN: u16 = (10 << 8) | 4;
const GET_SET: u16 = (10 << 8) | 0xa;
const GET_ELEMENTS: u16 = (10 << 8) | 0xd;
const GET_GENERATION: u16 = (10 << 8) | 0x10;
pub(super) const GET_OBJECT: u16 = (10 << 8) | 0x13;
/// `NFT_OBJECT_CT_TIMEOUT`.
pub(super) const TIMEOUT_POLICY: u32 = 7;
/// `NFTA_TABLE_NAME`, which is also `NFTA_CHAIN_TABLE` and `NFTA_RULE_TABLE`.
pub(super) const TABLE: u16 = 1;

/// The name prefix of the tables that [`super::trace`] creates.
pub(super) const PROBE_TABLE_PREFIX: &str = "overlayd-probes-";
/// The name prefix of the table of `cli flows`. It only traces too, so it begins like those.
pub(crate) const FLOWS: &str = "overlayd-probes-flows-";
/// The name prefix of the source check's tables.
pub(crate) const SOURCES: &str = "overlayd-sources-";
/// The name prefix of the tables of `StrictDirectRouting`.
pub(crate) const DIRECT: &str = "overlayd-direct-";
/// The name prefix of the network isolation tables.
pub(crate) const ISOLATION: &str = "overlayd-separation-";
/// The name prefix of the load balancer's tables.
pub(crate) const SERVICES: &str = "overlayd-services-";
/// The name of the tables with the conntrack timeouts for traffic that cannot take the fast path.
pub(crate) const TIMEOUTS: &str = "overlayd-timeouts";
/// The name prefix of the load balancer's chains that choose a replica.
pub(crate) const REPLICA_CHAINS: &str = "to_";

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
    let family = [INET, IPV4, IPV6, ARP, NETDEV, BRIDGE]
        .into_iter()
        .find(|number| family_name(*number) == Some(family))?;
    let socket = Socket::new(PROTOCOL).ok()?;
    let rules = ruleset::rules(&socket, family, &[table, chain], |_, rule| Some(rule.handle));
    rules.ok()?.iter().position(|rule| *rule == handle).map(|before| before + 1)
}

/// Returns the replicas to which the load balancer sends new connections.
///
/// # Errors
/// Fails if the rules cannot be read.
pub fn balanced_replicas() -> io::Result<Vec<IpAddr>> {
    let address = |instruction: &Instruction| {
        let Load { operand: Constant(bytes), .. } = instruction else { return None };
        let ipv4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
        ipv4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()
    };
    let select = |[_, table, chain]: [String; 3], rule: ruleset::Rule| {
        if !table.starts_with(SERVICES) || !chain.starts_with(REPLICA_CHAINS) {
            return None;
        }
        rule.instructions.iter().find_map(address)
    };
    ruleset::rules(&Socket::new(PROTOCOL)?, 0, &[], select)
}

/// Returns the family, table and name of each foreign chain with a rule that may redirect packets to
/// `target`. The rules are read as a stream, so the memory use does not depend on their number.
pub(crate) fn chains_redirecting_to(target: IpAddr) -> io::Result<Vec<[String; 3]>> {
    let address = match target {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let has_address = |instruction: &Instruction| {
        matches!(instruction,
            Load { operand: Constant(bytes), .. } | Equals { value: bytes, .. } | Target(_, bytes)
            if bytes.windows(address.len()).any(|window| window == address))
    };
    let select = |names: [String; 3], rule: ruleset::Rule| {
        let steps = || rule.instructions.iter();
        let uses = |wanted: &str| {
            steps().any(|step| matches!(step, Other(name) | Target(name, _) if name == wanted))
        };
        let is_dnat = (uses("nat") || uses("DNAT")) && steps().any(has_address);
        let redirects = is_dnat || uses("redir") || uses("REDIRECT");
        (redirects && !names[1].starts_with(SERVICES)).then_some(names)
    };

    let mut chains = empty_without_nftables(ruleset::rules(&Socket::new(PROTOCOL)?, 0, &[], select))?;
    chains.dedup();
    Ok(chains)
}

/// Returns the `NFPROTO_*` number of an address family.
pub(crate) fn family_number(family: Family) -> u8 {
    if family == Family::V4 { IPV4 } else { IPV6 }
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

/// Decodes the 32-bit attribute of the type `kind`.
pub(super) fn value(attributes: &[u8], kind: u16) -> Option<u32> {
    attribute(attributes, 0, kind)?.first_chunk().copied().map(u32::from_be_bytes)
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
    dump.or_else(|error| if means_no_nftables(&error) { Ok(Vec::new()) } else { Err(error) })
}

/// Whether this is the error of a kernel that has no nftables, or none for the table's family.
pub(crate) fn means_no_nftables(error: &std::io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EPROTONOSUPPORT | libc::EAFNOSUPPORT | libc::EINVAL | libc::EOPNOTSUPP)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::kernel::test_namespace::{in_namespace, run};

    #[test]
    #[ignore = "needs root: tests/run"]
    fn only_chains_that_may_redirect_to_the_target_are_found() {
        let script = "iptables-nft -t nat -A PREROUTING -j DNAT --to 10.1.1.1
            iptables-nft -t nat -A OUTPUT -j DNAT --to 10.1.1.2
            nft 'table ip overlayd-services-1 { chain a { dnat to 10.1.1.1; }; }'
            nft 'table inet t { chain a { dnat ip to 10.1.1.1; }; chain b { ip daddr 10.1.1.1 drop; }; chain \
                c { redirect; }; }'";
        in_namespace(async move {
            run("sh", &["-ec", script]);
            let chains = chains_redirecting_to([10, 1, 1, 1].into()).expect("the rules");
            assert_eq!(chains, [["ip", "nat", "PREROUTING"], ["inet", "t", "a"], ["inet", "t", "c"]]);
        });
    }

    #[test]
    fn failed_dump_is_not_an_empty_ruleset() {
        let after = |code| empty_without_nftables::<()>(Err(io::Error::from_raw_os_error(code))).ok();
        assert_eq!(after(libc::EINVAL), Some(Vec::new()));
        assert_eq!([libc::ENOMEM, libc::ENOBUFS, libc::EPERM].map(after), [None, None, None]);
    }
}
