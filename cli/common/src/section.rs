//! Groups and counts findings, and puts numbers and lists of names into words.

use std::collections::BTreeMap;

/// The values of each key, in a list or a set.
pub fn grouped<K: Ord, V, C: Default + Extend<V>>(pairs: impl IntoIterator<Item = (K, V)>) -> BTreeMap<K, C> {
    let mut groups: BTreeMap<K, C> = BTreeMap::new();
    for (key, value) in pairs {
        groups.entry(key).or_default().extend([value]);
    }
    groups
}

/// How often each key occurs.
pub fn tally<K: Ord>(keys: impl IntoIterator<Item = K>) -> BTreeMap<K, usize> {
    let mut counts = BTreeMap::new();
    for key in keys {
        *counts.entry(key).or_default() += 1;
    }
    counts
}

/// `no leases`, `1 lease`, `2 leases`.
pub fn count(number: usize, what: &str) -> String {
    match number {
        0 => format!("no {what}s"),
        1 => format!("1 {what}"),
        number => format!("{number} {what}s"),
    }
}

/// The first names, and how many there are beside them.
pub fn several(names: impl IntoIterator<Item = impl ToString>) -> String {
    const NAMED: usize = 3;
    let mut names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
    if names.len() > NAMED + 1 {
        let more = format!("{} more", names.len() - NAMED);
        names.truncate(NAMED);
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
    fn many_names_are_counted() {
        assert_eq!(several(["a"]), "a");
        assert_eq!(several(["a", "b", "c", "d"]), "a, b, c and d");
        assert_eq!(several(["a", "b", "c", "d", "e"]), "a, b, c and 2 more");
    }
}
