//! Reads a bbolt database, such as an etcd snapshot. The file is untrusted input, so all offsets and sizes
//! are checked.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use super::{
    BRANCH, BUCKET_HEADER_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, META_BYTES, VERSION, checksum,
};

/// The accepted page sizes. bbolt uses the page size of the machine that created the file.
const PAGE_SIZES: std::ops::RangeInclusive<u32> = 512..=65536;
/// The depth limit of a B+tree. No valid tree is this deep.
const MAX_DEPTH: usize = 32;
/// The size limit of a page with its overflow pages. etcd's values are at most a few megabytes.
const MAX_PAGE_BYTES: usize = 256 << 20;

/// Why a database cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum BoltError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is not a bbolt database.
    #[error("it is not a bbolt database (the format of etcd's snapshots)")]
    NotBolt,
    /// A page is corrupt.
    #[error("page {0} of the database is damaged")]
    Damaged(u64),
}

/// A bbolt database file that is open for reading.
#[derive(Debug)]
pub struct Bolt {
    file: File,
    page_size: usize,
    pages: u64,
    root: u64,
}

/// The number of pages that a traversal may still read. The limit prevents an endless loop if the page
/// references of a corrupt database form a cycle.
struct PageBudget(u64);

/// A page with its elements.
struct ReadPage {
    id: u64,
    bytes: Vec<u8>,
}

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..at.checked_add(N)?)?.try_into().ok()
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes_at(bytes, at).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes_at(bytes, at).map(u64::from_le_bytes)
}

/// The fields of a valid meta page.
struct BoltMeta {
    page_size: u32,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl BoltMeta {
    /// Parses and verifies a meta page. The parent module documents the layout behind the offsets.
    fn read(page: &[u8]) -> Option<BoltMeta> {
        let meta = page.get(HEADER_BYTES..)?;
        let is_valid = u32_at(meta, 0)? == MAGIC
            && u32_at(meta, 4)? == VERSION
            && u64_at(meta, META_BYTES)? == checksum(meta.get(..META_BYTES)?);
        let page_size = u32_at(meta, 8)?;
        if !is_valid || !PAGE_SIZES.contains(&page_size) {
            return None;
        }
        Some(BoltMeta {
            page_size,
            root: u64_at(meta, 16)?,
            pages: u64_at(meta, 40)?,
            transaction: u64_at(meta, 48)?,
        })
    }
}

impl Bolt {
    /// Opens a database.
    ///
    /// # Errors
    /// Returns [`BoltError`].
    pub fn open(file: File) -> Result<Bolt, BoltError> {
        let length = file.metadata()?.len();
        let read = |at: u64| {
            let mut page = [0; HEADER_BYTES + META_BYTES + 8];
            file.read_exact_at(&mut page, at).ok().and_then(|()| BoltMeta::read(&page))
        };
        let first = read(0);
        // The offset of the second meta depends on the page size, which is unknown if the first is damaged.
        let sizes = std::iter::successors(Some(*PAGE_SIZES.start()), |size| Some(size * 2));
        let mut sizes = sizes.take_while(|size| PAGE_SIZES.contains(size));
        let second = match &first {
            Some(first) => read(first.page_size.into()),
            None => sizes.find_map(|size| read(size.into()).filter(|meta| meta.page_size == size)),
        };
        let meta = first.into_iter().chain(second).max_by_key(|meta| meta.transaction);
        let BoltMeta { page_size, root, pages, .. } = meta.ok_or(BoltError::NotBolt)?;
        if pages.checked_mul(page_size.into()).is_none_or(|bytes| bytes > length) {
            return Err(BoltError::Io(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!("it has {length} bytes, but should have {pages} pages of {page_size} bytes each"),
            )));
        }
        Ok(Bolt { file, page_size: page_size as usize, pages, root })
    }

    /// Returns the size of the database in bytes. The file may be larger.
    pub fn size(&self) -> u64 {
        self.pages * self.page_size as u64
    }

    /// Returns the names of all buckets, in sorted order.
    ///
    /// # Errors
    /// Returns [`BoltError`].
    pub fn buckets(&self) -> Result<Vec<Vec<u8>>, BoltError> {
        let mut names = Vec::new();
        let mut budget = PageBudget(self.pages);
        self.walk(&self.page(self.root, &mut budget)?, &mut budget, 0, &mut |flags, key, _| {
            if flags & IS_BUCKET != 0 {
                names.push(key.to_vec());
            }
            Ok::<_, BoltError>(())
        })?;
        Ok(names)
    }

