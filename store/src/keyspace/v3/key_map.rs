//! A sorted map from keys to values that wastes little memory.
//!
//! The nodes of a `BTreeMap` stay half empty when keys arrive in order, as most do. This map keeps its
//! entries in short sorted vectors instead, which grow in small steps. Its memory therefore depends on the
//! number of entries, and hardly on the order in which they were inserted or removed.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};

use super::KeyBytes;

/// The number of entries at which a block is split in half. An insertion moves half a block on average.
const BLOCK_ENTRIES: usize = if cfg!(test) { 4 } else { 64 };
/// The number of entries by which a full block grows.
const GROWTH_ENTRIES: usize = 4;

/// Consecutive entries of the map, in order.
type Block<V> = Vec<(KeyBytes, V)>;

/// The blocks by their lower bounds. The first block has the empty key as its bound, and only it may be
/// empty.
#[derive(Debug)]
pub(super) struct KeyMap<V>(BTreeMap<KeyBytes, Block<V>>);

impl<V> Default for KeyMap<V> {
    fn default() -> KeyMap<V> {
        KeyMap(BTreeMap::from([(KeyBytes::from([]), Block::new())]))
    }
}

impl<V> KeyMap<V> {
    /// The memory of one entry, with its share of the blocks' spare capacity and of the tree above them. It
    /// excludes whatever the key and the value have allocated.
    pub(super) const ENTRY_BYTES: usize = size_of::<(KeyBytes, V)>() + 16;

    pub(super) fn get(&self, key: &[u8]) -> Option<&V> {
        let block = self.block(key);
        search(block, key).ok().map(|at| &block[at].1)
    }

    /// Calls `change` with the entry of `key`, which is created with the default value if it is missing.
    /// The last argument of `change` says whether the entry is new.
    pub(super) fn update<T>(&mut self, key: &[u8], change: impl FnOnce(&KeyBytes, &mut V, bool) -> T) -> T
    where
        V: Default,
    {
        let block = self.block_mut(key);
        let found = search(block, key);
        let (Ok(at) | Err(at)) = found;
        if found.is_err() {
            if block.len() == block.capacity() {
                block.reserve_exact(GROWTH_ENTRIES);
            }
            block.insert(at, (KeyBytes::from(key), V::default()));
        }

        let (key, value) = &mut block[at];
        let result = change(key, value, found.is_err());

        if block.len() >= BLOCK_ENTRIES {
            let upper_half = block.split_off(BLOCK_ENTRIES / 2);
            block.shrink_to_fit();
            self.0.insert(KeyBytes::clone(&upper_half[0].0), upper_half);
        }
        result
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        let mut blocks = self.0.range_mut::<[u8], _>(up_to(key)).rev();
        let (bound, block) = blocks.next().expect("there is a first block");
        let Ok(at) = search(block, key) else { return };
        block.remove(at);

        // Merge small blocks, because each has an overhead.
        if let Some((_, previous)) = blocks.next()
            && (block.is_empty() || previous.len() + block.len() <= BLOCK_ENTRIES / 2)
        {
            previous.reserve_exact(block.len());
            previous.append(block);
            let bound = KeyBytes::clone(bound);
            self.0.remove(&bound);
        } else if block.capacity() - block.len() > GROWTH_ENTRIES {
            block.shrink_to_fit();
        }
    }

