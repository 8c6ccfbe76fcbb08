//! Finds the `iptables-legacy` rule that dropped probes, by comparing the counters in two outputs of
//! `iptables-legacy-save -c`. Unlike nftables, these rules have no trace that a program can easily read.

/// A rule with its position, or the policy of a chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CountedRule {
    pub(crate) table: String,
    pub(crate) chain: String,
    /// The position in the chain, starting at 1, or 0 for the chain's policy.
    pub(crate) number: usize,
    /// The rule as `iptables -S` prints it, without `-A CHAIN`.
    pub(crate) text: String,
}

/// Returns the first dropping rule whose counter has increased between the two outputs.
pub(crate) fn dropped(before: &str, after: &str) -> Option<CountedRule> {
    all_dropped(before, after).into_iter().next()
}

/// Returns all dropping rules whose counters have increased between the two outputs.
pub(crate) fn all_dropped(before: &str, after: &str) -> Vec<CountedRule> {
    let before = rules(before);
    let after = rules(after);
    let has_risen = |(rule, count): &(CountedRule, u64)| {
        *count > before.iter().find(|(known, _)| known == rule).map_or(0, |(_, known)| *known)
    };
    after.into_iter().filter(has_risen).map(|(rule, _)| rule).collect()
}

/// Parses the rules and chain policies that drop or reject packets, each with its packet count.
fn rules(saved: &str) -> Vec<(CountedRule, u64)> {
    let mut table = "";
    let mut chain = "";
    let mut number = 0;
    let mut found = Vec::new();
    for line in saved.lines() {
        let mut fields = line.splitn(4, ' ');
        let fields = [(); 4].map(|()| fields.next().unwrap_or_default());
        let (parsed, count) = match fields {
            [name, "DROP", count, _] if name.starts_with(':') => ((&name[1..], 0, "policy DROP"), count),
            [count, "-A", name, rule] => {
                number = if name == chain { number + 1 } else { 1 };
                chain = name;
                let target = rule.rsplit_once("-j ").map_or("", |(_, target)| target);
                if !target.starts_with("DROP") && !target.starts_with("REJECT") {
                    continue;
                }
                ((name, number, rule), count)
            }
            [name, ..] => {
                if let Some(name) = name.strip_prefix('*') {
                    table = name;
                    chain = "";
                }
                continue;
            }
        };
        let (chain, number, text) = parsed;
        let count = count.trim_start_matches('[').split(':').next().and_then(|count| count.parse().ok());
        let rule =
            CountedRule { table: table.to_owned(), chain: chain.to_owned(), number, text: text.to_owned() };
        found.extend(count.map(|count| (rule, count)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_rule_whose_counter_increased() {
        let saved = |counts: [u64; 3]| {
            let [policy, rule, reject] = counts;
            format!(
                "# Generated\n*filter\n:INPUT ACCEPT [9:99]\n:FORWARD DROP [{policy}:1]\n:own - [0:0]\n\
                 [7:8] -A FORWARD -j own\n\
                 [{rule}:9] -A FORWARD -i eth0 -j DROP\n\
                 [{reject}:9] -A own -j REJECT --reject-with icmp-port-unreachable\nCOMMIT\n"
            )
        };
        let before = saved([1, 1, 1]);
        let named =
            |counts| dropped(&before, &saved(counts)).map(|rule| (rule.chain, rule.number, rule.text));
        assert_eq!(named([1, 1, 1]), None);
        assert_eq!(named([2, 1, 1]), Some(("FORWARD".to_owned(), 0, "policy DROP".to_owned())));
        assert_eq!(named([1, 2, 1]), Some(("FORWARD".to_owned(), 2, "-i eth0 -j DROP".to_owned())));
        let reject = "-j REJECT --reject-with icmp-port-unreachable".to_owned();
        assert_eq!(named([1, 1, 2]), Some(("own".to_owned(), 1, reject)));
    }
}
