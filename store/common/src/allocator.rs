//! Makes the C library's allocator return freed memory to the system.
//!
//! glibc releases only free memory at the top of a heap, and after one large allocation not even that.
//! Without tuning, a daemon would stay at its peak memory use. Other C libraries need no tuning.

use std::io;

/// Makes large allocations use `mmap` until [`set_for_serving`] is called, so that they take no memory before
/// they are written. This matters because sled allocates 20 MiB of zeros at its first use, for histograms
/// that stay empty.
pub fn set_for_start() {
    #[cfg(target_env = "gnu")]
    glibc::set(nix::libc::M_MMAP_THRESHOLD, 128 << 10);
}

/// Makes all threads that start later share one heap. This suits a process whose threads rarely allocate at
/// the same time. Otherwise each of up to eight heaps per CPU keeps free memory of its own.
pub fn use_one_heap() {
    #[cfg(target_env = "gnu")]
    glibc::set(nix::libc::M_ARENA_MAX, 1);
}

/// Sets the allocator up for requests, and starts a thread that returns free memory until the process ends.
///
/// Up to `spare_bytes` of free memory remain at the top of each heap. Requests whose buffers are larger than
/// that return them to the kernel, and cause page faults each time.
///
/// # Errors
/// The thread cannot be started.
pub fn set_for_serving(spare_bytes: i32) -> io::Result<()> {
    #[cfg(target_env = "gnu")]
    glibc::start(spare_bytes)?;
    #[cfg(not(target_env = "gnu"))]
    let _ = spare_bytes;
    Ok(())
}

#[cfg(target_env = "gnu")]
mod glibc {
    use std::time::Duration;
    use std::{io, thread};

    use nix::libc::{self, c_int};
    use nix::time::ClockId;

    /// The `mmap` threshold. It exceeds the size of one page of a paginated list response, so that those
    /// responses do not cause page faults every time.
    const MMAP_THRESHOLD_BYTES: c_int = 4 << 20;
    const PERIOD: Duration = Duration::from_secs(2);
    /// Allocating threads wait while their heap is trimmed. The pause after a trim is at least this many
    /// times its CPU time.
    const PAUSE_FACTOR: u32 = 200;

    pub(crate) fn set(parameter: c_int, bytes: c_int) {
        // SAFETY: `mallopt` has only integer arguments and takes the allocator's lock. It fails only for
        // values that are out of range.
        unsafe { libc::mallopt(parameter, bytes) };
    }

    pub(crate) fn start(spare_bytes: c_int) -> io::Result<()> {
        set(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
        set(libc::M_TRIM_THRESHOLD, spare_bytes);
        thread::Builder::new().name("trim".to_owned()).spawn(trim).map(drop)
    }

    fn trim() {
        // Measure CPU time. With elapsed time, a host stall during a trim would postpone the next trim for
        // hours.
        let used = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().map_or_default(Duration::from);
        let mut pause = PERIOD;
        loop {
            thread::sleep(pause);
            let before = used();
            // SAFETY: `malloc_trim` touches only free memory, under the allocator's locks.
            unsafe { libc::malloc_trim(0) };
            pause = PERIOD.max(used().saturating_sub(before) * PAUSE_FACTOR);
        }
    }
}

#[cfg(all(test, target_env = "gnu"))]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt as _;

    use weft_test_support::wait::{TIMEOUT, eventually};

    /// Whether the page with this address is in memory (`proc_pid_pagemap(5)`).
    fn is_resident(pages: &File, address: usize) -> bool {
        // SAFETY: `sysconf` takes and returns only an integer.
        let page = unsafe { nix::libc::sysconf(nix::libc::_SC_PAGESIZE) }.unsigned_abs();
        let mut entry = [0; 8];
        pages.read_exact_at(&mut entry, address as u64 / page * 8).unwrap();
        u64::from_ne_bytes(entry) >> 63 == 1
    }

    #[test]
    fn memory_freed_between_live_blocks_is_returned_to_the_os() {
        const BYTES: usize = 1 << 20;
        super::set_for_serving(2 << 20).unwrap();
        let pages = File::open("/proc/self/pagemap").unwrap();
        let mut blocks: Vec<_> = (0..32).map(|_| std::hint::black_box(vec![1_u8; BYTES])).collect();
        let freed = blocks.iter_mut().step_by(2).map(std::mem::take);
        let middles: Vec<usize> = freed.map(|block| block.as_ptr().addr() + BYTES / 2).collect();
        eventually("the freed pages to go back", TIMEOUT, || {
            let resident = middles.iter().filter(|middle| is_resident(&pages, **middle)).count();
            (resident < middles.len() / 2).then_some(())
        });
    }
}