    /// Returns the entries from the key `from` up to the bound `end`, in order.
    pub(super) fn range(
        &self,
        from: &[u8],
        end: Bound<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (&KeyBytes, &V)> {
        let first_block = self.block(from);
        let first_entries = until(&first_block[first_block.partition_point(|(key, _)| **key < *from)..], end);

        // This check also avoids a range that ends before it begins, on which `BTreeMap` panics.
        let has_more = match end {
            Included(end) | Excluded(end) => from < end,
            Unbounded => true,
        };
        let later_blocks = has_more.then(|| self.0.range::<[u8], _>((Excluded(from), end)));
        let later_entries = later_blocks.into_iter().flatten().flat_map(move |(_, block)| until(block, end));
        first_entries.iter().chain(later_entries).map(|(key, value)| (key, value))
    }

    /// Returns the entries from the key `from` on, in order, with mutable values.
    pub(super) fn iter_mut_from(&mut self, from: &[u8]) -> impl Iterator<Item = (&KeyBytes, &mut V)> {
        let (bound, _) = self.0.range::<[u8], _>(up_to(from)).next_back().expect("there is a first block");
        let bound = KeyBytes::clone(bound);
        let entries = self.0.range_mut(bound..).flat_map(|(_, block)| block);
        entries.map(|(key, value)| (&*key, value)).skip_while(move |(key, _)| ***key < *from)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&KeyBytes, &V)> {
        self.0.values().flatten().map(|(key, value)| (key, value))
    }

    /// Returns the only block that can contain `key`.
    fn block(&self, key: &[u8]) -> &Block<V> {
        self.0.range::<[u8], _>(up_to(key)).next_back().expect("there is a first block").1
    }

    fn block_mut(&mut self, key: &[u8]) -> &mut Block<V> {
        self.0.range_mut::<[u8], _>(up_to(key)).next_back().expect("there is a first block").1
    }
}

/// Returns the bounds of all keys up to and including `key`.
pub(super) fn up_to(key: &[u8]) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Unbounded, Included(key))
}

fn search<V>(block: &Block<V>, key: &[u8]) -> Result<usize, usize> {
    block.binary_search_by(|(other, _)| (**other).cmp(key))
}

/// Returns the first of the sorted `entries`, as far as they are within the bound `end`.
fn until<'a, V>(entries: &'a [(KeyBytes, V)], end: Bound<&[u8]>) -> &'a [(KeyBytes, V)] {
    let is_within = |(key, _): &(KeyBytes, V)| match end {
        Included(end) => **key <= *end,
        Excluded(end) => **key < *end,
        Unbounded => true,
    };
    // Most blocks of a long range lie wholly within it.
    if entries.last().is_none_or(is_within) {
        return entries;
    }
    &entries[..entries.partition_point(is_within)]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_map_agrees_with_a_btree_map(
            steps in prop::collection::vec((0u8..40, prop::bool::weighted(0.6)), 0..200),
            from in 0u8..41,
            to in 0u8..41,
        ) {
            let mut map = KeyMap::<u32>::default();
            let mut model = BTreeMap::<u8, u32>::new();
            for (key, is_update) in steps {
                if is_update {
                    let is_new = map.update(&[key], |_, count, is_new| {
                        *count += 1;
                        is_new
                    });
                    prop_assert_eq!(is_new, !model.contains_key(&key));
                    *model.entry(key).or_default() += 1;
                } else {
                    map.remove(&[key]);
                    model.remove(&key);
                }
                prop_assert_eq!(map.get(&[key]), model.get(&key));
            }
            prop_assert!(map.0.values().skip(1).all(|block| !block.is_empty()));

            let expected = |last: u8| -> Vec<(u8, u32)> {
                let entries = model.range(from..).map(|(key, count)| (*key, *count));
                entries.filter(|(key, _)| *key < last).collect()
            };
            let entry = |(key, count): (&KeyBytes, &u32)| (key[0], *count);
            let (start, end) = ([from], [to]);
            let ends = [(Excluded(&end[..]), to), (Included(&end[..]), to + 1), (Unbounded, u8::MAX)];
            for (end, last) in ends {
                prop_assert_eq!(map.range(&start, end).map(entry).collect::<Vec<_>>(), expected(last));
                prop_assert!(map.range(&start, end).rev().map(entry).eq(expected(last).into_iter().rev()));
            }
            let from_start = map.iter_mut_from(&start).map(|(key, count)| (key[0], *count));
            prop_assert_eq!(from_start.collect::<Vec<_>>(), expected(u8::MAX));
            prop_assert_eq!(map.iter().count(), model.len());
        }
    }
}
