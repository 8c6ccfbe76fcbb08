//! Warns before the orders of a command exceed Let's Encrypt's limit for a registered domain.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::domains::Domain;

/// Let's Encrypt issues this many new certificates a week for one registered domain.
const WEEKLY_CERTIFICATES: usize = 50;
/// The labels below which many countries register their domains, as in `co.uk`.
const SECOND_LEVELS: [&str; 9] = ["ac", "co", "com", "edu", "gov", "ne", "net", "or", "org"];

/// Returns a note for each registered domain that may exceed the limit. `orders` says how many of the `hosts`
/// order a domain's certificate now. The other certificates count too, because they may be from this week.
pub(crate) fn notes(
    domains: &BTreeSet<Domain>,
    hosts: usize,
    orders: impl Fn(&Domain) -> usize,
) -> Vec<String> {
    let mut counts: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for domain in domains {
        let (new, total) = counts.entry(registered(domain.as_str())).or_default();
        *new += orders(domain);
        *total += hosts;
    }

    counts.retain(|_, (new, total)| *new > 0 && *total > WEEKLY_CERTIFICATES);
    let note = |(name, (new, total))| {
        format!(
            "the entry hosts need {total} certificates for {name} and its subdomains, and order {new} of \
             them now. Let's Encrypt issues only {WEEKLY_CERTIFICATES} a week, so some domains may not work \
             for days: use fewer entry hosts, another CA, or a wildcard certificate of your own"
        )
    };
    counts.into_iter().map(note).collect()
}

/// Approximates the Public Suffix List.
fn registered(domain: &str) -> &str {
    let labels: Vec<&str> = domain.rsplit('.').collect();
    let count = match labels[..] {
        [country, second, ..] if country.len() == 2 && SECOND_LEVELS.contains(&second) => 3,
        _ => 2,
    };
    domain.rmatch_indices('.').nth(count - 1).map_or(domain, |(dot, _)| &domain[dot + 1..])
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn subdomains(count: usize, parent: &str) -> BTreeSet<Domain> {
        (0..count).map(|number| format!("app{number}.{parent}").parse().unwrap()).collect()
    }

    #[test]
    fn certificates_of_all_hosts_count_towards_their_registered_domain() {
        assert!(notes(&subdomains(25, "example.com"), 2, |_| 2).is_empty());
        assert!(notes(&subdomains(26, "example.com"), 2, |_| 0).is_empty(), "nothing is ordered");
        assert!(notes(&subdomains(26, "co.uk"), 2, |_| 2).is_empty(), "each name is registered");

        let found = notes(&subdomains(26, "shop.example.co.uk"), 2, |_| 1).concat();
        let expected = "52 certificates for example.co.uk and its subdomains, and order 26";
        assert!(found.contains(expected), "{found}");
    }
}
