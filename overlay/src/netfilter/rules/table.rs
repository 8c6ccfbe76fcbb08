//! A group of chains that overlayd owns and replaces as a whole: either an nftables table, or chains in the
//! `mangle` table of iptables. This module performs no I/O. It generates input for `nft -f -` and
//! `iptables-restore --noflush`, and parses the listings of both tools.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use overlay_types::Family;

use super::rule::{Rule, nft_family};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Table {
    pub family: Family,
    pub name: String,
    pub chains: Vec<Chain>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Chain {
    pub name: &'static str,
    /// `filter` or `nat`.
    pub kind: &'static str,
    pub hook: &'static str,
    pub priority: i16,
    /// The chain's name in the `mangle` table, if iptables can be used as a fallback for nftables.
    pub in_mangle: Option<&'static str>,
    pub rules: Vec<Rule>,
}

impl Chain {
    pub(super) fn filter(name: &'static str, hook: &'static str, priority: i16, rules: Vec<Rule>) -> Self {
        Self { name, kind: "filter", hook, priority, in_mangle: None, rules }
    }
}

/// A table's contents in the kernel, by chain name. Chains that packets do not traverse are omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TableListing {
    /// The rules as the tool prints them, without counters.
    pub rules: BTreeMap<String, Vec<String>>,
    /// The number of packets that each chain has dropped.
    pub dropped: BTreeMap<String, u64>,
}

impl TableListing {
    fn push(&mut self, chain: &str, rule: String, dropped: u64) {
        self.rules.entry(chain.to_owned()).or_default().push(rule);
        *self.dropped.entry(chain.to_owned()).or_default() += dropped;
    }
}

impl Table {
    /// Returns `nft` input that replaces the table in one transaction.
    pub(crate) fn for_nft(&self) -> String {
        format!("add table {self}\ndelete table {self}\n{}", self.definition())
    }

    /// Returns `nft` input that replaces only the rules, if the `listed` table has the same chains. Deleting
    /// them would make the kernel drop all packets that wait in a netfilter queue.
    pub(crate) fn rules_for_nft(&self, listed: &TableListing) -> Option<String> {
        let has_same_chains = !self.chains.is_empty()
            && listed.rules.len() == self.chains.len()
            && self.chains.iter().all(|chain| listed.rules.contains_key(chain.name));
        has_same_chains.then(|| format!("flush table {self}\n{}", self.definition()))
    }

    fn definition(&self) -> String {
        let mut text = String::new();
        let _ = writeln!(text, "table {self} {{");
        for Chain { name, kind, hook, priority, rules, .. } in &self.chains {
            let hook = format!("type {kind} hook {hook} priority {priority}; policy accept;");
            let rules: Vec<String> = rules.iter().map(Rule::for_nft).collect();
            let _ = writeln!(text, "\tchain {name} {{\n\t\t{hook}\n\t\t{}\n\t}}", rules.join("\n\t\t"));
        }
        text + "}\n"
    }

    /// Reads the output of `nft list table`.
    pub(crate) fn read_nft(&self, listing: &str) -> TableListing {
        let mut listed = TableListing::default();
        let is_hooked =
            |chain: &Chain| listing.contains(&format!("type {} hook {} ", chain.kind, chain.hook));
        if listing.contains("flags dormant") || !self.chains.iter().all(is_hooked) {
            return listed;
        }
        for (chain, rules) in nft_rules(listing) {
            for rule in rules {
                match rule.split_once("counter packets ") {
                    Some((condition, counted)) if counted.ends_with(" drop") => {
                        let packets = counted.split(' ').next().and_then(|packets| packets.parse().ok());
                        listed.push(chain, format!("{condition}drop"), packets.unwrap_or(0));
                    }
                    _ => listed.push(chain, rule.to_owned(), 0),
                }
            }
        }
        listed
    }

    /// Yields each chain with its name in `mangle`, and the built-in chain that jumps to it.
    pub(crate) fn in_mangle(&self) -> impl Iterator<Item = (&Chain, &'static str, String)> {
        self.chains.iter().filter_map(|chain| Some((chain, chain.in_mangle?, chain.hook.to_uppercase())))
    }

    /// Returns `iptables-restore` input that replaces the chains in one transaction. `saved` is the current
    /// `iptables-save` output for `mangle`.
    pub(crate) fn for_iptables(&self, saved: &str) -> String {
        let mut text = self.flush_commands(saved);
        for (chain, name, built_in) in self.in_mangle() {
            let _ = writeln!(text, "-I {built_in} 1 -j {name}");
            text.extend(chain.rules.iter().map(|rule| format!("-A {name} {}\n", rule.for_iptables())));
        }
        text + "COMMIT\n"
    }

