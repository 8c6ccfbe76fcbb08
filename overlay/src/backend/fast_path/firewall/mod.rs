//! Decides which traffic the host's firewall lets use the eBPF fast path.
//!
//! The firewall sees only one packet per second of a flow on the fast path. That is enough for a rule that
//! treats all packets of a flow alike, but not for one that counts, limits or inspects them. Such rules are
//! common, but most firewalls accept established connections before them. This module therefore determines
//! which rules those packets can reach.
//!
//! A UDP flow counts as new until it is answered, so its packets can also reach the rules for new flows.

mod accounting;
mod chains;
mod packet;
mod rule;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

use std::collections::BTreeMap;
use std::io;

use overlay_types::Family;

pub(super) use self::packet::Traffic;
use crate::host::kernel::nftables::ruleset;
use crate::host::kernel::rule_effects;

/// For each kind of traffic, describes the first nftables rule that may need every packet.
pub(super) fn unsafe_rules(kinds: &[Traffic], families: &[Family]) -> io::Result<BTreeMap<Traffic, String>> {
    let mut found = BTreeMap::new();
    let tables = ruleset::foreign_tables()?;
    for &traffic in kinds {
        let check = |table| families.iter().try_for_each(|family| chains::check(table, *family, traffic));
        if let Err(rule) = tables.iter().try_for_each(check) {
            found.insert(traffic, rule.to_string());
        }
    }
    Ok(found)
}

/// Describes a table of `iptables-legacy`, if there may be one. The kernel does not report changes to those
/// rules.
pub(super) fn legacy_table(family: Family) -> Option<String> {
    let ip = if family == Family::V4 { "ip" } else { "ip6" };
    match rule_effects::legacy_tables(family) {
        Ok(tables) => {
            let table = tables.iter().find(|table| *table != "nat")?;
            Some(format!(
                "overlayd cannot follow the rules of {ip}tables-legacy. If `{ip}tables-legacy -t {table} -S` \
                 lists none, remove the table with `modprobe -r {ip}table_{table}` or a reboot"
            ))
        }
        Err(error) => Some(format!("overlayd cannot read /proc/net/{ip}_tables_names: {error}")),
    }
}
