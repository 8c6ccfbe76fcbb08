//! Asks the kernel which rules of nftables there are.
//!
//! ```text
//! request   nlmsghdr 16 | nfgenmsg: family u8, version u8, resource u16      NFT_MSG_GETRULE
//! answer    a message for each rule, then NLMSG_DONE
//! ```

use std::io;

use netlink_sys::{Socket, SocketAddr};

use super::answers::{DONE, ERROR, attribute, messages};

/// `NETLINK_NETFILTER` of `linux/netlink.h`.
pub(super) const PROTOCOL: isize = 12;
/// `NFNL_SUBSYS_NFTABLES` and `NFT_MSG_GETRULE`.
const GET_RULE: u16 = (10 << 8) | 7;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const LIST: u16 = 0x301;
const REQUEST_BYTES: u32 = 20;
/// `NFTA_TABLE_NAME`, which is also `NFTA_CHAIN_TABLE` and `NFTA_RULE_TABLE`.
pub(super) const TABLE: u16 = 1;

/// What the names of the tables begin with that [`super::probe_table`] makes.
pub(super) const PROBES: &str = "overlayd-probes-";

/// `NFPROTO_INET` of `linux/netfilter.h`.
pub(super) const INET: u8 = 1;
/// `NFPROTO_IPV4`.
pub(super) const IPV4: u8 = 2;
/// `NFPROTO_ARP`.
pub(super) const ARP: u8 = 3;
/// `NFPROTO_NETDEV`.
pub(super) const DEVICE: u8 = 5;
/// `NFPROTO_BRIDGE`.
pub(super) const BRIDGE: u8 = 7;
/// `NFPROTO_IPV6`.
const IPV6: u8 = 10;

/// The place of a rule in its chain, from 1; `None` if it has gone.
pub(crate) fn place(family: &str, table: &str, chain: &str, handle: u64) -> Option<usize> {
    let family =
        [INET, IPV4, IPV6, ARP, DEVICE, BRIDGE].into_iter().find(|it| family_name(*it) == Some(family))?;
    // `NFTA_RULE_CHAIN` and `NFTA_RULE_HANDLE`.
    let rules = list(GET_RULE, family, |rule| {
        let is_called = |kind, name: &str| attribute(rule, 4, kind).is_some_and(|is| text(is) == name);
        let handle = <[u8; 8]>::try_from(attribute(rule, 4, 3)?).ok()?;
        (is_called(TABLE, table) && is_called(2, chain)).then(|| u64::from_be_bytes(handle))
    });
    rules.ok()?.iter().position(|rule| *rule == handle).map(|before| before + 1)
}

/// A family as `nft` calls it.
pub(crate) fn family_name(family: u8) -> Option<&'static str> {
    Some(match family {
        INET => "inet",
        IPV4 => "ip",
        IPV6 => "ip6",
        ARP => "arp",
        DEVICE => "netdev",
        BRIDGE => "bridge",
        _ => return None,
    })
}

pub(crate) fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).trim_end_matches('\0').to_owned()
}

/// What `read` finds in each of the answers.
fn list<T>(request: u16, family: u8, read: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let mut socket = Socket::new(PROTOCOL)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    let header = [request.to_ne_bytes(), LIST.to_ne_bytes(), [1, 0], [0; 2], [0; 2], [0; 2]].concat();
    socket.send(&[&REQUEST_BYTES.to_ne_bytes()[..], &header, &[family, 0, 0, 0]].concat(), 0)?;
    let mut found = Vec::new();
    loop {
        let mut answer = Vec::with_capacity(32 * 1024);
        socket.recv(&mut answer, 0)?;
        let mut is_empty = true;
        for message in messages(&answer) {
            // A kernel without nftables does not know the request.
            if message.kind == DONE || message.kind == ERROR {
                return Ok(found);
            }
            is_empty = false;
            found.extend(read(message.body));
        }
        if is_empty {
            return Err(io::ErrorKind::InvalidData.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_can_be_asked() {
        assert!(list(GET_RULE, IPV4, |_| Some(())).is_ok());
    }
}