    /// Returns `iptables-restore` input that removes the chains, or `None` if `saved` has none of them.
    pub(crate) fn removal_from_iptables(&self, saved: &str) -> Option<String> {
        let mut text = self.flush_commands(saved);
        text.extend(self.in_mangle().map(|(_, name, _)| format!("-X {name}\n")));
        self.in_mangle().any(|(_, name, _)| saved.contains(name)).then(|| text + "COMMIT\n")
    }

    /// Returns the start of a transaction that flushes the chains and deletes the jumps to them.
    fn flush_commands(&self, saved: &str) -> String {
        let mut text = "*mangle\n".to_owned();
        text.extend(self.in_mangle().map(|(_, name, _)| format!(":{name} - [0:0]\n")));
        for (_, name, built_in) in self.in_mangle() {
            let jumps = saved_rules(saved, &built_in).filter(|(_, rule)| jumps_to(rule, name));
            text.extend(jumps.map(|(_, jump)| format!("-D {built_in} {jump}\n")));
        }
        text
    }

    /// Reads the output of `iptables-save -c -t mangle`.
    pub(crate) fn read_iptables(&self, saved: &str) -> TableListing {
        let mut listed = TableListing::default();
        for (chain, name, built_in) in self.in_mangle() {
            // The jump must be the first rule, because an earlier rule might accept any packet.
            if saved_rules(saved, &built_in).next().is_some_and(|(_, rule)| jumps_to(rule, name)) {
                for (packets, rule) in saved_rules(saved, name) {
                    // iptables also has counters for the rules of `Rule::drop_marked`.
                    let is_counted = rule.ends_with("-j DROP") && !rule.contains("--mark ");
                    listed.push(chain.name, rule.to_owned(), packets * u64::from(is_counted));
                }
            }
        }
        listed
    }

    /// Returns whether the kernel has exactly these chains, and `is_equivalent` holds for each of our rules
    /// and the rule listed at its position.
    pub(crate) fn matches(&self, listed: &TableListing, is_equivalent: fn(&Rule, &str) -> bool) -> bool {
        let is_installed = |Chain { name, rules, .. }: &Chain| {
            let lines = listed.rules.get(*name).filter(|lines| lines.len() == rules.len());
            lines.is_some_and(|lines| rules.iter().zip(lines).all(|(rule, line)| is_equivalent(rule, line)))
        };
        listed.rules.len() == self.chains.len() && self.chains.iter().all(is_installed)
    }

    /// Returns whether `nft` lists each rule exactly as we render it, or with our comment. Always false for a
    /// table with counters.
    pub(crate) fn is_recognised(&self, listed: &TableListing) -> bool {
        self.matches(listed, |rule, line| match &rule.comment {
            Some(comment) => line.ends_with(&format!(" comment \"{comment}\"")),
            None => line == rule.for_nft(),
        })
    }
}

/// Formats the family and the name, as `nft` expects them.
impl std::fmt::Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", nft_family(self.family), self.name)
    }
}

fn jumps_to(rule: &str, chain: &str) -> bool {
    rule.strip_prefix("-j ") == Some(chain)
}

/// The rules of a chain in the output of `iptables-save -c`, each with the packets that it has counted.
fn saved_rules<'a>(saved: &'a str, chain: &'a str) -> impl Iterator<Item = (u64, &'a str)> {
    saved.lines().filter_map(move |line| {
        let (counters, rule) = line.strip_prefix('[')?.split_once("] -A ")?;
        let rule = rule.strip_prefix(chain)?.strip_prefix(' ')?;
        Some((counters.split(':').next()?.parse().ok()?, rule.trim_end()))
    })
}

/// Parses the output of `nft list table` into the rules of each chain.
pub(super) fn nft_rules(listing: &str) -> BTreeMap<&str, Vec<&str>> {
    let mut chains: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut current = None;
    for line in listing.lines().map(str::trim) {
        let opening = line.strip_prefix("chain ").and_then(|rest| rest.split_once(" {"));
        if let Some((name, _)) = opening {
            current = Some(name);
            chains.insert(name, vec![]);
        } else if line == "}" {
            current = None;
        } else if let Some(rules) = current.and_then(|name| chains.get_mut(name)) {
            // Skip the hook line. `nft` prints it differently from its input, and it cannot be changed in
            // place.
            if !line.is_empty() && !line.starts_with("type ") {
                rules.push(line);
            }
        }
    }
    chains
}
