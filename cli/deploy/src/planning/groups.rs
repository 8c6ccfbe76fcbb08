//! Finds the services that must run on the same hosts.

use std::collections::BTreeSet;

/// Divides `names` into the smallest groups in which every related pair is together.
pub(super) fn connected<'a>(
    names: impl IntoIterator<Item = &'a str>,
    are_related: impl Fn(&str, &str) -> bool,
) -> Vec<BTreeSet<&'a str>> {
    let mut groups: Vec<BTreeSet<&str>> = Vec::new();
    for name in names {
        let is_related = |group: &mut BTreeSet<&str>| {
            group.iter().any(|other| are_related(name, other) || are_related(other, name))
        };
        let mut merged: BTreeSet<&str> = groups.extract_if(.., is_related).flatten().collect();
        merged.insert(name);
        groups.push(merged);
    }
    groups
}
