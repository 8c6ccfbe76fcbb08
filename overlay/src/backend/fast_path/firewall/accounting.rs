//! Recognizes the rules that have a verdict, and are nevertheless there to count. This module performs no
//! I/O.
//!
//! A counter alone proves nothing: `iptables` gives one to every rule, and so does Docker in nftables. It is
//! evidently the rule's purpose only if the rule's chain decides nothing.

use crate::host::kernel::nftables::instruction::{Instruction, Verdict};
use crate::host::kernel::nftables::ruleset::{Rule, Table};

/// The names of the base chains of `iptables-nft`.
const IPTABLES_CHAINS: [&str; 5] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];

/// Returns whether all packets leave this chain in the same way, whichever of its rules they match.
pub(super) fn decides_nothing(table: &Table, chain: &str) -> bool {
    // In `iptables`, programs such as flanneld accept their packets in case that the policy changes.
    let is_accepting = table.base_chains.iter().any(|base| base.name == chain && base.accepts)
        && !IPTABLES_CHAINS.contains(&chain);
    let has_no_effect = |step: &Instruction| match step {
        Instruction::Verdict(verdict) => match verdict {
            Verdict::Continue | Verdict::Return => true,
            Verdict::Accept => is_accepting,
            Verdict::Drop | Verdict::Jump(_) | Verdict::Goto(_) => false,
        },
        Instruction::Lookup { to, .. } => to.is_none(),
        Instruction::SetMark { .. }
        | Instruction::Object(_)
        | Instruction::Target(..)
        | Instruction::Other(_) => false,
        _ => true,
    };
    table.rules.get(chain).into_iter().flatten().flat_map(|rule| &rule.instructions).all(has_no_effect)
}

/// Returns whether a rule in a chain that [decides nothing](decides_nothing) is there to count.
pub(super) fn is_counting(rule: &Rule) -> bool {
    // Docker and fail2ban end their chains with an unconditional RETURN.
    let is_part_of_ending = |step: &Instruction| match step {
        Instruction::Match { name, .. } => name == "comment",
        _ => matches!(step, Instruction::Count(_) | Instruction::Verdict(Verdict::Return)),
    };
    let steps = &rule.instructions;
    steps.iter().any(|step| matches!(step, Instruction::Count(_))) && !steps.iter().all(is_part_of_ending)
}

/// Returns whether a rule looks packets up in an ipset with counters.
pub(super) fn uses_counting_ipset(table: &Table, rule: &Rule) -> bool {
    rule.instructions.iter().any(|step| {
        let Instruction::Match { name, info, .. } = step else { return false };
        // `struct xt_set_info` begins with the set's index.
        let index = info.first_chunk().copied().map(u16::from_ne_bytes);
        name == "set" && index.is_some_and(|index| table.counting_ipsets.contains(&index))
    })
}
