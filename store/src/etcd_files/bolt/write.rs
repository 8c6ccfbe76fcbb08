//! Writes a bbolt database sequentially, so that a backup can be streamed. This takes two passes over the
//! data: the first computes the page [`Layout`], and the second writes the pages.

use std::io::{self, Write};

use super::{
    BRANCH, BUCKET_HEADER_BYTES, FREELIST, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, META_BYTES, META_PAGE,
    VERSION, checksum,
};

/// The page size in bytes.
const PAGE_BYTES: usize = 4096;
/// The maximum number of elements in a page, whose `count` field has 16 bits.
const MAX_ELEMENTS: usize = 0xffff;
/// The first data page. Pages 0 and 1 are the meta pages, and page 2 is the freelist.
const FIRST_PAGE: u64 = 3;

/// A callback that receives the key and the value of a bucket element.
pub type ElementVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<()> + 'a;

/// The source of a bucket's keys and values.
pub trait Bucket {
    /// Calls `visit` with every element in key order. This method is called twice, and must yield the same
    /// elements both times.
    ///
    /// # Errors
    /// Fails if `visit` fails or the elements cannot be read.
    fn for_each(&self, visit: &mut ElementVisitor<'_>) -> io::Result<()>;
}

/// The planned size and first key of a leaf page.
#[derive(Debug)]
struct LeafPage {
    first_key: Vec<u8>,
    count: usize,
    bytes: usize,
}

/// The pages of one tree level, each with its first key and its page number.
type PageLevel = Vec<(Vec<u8>, u64)>;

/// The page layout of a database, computed before the first byte is written.
pub struct Layout<'a> {
    /// The name, the contents and the planned leaf pages of each bucket.
    buckets: Vec<(&'a str, &'a dyn Bucket, Vec<LeafPage>)>,
    pages: u64,
}

impl<'a> Layout<'a> {
    /// Computes the layout of these buckets, which must be sorted by name.
    ///
    /// # Errors
    /// Fails if a bucket cannot be read.
    pub fn new(buckets: impl IntoIterator<Item = (&'a str, &'a dyn Bucket)>) -> io::Result<Layout<'a>> {
        let mut layout = Layout { buckets: Vec::new(), pages: FIRST_PAGE };
        for (name, bucket) in buckets {
            let leaves = leaves(bucket)?;
            layout.pages += leaves.iter().map(|leaf| pages(leaf.bytes)).sum::<u64>();
            let mut level = assign_pages(&leaves, 0).0;
            while level.len() > 1 {
                let groups = group(&level);
                layout.pages += groups.iter().map(|group| pages(branch_bytes(group))).sum::<u64>();
                level = groups.iter().map(|group| (group[0].0.clone(), 0)).collect();
            }
            layout.buckets.push((name, bucket, leaves));
        }
        layout.pages += pages(layout.root(&[]).bytes());
        Ok(layout)
    }

    /// Returns the size of the file in bytes.
    pub fn size(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Writes the file.
    ///
    /// # Errors
    /// Fails if writing to `to` or reading a bucket fails.
    pub fn write(&self, to: &mut impl Write) -> io::Result<()> {
        let root = self.pages - pages(self.root(&[]).bytes());
        for transaction in 0..2 {
            to.write_all(&meta(transaction, root, self.pages))?;
        }
        PageBuilder::new(2, FREELIST).write(to)?;
        let mut next = FIRST_PAGE;
        let mut roots = Vec::new();
        for (_, bucket, leaves) in &self.buckets {
            write_leaves(*bucket, leaves, next, to)?;
            let (mut level, end) = assign_pages(leaves, next);
            next = end;
            while level.len() > 1 {
                let mut upper = PageLevel::new();
                for group in group(&level) {
                    let page = branch(next, group);
                    upper.push((group[0].0.clone(), next));
                    next += pages(page.bytes());
                    page.write(to)?;
                }
                level = upper;
            }
            roots.push(level[0].1);
        }
        let page = PageBuilder { id: next, ..self.root(&roots) };
        page.write(to)
    }

    /// Builds the root page, which lists all buckets with their root pages. Missing `roots` default to 0,
    /// which suffices to measure the page.
    fn root(&self, roots: &[u64]) -> PageBuilder {
        let mut page = PageBuilder::new(0, LEAF);
        for (number, (name, _, _)) in self.buckets.iter().enumerate() {
            let mut value = [0; BUCKET_HEADER_BYTES];
            value[..8].copy_from_slice(&roots.get(number).copied().unwrap_or_default().to_le_bytes());
            page.leaf(IS_BUCKET, name.as_bytes(), &value);
        }
        page
    }
}

