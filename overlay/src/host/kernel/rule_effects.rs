//! Finds nftables rules, including those of `iptables-nft`, whose side effects cannot be seen in a packet
//! that has passed them: packet mirroring, conntrack helpers and timeout policies. Also finds chains that are
//! attached to devices. The eBPF fast path needs to know about them, because it bypasses netfilter.
//!
//! The attribute numbers are from `linux/netfilter/nf_tables.h`.

use std::collections::BTreeSet;
use std::{fs, io};

use netlink_sys::Socket;
use overlay_bpf::packet::TCP;
use overlay_types::Family;

use super::nftables::instruction::Instruction::{self, Equals, Load, Match, Object, Other, Target};
use super::nftables::instruction::Operand::{Conntrack, Payload};
use super::nftables::{
    self, GET_CHAIN, GET_OBJECT, INET, NETDEV, PROBE_TABLE_PREFIX, PROTOCOL, TABLE, TIMEOUT_POLICY, TIMEOUTS,
    family_number, list, ruleset, text, value,
};
use super::responses::{attribute, attributes};
use super::traffic_control::TcHook;

/// `NFT_OBJECT_CT_HELPER`.
const HELPER: u32 = 3;
/// The tables that are not scanned. kube-proxy fills them with tens of thousands of rules, and they see only
/// the first packet of a connection.
const SKIPPED_TABLES: [&str; 2] = ["nat", "kube-proxy"];

/// The parts of the host's nftables ruleset that the fast path must take into account.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RuleEffects {
    /// The name and direction of each device that has an ingress or egress chain.
    pub(crate) hooked: BTreeSet<(String, TcHook)>,
    /// The effect of each rule that has one, and its location as `family table chain`.
    pub(crate) rules: Vec<(Effect, String)>,
    /// The families of the tables that need conntrack, as `NFPROTO_*` numbers.
    tracking: BTreeSet<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The rule mirrors packets, with `TEE` or `dup`.
    Mirror,
    /// The rule assigns a conntrack helper, which inspects the connection's packets. Holds the destination
    /// port if the rule matches exactly one.
    Helper(Option<u16>),
    /// The rule may give TCP connections conntrack timeouts that differ from the sysctls.
    TimeoutPolicy,
}

/// Returns the ruleset's generation ID, which changes whenever a rule does, or `None` without nftables.
pub(crate) fn generation() -> Option<u32> {
    nftables::generation(&Socket::new(PROTOCOL).ok()?).ok()
}

/// Returns the names of the tables of `iptables-legacy`, whose changes the generation ID does not show.
pub(crate) fn legacy_tables(family: Family) -> io::Result<Vec<String>> {
    let ip = if family == Family::V4 { "ip" } else { "ip6" };
    match fs::read_to_string(format!("/proc/thread-self/net/{ip}_tables_names")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        names => Ok(names?.lines().map(str::to_owned).collect()),
    }
}

impl RuleEffects {
    pub(crate) fn read() -> io::Result<Self> {
        let socket = Socket::new(PROTOCOL)?;
        let mut found = Self { hooked: hooked_devices()?, ..Self::default() };
        let object_types = list(GET_OBJECT, 0, relevant_type)?;
        for table in ruleset::tables(&socket)? {
            if table.family == NETDEV || table.name == TIMEOUTS {
                continue;
            }
            if SKIPPED_TABLES.contains(&table.name.as_str()) {
                found.tracking.insert(table.family);
                continue;
            }

            let examine = |names: [String; 3], rule: ruleset::Rule| {
                let effect =
                    effect(&rule.instructions, &object_types).map(|effect| (effect, names.join(" ")));
                let is_tracking = rule.instructions.iter().any(needs_conntrack);
                (effect.is_some() || is_tracking).then_some((effect, is_tracking))
            };
            for (effect, is_tracking) in ruleset::rules(&socket, table.family, &[&table.name], examine)? {
                found.rules.extend(effect);
                if is_tracking {
                    found.tracking.insert(table.family);
                }
            }
        }
        Ok(found)
    }

    /// Returns whether a rule makes conntrack track the packets of this family.
    pub(crate) fn is_tracked(&self, family: Family) -> bool {
        self.tracking.contains(&INET) || self.tracking.contains(&family_number(family))
    }

    /// Returns the chain of another program's rule that gives TCP connections their own conntrack timeouts.
    pub(crate) fn timeout_policy(&self) -> Option<&str> {
        let (_, chain) = self.rules.iter().find(|(effect, _)| *effect == Effect::TimeoutPolicy)?;
        Some(chain)
    }
}

fn needs_conntrack(instruction: &Instruction) -> bool {
    if let Match { name, .. } | Other(name) = instruction {
        return ["conntrack", "state", "nat", "masq", "redir"].contains(&name.as_str());
    }
    matches!(instruction, Load { operand: Conntrack(_), .. })
}

/// Returns the name and direction of each device to which another program has attached a chain.
pub(super) fn hooked_devices() -> io::Result<BTreeSet<(String, TcHook)>> {
    let mut hooked = BTreeSet::new();
    for family in [NETDEV, INET] {
        hooked.extend(list(GET_CHAIN, family, devices_of)?.into_iter().flatten());
    }
    Ok(hooked)
}

