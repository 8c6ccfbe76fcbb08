//! A BPF ring buffer through which eBPF programs wake this process. Its records have no meaning, so only the
//! two positions are mapped into memory.

use std::ffi::c_void;
use std::io;
use std::num::NonZeroUsize;
use std::os::fd::{AsFd, BorrowedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicUsize, Ordering};

use nix::libc;
use nix::sys::mman::{MapFlags, ProtFlags, mmap, munmap};

use super::bpf::{Map, MapKind, MapSpec};

/// Its descriptor is readable from a program's notification until the next [`Self::clear`].
#[derive(Debug)]
pub struct Notifier {
    map: Map<(), ()>,
    consumer: Position,
    producer: Position,
}

impl Notifier {
    pub(in crate::kernel) fn create(name: &'static str) -> io::Result<Self> {
        // SAFETY: `sysconf` takes and returns only an integer.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        let entries = u32::try_from(page_bytes).map_err(|_| io::ErrorKind::InvalidData)?;
        let map = Map::create(MapSpec { kind: MapKind::RINGBUF, name, entries })?;
        let consumer = Position::map(map.as_fd(), 0, ProtFlags::PROT_READ | ProtFlags::PROT_WRITE)?;
        let producer = Position::map(map.as_fd(), page_bytes, ProtFlags::PROT_READ)?;
        Ok(Self { map, consumer, producer })
    }

    /// Discards the pending notifications.
    pub fn clear(&self) {
        // Only a relaxed load is allowed on read-only memory.
        self.consumer.get().store(self.producer.get().load(Ordering::Relaxed), Ordering::SeqCst);
    }
}

impl AsFd for Notifier {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.map.as_fd()
    }
}

/// A mapped page of a ring buffer, which begins with a position.
#[derive(Debug)]
struct Position(NonNull<c_void>);

// SAFETY: the mapping belongs to no thread, and is accessed only atomically.
unsafe impl Send for Position {}
// SAFETY: see `Send`.
unsafe impl Sync for Position {}

impl Position {
    /// The kernel rounds this length up to a page.
    const BYTES: NonZeroUsize = NonZeroUsize::new(size_of::<usize>()).unwrap();

    fn map(ring: BorrowedFd<'_>, offset: libc::off_t, access: ProtFlags) -> io::Result<Self> {
        // SAFETY: the kernel chooses an unused address, so no existing memory is affected.
        Ok(Self(unsafe { mmap(None, Self::BYTES, access, MapFlags::MAP_SHARED, ring, offset) }?))
    }

    fn get(&self) -> &AtomicUsize {
        // SAFETY: the page is aligned and stays mapped as long as `self` exists. It begins with an `unsigned
        // long` that the kernel accesses atomically.
        unsafe { self.0.cast::<AtomicUsize>().as_ref() }
    }
}

impl Drop for Position {
    fn drop(&mut self) {
        // SAFETY: `self` owns the mapping, and no reference to it outlives `self`.
        let _ = unsafe { munmap(self.0, Self::BYTES.get()) };
    }
}
