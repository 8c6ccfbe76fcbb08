//! The children of a directory in the v2 tree, stored as a sorted copy-on-write map.
//!
//! ```text
//! Children -> Arc<[ from:chunk, from:chunk, ... ]>        in order
//!                          |
//!                          +-> Arc<{ name: node, ... }>   1 to CHUNK_ENTRIES of them, in order
//! ```
//!
//! A clone increments one reference count, however large the directory is. The first change after it copies
//! the list of chunks (24 bytes for each chunk of up to 512 children) and the chunk that changes. The nodes
//! in it are copied without their values and subdirectories, which are shared as well. So a snapshot can be
//! encoded from a clone while the tree changes, and both together take only the additional memory for the
//! changes.

use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;

use smol_str::SmolStr;

/// The maximum number of children in a chunk. It is small enough that copying a chunk takes about 20
/// microseconds. It is large enough that the chunk list of a directory with a million children is copied as
/// quickly, and fits into the CPU cache.
const CHUNK_ENTRIES: usize = 512;
/// A chunk with fewer children is merged with a neighbour, if both have no more than [`MAX_MERGED`] together.
const MIN_ENTRIES: usize = CHUNK_ENTRIES / 4;
/// The maximum number of children in a merged chunk. It is below [`CHUNK_ENTRIES`] so that the next insertion
/// does not split the chunk again.
const MAX_MERGED: usize = CHUNK_ENTRIES / 4 * 3;

/// A sorted map from names to nodes, cheap to clone.
///
/// Invariants: no chunk is empty or holds more than [`CHUNK_ENTRIES`]; names ascend within and across chunks.
#[derive(Debug, Clone)]
pub struct Children<N> {
    chunks: Arc<Vec<ChildrenChunk<N>>>,
}

#[derive(Debug, Clone)]
struct ChildrenChunk<N> {
    /// The chunk's lower bound: greater than all names in the previous chunk, and not greater than any in
    /// this one. It is unused in the first chunk. Storing it here lets a binary search avoid reading the
    /// maps.
    from: Arc<str>,
    nodes: Arc<BTreeMap<SmolStr, N>>,
}

impl<N> Default for Children<N> {
    fn default() -> Self {
        Self { chunks: Arc::default() }
    }
}

impl<N: Clone> Children<N> {
    /// Whether the directory is empty.
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns the number of children, by summing the sizes of the few chunks.
    pub fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.nodes.len()).sum()
    }

    /// Returns the child called `name`.
    pub fn get(&self, name: &str) -> Option<&N> {
        self.chunks.get(self.chunk_of(name))?.nodes.get(name)
    }

    /// Returns a mutable reference to the child called `name`. Copies its chunk if a clone shares it.
    pub fn get_mut(&mut self, name: &str) -> Option<&mut N> {
        let chunk = self.chunk_of(name);
        let chunk = Arc::make_mut(&mut self.chunks).get_mut(chunk)?;
        Arc::make_mut(&mut chunk.nodes).get_mut(name)
    }

    /// Inserts a child; returns the one that it replaces.
    pub fn insert(&mut self, name: &str, node: N) -> Option<N> {
        let chunk = self.chunk_of(name);
        let chunks = Arc::make_mut(&mut self.chunks);
        let chunk = make_room(chunks, chunk, name);
        Arc::make_mut(&mut chunks[chunk].nodes).insert(name.into(), node)
    }

    /// Returns the child called `name`, creating it with `make` if it does not exist.
    pub fn get_or_insert_with(&mut self, name: &str, make: impl FnOnce() -> N) -> &mut N {
        let chunk = self.chunk_of(name);
        let chunks = Arc::make_mut(&mut self.chunks);
        let chunk = make_room(chunks, chunk, name);
        Arc::make_mut(&mut chunks[chunk].nodes).entry(name.into()).or_insert_with(make)
    }

    /// Removes a child and returns it.
    pub fn remove(&mut self, name: &str) -> Option<N> {
        let chunk = self.chunk_of(name);
        let chunks = Arc::make_mut(&mut self.chunks);
        let node = Arc::make_mut(&mut chunks.get_mut(chunk)?.nodes).remove(name)?;
        merge_small(chunks, chunk);
        Some(node)
    }

    /// Iterates over the children, sorted by name.
    pub fn iter(&self) -> Iter<'_, N> {
        Iter { chunks: self.chunks.iter(), nodes: btree_map::Iter::default() }
    }

    /// Returns the index of the only chunk that can contain `name`: the last chunk that begins at or before
    /// it, or 0 if there is none.
    fn chunk_of(&self, name: &str) -> usize {
        if self.chunks.len() < 2 {
            return 0;
        }
        self.chunks.partition_point(|chunk| *chunk.from <= *name).saturating_sub(1)
    }
}

