//! A [`Layout`] describes the desired chains, rules and sets of an nftables table, and computes its
//! difference from another layout. This module performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use super::expression::{Expression, Field};
use super::table::{Attachment, Element, Hook, SetKind, TableChange};
use crate::host::kernel::sysctl::TcpTimeouts;

/// The desired contents of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Layout {
    chains: BTreeMap<String, Chain>,
    sets: BTreeMap<String, Set>,
    timeout_policy: Option<(String, TcpTimeouts)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Chain {
    /// `None` unless this is a base chain.
    attachment: Option<Attachment>,
    /// The encoded expressions and the comment of each rule.
    rules: Vec<(Vec<u8>, String)>,
}

type Elements = BTreeMap<Vec<u8>, Value>;

/// What a set stores with a key.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Value {
    Nothing,
    /// The target chain in a verdict map.
    Chain(String),
    Timeout(Duration),
}

impl Value {
    fn chain(&self) -> Option<&String> {
        if let Self::Chain(chain) = self { Some(chain) } else { None }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Set {
    key: Vec<Field>,
    kind: SetKind,
    elements: Elements,
}

impl Set {
    /// Returns the elements that are not in `before`.
    fn added_since(&self, before: &Elements) -> Vec<Element> {
        let element = |(index, (key, value)): (usize, (&Vec<u8>, &Value))| Element {
            key: key.clone(),
            has_counter: self.kind == SetKind::WithCounters,
            timeout: if let Value::Timeout(timeout) = value { Some(*timeout) } else { None },
            chain: value.chain().cloned(),
            ends_interval: self.kind == SetKind::Intervals && index % 2 == 1,
        };
        only_in(&self.elements, before).enumerate().map(element).collect()
    }
}

impl Chain {
    pub(crate) fn rule<'a>(&mut self, parts: impl IntoIterator<Item = Expression<'a>>) -> &mut Self {
        self.rules.push((parts.into_iter().flat_map(|part| part.encode()).collect(), String::new()));
        self
    }

    /// Sets the comment of the last rule. The text is filtered and truncated, because `nft` can load only
    /// short comments without quotes.
    pub(crate) fn comment(&mut self, text: &str) -> &mut Self {
        if let Some((_, comment)) = self.rules.last_mut() {
            *comment = text
                .chars()
                .filter(|character| (' '..='~').contains(character) && *character != '"')
                .take(120)
                .collect();
        }
        self
    }
}

impl Layout {
    /// Returns the chain `name`, creating it if necessary.
    pub(crate) fn chain(&mut self, name: &str) -> &mut Chain {
        self.chains.entry(name.to_owned()).or_default()
    }

    pub(crate) fn base_chain(&mut self, name: &str, hook: Hook, priority: i32) -> &mut Chain {
        self.attach(name, Attachment { hook, priority, device: None })
    }

    /// Like [`Self::base_chain`], but may name a device.
    pub(crate) fn attach(&mut self, name: &str, attachment: Attachment) -> &mut Chain {
        let chain = self.chain(name);
        chain.attachment = Some(attachment);
        chain
    }

    pub(crate) fn has_chain(&self, name: &str) -> bool {
        self.chains.contains_key(name)
    }

    /// Adds a set, unless there is one of this name.
    fn add_set(
        &mut self,
        name: &str,
        key: &[Field],
        kind: SetKind,
        elements: impl Iterator<Item = (Vec<u8>, Value)>,
    ) {
        let set = || Set { key: key.to_vec(), kind, elements: elements.collect() };
        self.sets.entry(name.to_owned()).or_insert_with(set);
    }

    pub(crate) fn set(&mut self, name: &str, key: &[Field], keys: impl Iterator<Item = Vec<u8>>) {
        self.add_set(name, key, SetKind::Plain, keys.map(|key| (key, Value::Nothing)));
    }

    /// Adds a set that counts the lookups of each key.
    pub(crate) fn counting_set(&mut self, name: &str, key: Field, keys: impl Iterator<Item = Vec<u8>>) {
        self.add_set(name, &[key], SetKind::WithCounters, keys.map(|key| (key, Value::Nothing)));
    }

    /// Adds a set from which the kernel removes each key after its timeout.
    pub(crate) fn expiring_set(
        &mut self,
        name: &str,
        key: &[Field],
        keys: impl IntoIterator<Item = (Vec<u8>, Duration)>,
    ) {
        let elements = keys.into_iter().map(|(key, timeout)| (key, Value::Timeout(timeout)));
        self.add_set(name, key, SetKind::WithTimeouts, elements);
    }

