//! Parses the output of `iptables -S`, and plans the commands that put our rules at the right position in
//! chains that other programs share. To find that position, it simulates how a packet traverses the existing
//! rules. This module performs no I/O.

use std::collections::BTreeMap;

use overlay_types::Subnet;

use super::scope::{belongs_to_network, flannels_equivalent, has_owner_comment, is_ingress_rule};

/// The maximum depth of jumps between chains. The kernel allows 16 levels and no loops.
const MAX_JUMP_DEPTH: u8 = 16;

/// The chains of a table, or one of them, as `iptables -S` prints them.
#[derive(Debug, Clone, Default)]
pub(crate) struct RuleListing<'a>(BTreeMap<&'a str, Vec<&'a str>>);

/// The simulated first packet of a connection.
#[derive(Debug, Clone, Copy, Default)]
struct FirstPacket<'a> {
    /// The input interface. An empty name stands for an interface that no rule matches.
    input: &'a str,
    /// The source and the destination. `None` stands for addresses that no rule matches.
    addresses: Option<(Subnet, Subnet)>,
}

/// A verdict that ends a packet's traversal of a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Accepted,
    Dropped,
    Returned,
}

impl<'a> RuleListing<'a> {
    /// Parses the output of `iptables -S`. Lines other than `-P`, `-N` and `-A` are ignored.
    pub(crate) fn parse(text: &'a str) -> Self {
        let mut chains: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for line in text.lines() {
            let mut words = line.trim_end().splitn(3, ' ');
            let (Some(verb @ ("-P" | "-N" | "-A")), Some(chain)) = (words.next(), words.next()) else {
                continue;
            };
            // A rule without any match or target is stored as an empty string.
            let rule = (verb == "-A").then(|| words.next().unwrap_or_default());
            chains.entry(chain).or_default().extend(rule);
        }
        Self(chains)
    }

    /// Whether there is such a chain.
    pub(crate) fn has(&self, chain: &str) -> bool {
        self.0.contains_key(chain)
    }

    /// Returns the rules of a chain without the `-A CHAIN` prefix, or an empty list if there is no such
    /// chain.
    pub(crate) fn rules(&self, chain: &str) -> &[&'a str] {
        self.0.get(chain).map_or_default(Vec::as_slice)
    }

    /// Returns the index of the chain's first catch-all rule, which drops or returns every packet that
    /// reaches it.
    fn first_catch_all(&self, chain: &str) -> Option<usize> {
        let ends = |end| matches!(end, Some(Verdict::Dropped | Verdict::Returned));
        (0..self.rules(chain).len()).find(|n| ends(self.evaluate(chain, *n, FirstPacket::default(), 0)))
    }

    /// Returns the index of the first rule that makes this packet return to the calling chain.
    fn first_return(&self, chain: &str, packet: FirstPacket<'_>) -> Option<usize> {
        (0..self.rules(chain).len()).find(|n| self.evaluate(chain, *n, packet, 0) == Some(Verdict::Returned))
    }

    /// Evaluates rule `n` of a chain for a packet, following jumps. Returns `None` if the packet continues to
    /// the next rule.
    fn evaluate(&self, chain: &str, n: usize, packet: FirstPacket<'_>, depth: u8) -> Option<Verdict> {
        match jump(self.rules(chain).get(n)?, packet)? {
            (_, "ACCEPT") => Some(Verdict::Accepted),
            (_, "DROP" | "REJECT") => Some(Verdict::Dropped),
            (_, "RETURN") => Some(Verdict::Returned),
            (verb, inner) if depth < MAX_JUMP_DEPTH && self.has(inner) => {
                let mut rules = 0..self.rules(inner).len();
                let end = rules.find_map(|n| self.evaluate(inner, n, packet, depth + 1));
                end.filter(|end| *end != Verdict::Returned).or((verb == "-g").then_some(Verdict::Returned))
            }
            // LOG, MARK and other non-terminating targets.
            _ => None,
        }
    }
}

/// Returns the rule's `-j` or `-g` option and its target. Returns `None` if the rule does not match the
/// packet, or has an unsupported match.
fn jump<'r>(rule: &'r str, packet: FirstPacket<'_>) -> Option<(&'r str, &'r str)> {
    let (from, to) = packet.addresses.unzip();
    let mut rest = rule;
    let mut negated = false;
    loop {
        let holds = match word(&mut rest) {
            "!" => {
                negated = true;
                continue;
            }
            verb @ ("-j" | "-g") => return Some((verb, word(&mut rest))),
            "-s" => covers(word(&mut rest), from),
            "-d" => covers(word(&mut rest), to),
            "-i" => interface_matches(word(&mut rest), packet.input),
            // The simulated packet has an output interface and a protocol that no rule names.
            "-o" | "-p" => {
                word(&mut rest);
                false
            }
            "-m" => matches!(word(&mut rest), "comment" | "conntrack" | "state").then_some(true)?,
            "--comment" => {
                word(&mut rest);
                true
            }
            "--ctstate" | "--state" => word(&mut rest).split(',').any(|state| state == "NEW"),
            _ => return None,
        };
        if holds == negated {
            return None;
        }
        negated = false;
    }
}

