//! Chains in the `mangle` table of iptables that overlayd replaces as a whole, on a host without `nft`. This
//! module performs no I/O. It generates input for `iptables-restore --noflush`, and parses the output of
//! `iptables-save`.

use std::fmt::Write as _;

use overlay_types::Family;

use super::rule::Rule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MangleChains {
    pub family: Family,
    pub chains: Vec<Chain>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Chain {
    pub name: &'static str,
    /// The built-in chain that jumps to this one.
    pub built_in: &'static str,
    pub rules: Vec<Rule>,
}

/// The contents of the chains in the kernel, in their order. A chain that packets do not traverse is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    /// The rules as `iptables-save` prints them, without counters.
    pub rules: Vec<Vec<String>>,
    /// The number of packets that each chain has dropped.
    pub dropped: Vec<u64>,
}

impl MangleChains {
    /// Returns whether a listing of `mangle` names any of the chains.
    pub(crate) fn appear_in(&self, listing: &str) -> bool {
        self.chains.iter().any(|chain| listing.contains(chain.name))
    }

    /// Returns `iptables-restore` input that replaces the chains in one transaction. `saved` is the current
    /// `iptables-save` output for `mangle`.
    pub(crate) fn replacement(&self, saved: &str) -> String {
        let mut text = self.flush_commands(saved);
        for Chain { name, built_in, rules } in &self.chains {
            let _ = writeln!(text, "-I {built_in} 1 -j {name}");
            text.extend(rules.iter().map(|rule| format!("-A {name} {}\n", rule.for_iptables())));
        }
        text + "COMMIT\n"
    }

    /// Returns `iptables-restore` input that removes the chains, or `None` if `saved` has none of them.
    pub(crate) fn removal(&self, saved: &str) -> Option<String> {
        let mut text = self.flush_commands(saved);
        text.extend(self.chains.iter().map(|chain| format!("-X {}\n", chain.name)));
        self.appear_in(saved).then(|| text + "COMMIT\n")
    }

    /// Returns the start of a transaction that flushes the chains and deletes the jumps to them.
    fn flush_commands(&self, saved: &str) -> String {
        let mut text = "*mangle\n".to_owned();
        text.extend(self.chains.iter().map(|chain| format!(":{} - [0:0]\n", chain.name)));
        for Chain { name, built_in, .. } in &self.chains {
            let jumps = saved_rules(saved, built_in).filter(|(_, rule)| jumps_to(rule, name));
            text.extend(jumps.map(|(_, jump)| format!("-D {built_in} {jump}\n")));
        }
        text
    }

    /// Reads the output of `iptables-save -c -t mangle`.
    pub(crate) fn read(&self, saved: &str) -> Listing {
        let mut listed = Listing::default();
        for Chain { name, built_in, .. } in &self.chains {
            // The jump must be the first rule, because an earlier rule might accept any packet.
            let is_reached =
                saved_rules(saved, built_in).next().is_some_and(|(_, rule)| jumps_to(rule, name));
            let rules: Vec<_> = if is_reached { saved_rules(saved, name).collect() } else { Vec::new() };

            // iptables also has counters for the rules of `Rule::drop_marked`.
            let drops =
                rules.iter().filter(|(_, rule)| rule.ends_with("-j DROP") && !rule.contains("--mark "));
            listed.dropped.push(drops.map(|(packets, _)| packets).sum());
            listed.rules.push(rules.into_iter().map(|(_, rule)| rule.to_owned()).collect());
        }
        listed
    }

    /// Returns whether each chain has the right number of rules. Their text depends on the tool's version.
    pub(crate) fn are_complete(&self, listed: &Listing) -> bool {
        self.chains.iter().map(|chain| chain.rules.len()).eq(listed.rules.iter().map(Vec::len))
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