/// Returns the number of pages that are needed to hold `bytes` bytes.
fn pages(bytes: usize) -> u64 {
    bytes.div_ceil(PAGE_BYTES).max(1) as u64
}

/// Distributes the elements of a bucket over pages. An empty bucket has an empty page.
fn leaves(bucket: &dyn Bucket) -> io::Result<Vec<LeafPage>> {
    let mut leaves: Vec<LeafPage> = Vec::new();
    bucket.for_each(&mut |key, value| {
        let bytes = HEADER_BYTES + key.len() + value.len();
        match leaves.last_mut() {
            Some(last) if last.bytes + bytes <= PAGE_BYTES && last.count < MAX_ELEMENTS => {
                last.count += 1;
                last.bytes += bytes;
            }
            _ => leaves.push(LeafPage { first_key: key.to_vec(), count: 1, bytes: HEADER_BYTES + bytes }),
        }
        Ok(())
    })?;
    if leaves.is_empty() {
        leaves.push(LeafPage { first_key: Vec::new(), count: 0, bytes: HEADER_BYTES });
    }
    Ok(leaves)
}

/// Assigns page numbers to the leaves, starting at `next`. Returns the leaf level and the next unused page
/// number.
fn assign_pages(leaves: &[LeafPage], mut next: u64) -> (PageLevel, u64) {
    let mut level = PageLevel::new();
    for leaf in leaves {
        level.push((leaf.first_key.clone(), next));
        next += pages(leaf.bytes);
    }
    (level, next)
}

fn write_leaves(
    bucket: &dyn Bucket,
    leaves: &[LeafPage],
    mut next: u64,
    to: &mut impl Write,
) -> io::Result<()> {
    let mut leaves = leaves.iter();
    let mut page = PageBuilder::new(next, LEAF);
    let mut left = leaves.next().map_or(0, |leaf| leaf.count);
    bucket.for_each(&mut |key, value| {
        if left == 0 {
            next += pages(page.bytes());
            std::mem::replace(&mut page, PageBuilder::new(next, LEAF)).write(to)?;
            left = leaves
                .next()
                .ok_or_else(|| {
                    io::Error::other("the bucket has more elements than when its layout was computed")
                })?
                .count;
        }
        left -= 1;
        page.leaf(0, key, value);
        Ok(())
    })?;
    if left > 0 || leaves.next().is_some() {
        return Err(io::Error::other("the bucket has fewer elements than when its layout was computed"));
    }
    page.write(to)
}

fn branch_bytes(children: &[(Vec<u8>, u64)]) -> usize {
    HEADER_BYTES + children.iter().map(|(key, _)| HEADER_BYTES + key.len()).sum::<usize>()
}

/// Groups the pages of one level under branch pages. Each branch gets at least two children, because bbolt
/// cannot merge pages otherwise.
fn group(level: &[(Vec<u8>, u64)]) -> Vec<&[(Vec<u8>, u64)]> {
    let mut groups = Vec::new();
    let mut rest = level;
    while !rest.is_empty() {
        let mut count = 0;
        let mut bytes = HEADER_BYTES;
        for (key, _) in rest {
            bytes += HEADER_BYTES + key.len();
            if count >= 2 && bytes > PAGE_BYTES || count == MAX_ELEMENTS {
                break;
            }
            count += 1;
        }
        if rest.len() - count == 1 {
            // Avoids a last page with a single element.
            count = if count > 2 { count - 1 } else { count + 1 };
        }
        let (group, others) = rest.split_at(count);
        groups.push(group);
        rest = others;
    }
    groups
}