    /// Adds a set of ranges. In ascending order, the `boundaries` alternate between the first key of a range
    /// and the first key after it. The set cannot be updated, so `name` must change whenever the ranges do.
    pub(crate) fn interval_set(&mut self, name: &str, key: Field, boundaries: impl Iterator<Item = Vec<u8>>) {
        self.add_set(name, &[key], SetKind::Intervals, boundaries.map(|key| (key, Value::Nothing)));
    }

    pub(crate) fn meter(&mut self, name: &str, key: &[Field]) {
        self.add_set(name, key, SetKind::Meter, std::iter::empty());
    }

    /// Adds a verdict map. `chains` pairs each key with its target chain.
    pub(crate) fn map(&mut self, name: &str, key: Field, chains: Vec<(Vec<u8>, String)>) {
        let elements = chains.into_iter().map(|(key, chain)| (key, Value::Chain(chain))).collect();
        self.sets.insert(name.to_owned(), Set { key: vec![key], kind: SetKind::WithChains, elements });
    }

    /// Adds a policy of conntrack timeouts for TCP. Every write replaces the policy, after which its
    /// connections follow the sysctls.
    pub(crate) fn timeout_policy(&mut self, name: &str, timeouts: TcpTimeouts) {
        self.timeout_policy = Some((name.to_owned(), timeouts));
    }

    pub(super) fn base_chains(&self) -> impl Iterator<Item = (&String, &Attachment)> {
        self.chains.iter().filter_map(|(name, chain)| Some((name, chain.attachment.as_ref()?)))
    }

    /// Yields the chain and the comment of each rule, ordered by the chains' names.
    pub(super) fn comments(&self) -> impl Iterator<Item = (&String, &String)> {
        self.chains.iter().flat_map(|(name, chain)| chain.rules.iter().map(move |rule| (name, &rule.1)))
    }

    /// Yields the names of the sets that no rule fills.
    pub(super) fn fixed_sets(&self) -> impl Iterator<Item = &String> {
        self.sets.iter().filter(|(_, set)| set.kind != SetKind::Meter).map(|(name, _)| name)
    }

    /// Returns whether a set has exactly the `listed` keys, with their target chains.
    pub(super) fn has_elements(&self, set: &str, listed: &BTreeMap<Vec<u8>, Option<String>>) -> bool {
        let elements = self.sets[set].elements.iter().map(|(key, value)| (key, value.chain()));
        elements.eq(listed.iter().map(|(key, chain)| (key, chain.as_ref())))
    }

    pub(super) fn has_rules_of(&self, other: &Self) -> bool {
        self.chains == other.chains
    }

    /// Returns whether [`Self::changes_since`] applies. It cannot change a chain's hook, the type of a set,
    /// or a timeout policy.
    pub(super) fn can_follow(&self, old: &Self) -> bool {
        let keeps_hook = |(name, chain): (&String, &Chain)| {
            old.chains.get(name).is_none_or(|old| old.attachment == chain.attachment)
        };
        let keeps_type = |(name, set): (&String, &Set)| {
            old.sets.get(name).is_none_or(|old| old.key == set.key && old.kind == set.kind)
        };
        old.timeout_policy.is_none() && self.chains.iter().all(keeps_hook) && self.sets.iter().all(keeps_type)
    }

