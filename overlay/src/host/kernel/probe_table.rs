//! A table of nftables that is there only while probes are under way.
//!
//! It belongs to a socket (`NFT_TABLE_F_OWNER`, Linux 5.12), so it goes with this process, however that ends. An older kernel keeps it until
//! the next one of that name.

use std::io;

use netlink_sys::{AsyncSocket as _, TokioSocket};
use nix::libc;

use super::nftables::batch::{
    DELETE_TABLE, NEW_CHAIN, NEW_RULE, NEW_TABLE, commit, message, nested, number, text,
};
use super::nftables::{ARP, BRIDGE, DEVICE, INET, PROBES, PROTOCOL};

/// `NFT_TABLE_F_OWNER`.
const OWNER: u32 = 2;
/// Before everybody else's chains.
const FIRST: u32 = i32::MIN.cast_unsigned();
/// Hooks: `NF_INET_PRE_ROUTING`, which is also `NF_ARP_IN` and `NF_NETDEV_INGRESS`, `NF_ARP_OUT`, and `NF_INET_LOCAL_OUT`.
pub(super) const IN: u32 = 0;
pub(super) const ARP_OUT: u32 = 1;
pub(super) const OUT: u32 = 3;

/// The tables of one name, in all families.
pub(super) struct ProbeTable {
    pub(super) socket: TokioSocket,
    table: String,
}

impl ProbeTable {
    pub(super) fn open(name: &str) -> io::Result<Self> {
        let mut socket = TokioSocket::new(PROTOCOL)?;
        socket.socket_mut().bind_auto()?;
        let table = Self { socket, table: format!("{PROBES}{name}") };
        table.remove();
        Ok(table)
    }

    /// Makes a chain of this family, and the table if there is none yet.
    pub(super) fn install(
        &self,
        family: u8,
        hook: u32,
        device: Option<&str>,
        rules: &[Vec<u8>],
    ) -> io::Result<()> {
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
        commit(self.socket.socket_ref(), &changes.concat())
    }
}

impl Drop for ProbeTable {
    fn drop(&mut self) {
        self.remove();
    }
}
