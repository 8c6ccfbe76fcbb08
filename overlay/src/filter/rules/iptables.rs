//! Reads what `iptables -S` prints, and puts our rules in their places among those of others.

use std::collections::BTreeMap;

use overlay_types::Subnet;

use super::basis::{is_made_for, lets_in};

/// How many chains may call each other. The kernel allows no loops, and 16 levels.
const DEEPEST: u8 = 16;

/// The chains of a table, or one of them, as `iptables -S` prints them.
#[derive(Debug, Clone, Default)]
pub(crate) struct RuleListing<'a>(BTreeMap<&'a str, Vec<&'a str>>);

/// The first packet of a connection.
#[derive(Debug, Clone, Copy, Default)]
struct FirstPacket<'a> {
    /// The device that it comes in through; empty stands for one that no rule names.
    input: &'a str,
    /// Where it comes from and goes to; `None` stands for addresses that no rule names.
    way: Option<(Subnet, Subnet)>,
}

/// What the rules of a chain do with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Accepted,
    Dropped,
    Returned,
}

impl<'a> RuleListing<'a> {
    /// Reads the output; lines that are none of `-P`, `-N` and `-A` say nothing about rules.
    pub(crate) fn parse(text: &'a str) -> Self {
        let mut chains: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for line in text.lines() {
            let mut words = line.trim_end().splitn(3, ' ');
            let (Some(verb @ ("-P" | "-N" | "-A")), Some(chain)) = (words.next(), words.next()) else {
                continue;
            };
            // One without any condition or target is empty.
            let rule = (verb == "-A").then(|| words.next().unwrap_or_default());
            chains.entry(chain).or_default().extend(rule);
        }
        Self(chains)
    }

    /// Whether there is such a chain.
    pub(crate) fn has(&self, chain: &str) -> bool {
        self.0.contains_key(chain)
    }

    /// The rules of a chain, without `-A CHAIN`; none if there is no such chain.
    pub(crate) fn rules(&self, chain: &str) -> &[&'a str] {
        self.0.get(chain).map(Vec::as_slice).unwrap_or_default()
    }

    /// The first rule of a chain at which every packet ends that no earlier rule has accepted.
    fn barrier(&self, chain: &str) -> Option<usize> {
        let ends = |end| matches!(end, Some(End::Dropped | End::Returned));
        (0..self.rules(chain).len()).find(|n| ends(self.apply(chain, *n, FirstPacket::default(), 0)))
    }

    /// The first rule of a chain that sends this packet back to whoever has asked the chain.
    fn way_back(&self, chain: &str, packet: FirstPacket<'_>) -> Option<usize> {
        (0..self.rules(chain).len()).find(|n| self.apply(chain, *n, packet, 0) == Some(End::Returned))
    }

    /// What the n-th rule of a chain does with a packet; `None` if the next rule is asked.
    fn apply(&self, chain: &str, n: usize, packet: FirstPacket<'_>, depth: u8) -> Option<End> {
        match jump(self.rules(chain).get(n)?, packet)? {
            (_, "ACCEPT") => Some(End::Accepted),
            (_, "DROP" | "REJECT") => Some(End::Dropped),
            (_, "RETURN") => Some(End::Returned),
            (verb, inner) if depth < DEEPEST && self.has(inner) => {
                let mut rules = 0..self.rules(inner).len();
                let end = rules.find_map(|n| self.apply(inner, n, packet, depth + 1));
                end.filter(|end| *end != End::Returned).or((verb == "-g").then_some(End::Returned))
            }
            // LOG, MARK and other targets after which the packet goes on.
            _ => None,
        }
    }
}

/// Whether a rule jumps or goes, and where; `None` if it does not match the packet, or cannot be judged.
fn jump<'r>(rule: &'r str, packet: FirstPacket<'_>) -> Option<(&'r str, &'r str)> {
    let (from, to) = packet.way.unzip();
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
            "-i" => is_named(word(&mut rest), packet.input),
            // Neither the device that it leaves through nor its protocol has a rule of its own.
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

/// Whether the name of a device in a rule, which may end in a wildcard, stands for `device`.
pub(super) fn is_named(rule: &str, device: &str) -> bool {
    rule.strip_suffix('+').map_or(rule == device, |start| !device.is_empty() && device.starts_with(start))
}