    /// Returns the value of a key in a small bucket.
    ///
    /// # Errors
    /// Returns [`BoltError`].
    pub fn get(&self, bucket: &str, wanted: &str) -> Result<Option<Vec<u8>>, BoltError> {
        let mut found = None;
        self.for_each(bucket, &mut |key, value| {
            if key == wanted.as_bytes() {
                found = Some(value.to_vec());
            }
            Ok::<_, BoltError>(())
        })?;
        Ok(found)
    }

    /// Calls `visit` with the elements of a bucket, in order. Returns whether there is such a bucket.
    ///
    /// # Errors
    /// Returns [`BoltError`], or the first error of `visit`.
    pub fn for_each<E: From<BoltError>>(
        &self,
        bucket: &(impl AsRef<[u8]> + ?Sized),
        visit: &mut impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<bool, E> {
        let mut found = None;
        let bucket: &[u8] = bucket.as_ref();
        let damaged = BoltError::Damaged(self.root);
        let mut budget = PageBudget(self.pages);
        self.walk(&self.page(self.root, &mut budget)?, &mut budget, 0, &mut |flags, key, value| {
            if flags & IS_BUCKET != 0 && key == bucket {
                found = Some(value.to_vec());
            }
            Ok::<_, BoltError>(())
        })?;
        let Some(found) = found else { return Ok(false) };
        let root = u64_at(&found, 0).ok_or(damaged)?;
        // A small bucket is stored inline.
        let page = match root {
            0 => ReadPage {
                id: self.root,
                bytes: found.get(BUCKET_HEADER_BYTES..).unwrap_or_default().to_vec(),
            },
            root => self.page(root, &mut budget)?,
        };
        self.walk(&page, &mut budget, 0, &mut |_, key, value| visit(key, value))?;
        Ok(true)
    }

    fn page(&self, id: u64, budget: &mut PageBudget) -> Result<ReadPage, BoltError> {
        let damaged = || BoltError::Damaged(id);
        budget.0 = budget.0.checked_sub(1).ok_or_else(damaged)?;
        if id >= self.pages {
            return Err(damaged());
        }
        let at = id * self.page_size as u64;
        let mut head = [0; HEADER_BYTES];
        self.file.read_exact_at(&mut head, at)?;
        let overflow = u32_at(&head, 12).ok_or_else(damaged)?;
        let length = (overflow as usize + 1).saturating_mul(self.page_size);
        if u64_at(&head, 0) != Some(id) || u64::from(overflow) >= self.pages - id || length > MAX_PAGE_BYTES {
            return Err(damaged());
        }
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, at)?;
        Ok(ReadPage { id, bytes })
    }

    /// Traverses the subtree at `page` in key order, and calls `visit` with each leaf element's flags, key
    /// and value.
    fn walk<E: From<BoltError>>(
        &self,
        page: &ReadPage,
        budget: &mut PageBudget,
        level: usize,
        visit: &mut impl FnMut(u32, &[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let damaged = || BoltError::Damaged(page.id);
        if level == MAX_DEPTH {
            return Err(damaged().into());
        }
        let flags = bytes_at(&page.bytes, 8).map(u16::from_le_bytes).ok_or_else(damaged)?;
        let count = bytes_at(&page.bytes, 10).map(u16::from_le_bytes).ok_or_else(damaged)?;
        for element in (0..usize::from(count)).map(|element| HEADER_BYTES + HEADER_BYTES * element) {
            // A leaf element's header consists of four 32-bit words: flags, key offset, key size and value
            // size.
            let word = |word: usize| u32_at(&page.bytes, element + 4 * word).map(|word| word as usize);
            if flags & LEAF != 0 {
                let leaf = || {
                    let key = element.checked_add(word(1)?)?;
                    let value = key.checked_add(word(2)?)?;
                    let end = value.checked_add(word(3)?)?;
                    Some((page.bytes.get(key..value)?, page.bytes.get(value..end)?))
                };
                let (key, value) = leaf().ok_or_else(damaged)?;
                visit(u32_at(&page.bytes, element).unwrap_or_default(), key, value)?;
            } else if flags & BRANCH != 0 {
                let child = u64_at(&page.bytes, element + 8).ok_or_else(damaged)?;
                self.walk(&self.page(child, budget)?, budget, level + 1, visit)?;
            } else {
                return Err(damaged().into());
            }
        }
        Ok(())
    }
}
