//! A temporary nftables table that exists only while connectivity probes are being traced.
//!
//! The table has no owner (`NFT_TABLE_F_OWNER`), because a ruleset that was saved with it could not be loaded
//! while it exists. After a crash, it stays until the next table of that name is opened.

use std::collections::BTreeSet;
use std::io;

use netlink_sys::{AsyncSocket as _, TokioSocket};

use super::nftables::batch::{
    DELETE_RULES, DELETE_TABLE, NEW_CHAIN, NEW_RULE, NEW_TABLE, commit, message, nested, number, text,
};
use super::nftables::expression::{Expression, encode_rule};
use super::nftables::{ARP, BRIDGE, INET, NETDEV, PROBE_TABLE_PREFIX, PROTOCOL};
use super::traced::RuleId;

/// The chain priority that runs before all other chains.
const FIRST_PRIORITY: i32 = i32::MIN;
/// The name and the priority of the chain that runs right after DNAT.
const AFTER_DNAT: (&str, i32) = ("after_dnat", -99);
/// The hook `NF_INET_PRE_ROUTING`, which has the same number as `NF_ARP_IN` and `NF_NETDEV_INGRESS`.
pub(super) const IN: u32 = 0;
/// The hook `NF_ARP_OUT`.
pub(super) const ARP_OUT: u32 = 1;
/// The hook `NF_INET_LOCAL_OUT`.
pub(super) const OUT: u32 = 3;

/// A probe table, which has the same name in every nftables family. Dropping it deletes the table in all
/// families.
pub(super) struct ProbeTable {
    pub(super) socket: TokioSocket,
    table: String,
    /// The families in which this process has created the table.
    families: BTreeSet<u8>,
}

/// Returns whether this rule sees packets as they arrive or are created, before any address is translated.
pub(crate) fn sees_new_packets(rule: &RuleId) -> bool {
    rule.table.starts_with(PROBE_TABLE_PREFIX) && rule.chain != AFTER_DNAT.0
}

impl ProbeTable {
    pub(super) fn open(name: &str) -> io::Result<Self> {
        let socket = TokioSocket::new(PROTOCOL)?;
        socket.socket_ref().bind_auto()?;
        let table = Self { socket, table: format!("{PROBE_TABLE_PREFIX}{name}"), families: BTreeSet::new() };
        for family in [INET, BRIDGE, ARP, NETDEV] {
            let _ = table.change(&[message(DELETE_TABLE, family, &[text(1, &table.table)])]);
        }
        Ok(table)
    }

    /// Adds these rules to a base chain. Creates the chain and the table of this family if they do not exist
    /// yet.
    pub(super) fn install(
        &mut self,
        family: u8,
        hook: u32,
        device: Option<&str>,
        rules: &[Vec<Expression<'_>>],
    ) -> io::Result<()> {
        let chain = format!("hook{hook}{}", device.unwrap_or_default());
        self.install_chain(family, (&chain, FIRST_PRIORITY), hook, device, rules)
    }

    /// Adds rules that see arriving IP packets once their destination has been translated.
    pub(super) fn install_after_dnat(&mut self, rules: &[Vec<Expression<'_>>]) -> io::Result<()> {
        self.install_chain(INET, AFTER_DNAT, IN, None, rules)
    }

    fn install_chain(
        &mut self,
        family: u8,
        (chain, priority): (&str, i32),
        hook: u32,
        device: Option<&str>,
        rules: &[Vec<Expression<'_>>],
    ) -> io::Result<()> {
        // The attribute numbers are `NFTA_TABLE_*`, `NFTA_CHAIN_*`, `NFTA_HOOK_*` and `NFTA_RULE_*`.
        let table = text(1, &self.table);
        let device = device.map_or_else(Vec::new, |device| text(3, device));
        let hook = nested(4, &[number(1, hook), number(2, priority.cast_unsigned()), device]);
        let mut all = vec![
            message(NEW_TABLE, family, std::slice::from_ref(&table)),
            message(NEW_CHAIN, family, &[table.clone(), text(3, chain), hook, text(7, "filter")]),
        ];
        for rule in rules {
            all.push(message(NEW_RULE, family, &[table.clone(), text(2, chain), encode_rule(rule)]));
        }
        self.change(&all)?;

        self.families.insert(family);
        Ok(())
    }

    /// Deletes all rules, but keeps the chains.
    pub(super) fn flush(&self) {
        self.delete_in_all_families(DELETE_RULES);
    }

    /// Uses one transaction if possible. The kernel empties the packet queues for each deleted base chain,
    /// and on a busy host new packets would arrive between several transactions.
    fn delete_in_all_families(&self, kind: u16) {
        let deletions: Vec<_> =
            self.families.iter().map(|family| message(kind, *family, &[text(1, &self.table)])).collect();
        if self.change(&deletions).is_ok() {
            return;
        }

        // Another program may have deleted one of the tables.
        for deletion in deletions {
            let _ = self.change(&[deletion]);
        }
    }

    /// Applies the changes in one transaction.
    fn change(&self, changes: &[Vec<u8>]) -> io::Result<()> {
        commit(self.socket.socket_ref(), &changes.concat())
    }
}

impl Drop for ProbeTable {
    fn drop(&mut self) {
        self.delete_in_all_families(DELETE_TABLE);
    }
}
