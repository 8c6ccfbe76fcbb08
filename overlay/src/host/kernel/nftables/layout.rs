//! Declarative management of an nftables table. A [`Layout`] describes the desired chains, rules and sets,
//! and computes its difference from another layout. [`ManagedTable`] applies that difference, and is the only
//! part that performs I/O.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use netlink_sys::Socket;

use super::expression::{Expression, Field};
use super::table::{Element, Hook, NetlinkTable, SetKind, TableChange};

/// The desired contents of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Layout {
    chains: BTreeMap<String, Chain>,
    sets: BTreeMap<String, Set>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Chain {
    /// The hook and priority, if this is a base chain.
    hook: Option<(Hook, i32)>,
    /// The encoded expressions and the comment of each rule.
    rules: Vec<(Vec<u8>, String)>,
}

/// The keys of a set. In a verdict map, each key also has a target chain.
type Elements = BTreeMap<Vec<u8>, Option<String>>;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Set {
    key: Vec<Field>,
    kind: SetKind,
    elements: Elements,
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
        let chain = self.chain(name);
        chain.hook = Some((hook, priority));
        chain
    }

    pub(crate) fn has_chain(&self, name: &str) -> bool {
        self.chains.contains_key(name)
    }

    /// Adds a set, unless there is one of this name.
    pub(crate) fn set(&mut self, name: &str, key: &[Field], keys: impl Iterator<Item = Vec<u8>>) {
        let set = || Set {
            key: key.to_vec(),
            kind: SetKind::Plain,
            elements: keys.map(|key| (key, None)).collect(),
        };
        self.sets.entry(name.to_owned()).or_insert_with(set);
    }

    /// Adds a set of ranges, unless there is one of this name. In ascending order, the `boundaries` alternate
    /// between the first key of a range and the first key after it. The set cannot be updated, so `name` must
    /// change whenever the ranges do.
    pub(crate) fn interval_set(&mut self, name: &str, key: Field, boundaries: impl Iterator<Item = Vec<u8>>) {
        self.sets.entry(name.to_owned()).or_insert_with(|| Set {
            key: vec![key],
            kind: SetKind::Intervals,
            elements: boundaries.map(|key| (key, None)).collect(),
        });
    }

    pub(crate) fn meter(&mut self, name: &str, key: Field) {
        self.sets
            .insert(name.to_owned(), Set { key: vec![key], kind: SetKind::Meter, elements: Elements::new() });
    }

    /// Adds a verdict map. `chains` pairs each key with its target chain.
    pub(crate) fn map(&mut self, name: &str, key: Field, chains: Vec<(Vec<u8>, String)>) {
        let elements = chains.into_iter().map(|(key, chain)| (key, Some(chain))).collect();
        self.sets.insert(name.to_owned(), Set { key: vec![key], kind: SetKind::WithChains, elements });
    }

    /// Adds those base chains of `old` that this layout lacks, without their rules. Deleting a base chain
    /// would make the kernel drop all packets that wait in a netfilter queue.
    fn keep_base_chains(&mut self, old: &Self) {
        for (name, chain) in old.chains.iter().filter(|(_, chain)| chain.hook.is_some()) {
            self.chains.entry(name.clone()).or_insert(Chain { hook: chain.hook, rules: Vec::new() });
        }
    }

    /// Returns the changes that turn `old` into this layout. Objects are created before anything refers to
    /// them, and deleted after their last reference. Assumes that a chain never changes its hook, and that a
    /// set never changes its key type.
    fn changes_since<'a>(&'a self, old: &'a Self) -> Vec<TableChange<'a>> {
        let mut changes = Vec::new();
        let none = Elements::new();
        for (name, chain) in self.chains.iter().filter(|(name, _)| !old.chains.contains_key(*name)) {
            changes.push(TableChange::Chain { name, hook: chain.hook });
        }
        for (name, set) in &self.sets {
            let before = old.sets.get(name).map(|old| &old.elements);
            if before.is_none() {
                changes.push(TableChange::Set { name, key: set.key.clone(), kind: set.kind });
            }
            let before = before.unwrap_or(&none);
            if *before != set.elements {
                let removed =
                    only_in(before, &set.elements).map(|element| Element { chain: None, ..element });
                changes.push(TableChange::Remove(name, removed.collect()));
                let added = only_in(&set.elements, before).enumerate().map(|(index, element)| Element {
                    ends_interval: set.kind == SetKind::Intervals && index % 2 == 1,
                    ..element
                });
                changes.push(TableChange::Add(name, added.collect()));
            }
        }
        let mut changed: Vec<_> =
            self.chains.iter().filter(|(name, chain)| old.chains.get(*name) != Some(chain)).collect();
        // Fill base chains last: an oversized transaction is split, and packets must not reach a half-written
        // chain.
        changed.sort_by_key(|(_, chain)| chain.hook.is_some());
        for (chain, Chain { rules, .. }) in changed {
            changes.extend(old.chains.contains_key(chain).then_some(TableChange::DeleteRules(chain)));
            changes.extend(rules.iter().map(|(code, comment)| TableChange::Rule {
                chain,
                expressions: vec![Expression::Encoded(code)],
                comment,
            }));
        }
        let chains = || old.chains.keys().filter(|name| !self.chains.contains_key(*name));
        let sets = old.sets.keys().filter(|name| !self.sets.contains_key(*name));
        changes.extend(chains().map(|name| TableChange::DeleteRules(name)));
        changes.extend(sets.map(|name| TableChange::DeleteSet(name)));
        changes.extend(chains().map(|name| TableChange::DeleteChain(name)));
        changes
    }
}