/// Splits the chunk for `name` if it is full. Returns the index of the chunk to insert into. If `name` is
/// greater than all names of a full chunk, a new chunk is started instead, so that names inserted in order
/// leave full chunks behind.
fn make_room<N: Clone>(chunks: &mut Vec<ChildrenChunk<N>>, chunk: usize, name: &str) -> usize {
    let new_chunk = |from: &str, nodes| ChildrenChunk { from: from.into(), nodes: Arc::new(nodes) };
    let Some(full) = chunks.get_mut(chunk) else {
        chunks.push(new_chunk(name, BTreeMap::new()));
        return chunk;
    };
    if full.nodes.len() < CHUNK_ENTRIES || full.nodes.contains_key(name) {
        return chunk;
    }
    let is_after_last = full.nodes.last_key_value().is_none_or(|(is_after_last, _)| **is_after_last < *name);
    let right = match full.nodes.keys().nth(CHUNK_ENTRIES / 2).filter(|_| !is_after_last).cloned() {
        None => new_chunk(name, BTreeMap::new()),
        Some(middle) => new_chunk(&middle, Arc::make_mut(&mut full.nodes).split_off(&middle)),
    };
    let goes_right = *right.from <= *name;
    chunks.insert(chunk + 1, right);
    chunk + usize::from(goes_right)
}

/// Removes a chunk that has become empty, and merges one that has become small with a neighbour.
fn merge_small<N: Clone>(chunks: &mut Vec<ChildrenChunk<N>>, chunk: usize) {
    let len = |chunk: usize| chunks.get(chunk).map_or(CHUNK_ENTRIES, |chunk| chunk.nodes.len());
    if len(chunk) == 0 {
        chunks.remove(chunk);
    } else if len(chunk) < MIN_ENTRIES {
        let fits = |first: &usize| len(*first) + len(first + 1) <= MAX_MERGED;
        let first = chunk.checked_sub(1).filter(fits).or_else(|| Some(chunk).filter(fits));
        if let Some(first) = first {
            let mut next = Arc::unwrap_or_clone(chunks.remove(first + 1).nodes);
            Arc::make_mut(&mut chunks[first].nodes).append(&mut next);
        }
    }
}

impl<N: Clone + PartialEq> PartialEq for Children<N> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other)
    }
}

impl<N: Clone + Eq> Eq for Children<N> {}

/// An iterator over the children of a directory, sorted by name.
#[derive(Debug, Clone)]
pub struct Iter<'a, N> {
    chunks: std::slice::Iter<'a, ChildrenChunk<N>>,
    nodes: btree_map::Iter<'a, SmolStr, N>,
}

impl<'a, N> Iterator for Iter<'a, N> {
    type Item = (&'a str, &'a N);

    fn next(&mut self) -> Option<(&'a str, &'a N)> {
        loop {
            if let Some((name, node)) = self.nodes.next() {
                return Some((name, node));
            }
            self.nodes = self.chunks.next()?.nodes.iter();
        }
    }
}

impl<'a, N: Clone> IntoIterator for &'a Children<N> {
    type Item = (&'a str, &'a N);
    type IntoIter = Iter<'a, N>;

    fn into_iter(self) -> Iter<'a, N> {
        self.iter()
    }
}

#[cfg(test)]
#[path = "children_tests.rs"]
mod tests;
