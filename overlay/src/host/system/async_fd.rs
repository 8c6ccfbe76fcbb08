//! Registers a descriptor with the runtime.

use std::io;
use std::os::fd::AsRawFd;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Registers `owner`, which must own its descriptor. The caller must not replace it through
/// [`AsyncFd::get_mut`].
///
/// # Errors
/// Fails if the kernel cannot poll the descriptor.
pub(crate) fn register<T: AsRawFd>(owner: T, interest: Interest) -> io::Result<AsyncFd<T>> {
    #[expect(deprecated, reason = "the replacement is unsafe, and has the same conditions")]
    AsyncFd::with_interest(owner, interest)
}
