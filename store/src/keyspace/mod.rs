//! The store's two keyspaces, which share no keys. [`v2`] is a tree of directories and files, and [`v3`] is a
//! flat map with a history of revisions (MVCC). Neither performs I/O: [`crate::storage`] persists them.

pub mod v2;
pub mod v3;

/// The prefix of the overlay's keys.
pub const NETWORK: &str = "/coreos.com/network";

/// Returns the memory that an allocation of `bytes` takes. The C library's allocator adds a header of 8
/// bytes, and rounds up to a multiple of 16, but at least to 32.
fn allocated(bytes: usize) -> usize {
    if bytes == 0 { 0 } else { (bytes + 8).next_multiple_of(16).max(32) }
}

/// Returns the memory that an `Arc` with `bytes` of content takes.
fn allocated_shared(bytes: usize) -> usize {
    allocated(2 * size_of::<usize>() + bytes)
}
