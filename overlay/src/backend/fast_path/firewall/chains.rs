//! Follows the [packets](super::packet) of a kind of traffic through a table's chains, and finds the first
//! rule that may need to see all of them. This module performs no I/O.

use std::collections::BTreeMap;

use overlay_types::Family;

use super::accounting;
use super::packet::{Packet, Traffic};
use super::rule::{self, Hazard};
use crate::host::kernel::nftables::instruction::Verdict;
use crate::host::kernel::nftables::ruleset::{BaseChain, Rule, Table};
use crate::host::kernel::nftables::{BRIDGE, INET, family_name, family_number};

const PREROUTING: u32 = 0;
const INPUT: u32 = 1;
const FORWARD: u32 = 2;
const OUTPUT: u32 = 3;
const POSTROUTING: u32 = 4;
const CONNTRACK_PRIORITY: i32 = -200;

/// A rule that the fast path must not bypass.
#[derive(Debug, thiserror::Error)]
#[error("rule {position} (handle {handle}) {hazard} on {}: see `nft -a list chain \
    {}`", .traffic.describe(), .chain.escape_debug())]
pub(super) struct UnsafeRule {
    /// The family, the table and the name of the chain.
    chain: String,
    position: usize,
    handle: u64,
    hazard: Hazard,
    traffic: Traffic,
}

/// Checks the rules that the packets of this kind of traffic can reach.
pub(super) fn check(table: &Table, family: Family, traffic: Traffic) -> Result<(), UnsafeRule> {
    if ![INET, BRIDGE, family_number(family)].contains(&table.family) {
        return Ok(());
    }

    // The programs encapsulate only over IPv4.
    if traffic == Traffic::Tunnel && family != Family::V4 {
        return Ok(());
    }

    let is_bridged = table.family == BRIDGE;
    for BaseChain { name, hook, priority, .. } in &table.base_chains {
        if !hooks(traffic, is_bridged).contains(hook) {
            continue;
        }

        let is_tracked = !is_bridged && (*hook != PREROUTING || *priority > CONNTRACK_PRIORITY);
        let packet = Packet { family, traffic, is_tracked, is_bridged };
        Traversal { table, packet, visited: BTreeMap::new() }.may_return(name)?;
    }
    Ok(())
}

/// Returns the hooks that the fast path bypasses, in a table of the family `bridge` or in any other.
fn hooks(traffic: Traffic, is_bridged: bool) -> &'static [u32] {
    match (traffic, is_bridged) {
        (Traffic::Tcp | Traffic::Udp, true) => &[PREROUTING, INPUT, FORWARD, OUTPUT, POSTROUTING],
        (Traffic::Tunnel, false) => &[PREROUTING, INPUT, OUTPUT, POSTROUTING],
        (Traffic::Tcp | Traffic::Udp, false) => &[PREROUTING, FORWARD, POSTROUTING],
        (Traffic::Tunnel, true) => &[],
    }
}

struct Traversal<'a> {
    table: &'a Table,
    packet: Packet,
    /// The results of [`Self::may_return`].
    visited: BTreeMap<String, bool>,
}

impl Traversal<'_> {
    /// Checks a chain, and returns whether a packet can leave it without a final verdict.
    fn may_return(&mut self, chain: &str) -> Result<bool, UnsafeRule> {
        if let Some(may_return) = self.visited.get(chain) {
            return Ok(*may_return);
        }
        // The kernel rejects loops, but a listing that overlaps with a change can contain one.
        self.visited.insert(chain.to_owned(), true);

        let may_return = self.follow_rules(chain)?;
        self.visited.insert(chain.to_owned(), may_return);
        Ok(may_return)
    }

    /// Returns the verdicts that a rule can give. `decides_nothing` describes its chain.
    fn verdicts(&self, rule: &Rule, decides_nothing: bool) -> Result<Vec<Verdict>, Hazard> {
        let verdicts = rule::verdicts(&rule.instructions, &self.table.sets, self.packet)?;
        // A rule sees all packets that it drops, because those never take the fast path.
        if verdicts.iter().all(|verdict| matches!(verdict, Verdict::Continue | Verdict::Drop)) {
            return Ok(verdicts);
        }

        if accounting::uses_counting_ipset(self.table, rule) {
            return Err(Hazard::StatefulSet);
        }
        if decides_nothing && accounting::is_counting(rule) {
            return Err(Hazard::Counts);
        }
        Ok(verdicts)
    }

    fn follow_rules(&mut self, chain: &str) -> Result<bool, UnsafeRule> {
        let table = self.table;
        let decides_nothing = accounting::decides_nothing(table, chain);
        let mut may_return = false;
        for (position, rule) in (1..).zip(table.rules.get(chain).into_iter().flatten()) {
            let verdicts = self.verdicts(rule, decides_nothing).map_err(|hazard| {
                let chain =
                    format!("{} {} {chain}", family_name(table.family).unwrap_or_default(), table.name);
                UnsafeRule { chain, position, handle: rule.handle, hazard, traffic: self.packet.traffic }
            })?;

            let mut may_continue = false;
            for verdict in verdicts {
                match verdict {
                    Verdict::Accept | Verdict::Drop => {}
                    Verdict::Continue => may_continue = true,
                    Verdict::Return => may_return = true,
                    Verdict::Jump(target) => may_continue |= self.may_return(&target)?,
                    Verdict::Goto(target) => may_return |= self.may_return(&target)?,
                }
            }
            if !may_continue {
                return Ok(may_return);
            }
        }
        Ok(true)
    }
}