/// Whether the network in a rule covers all of `addresses`.
pub(super) fn covers(network: &str, addresses: Option<Subnet>) -> bool {
    addresses.zip(network.parse::<Subnet>().ok()).is_some_and(|(inner, outer)| outer.contains_subnet(inner))
}

/// Returns whether an interface name in a rule, which may end in the wildcard `+`, matches `device`.
pub(super) fn interface_matches(rule: &str, device: &str) -> bool {
    rule.strip_suffix('+').map_or(rule == device, |start| !device.is_empty() && device.starts_with(start))
}

/// Consumes the next word, which may be in double quotes. Returns an empty string at the end of the rule.
fn word<'r>(rest: &mut &'r str) -> &'r str {
    let text = rest.trim_start();
    let end = if text.starts_with('"') {
        let mut escaped = false;
        let close = text.char_indices().skip(1).find(|(_, c)| {
            let closes = *c == '"' && !escaped;
            escaped = *c == '\\' && !escaped;
            closes
        });
        close.map(|(at, _)| at + 1)
    } else {
        text.find(' ')
    };
    let (word, after) = text.split_at(end.unwrap_or(text.len()));
    *rest = after;
    word
}

/// Where in a chain our rules belong.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::enum_variant_names, reason = "without `Before` they would name rules, not positions")]
pub(crate) enum Position {
    /// At the end, but before a container runtime's rules that masquerade this subnet. Those rules exempt
    /// only traffic within the subnet, so other hosts would not see the containers' addresses.
    BeforeMasquerade(Subnet),
    /// Before the first catch-all rule, which drops or returns every packet.
    BeforeCatchAll,
    /// Before a catch-all rule, and before any rule that returns for packets from `from` to `to` that arrive
    /// on `devices`. Rules that drop only some of those packets stay ahead of ours.
    BeforeReturn { devices: Vec<String>, from: Subnet, to: Subnet },
    /// Before the rules that drop packets to single addresses of this subnet.
    BeforeDropsTo(Subnet),
    /// Before the first rule that drops any packet.
    BeforeDrops,
}

/// A chain and our rules in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChainRules {
    /// `nat`, `filter` or `raw`.
    pub table: &'static str,
    pub chain: &'static str,
    /// The rules that belong there, as `iptables -S` prints them without `-A CHAIN`.
    pub rules: Vec<String>,
    pub position: Position,
    /// Rules of an earlier configuration that do not belong there.
    pub stale: Stale,
}

impl ChainRules {
    /// Returns whether it is an error if the kernel lacks this table. A missing table drops nothing, so rules
    /// that only bypass drops are not needed then.
    pub(crate) fn needs_table(&self) -> bool {
        !self.rules.is_empty() && !matches!(self.position, Position::BeforeDropsTo(_))
    }
}

/// Identifies our own rules in a chain. Such a rule is stale unless it is in [`ChainRules::rules`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Stale {
    /// The POSTROUTING and FORWARD rules of these networks, whichever subnet and device they name.
    ForwardingRules(Vec<Subnet>),
    /// The accept rules of these networks in DOCKER-USER, raw PREROUTING and INPUT.
    IngressRules(Vec<Subnet>),
    /// The rules with this comment.
    Commented(String),
}

