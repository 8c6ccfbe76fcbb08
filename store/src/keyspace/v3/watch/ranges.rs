//! An interval tree that finds the v3 watches whose key ranges contain a changed key, without visiting the
//! others.
//!
//! The tree is a treap: a binary search tree ordered by range start and balanced by random priorities. Each
//! node stores the greatest range end in its subtree, so a search skips subtrees that end before the key.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::keyspace::v3::index::KeyRange;

/// A range of keys that is not empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Span {
    from: Bytes,
    until: RangeEnd,
}

/// The exclusive end of a range. The variants are declared in ascending order, on which the derived `Ord`
/// relies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum RangeEnd {
    Before(Bytes),
    Unbounded,
}

impl RangeEnd {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            RangeEnd::Before(end) => key < &**end,
            RangeEnd::Unbounded => true,
        }
    }
}

impl Span {
    /// Builds the range from the `key` and `range_end` fields of a request. Returns `None` if the range is
    /// empty.
    pub(super) fn new(key: &Bytes, range_end: &Bytes) -> Option<Span> {
        let until = match KeyRange::new(key, range_end) {
            keys if keys.is_empty() => return None,
            KeyRange::From(_) => RangeEnd::Unbounded,
            KeyRange::Between(_, _) => RangeEnd::Before(range_end.clone()),
            // The range of a single key ends at the key's immediate successor.
            KeyRange::One(key) => RangeEnd::Before([key, &[0]].concat().into()),
        };
        Some(Span { from: key.clone(), until })
    }
}

/// A set of ranges, each with the slot numbers of the watches on it.
#[derive(Debug, Default)]
pub(super) struct IntervalTree {
    root: Subtree,
    /// The state of the RNG that generates priorities.
    rng_state: u64,
}

type Subtree = Option<Box<RangeNode>>;

#[derive(Debug)]
struct RangeNode {
    span: Span,
    watches: BTreeSet<usize>,
    /// The treap priority, which is higher than that of any descendant.
    priority: u64,
    /// The greatest range end in this subtree.
    max_end: RangeEnd,
    left: Subtree,
    right: Subtree,
}

impl IntervalTree {
    /// Creates an empty tree. A secret seed keeps clients from choosing ranges that unbalance it.
    pub(super) fn new(seed: u64) -> IntervalTree {
        IntervalTree { root: None, rng_state: seed }
    }

    /// Adds the range of the watch in `slot`.
    pub(super) fn insert(&mut self, span: &Span, slot: usize) {
        if let Some(node) = find(&mut self.root, span) {
            node.watches.insert(slot);
            return;
        }
        let priority = self.next_priority();
        let watches = BTreeSet::from([slot]);
        let max_end = span.until.clone();
        let node = RangeNode { span: span.clone(), watches, priority, max_end, left: None, right: None };
        self.root = Some(insert(self.root.take(), Box::new(node)));
    }

    /// Removes the range of the watch in `slot`.
    pub(super) fn remove(&mut self, span: &Span, slot: usize) {
        let Some(node) = find(&mut self.root, span) else { return };
        node.watches.remove(&slot);
        if node.watches.is_empty() {
            self.root = without(self.root.take(), span);
        }
    }

    /// Calls `on_match` with the slot number of every watch whose range contains `key`.
    pub(super) fn containing(&self, key: &[u8], mut on_match: impl FnMut(usize)) {
        visit(&self.root, key, &mut on_match);
    }

