//! Scheduling helpers for the worker threads of the user-space data path: waiting for packets or for a
//! wake-up from another thread, and pinning a thread to a CPU.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::eventfd::{EfdFlags, EventFd as Inner};
use nix::unistd::Pid;

/// An eventfd that wakes a worker from [`wait`]. It stays signalled until it is cleared.
#[derive(Debug)]
pub struct EventFd(Inner);

impl EventFd {
    /// Creates an eventfd that is not signalled.
    ///
    /// # Errors
    /// Fails if no file descriptors are left.
    pub fn new() -> io::Result<Self> {
        let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
        Ok(Self(Inner::from_value_and_flags(0, flags)?))
    }

    /// Wakes the worker, or keeps it from sleeping next time. May be called from any thread; never blocks.
    pub fn wake(&self) {
        // The only possible error is a full counter (2^64 wake-ups), and then the eventfd is already
        // signalled.
        let _ = self.0.write(1);
    }

    /// Clears the signal, and returns whether it was set.
    pub fn clear(&self) -> bool {
        self.0.read().is_ok()
    }
}

impl AsFd for EventFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Why [`wait`] returned; all false after the timeout or a signal to the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Ready {
    /// The TAP has a frame, or an error to report: a read does not block.
    pub tap: bool,
    /// The socket has a datagram, or an error to report.
    pub socket: bool,
    /// [`EventFd::wake`] was called.
    pub woken: bool,
}

/// Sleeps until `tap`, `socket` or `wake` is readable, or the timeout expires.
///
/// # Errors
/// Fails if `ppoll` runs out of memory. Passing a closed descriptor is a bug in the caller.
pub fn wait(
    tap: &impl AsFd,
    socket: &impl AsFd,
    wake: &EventFd,
    timeout: Option<Duration>,
) -> io::Result<Ready> {
    let read = PollFlags::POLLIN;
    let mut files =
        [PollFd::new(tap.as_fd(), read), PollFd::new(socket.as_fd(), read), PollFd::new(wake.as_fd(), read)];
    match ppoll(&mut files, timeout.map(Into::into), None) {
        Ok(_) => {}
        Err(Errno::EINTR) => return Ok(Ready::default()),
        Err(error) => return Err(error.into()),
    }
    // Errors count as ready too: the read that follows returns them.
    let is_ready = |file: &PollFd<'_>| file.revents().is_none_or(|events| !events.is_empty());
    Ok(Ready { tap: is_ready(&files[0]), socket: is_ready(&files[1]), woken: is_ready(&files[2]) })
}

/// Sleeps until one of the files is readable, or `timeout` expires.
///
/// # Errors
/// Fails if `ppoll` runs out of memory.
pub fn readable(files: &[BorrowedFd<'_>], timeout: Duration) -> io::Result<()> {
    let mut files: Vec<PollFd<'_>> = files.iter().map(|file| PollFd::new(*file, PollFlags::POLLIN)).collect();
    match ppoll(&mut files, Some(timeout.into()), None) {
        Ok(_) | Err(Errno::EINTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Pins the calling thread to one CPU. CPUs are numbered from 0.
///
/// # Errors
/// `EINVAL` when there is no such CPU, or the process may not run there (cpuset).
pub fn pin_this_thread(cpu: usize) -> io::Result<()> {
    let mut set = CpuSet::new();
    set.set(cpu)?;
    Ok(sched_setaffinity(Pid::from_raw(0), &set)?)
}