/// Takes the next word, which may be in double quotes; empty at the end.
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
    /// Appended, but before the rules by which a container runtime masquerades this subnet's containers: theirs spare only packets within the
    /// subnet, so other hosts would not see the containers' addresses.
    BeforeMasquerade(Subnet),
    /// Before a rule that ends the chain for every packet.
    BeforeBarrier,
    /// The same, and before a rule that ends the chain for what these devices bring from one network to another. Rules that drop some of it
    /// stay first.
    BeforeReturn { devices: Vec<String>, from: Subnet, to: Subnet },
    /// Before the rules that drop packets to single addresses of this subnet.
    BeforeDropsTo(Subnet),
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
    /// Whether something is missing if the kernel has no such table. Without it nobody drops anything there, and what would only let the
    /// overlay's packets pass is not needed.
    pub(crate) fn needs_table(&self) -> bool {
        !self.rules.is_empty() && !matches!(self.position, Position::BeforeDropsTo(_))
    }
}

/// How to recognise rules that are ours, and not wanted any more unless they are in [`ChainRules::rules`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Stale {
    /// Those for POSTROUTING and FORWARD of these networks, whatever subnet and device they name.
    OfNetworks(Vec<Subnet>),
    /// Those for DOCKER-USER, raw PREROUTING and INPUT.
    Entries(Vec<Subnet>),
}

impl Stale {
    fn has(&self, rule: &str) -> bool {
        match self {
            Self::OfNetworks(networks) => networks.iter().any(|network| is_made_for(*network, rule)),
            Self::Entries(networks) => networks.iter().any(|network| lets_in(*network, rule)),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum IptablesCall {
    /// `-D`.
    Delete(String),
    /// `-A`.
    Append(String),
    /// `-I` at this number, from 1.
    Insert(usize, String),
}

/// What to do to a chain, given its table's listing.
///
/// Other rules are not touched. What is missing is put in, where the rules that it replaces stand. Only if ours are out of order or
/// behind a rule that they belong before, they are all deleted first.
pub(crate) fn fix(chain: &ChainRules, listing: &RuleListing<'_>) -> Vec<IptablesCall> {
    let listed = listing.rules(chain.chain);
    let is_ours = |rule: &str| chain.rules.iter().any(|ours| ours == rule);
    let is_stale = |rule: &str| !is_ours(rule) && chain.stale.has(rule);
    let before = match &chain.position {
        Position::BeforeMasquerade(subnet) => listed
            .iter()
            .position(|rule| !is_ours(rule) && !is_stale(rule) && masquerades_containers(rule, *subnet)),
        Position::BeforeBarrier => listing.barrier(chain.chain),
        Position::BeforeReturn { devices, from, to } => {
            let way_back = |device: &String| {
                listing.way_back(chain.chain, FirstPacket { input: device, way: Some((*from, *to)) })
            };
            listing.barrier(chain.chain).into_iter().chain(devices.iter().filter_map(way_back)).min()
        }
        Position::BeforeDropsTo(subnet) => {
            let drops = |rule: &&str| dropped_destination(rule).is_some_and(|to| subnet.contains_subnet(to));
            listed.iter().position(drops)
        }
    };
    let first = listed.iter().position(|rule| is_ours(rule) || is_stale(rule));
    let place = before.into_iter().chain(first).min().unwrap_or(listed.len());
    let present: Vec<&str> = listed.iter().copied().filter(|rule| is_ours(rule)).collect();
    let late = before.is_some_and(|before| listed[before..].iter().any(|rule| is_ours(rule)));
    let mut rest = chain.rules.iter();
    let in_order = present.iter().all(|present| rest.any(|rule| rule == present));
    let mut steps: Vec<IptablesCall> = Vec::new();
    let mut now = listed.to_vec();
    if late || !in_order {
        steps.extend(deletions(present));
        now.retain(|rule| !is_ours(rule));
    }
    let mut at = place;
    for rule in &chain.rules {
        if let Some(there) = now.iter().position(|present| present == rule) {
            at = there + 1;
            continue;
        }
        let is_last = at == now.len();
        steps.push(if is_last {
            IptablesCall::Append(rule.clone())
        } else {
            IptablesCall::Insert(at + 1, rule.clone())
        });
        now.insert(at, rule);
        at += 1;
    }
    // What takes their place is there by now, so that no packet is dropped in between.
    steps.extend(deletions(listed.iter().copied().filter(|rule| is_stale(rule)).collect()));
    steps
}

/// First what masquerades: without the RETURN before it, it would do so with connections between containers, as long as they last.
fn deletions(mut rules: Vec<&str>) -> impl Iterator<Item = IptablesCall> {
    rules.sort_by_key(|rule| !rule.ends_with(" -j MASQUERADE"));
    rules.into_iter().map(|rule| IptablesCall::Delete(rule.to_owned()))
}

/// Whether a rule is like the runtimes' `-s 172.17.71.0/24 ! -o docker0 -j MASQUERADE` or `-s 172.17.71.3/32 -j CNI-...`. Those with a destination
/// are for published ports.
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