impl Stale {
    fn has(&self, rule: &str) -> bool {
        match self {
            Self::ForwardingRules(networks) => {
                networks.iter().any(|network| belongs_to_network(*network, rule))
            }
            Self::Commented(comment) => rule.contains(&format!(" --comment {comment} ")),
            Self::IngressRules(networks) => networks.iter().any(|network| is_ingress_rule(*network, rule)),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum IptablesCall {
    /// `-D`.
    Delete(String),
    /// `-A`.
    Append(String),
    /// `-I` at this 1-based position.
    Insert(usize, String),
}

/// Returns the `iptables` calls that bring a chain up to date, given its table's listing.
///
/// Other programs' rules are not touched. Missing rules are inserted at the position of the rules that they
/// replace. Our rules are deleted and added again only if they are out of order, follow a rule that they
/// must precede, or precede one that they must follow.
pub(crate) fn plan_changes(chain: &ChainRules, listing: &RuleListing<'_>) -> Vec<IptablesCall> {
    let listed = listing.rules(chain.chain);
    let is_ours = |rule: &str| chain.rules.iter().any(|ours| ours == rule);
    let is_stale = |rule: &str| !is_ours(rule) && chain.stale.has(rule);
    // The index of the first rule that ours must precede.
    let limit = match &chain.position {
        Position::BeforeMasquerade(subnet) => listed
            .iter()
            .position(|rule| !is_ours(rule) && !is_stale(rule) && masquerades_containers(rule, *subnet)),
        Position::BeforeDrops => listed.iter().position(|rule| rule.ends_with("-j DROP")),
        Position::BeforeCatchAll => listing.first_catch_all(chain.chain),
        Position::BeforeReturn { devices, from, to } => {
            let return_index = |device: &String| {
                listing
                    .first_return(chain.chain, FirstPacket { input: device, addresses: Some((*from, *to)) })
            };
            listing
                .first_catch_all(chain.chain)
                .into_iter()
                .chain(devices.iter().filter_map(return_index))
                .min()
        }
        Position::BeforeDropsTo(subnet) => {
            let drops = |rule: &&str| dropped_destination(rule).is_some_and(|to| subnet.contains_subnet(to));
            listed.iter().position(drops)
        }
    };
    let first = listed.iter().position(|rule| is_ours(rule) || is_stale(rule));
    let end = limit.unwrap_or(listed.len());
    // An ACCEPT or a rule with overlayd's comment is no reason to move, because it may belong to another
    // network, which wants to be last too.
    let may_drop = |rule: &&str| {
        !is_ours(rule)
            && !is_stale(rule)
            && !rule.ends_with("-j ACCEPT")
            && !rule.ends_with("-j RETURN")
            && !rule.contains(" --comment overlayd-")
    };
    let hides_drop = matches!(chain.position, Position::BeforeReturn { .. })
        && listed[..end].iter().skip(first.unwrap_or(end)).any(may_drop);
    let insert_at = if hides_drop {
        listed[..end].iter().filter(|rule| !is_ours(rule)).count()
    } else {
        first.map_or(end, |first| first.min(end))
    };
    let present: Vec<&str> = listed.iter().copied().filter(|rule| is_ours(rule)).collect();
    let is_misplaced = limit.is_some_and(|limit| listed[limit..].iter().any(|rule| is_ours(rule)));
    let mut rest = chain.rules.iter();
    let in_order = present.iter().all(|present| rest.any(|rule| rule == present));
    let mut steps: Vec<IptablesCall> = Vec::new();
    let mut current = listed.to_vec();
    if is_misplaced || hides_drop || !in_order {
        steps.extend(deletions(present));
        current.retain(|rule| !is_ours(rule));
    }
    let mut at = insert_at;
    for rule in &chain.rules {
        if let Some(index) = current.iter().position(|present| present == rule) {
            at = index + 1;
            continue;
        }
        let is_last = at == current.len();
        steps.push(if is_last {
            IptablesCall::Append(rule.clone())
        } else {
            IptablesCall::Insert(at + 1, rule.clone())
        });
        current.insert(at, rule);
        at += 1;
    }
    // Delete stale rules last, when their replacements exist, so that no packet is dropped in between.
    steps.extend(deletions(listed.iter().copied().filter(|rule| is_stale(rule)).collect()));
    steps
}

/// Returns the `iptables` calls that remove our commented rules from a chain, without a moment in which the
/// containers' packets are treated otherwise than with flanneld.
///
/// A rule that flannel has too is replaced by flannel's. The rules that let the overlay's packets past
/// dockerd's drops stay, because flanneld has none.
pub(crate) fn plan_return_to_flanneld(
    network: Subnet,
    chain: &str,
    listing: &RuleListing<'_>,
) -> Vec<IptablesCall> {
    let listed = listing.rules(chain);
    let passes_dockerd = |rule: &str| {
        matches!(chain, "DOCKER-USER" | "PREROUTING") && rule.contains(" -i ") && rule.ends_with("-j ACCEPT")
    };

    let mut steps = Vec::new();
    let mut removed = Vec::new();
    for (index, &rule) in listed.iter().enumerate() {
        if !has_owner_comment(network, rule) || passes_dockerd(rule) {
            continue;
        }
        if let Some(flannels) = flannels_equivalent(network, rule)
            && !listed.contains(&flannels.as_str())
        {
            // Each earlier step has moved this rule down by one.
            let position = index + steps.len() + 1;
            steps.push(IptablesCall::Insert(position, flannels));
        }
        removed.push(rule);
    }
    steps.extend(deletions(removed));
    steps
}

/// Returns the calls that delete these rules, MASQUERADE rules first. Without its preceding RETURN, such a
/// rule would masquerade connections between containers for their whole lifetime.
fn deletions(mut rules: Vec<&str>) -> impl Iterator<Item = IptablesCall> {
    rules.sort_by_key(|rule| !rule.contains(" -j MASQUERADE"));
    rules.into_iter().map(|rule| IptablesCall::Delete(rule.to_owned()))
}

/// Whether a rule is like the runtimes' `-s 172.17.71.0/24 ! -o docker0 -j MASQUERADE` or
/// `-s 172.17.71.3/32 -j CNI-...`. Rules with a destination are for published ports.
fn masquerades_containers(rule: &str, subnet: Subnet) -> bool {
    let source = rule.strip_prefix("-s ").and_then(|rest| rest.split(' ').next()?.parse().ok());
    source.is_some_and(|source| subnet.contains_subnet(source))
        && !rule.contains(" -d ")
        && !rule.ends_with("-j RETURN")
        && !rule.ends_with("-j ACCEPT")
}

/// The destination of a rule like dockerd's `-d 172.17.71.2/32 ! -i docker0 -j DROP`.
fn dropped_destination(rule: &str) -> Option<Subnet> {
    let rest = rule.strip_prefix("-d ")?.strip_suffix(" -j DROP")?;
    rest.split(' ').next()?.parse().ok()
}
