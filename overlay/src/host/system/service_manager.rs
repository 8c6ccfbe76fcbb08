//! Sends `sd_notify(3)` messages to the service manager (systemd), and uses its file descriptor store.
//! Sending has a short timeout, so that a manager that has stopped reading cannot block the daemon.

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use sd_notify::NotifyState::{self, Custom, FdName, FdStore, FdStoreRemove};
use tracing::debug;

/// How long to wait when the manager's receive queue is full.
const TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn is_present() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Sends these states and file descriptors to the service manager. Does nothing if there is no service
/// manager.
///
/// # Errors
/// Fails if the manager's socket is unreachable, or its queue stays full.
pub(crate) fn notify(states: &[NotifyState<'_>], files: &[BorrowedFd<'_>]) -> io::Result<()> {
    static IS_STALLED: AtomicBool = AtomicBool::new(false);
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let text = states.iter().fold(String::new(), |text, state| text + &state.to_string() + "\n");
    send(Path::new(&path), &text, files, &IS_STALLED)
}

/// Asks the service manager to hold these file descriptors under `name` across a restart of the daemon.
/// systemd holds them until the unit is stopped if it has `FileDescriptorStoreMax=`, and otherwise closes
/// them immediately.
pub(crate) fn store_fds(name: &str, files: &[BorrowedFd<'_>]) {
    // Disable polling, because BPF maps and device queues may look broken to systemd when it polls them.
    if let Err(error) = notify(&[FdStore, FdName(name), Custom("FDPOLL=0")], files) {
        debug!("cannot store {name} with the service manager: {error}");
    }
}

/// Asks the service manager to close the file descriptors stored under `name`.
pub(crate) fn remove_stored_fds(name: &str) {
    if let Err(error) = notify(&[FdStoreRemove, FdName(name)], &[]) {
        debug!("cannot ask the service manager to close {name}: {error}");
    }
}

/// Sends one datagram. If the previous send found the queue full, this one does not wait.
fn send(path: &Path, text: &str, files: &[BorrowedFd<'_>], is_stalled: &AtomicBool) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    let waiting = if is_stalled.load(Ordering::Relaxed) { MsgFlags::MSG_DONTWAIT } else { MsgFlags::empty() };
    let raw_fds: Vec<RawFd> = files.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&raw_fds)];
    let rights = if raw_fds.is_empty() { &[][..] } else { &rights };
    let flags = waiting | MsgFlags::MSG_NOSIGNAL;
    let sent = sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(text.as_bytes())], rights, flags, None);
    is_stalled.store(sent == Err(Errno::EAGAIN), Ordering::Relaxed);
    sent.map(drop).map_err(Into::into)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_test_support::wait::{self, eventually};

    use super::*;

    #[test]
    fn stalled_service_manager_does_not_block_the_sender() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        // If every send waited for its timeout, the loop would far exceed the deadline.
        let sending = std::thread::spawn(move || {
            let is_stalled = AtomicBool::new(false);
            let sent = (0..2000).filter(|_| send(&path, "READY=1\n", &[], &is_stalled).is_ok()).count();
            (sent, path, is_stalled)
        });
        eventually("the last message", wait::TIMEOUT, || sending.is_finished().then_some(()));
        let (sent, path, is_stalled) = sending.join().unwrap();
        assert!(sent < 2000);
        // The manager resumes reading.
        let mut text = [0; 64];
        for _ in 0..sent {
            let length = manager.recv(&mut text).unwrap();
            assert_eq!(&text[..length], b"READY=1\n");
        }
        send(&path, "STOPPING=1\n", &[], &is_stalled).unwrap();
        assert_eq!(manager.recv(&mut text).unwrap(), "STOPPING=1\n".len());
    }
}