fn branch(id: u64, children: &[(Vec<u8>, u64)]) -> PageBuilder {
    let mut page = PageBuilder::new(id, BRANCH);
    for (key, child) in children {
        page.elements.push((u32::try_from(key.len()).unwrap_or(u32::MAX), Element::Child(*child)));
        page.data.extend_from_slice(key);
    }
    page
}

enum Element {
    Child(u64),
    Value { flags: u32, size: u32 },
}

struct PageBuilder {
    id: u64,
    flags: u16,
    /// Each element's key size and its other header fields.
    elements: Vec<(u32, Element)>,
    data: Vec<u8>,
}

impl PageBuilder {
    fn new(id: u64, flags: u16) -> PageBuilder {
        PageBuilder { id, flags, elements: Vec::new(), data: Vec::new() }
    }

    fn leaf(&mut self, flags: u32, key: &[u8], value: &[u8]) {
        let size = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        self.elements.push((size(key), Element::Value { flags, size: size(value) }));
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    fn bytes(&self) -> usize {
        HEADER_BYTES + HEADER_BYTES * self.elements.len() + self.data.len()
    }

    fn write(self, to: &mut impl Write) -> io::Result<()> {
        let pages = pages(self.bytes());
        let mut bytes = Vec::with_capacity(HEADER_BYTES + HEADER_BYTES * self.elements.len());
        bytes.extend_from_slice(&self.id.to_le_bytes());
        bytes.extend_from_slice(&self.flags.to_le_bytes());
        bytes.extend_from_slice(&u16::try_from(self.elements.len()).map_err(io::Error::other)?.to_le_bytes());
        bytes.extend_from_slice(&u32::try_from(pages - 1).map_err(io::Error::other)?.to_le_bytes());
        // The offset of the next key, relative to the first element header.
        let mut offset = HEADER_BYTES * self.elements.len();
        for (number, (key_size, element)) in self.elements.iter().enumerate() {
            let relative_offset = u32::try_from(offset - HEADER_BYTES * number).map_err(io::Error::other)?;
            let value_size = match element {
                Element::Child(child) => {
                    bytes.extend_from_slice(&relative_offset.to_le_bytes());
                    bytes.extend_from_slice(&key_size.to_le_bytes());
                    bytes.extend_from_slice(&child.to_le_bytes());
                    0
                }
                Element::Value { flags, size } => {
                    for word in [*flags, relative_offset, *key_size, *size] {
                        bytes.extend_from_slice(&word.to_le_bytes());
                    }
                    *size
                }
            };
            offset += (key_size + value_size) as usize;
        }
        to.write_all(&bytes)?;
        to.write_all(&self.data)?;
        let padding =
            usize::try_from(pages).map_err(io::Error::other)? * PAGE_BYTES - bytes.len() - self.data.len();
        to.write_all(&[0; PAGE_BYTES][..padding])
    }
}

/// Builds a meta page. `transaction` is 0 or 1, and also serves as the page's ID.
fn meta(transaction: u64, root: u64, pages: u64) -> [u8; PAGE_BYTES] {
    let mut body = Vec::with_capacity(META_BYTES + 8);
    for number in [MAGIC, VERSION, u32::try_from(PAGE_BYTES).expect("the page size fits in a u32"), 0] {
        body.extend_from_slice(&number.to_le_bytes());
    }
    // The 0 is the root bucket's sequence, and the 2 is the page number of the empty freelist.
    for number in [root, 0, 2, pages, transaction] {
        body.extend_from_slice(&number.to_le_bytes());
    }
    body.extend_from_slice(&checksum(&body).to_le_bytes());
    let mut page = [0; PAGE_BYTES];
    page[..8].copy_from_slice(&transaction.to_le_bytes());
    page[8..10].copy_from_slice(&META_PAGE.to_le_bytes());
    page[HEADER_BYTES..HEADER_BYTES + body.len()].copy_from_slice(&body);
    page
}
