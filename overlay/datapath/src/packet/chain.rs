//! Scatter/gather lists for the user-space data path, so that payload is never copied. New headers are stored
//! in an arena, and everything else stays in the buffer that it was read into. The memory is reused for every
//! batch.

use std::io::IoSlice;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SliceSource {
    /// The I/O buffer with this index.
    Buffer(u32),
    Arena,
}

/// The slice index that marks the end of a chain.
const END: u32 = u32::MAX;

#[derive(Debug, Clone, Copy)]
struct Slice {
    source: SliceSource,
    start: u32,
    bytes: u32,
    next: u32,
}

/// One packet or message, as a linked list of slices that are stored in [`Chains`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Chain {
    first: u32,
    last: u32,
    pub bytes: usize,
    pub slices: usize,
}

impl Chain {
    /// A chain without slices.
    pub const EMPTY: Chain = Chain { first: END, last: END, bytes: 0, slices: 0 };
}

/// The storage for all chains of a batch: their slices, and the arena for new headers.
#[derive(Debug)]
pub struct Chains {
    slices: Vec<Slice>,
    arena: Vec<u8>,
}

impl Chains {
    /// Preallocates space for this many slices and header bytes. The storage grows if more is needed.
    pub fn with_capacity(slices: usize, arena_bytes: usize) -> Self {
        Self { slices: Vec::with_capacity(slices), arena: Vec::with_capacity(arena_bytes) }
    }

    /// Clears the storage, which invalidates all existing chains.
    pub fn clear(&mut self) {
        self.slices.clear();
        self.arena.clear();
    }

    pub fn arena_bytes(&self) -> usize {
        self.arena.len()
    }

    /// Copies `parts` to the arena, and returns their offset and the mutable copy.
    pub fn store(&mut self, parts: &[&[u8]]) -> (usize, &mut [u8]) {
        let at = self.arena.len();
        for part in parts {
            self.arena.extend_from_slice(part);
        }
        (at, &mut self.arena[at..])
    }

    /// Appends a slice to a chain; an empty one adds nothing.
    ///
    /// # Panics
    /// Panics if an offset does not fit into 32 bits, which cannot happen with 64 KiB buffers.
    pub fn push(&mut self, chain: &mut Chain, source: SliceSource, start: usize, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let to_u32 = |n: usize| u32::try_from(n).expect("buffers are far smaller than 4 GiB");
        let index = to_u32(self.slices.len());
        self.slices.push(Slice { source, start: to_u32(start), bytes: to_u32(bytes), next: END });
        match self.slices.get_mut(chain.last as usize) {
            Some(last) if chain.slices > 0 => last.next = index,
            _ => chain.first = index,
        }
        chain.last = index;
        chain.bytes += bytes;
        chain.slices += 1;
    }

    /// Appends `tail` to `chain`. `tail` must not be used afterwards.
    pub fn append(&mut self, chain: &mut Chain, tail: Chain) {
        if tail.slices == 0 {
            return;
        }
        match self.slices.get_mut(chain.last as usize) {
            Some(last) if chain.slices > 0 => last.next = tail.first,
            _ => chain.first = tail.first,
        }
        chain.last = tail.last;
        chain.bytes += tail.bytes;
        chain.slices += tail.slices;
    }

    /// Returns the slices of a chain, in order.
    pub fn slices<'a, B: AsRef<[u8]>>(
        &'a self,
        chain: Chain,
        buffers: &'a [B],
    ) -> impl Iterator<Item = &'a [u8]> {
        let mut next = chain.first;
        std::iter::from_fn(move || {
            let slice = self.slices.get(next as usize)?;
            next = slice.next;
            let start = slice.start as usize;
            let end = (slice.start + slice.bytes) as usize;
            Some(match slice.source {
                SliceSource::Buffer(n) => &buffers[n as usize].as_ref()[start..end],
                SliceSource::Arena => &self.arena[start..end],
            })
        })
    }

    /// Appends the slices of a chain to `out`.
    pub fn gather<'a, B: AsRef<[u8]>>(&'a self, chain: Chain, buffers: &'a [B], out: &mut Vec<IoSlice<'a>>) {
        out.extend(self.slices(chain, buffers).map(IoSlice::new));
    }
}

/// Clears the vector and returns its allocation, so that it can hold slices with another lifetime.
pub(crate) fn recycle<'a>(mut slices: Vec<IoSlice<'_>>) -> Vec<IoSlice<'a>> {
    slices.clear();
    // Collecting from the vector's own iterator into the same layout keeps its allocation.
    slices.into_iter().map(|_| IoSlice::new(&[])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaved_pushes_keep_each_chain_in_order() {
        let buffers = [b"abcdef".to_vec(), b"xyz".to_vec()];
        let mut chains = Chains::with_capacity(8, 8);
        let mut one = Chain::EMPTY;
        let mut two = Chain::EMPTY;
        let (at, bytes) = chains.store(&[b"h", b"?"]);
        bytes[1] = b'i';
        chains.push(&mut one, SliceSource::Arena, at, 2);
        chains.push(&mut two, SliceSource::Buffer(1), 1, 2);
        chains.push(&mut one, SliceSource::Buffer(0), 2, 3);
        chains.push(&mut two, SliceSource::Buffer(0), 0, 0);
        chains.push(&mut two, SliceSource::Buffer(0), 0, 1);
        let text = |chain| chains.slices(chain, &buffers).collect::<Vec<_>>().concat();
        assert_eq!((text(one), text(two)), (b"hicde".to_vec(), b"yza".to_vec()));
        assert_eq!((one.bytes, one.slices, two.bytes, two.slices), (5, 2, 3, 2));
        assert_eq!(chains.slices(Chain::EMPTY, &buffers).count(), 0);
    }

    #[test]
    fn recycling_keeps_the_allocation() {
        let mut slices: Vec<IoSlice<'_>> = Vec::with_capacity(100);
        slices.push(IoSlice::new(b"x"));
        let pointer = slices.as_ptr() as usize;
        let capacity = slices.capacity();
        let again = recycle(slices);
        assert!(again.is_empty());
        assert_eq!((again.as_ptr() as usize, again.capacity()), (pointer, capacity));
    }
}