/// Returns the devices to which a chain is attached. Skips the chains that trace our probes.
fn devices_of(chain: &[u8]) -> Option<Vec<(String, TcHook)>> {
    let hook = attribute(chain, 4, 4)?;
    // `NF_NETDEV_EGRESS`.
    let direction = if value(hook, 1)? == 1 { TcHook::Egress } else { TcHook::Ingress };
    let device_list = attributes(attribute(hook, 0, 4).unwrap_or_default(), 0).map(|(_, name)| name);
    let is_ours = attribute(chain, 4, TABLE)?.starts_with(PROBE_TABLE_PREFIX.as_bytes());
    (!is_ours).then(|| device_list.chain(attribute(hook, 0, 3)).map(|name| (text(name), direction)).collect())
}

/// Returns the type of a named object, unless it is our own timeout policy, or one for another protocol than
/// TCP.
fn relevant_type(message: &[u8]) -> Option<u32> {
    let object = message.get(4..)?;
    let kind = value(object, 3)?;
    if text(attribute(object, 0, TABLE)?) == TIMEOUTS {
        return None;
    }
    // `NFTA_CT_TIMEOUT_L4PROTO` in `NFTA_OBJ_DATA`.
    if kind == TIMEOUT_POLICY && attribute(attribute(object, 0, 4)?, 0, 2)? != [TCP] {
        return None;
    }
    Some(kind)
}

/// Returns the side effect of a rule, if it has one. `object_types` are the types of the host's named
/// objects.
fn effect(instructions: &[Instruction], object_types: &[u32]) -> Option<Effect> {
    let mut port = None;
    let mut reads_port = false;
    for instruction in instructions {
        match instruction {
            Other(name) | Target(name, _) if name == "dup" || name == "TEE" => return Some(Effect::Mirror),
            Target(name, info) if name == "CT" && has_helper(info) => return Some(Effect::Helper(port)),
            Object(Some(HELPER)) => return Some(Effect::Helper(port)),
            Object(None) if object_types.contains(&HELPER) => return Some(Effect::Helper(port)),
            Object(None | Some(TIMEOUT_POLICY)) if object_types.contains(&TIMEOUT_POLICY) => {
                return Some(Effect::TimeoutPolicy);
            }
            // The policy's name in `struct xt_ct_target_info_v1`.
            Target(name, info) if name == "CT" && *info.get(28)? != 0 => return Some(Effect::TimeoutPolicy),
            Match { name, info, .. } if name == "tcp" || name == "udp" => {
                port = destination_port(info).or(port);
            }
            Equals { value, is_inverted: false, .. } if reads_port => {
                port = value.first_chunk().copied().map(u16::from_be_bytes);
            }
            _ => {}
        }
        // The destination port is the 2 bytes at offset 2 of the transport header.
        reads_port = matches!(instruction, Load { operand: Payload { header: 2, offset: 2, length: 2 }, .. });
    }
    None
}

/// Returns whether a `struct xt_ct_target_info` has the name of a helper.
pub(crate) fn has_helper(info: &[u8]) -> bool {
    info.get(12).is_some_and(|first| *first != 0)
}

/// Returns the destination port of a `struct xt_tcp` or `xt_udp`, if it matches a single port and has no
/// inversion flags.
fn destination_port(info: &[u8]) -> Option<u16> {
    let [_, _, _, _, a, b, c, d, 0, _, _, 0, ..] = *info else { return None };
    ([a, b] == [c, d]).then(|| u16::from_ne_bytes([a, b]))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::host::kernel::test_namespace::{in_namespace, run};

    #[test]
    #[ignore = "needs root: tests/run"]
    fn helpers_mirroring_and_device_chains_are_detected() {
        let effects_after = |command: &str| {
            let before = generation();
            let script = format!("nft flush ruleset; {command}");
            run("sh", &["-ec", &script]);
            assert_ne!(generation(), before);
            RuleEffects::read().unwrap()
        };
        let raw = |rule| format!("iptables-nft -t raw -A PREROUTING {rule}");
        let nft = |rule| {
            format!(
                r#"nft 'table ip t {{ ct helper h {{ type "ftp" protocol tcp; }}; counter n {{}}; chain c {{ {rule}; }}; }}'"#
            )
        };
        let policy = |protocol| {
            format!(
                r#"nft 'table ip t {{ ct timeout p {{ protocol {protocol}; l3proto ip; }}; chain c {{ ct timeout set "p"; }}; }}'"#
            )
        };
        in_namespace(async move {
            for (command, effect) in [
                (raw("-p tcp --dport 2121 -j CT --helper ftp"), Some(Effect::Helper(Some(2121)))),
                (raw("-p tcp ! --dport 2121 -j CT --helper ftp"), Some(Effect::Helper(None))),
                (raw("-p udp --dport 60:70 -j CT --helper tftp"), Some(Effect::Helper(None))),
                (raw("-p udp --dport 53 -j CT --notrack"), None),
                (raw("-j TEE --gateway 192.0.2.1"), Some(Effect::Mirror)),
                (nft(r#"tcp dport 2121 ct helper set "h""#), Some(Effect::Helper(Some(2121)))),
                (nft(r#"ct helper set tcp dport map { 2121 : "h" }"#), Some(Effect::Helper(None))),
                (nft(r#"tcp dport 80 counter name "n""#), None),
                (nft("dup to 192.0.2.1"), Some(Effect::Mirror)),
                (policy("tcp"), Some(Effect::TimeoutPolicy)),
                (policy("udp"), None),
            ] {
                assert_eq!(
                    effects_after(&command).rules.first().map(|(effect, _)| *effect),
                    effect,
                    "{command}"
                );
            }
            let chain =
                "nft 'table netdev t { chain c { type filter hook ingress device lo priority 0; }; }'";
            assert_eq!(effects_after(chain).hooked, [("lo".to_owned(), TcHook::Ingress)].into());
        });
    }
}
