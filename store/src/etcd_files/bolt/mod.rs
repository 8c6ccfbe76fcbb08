//! Reads and writes files of bbolt, the format of etcd's v3 keyspace and of its snapshots.
//!
//! A Rust port of bbolt exists, but it maps a database and changes it in place. This module streams a database to a client while it is
//! generated, without a copy on disk, and names the faulty page of a damaged one.
//!
//! ```text
//! file   = page..                                page 0 and 1 are metas; numbers are little-endian
//! page   = id:u64 flags:u16 count:u16 overflow:u32 body         `overflow` more pages belong to it
//! meta   = magic:u32 version:u32 page_size:u32 flags:u32 bucket freelist:u64 pages:u64 transaction:u64 checksum:u64
//! leaf   = (flags:u32 offset:u32 key_size:u32 value_size:u32)[count] key value..     `offset` counts from its own start
//! branch = (offset:u32 key_size:u32 page:u64)[count] key..
//! bucket = root:u64 sequence:u64                 the value of a leaf's element with flag 1; root 0 means an inline page follows
//! ```
//!
//! The checksum is FNV-1a over the preceding bytes of the meta. Of the two metas, the valid one with the later transaction is used.

mod read;
#[cfg(test)]
mod tests;
mod write;

pub use read::{Bolt, BoltError};
pub use write::{Bucket, ElementVisitor, Layout};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The size of a page header, which is also the size of an element header.
const HEADER_BYTES: usize = 16;
/// The size of a meta record without its checksum.
const META_BYTES: usize = 56;
/// The size of a bucket header, which holds the root page and the sequence.
const BUCKET_HEADER_BYTES: usize = 16;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META_PAGE: u16 = 4;
const FREELIST: u16 = 16;
/// The flag of a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 1;

/// 64-bit FNV-1a.
fn checksum(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}
