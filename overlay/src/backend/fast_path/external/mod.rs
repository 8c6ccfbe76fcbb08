//! Decides whether published ports and connections to external addresses may use the eBPF fast path.
//!
//! The firewall sees only one packet per second of a flow on the fast path. That is enough for a rule that treats all
//! packets of a flow alike, but not for one that counts, limits or inspects them. Such rules are common, but most firewalls
//! accept established connections before them. This module therefore determines which rules those packets can reach.
//!
//! Only TCP qualifies. A UDP flow counts as new until it is answered, so a flood would bypass the limits on new flows.

mod chains;
mod packet;
mod rule;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

use std::{fs, io};

use overlay_types::Family;

use crate::host::kernel::nftables::ruleset;

/// When external traffic uses the fast path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExternalPolicy {
    Never,
    WhenSafe,
    Always,
}

/// Describes the first nftables rule that may need every packet of an established TCP connection.
pub(super) fn unsafe_rule(families: &[Family]) -> io::Result<Option<String>> {
    for table in ruleset::foreign_tables()? {
        if let Err(rule) = families.iter().try_for_each(|family| chains::check(&table, *family)) {
            return Ok(Some(rule.to_string()));
        }
    }
    Ok(None)
}

/// Describes a table of `iptables-legacy`, if there may be one. The kernel does not report changes to those rules.
pub(super) fn legacy_table(family: Family) -> Option<String> {
    let ip = if family == Family::V4 { "ip" } else { "ip6" };
    match fs::read_to_string(format!("/proc/thread-self/net/{ip}_tables_names")) {
        Ok(tables) => {
            let table = tables.lines().find(|table| *table != "nat")?;
            Some(format!(
                "overlayd cannot follow the rules of {ip}tables-legacy. If `{ip}tables-legacy -t {table} -S` \
                 lists none, remove the table with `modprobe -r {ip}table_{table}` or a reboot"
            ))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => Some(format!("overlayd cannot read /proc/net/{ip}_tables_names: {error}")),
    }
}