    /// Generates a priority with `SplitMix64`.
    fn next_priority(&mut self) -> u64 {
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.rng_state ^ (self.rng_state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

impl RangeNode {
    /// Recomputes `max_end` from the node and its children.
    fn update_max_end(&mut self) {
        let below = [&self.left, &self.right].into_iter().flatten().map(|node| &node.max_end);
        let furthest = below.fold(&self.span.until, Ord::max).clone();
        self.max_end = furthest;
    }
}

fn find<'a>(tree: &'a mut Subtree, span: &Span) -> Option<&'a mut RangeNode> {
    let mut node = tree.as_deref_mut()?;
    while *span != node.span {
        node = if *span < node.span { node.left.as_deref_mut()? } else { node.right.as_deref_mut()? };
    }
    Some(node)
}

fn insert(tree: Subtree, mut new: Box<RangeNode>) -> Box<RangeNode> {
    let Some(mut node) = tree else { return new };
    if new.priority > node.priority {
        (new.left, new.right) = split(Some(node), &new.span);
        new.update_max_end();
        return new;
    }
    let side = if new.span < node.span { &mut node.left } else { &mut node.right };
    *side = Some(insert(side.take(), new));
    node.update_max_end();
    node
}

/// Splits a tree into the nodes before `at` and the nodes after it.
fn split(tree: Subtree, at: &Span) -> (Subtree, Subtree) {
    let Some(mut node) = tree else { return (None, None) };
    if node.span < *at {
        let (before, after) = split(node.right.take(), at);
        node.right = before;
        node.update_max_end();
        (Some(node), after)
    } else {
        let (before, after) = split(node.left.take(), at);
        node.left = after;
        node.update_max_end();
        (before, Some(node))
    }
}

fn without(tree: Subtree, span: &Span) -> Subtree {
    let mut node = tree?;
    if *span == node.span {
        return merge(node.left, node.right);
    }
    let side = if *span < node.span { &mut node.left } else { &mut node.right };
    *side = without(side.take(), span);
    node.update_max_end();
    Some(node)
}

/// Merges two trees. All of `left` must be before all of `right`.
fn merge(left: Subtree, right: Subtree) -> Subtree {
    match (left, right) {
        (Some(mut left), Some(right)) if left.priority > right.priority => {
            left.right = merge(left.right.take(), Some(right));
            left.update_max_end();
            Some(left)
        }
        (Some(left), Some(mut right)) => {
            right.left = merge(Some(left), right.left.take());
            right.update_max_end();
            Some(right)
        }
        (left, right) => left.or(right),
    }
}

fn visit(tree: &Subtree, key: &[u8], on_match: &mut impl FnMut(usize)) {
    let Some(node) = tree else { return };
    if !node.max_end.is_after(key) {
        return;
    }
    visit(&node.left, key, on_match);
    if *node.span.from <= *key {
        if node.span.until.is_after(key) {
            node.watches.iter().copied().for_each(&mut *on_match);
        }
        visit(&node.right, key, on_match);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(0u8..4, 0..4).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn finds_exactly_the_ranges_that_contain_a_key(
            changes in proptest::collection::vec((key(), key(), 0usize..9, any::<bool>()), 1..80),
            asked in proptest::collection::vec(key(), 1..20),
        ) {
            // Two ways to name a range, such as one key and all keys before the next, are the same range.
            let mut ranges = IntervalTree::new(7);
            let mut model = BTreeMap::new();
            for (from, end, number, is_added) in changes {
                let Some(span) = Span::new(&from, &end) else { continue };
                if is_added {
                    ranges.insert(&span, number);
                    model.insert((span, number), (from, end));
                } else {
                    ranges.remove(&span, number);
                    model.remove(&(span, number));
                }
            }
            for key in asked {
                let mut found = Vec::new();
                ranges.containing(&key, |number| found.push(number));
                found.sort_unstable();
                let contain = model.iter().filter(|(_, (from, end))| KeyRange::new(from, end).contains(&key));
                let mut wanted: Vec<usize> = contain.map(|((_, number), _)| *number).collect();
                wanted.sort_unstable();
                prop_assert_eq!(found, wanted);
            }
        }
    }

    #[test]
    fn tree_stays_balanced_with_ten_thousand_ranges() {
        fn depth(tree: &Subtree) -> usize {
            tree.as_ref().map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
        }
        let mut ranges = IntervalTree::new(1);
        for number in 0..10_000 {
            let key = Bytes::from(format!("{number:05}"));
            ranges.insert(&Span::new(&key, &Bytes::new()).unwrap(), number);
        }
        assert!(depth(&ranges.root) < 60, "{}", depth(&ranges.root));
    }
}
