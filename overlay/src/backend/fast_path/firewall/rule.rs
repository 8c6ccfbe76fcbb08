//! Evaluates one firewall rule for all [packets](super::packet) that could take the fast path. This module
//! performs no I/O.

use std::collections::BTreeMap;

use super::packet::{Byte, Holds, Packet};
use crate::host::kernel::nftables::instruction::{Instruction, Register, VERDICT_REGISTER, Verdict};
use crate::host::kernel::nftables::ruleset::Set;
use crate::host::kernel::rule_effects::has_helper;

/// The targets of iptables whose effect the fast path sees in a sampled packet, or that need only one packet.
const OBSERVABLE_TARGETS: [&str; 5] = ["CLASSIFY", "CONNMARK", "DSCP", "MARK", "TOS"];

/// The reason why a rule may need to see every packet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Hazard {
    #[error("counts packets")]
    Counts,
    #[error("inspects individual packets")]
    Inspects,
    #[error("uses a set with counters or limits")]
    StatefulSet,
    #[error("uses `{}`", .0.escape_debug())]
    Uses(String),
}

/// Returns the verdicts that the rule can give. A rule that does not match gives [`Verdict::Continue`].
pub(super) fn verdicts(
    instructions: &[Instruction],
    sets: &BTreeMap<String, Set>,
    packet: Packet,
) -> Result<Vec<Verdict>, Hazard> {
    let mut evaluation = Evaluation { packet, sets, registers: BTreeMap::new(), verdicts: Vec::new() };
    let mut matches = Holds::Always;
    for instruction in instructions {
        let condition = evaluation.execute(instruction)?;
        matches = matches.and(condition);
        if matches == Holds::Never {
            return Ok(vec![Verdict::Continue]);
        }
    }
    if matches == Holds::PerPacket {
        return Err(Hazard::Inspects);
    }

    // iptables gives every rule a counter, so it counts only in a rule that does nothing else.
    let mut verdicts = evaluation.verdicts;
    if verdicts.is_empty() && instructions.iter().any(|step| matches!(step, Instruction::Count(_))) {
        return Err(Hazard::Counts);
    }
    if verdicts.is_empty() || matches != Holds::Always {
        verdicts.push(Verdict::Continue);
    }
    Ok(verdicts)
}

struct Evaluation<'a> {
    packet: Packet,
    sets: &'a BTreeMap<String, Set>,
    /// The bytes of the registers that this rule has written.
    registers: BTreeMap<Register, Byte>,
    /// The results of the rule's actions. An action without a verdict counts as [`Verdict::Continue`].
    verdicts: Vec<Verdict>,
}

impl Evaluation<'_> {
    /// Returns for which packets the rule goes on after this instruction.
    fn execute(&mut self, instruction: &Instruction) -> Result<Holds, Hazard> {
        match instruction {
            Instruction::Load { operand, to } => {
                let Some(bytes) = self.packet.load(operand) else { return Ok(Holds::Never) };
                self.write(*to, bytes);
            }
            Instruction::Bitwise { from, to, mask, xor } => {
                let bytes = self.read(*from, mask.len()).into_iter().zip(mask.iter().zip(xor));
                self.write(*to, bytes.map(|(byte, (mask, xor))| byte.masked(*mask, *xor)).collect());
            }
            Instruction::ConvertByteOrder { from, to, length } => {
                let varies = Holds::depending_on(&self.read(*from, *length)) == Holds::PerPacket;
                self.write(*to, vec![if varies { Byte::PER_PACKET } else { Byte::PER_FLOW }; *length]);
            }
            Instruction::Equals { from, value, is_inverted } => {
                return Ok(Holds::if_equal(&self.read(*from, value.len()), value).inverted_if(*is_inverted));
            }
            Instruction::Range { from, length } => {
                return Ok(Holds::depending_on(&self.read(*from, *length)));
            }
            Instruction::Lookup { from, set, to, is_inverted } => {
                return Ok(self.look_up(*from, set, *to)?.inverted_if(*is_inverted));
            }
            Instruction::Match { name, revision, info } => {
                return self.packet.matches(name, *revision, info).ok_or_else(|| Hazard::Uses(name.clone()));
            }
            Instruction::SetMark { from } => {
                if Holds::depending_on(&self.read(*from, size_of::<u32>())) == Holds::PerPacket {
                    return Err(Hazard::Inspects);
                }
                self.set_verdict(Verdict::Continue);
            }
            Instruction::Count(_) => {}
            Instruction::Object(_) => return Err(Hazard::Uses("objref".to_owned())),
            Instruction::Verdict(verdict) => self.set_verdict(verdict.clone()),
            Instruction::Target(name, _) if name == "REJECT" => self.set_verdict(Verdict::Drop),
            Instruction::Target(name, _) if OBSERVABLE_TARGETS.contains(&name.as_str()) => {
                self.set_verdict(Verdict::Continue);
            }
            // The flows of a conntrack helper stay on the slow path because of their ports.
            Instruction::Target(name, info) if name == "CT" && has_helper(info) => {
                self.set_verdict(Verdict::Continue);
            }
            Instruction::Target(name, _) | Instruction::Other(name) => {
                return Err(Hazard::Uses(name.clone()));
            }
        }
        Ok(Holds::Always)
    }

    fn set_verdict(&mut self, verdict: Verdict) {
        self.verdicts = vec![verdict];
    }

    fn look_up(&mut self, from: Register, name: &str, to: Option<Register>) -> Result<Holds, Hazard> {
        let set = self.sets.get(name).ok_or_else(|| Hazard::Uses(name.to_owned()))?;
        if set.is_stateful {
            return Err(Hazard::StatefulSet);
        }

        let key = self.read(from, set.key_length);
        let mut is_found = if set.is_exact { Holds::Never } else { Holds::depending_on(&key) };
        for (element, verdict) in &set.elements {
            let is_equal = if set.is_exact { Holds::if_equal(&key, element) } else { is_found };
            is_found = is_found.or(is_equal);
            if is_equal != Holds::Never && to == Some(VERDICT_REGISTER) {
                self.verdicts.extend(verdict.clone());
            }
        }

        if let Some(to) = to.filter(|to| *to != VERDICT_REGISTER) {
            self.write(to, vec![Byte::PER_FLOW; 16]);
        }
        Ok(is_found)
    }

    fn read(&self, from: Register, length: usize) -> Vec<Byte> {
        (from..from + length)
            .map(|offset| self.registers.get(&offset).copied().unwrap_or(Byte::PER_PACKET))
            .collect()
    }

    /// Writes whole words, as the kernel does.
    fn write(&mut self, to: Register, mut bytes: Vec<Byte>) {
        bytes.resize(bytes.len().next_multiple_of(4), Byte::known(0));
        self.registers.extend((to..).zip(bytes));
    }
}
