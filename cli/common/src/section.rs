//! Helpers for the reports that `cli` prints: grouping and counting findings, and formatting counts and lists
//! of names in English.

use std::collections::BTreeMap;
use std::fmt::Display;

/// Groups the values by key into collections such as lists or sets.
pub fn grouped<K: Ord, V, C: Default + Extend<V>>(pairs: impl IntoIterator<Item = (K, V)>) -> BTreeMap<K, C> {
    let mut groups: BTreeMap<K, C> = BTreeMap::new();
    for (key, value) in pairs {
        groups.entry(key).or_default().extend([value]);
    }
    groups
}

/// Counts how often each key occurs.
pub fn tally<K: Ord>(keys: impl IntoIterator<Item = K>) -> BTreeMap<K, usize> {
    let mut counts = BTreeMap::new();
    for key in keys {
        *counts.entry(key).or_default() += 1;
    }
    counts
}

/// Formats a count with its noun, such as `no leases`, `1 lease` or `2 leases`.
pub fn count(number: usize, noun: &str) -> String {
    if number == 0 { format!("no {noun}s") } else { plural(number, noun) }
}

/// Formats a count with its noun, such as `0 peers`, `1 peer` or `2 peers`.
pub fn plural<N: Display + PartialEq + From<u8> + Copy>(number: N, noun: &str) -> String {
    format!("{number} {noun}{}", if number == N::from(1) { "" } else { "s" })
}

/// Joins names into an English list, and abbreviates a long one as in `a, b, c and 2 more`.
pub fn english_list(names: impl IntoIterator<Item = impl ToString>) -> String {
    const MAX_LISTED: usize = 3;
    let mut names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
    if names.len() > MAX_LISTED + 1 {
        let more = format!("{} more", names.len() - MAX_LISTED);
        names.truncate(MAX_LISTED);
        names.push(more);
    }
    match names.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_have_a_plural() {
        assert_eq!([0, 1, 2].map(|number| plural(number, "peer")), ["0 peers", "1 peer", "2 peers"]);
        assert_eq!(count(0, "peer"), "no peers");
    }

    #[test]
    fn long_lists_are_abbreviated() {
        assert_eq!(english_list(["a"]), "a");
        assert_eq!(english_list(["a", "b", "c", "d"]), "a, b, c and d");
        assert_eq!(english_list(["a", "b", "c", "d", "e"]), "a, b, c and 2 more");
    }
}