    /// Returns the changes that turn `old` into this layout, except that unwanted base chains are only
    /// emptied. Objects are created before anything refers to them, and deleted after their last reference.
    pub(super) fn changes_since<'a>(&'a self, old: &'a Self) -> Vec<TableChange<'a>> {
        let mut changes = Vec::new();
        let none = Elements::new();
        changes.extend(self.timeout_policy.iter().map(|(name, own)| TableChange::TimeoutPolicy(name, own)));

        // A replacement keeps the base chains. If they come first, `nft` lists the same table after it.
        let mut new: Vec<_> = self.chains.iter().filter(|(name, _)| !old.has_chain(name)).collect();
        new.sort_by_key(|(_, chain)| chain.attachment.is_none());
        for (name, chain) in new {
            changes.push(TableChange::Chain(name, chain.attachment.as_ref()));
        }

        for (name, set) in &self.sets {
            let before = old.sets.get(name).map(|old| &old.elements);
            if before.is_none() {
                changes.push(TableChange::Set { name, key: &set.key, kind: set.kind });
            }
            let before = before.unwrap_or(&none);
            if *before != set.elements {
                let removed = only_in(before, &set.elements)
                    .map(|(key, _)| Element { key: key.clone(), ..Element::default() });
                changes.push(TableChange::Remove(name, removed.collect()));
                changes.push(TableChange::Add(name, set.added_since(before)));
            }
        }

        let mut changed: Vec<_> =
            self.chains.iter().filter(|(name, chain)| old.chains.get(*name) != Some(chain)).collect();
        // Fill base chains last: an oversized transaction is split, and packets must not reach a half-written
        // chain.
        changed.sort_by_key(|(_, chain)| chain.attachment.is_some());
        for (chain, Chain { rules, .. }) in changed {
            changes.extend(old.has_chain(chain).then_some(TableChange::DeleteRules(chain)));
            changes.extend(rules.iter().map(|(code, comment)| TableChange::Rule { chain, code, comment }));
        }

        let unwanted = || old.chains.iter().filter(|(name, _)| !self.has_chain(name));
        let regular = unwanted().filter(|(_, chain)| chain.attachment.is_none());
        let sets = old.sets.keys().filter(|name| !self.sets.contains_key(*name));
        changes.extend(unwanted().map(|(name, _)| TableChange::DeleteRules(name)));
        changes.extend(sets.map(|name| TableChange::DeleteSet(name)));
        changes.extend(regular.map(|(name, _)| TableChange::DeleteChain(name)));
        changes
    }

    /// Returns the changes that delete the table, if there is one, and create it with this layout.
    pub(super) fn recreation(&self, is_owned: bool) -> Vec<TableChange<'_>> {
        static EMPTY: Layout =
            Layout { chains: BTreeMap::new(), sets: BTreeMap::new(), timeout_policy: None };

        let create = if is_owned { TableChange::CreateOwned } else { TableChange::Create };
        // The first `Create` keeps `Delete` from failing if the table does not exist.
        let mut changes = vec![TableChange::Create, TableChange::Delete, create];
        changes.extend(self.changes_since(&EMPTY));
        changes
    }

    /// Returns the changes that add this layout's elements to existing sets. A set with timeouts is flushed
    /// first, because older kernels do not reset the timeout of an element that is added again.
    pub(super) fn additions(&self) -> Vec<TableChange<'_>> {
        let mut changes = Vec::new();
        for (name, set) in &self.sets {
            if set.kind == SetKind::WithTimeouts {
                changes.push(TableChange::FlushSet(name));
            }
            changes.push(TableChange::Add(name, set.added_since(&Elements::new())));
        }
        changes
    }

    /// Applies the [`Self::additions`] of another layout to this one.
    pub(super) fn merge(&mut self, additions: Self) {
        for (name, added) in additions.sets {
            let Some(set) = self.sets.get_mut(&name) else { continue };
            if set.kind == SetKind::WithTimeouts {
                set.elements.clear();
            }
            set.elements.extend(added.elements);
        }
    }
}

fn only_in<'a>(one: &'a Elements, other: &'a Elements) -> impl Iterator<Item = (&'a Vec<u8>, &'a Value)> {
    one.iter().filter(|(key, value)| other.get(*key) != Some(value))
}

#[cfg(test)]
mod tests {
    use overlay_types::Family;

    use super::*;

    #[test]
    fn diff_is_minimal_and_deletes_chains_after_their_references() {
        let layout = |last: u8, chain: &str| {
            let mut layout = Layout::default();
            let key = Field::Source(Family::V4);
            layout.set("all", &[key], (0..last).map(|last| vec![10, 0, 0, last]));
            layout.map("map", key, vec![(vec![10, 0, 0, 1], chain.to_owned())]);
            layout.chain(chain).rule([Expression::Drop]);
            layout
        };
        let old = layout(200, "a");
        let longer = layout(201, "a");
        let other = layout(200, "b");
        assert!(old.changes_since(&old).is_empty());
        assert!(matches!(
            &longer.changes_since(&old)[..],
            [TableChange::Remove(_, gone), TableChange::Add("all", new)] if gone.is_empty() && new.len() == 1
        ));
        assert!(matches!(
            other.changes_since(&old)[..],
            [
                TableChange::Chain("b", None),
                TableChange::Remove("map", _),
                TableChange::Add("map", _),
                TableChange::Rule { chain: "b", .. },
                TableChange::DeleteRules("a"),
                TableChange::DeleteChain("a")
            ]
        ));
    }
}
