//! Tells the service manager what it should know, as `sd_notify(3)` describes it, and never waits for long: one that reads nothing any
//! more must not stop the daemon.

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

/// How long it may take to read what it was told before.
const PATIENCE: Duration = Duration::from_secs(1);

pub(crate) fn is_there() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Tells it these states, and passes `files` on. Nothing happens without a service manager.
///
/// # Errors
/// When it cannot be reached, or does not read.
pub(crate) fn tell(states: &[NotifyState<'_>], files: &[BorrowedFd<'_>]) -> io::Result<()> {
    static IS_DEAF: AtomicBool = AtomicBool::new(false);
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let text = states.iter().fold(String::new(), |text, state| text + &state.to_string() + "\n");
    send(Path::new(&path), &text, files, &IS_DEAF)
}

/// Has it keep these files under this name while the daemon starts anew. systemd does that for units with `FileDescriptorStoreMax=`, until
/// they are stopped; others close them at once.
pub(crate) fn keep(name: &str, files: &[BorrowedFd<'_>]) {
    // BPF maps, and queues of a device, may look broken to it.
    if let Err(error) = tell(&[FdStore, FdName(name), Custom("FDPOLL=0")], files) {
        debug!("the service manager does not keep {name}: {error}");
    }
}

/// Has it close what it keeps under this name.
pub(crate) fn close(name: &str) {
    if let Err(error) = tell(&[FdStoreRemove, FdName(name)], &[]) {
        debug!("the service manager cannot be told to close {name}: {error}");
    }
}

/// Waits for a reader only if there was one the last time.
fn send(path: &Path, text: &str, files: &[BorrowedFd<'_>], is_deaf: &AtomicBool) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    socket.set_write_timeout(Some(PATIENCE))?;
    let waiting = if is_deaf.load(Ordering::Relaxed) { MsgFlags::MSG_DONTWAIT } else { MsgFlags::empty() };
    let numbers: Vec<RawFd> = files.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&numbers)];
    let rights = if numbers.is_empty() { &[][..] } else { &rights };
    let flags = waiting | MsgFlags::MSG_NOSIGNAL;
    let sent = sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(text.as_bytes())], rights, flags, None);
    is_deaf.store(sent == Err(Errno::EAGAIN), Ordering::Relaxed);
    sent.map(drop).map_err(Into::into)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_test_support::wait::{self, eventually};

    use super::*;

    #[test]
    fn nobody_waits_for_a_manager_that_does_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        // To wait for each of these would take far longer than the deadline.
        let sending = std::thread::spawn(move || {
            let is_deaf = AtomicBool::new(false);
            let sent = (0..2000).filter(|_| send(&path, "READY=1\n", &[], &is_deaf).is_ok()).count();
            (sent, path, is_deaf)
        });
        eventually("the last message", wait::PATIENCE, || sending.is_finished().then_some(()));
        let (sent, path, is_deaf) = sending.join().unwrap();
        assert!(sent < 2000);
        // It reads again.
        let mut text = [0; 64];
        for _ in 0..sent {
            let length = manager.recv(&mut text).unwrap();
            assert_eq!(&text[..length], b"READY=1\n");
        }
        send(&path, "STOPPING=1\n", &[], &is_deaf).unwrap();
        assert_eq!(manager.recv(&mut text).unwrap(), "STOPPING=1\n".len());
    }
}
