//! Counts the keys in any range of the v3 index without visiting all of them. This matters for pagination,
//! because every page of a range with a million keys includes the total count.
//!
//! The keys are divided into ordered blocks, and each block stores its number of live keys. A count adds up
//! the blocks that lie wholly within the range, and visits single keys only at its ends. That works for a
//! past revision too, except in blocks where a key was created or deleted since.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::KeyBytes;
use super::key_map::up_to;

/// The target number of keys in a block. A block is split when it has twice as many.
const BLOCK_KEYS: usize = if cfg!(test) { 2 } else { 512 };

/// The counters of one block, which extends from its first key to the first key of the next block.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Block {
    /// The number of live keys in the block.
    pub(super) live_keys: usize,
    /// The last revision at which a key in the block was created or deleted.
    pub(super) changed: i64,
}

/// The numbers of live keys.
#[derive(Debug)]
pub(super) struct KeyCounts {
    /// All blocks by their first keys. The first one begins with the empty key.
    blocks: BTreeMap<KeyBytes, Block>,
    total: usize,
}

impl Default for KeyCounts {
    fn default() -> KeyCounts {
        KeyCounts { blocks: BTreeMap::from([(KeyBytes::from([]), Block::default())]), total: 0 }
    }
}

impl KeyCounts {
    /// Returns the total number of live keys.
    pub(super) fn total(&self) -> usize {
        self.total
    }

    /// Returns the block that contains `key`, together with the block's first key.
    pub(super) fn block_of(&self, key: &[u8]) -> (&KeyBytes, Block) {
        let (first, block) =
            self.blocks.range::<[u8], _>(up_to(key)).next_back().expect("there is a first block");
        (first, *block)
    }

    /// Returns the blocks that follow the one containing `key`, in order.
    pub(super) fn after(&self, key: &[u8]) -> impl Iterator<Item = (&KeyBytes, Block)> {
        let bounds = (Bound::Excluded(key), Bound::Unbounded);
        self.blocks.range::<[u8], _>(bounds).map(|(first, block)| (first, *block))
    }

    /// Records that `key` may have been created or deleted at revision `at`. Returns the first key of its
    /// block if the block needs to be split.
    pub(super) fn update(&mut self, key: &[u8], at: i64, was_live: bool, is_live: bool) -> Option<KeyBytes> {
        let (first, block) =
            self.blocks.range_mut::<[u8], _>(up_to(key)).next_back().expect("there is a first block");
        self.total = self.total + usize::from(is_live) - usize::from(was_live);
        block.changed = block.changed.max(at);
        block.live_keys = block.live_keys + usize::from(is_live) - usize::from(was_live);
        if block.live_keys >= 2 * BLOCK_KEYS {
            return Some(KeyBytes::clone(first));
        }
        if block.live_keys == 0 && !first.is_empty() {
            // Merge the empty block into the previous one.
            let first = KeyBytes::clone(first);
            let removed = self.blocks.remove(&first)?;
            let (_, previous) = self.blocks.range_mut::<[u8], _>(up_to(&first)).next_back()?;
            previous.changed = previous.changed.max(removed.changed);
        }
        None
    }

    /// Splits the block that begins with `first`. `live_keys` must yield the block's live keys in order.
    pub(super) fn split<'a>(&mut self, first: &KeyBytes, mut live_keys: impl Iterator<Item = &'a KeyBytes>) {
        let Some(block) = self.blocks.get_mut(first) else { return };
        let Some(middle) = live_keys.nth(BLOCK_KEYS) else { return };
        let new = Block { live_keys: block.live_keys - BLOCK_KEYS, ..*block };
        block.live_keys = BLOCK_KEYS;
        self.blocks.insert(KeyBytes::clone(middle), new);
    }
}