fn only_in<'a>(one: &'a Elements, other: &'a Elements) -> impl Iterator<Item = Element> {
    let only = one.iter().filter(|(key, chain)| other.get(*key) != Some(chain));
    only.map(|(key, chain)| Element { key: key.clone(), chain: chain.clone(), ..Element::default() })
}

/// Keeps a table in the kernel equal to a [`Layout`]. Dropping it does not delete the table.
pub(crate) struct ManagedTable {
    table: NetlinkTable,
    /// The layout that was last written. `None` before the first write and after a failure.
    written: Option<Layout>,
    is_owned: bool,
    /// Whether the socket stays open after this value is dropped, and so can remain the owner.
    has_lasting_socket: bool,
}

impl ManagedTable {
    pub(crate) fn open(family: u8, name: String) -> io::Result<Self> {
        let table = NetlinkTable::open_in_family(family, name)?;
        Ok(Self { table, written: None, is_owned: false, has_lasting_socket: false })
    }

    pub(crate) fn with_lasting_socket(socket: Arc<Socket>, family: u8, name: String) -> Self {
        let table = NetlinkTable::with_socket(socket, family, name);
        Self { table, written: None, is_owned: false, has_lasting_socket: true }
    }

    /// Sets whether this process [owns](TableChange::CreateOwned) the table. An orphaned table is adopted at
    /// once. Any other change takes effect with the next write, which replaces the table.
    pub(crate) fn set_owned(&mut self, is_owned: bool) {
        if std::mem::replace(&mut self.is_owned, is_owned) == is_owned {
            return;
        }
        self.written = None;
        if is_owned && matches!(self.table.is_active(), Ok(Some(true))) {
            // This fails for a table that has never had an owner.
            self.table.change(&[TableChange::CreateOwned]).ok();
        }
    }

    /// Returns whether the table exists or could not be queried.
    pub(crate) fn may_exist(&self) -> bool {
        self.table.may_exist()
    }

    pub(crate) fn is_written(&self) -> bool {
        self.written.is_some()
    }

    /// Returns the ruleset's generation ID, which changes with every nftables transaction.
    pub(crate) fn generation(&self) -> Option<u32> {
        self.table.generation().ok()
    }

    /// Applies the difference from the last written layout. If there is no such layout or the update fails,
    /// replaces the whole table. Returns whether the kernel was changed.
    pub(crate) fn write(&mut self, mut wanted: Layout) -> io::Result<bool> {
        let changed = self.written.take().and_then(|old| {
            wanted.keep_base_chains(&old);
            let changes = wanted.changes_since(&old);
            (changes.is_empty() || self.table.change(&changes).is_ok()).then_some(!changes.is_empty())
        });
        if changed.is_none() {
            let nothing = Layout::default();
            let create = if self.is_owned { TableChange::CreateOwned } else { TableChange::Create };
            // The first `Create` keeps `Delete` from failing if the table does not exist.
            let mut changes = vec![TableChange::Create, TableChange::Delete, create];
            changes.extend(wanted.changes_since(&nothing));
            self.table.change(&changes)?;
        }
        self.written = Some(wanted);
        Ok(changed.unwrap_or(true))
    }

    /// Reads the table back. Returns false if it differs from the last written layout, in which case the next
    /// [`Self::write`] replaces it.
    pub(crate) fn verify(&mut self) -> bool {
        // Try twice, because a dump may skip elements while the kernel resizes a set.
        let is_intact = self
            .written
            .as_ref()
            .is_none_or(|written| (0..2).any(|_| self.matches_kernel(written).unwrap_or(false)));
        self.written.take_if(|_| !is_intact);
        is_intact
    }

    /// Returns whether the kernel's table matches `layout`. The kernel dumps rules in a different encoding
    /// than it accepts, so rules are compared by position and comment.
    fn matches_kernel(&self, layout: &Layout) -> io::Result<bool> {
        let mut listed = self.table.rules()?;
        listed.sort_by(|one, other| one.chain.cmp(&other.chain));
        let wanted = layout
            .chains
            .iter()
            .flat_map(|(name, chain)| chain.rules.iter().map(move |rule| (name, &rule.1)));
        let mut is_equal = self.table.is_active()? == Some(true)
            && listed.iter().map(|rule| (&rule.chain, &rule.comment)).eq(wanted);
        for (name, set) in layout.sets.iter().filter(|(_, set)| set.kind != SetKind::Meter) {
            is_equal = is_equal && self.table.chains_in(name)? == set.elements;
        }
        Ok(is_equal)
    }

    /// Returns, for each comment, the total packet count of the rules with that comment.
    pub(crate) fn packet_counts<const N: usize>(&self, comments: [&str; N]) -> [u64; N] {
        let rules = self.table.rules().unwrap_or_default();
        comments.map(|comment| {
            rules.iter().filter(|rule| rule.comment == comment).filter_map(|rule| rule.packets).sum()
        })
    }

    pub(crate) fn remove(&mut self) -> io::Result<()> {
        self.written = None;
        self.table.remove()
    }
}

impl Drop for ManagedTable {
    /// Replaces an owned table with an ordinary one, because `nft` before 1.1 cannot load its own listing of
    /// an orphaned table. If that fails, the orphan remains in force.
    fn drop(&mut self) {
        if !self.is_owned || self.has_lasting_socket {
            return;
        }
        if let Some(layout) = self.written.take() {
            self.is_owned = false;
            self.write(layout).ok();
        }
    }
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
                TableChange::Chain { name: "b", .. },
                TableChange::Remove("map", _),
                TableChange::Add("map", _),
                TableChange::Rule { chain: "b", .. },
                TableChange::DeleteRules("a"),
                TableChange::DeleteChain("a")
            ]
        ));
    }
}
