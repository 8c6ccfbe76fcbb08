//! Passes file descriptors to other processes through an abstract Unix socket (`SCM_RIGHTS`). The data paths
//! of several networks use this to share BPF maps.
//!
//! Any process can create or connect to such a socket, so both sides check with `SO_PEERCRED` that the other
//! runs as the same user or as root.

use std::io::{self, ErrorKind, IoSlice};
use std::os::fd::{AsFd as _, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, ControlMessage, MsgFlags, Shutdown, SockFlag, SockType, UnixAddr, connect, getsockopt,
    sendmsg, shutdown, socket, sockopt,
};
use nix::unistd::geteuid;

use super::sys;

/// How long to wait for another process to send its descriptors.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A server thread that offers descriptors to other processes until this value is dropped.
#[derive(Debug)]
pub(super) struct SharedFiles {
    listener: Arc<UnixListener>,
    server: Option<JoinHandle<()>>,
}

impl SharedFiles {
    /// Starts sending `files` to each trusted client that connects to the socket `name`.
    ///
    /// # Errors
    /// Returns `AddrInUse` if another process has bound this name.
    pub(super) fn offer(name: &str, files: Vec<OwnedFd>) -> io::Result<Self> {
        let listener = Arc::new(UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)?);
        let acceptor = Arc::clone(&listener);
        let server = thread::Builder::new().name("shared-files".to_owned()).spawn(move || {
            loop {
                match acceptor.accept() {
                    // Ignore errors, because a client that has disconnected no longer needs the descriptors.
                    Ok((client, _)) if is_trusted(&client) => drop(send_files(&client, &files)),
                    Ok(_) => {}
                    // The listener was shut down.
                    Err(error) if error.kind() == ErrorKind::InvalidInput => return,
                    // Back off after an error such as too many open files.
                    Err(_) => thread::sleep(RESPONSE_TIMEOUT),
                }
            }
        })?;
        Ok(Self { listener, server: Some(server) })
    }
}

impl Drop for SharedFiles {
    fn drop(&mut self) {
        let _ = shutdown(self.listener.as_raw_fd(), Shutdown::Both);
        if let Some(server) = self.server.take() {
            let _ = server.join();
        }
    }
}

/// Sends copies of the descriptors to the process at the other end.
///
/// # Errors
/// Fails if that process has closed the connection.
pub fn send_files(client: &UnixStream, files: &[OwnedFd]) -> nix::Result<usize> {
    let files: Vec<RawFd> = files.iter().map(AsRawFd::as_raw_fd).collect();
    let control = [ControlMessage::ScmRights(&files)];
    // `SCM_RIGHTS` needs at least one byte of data.
    sendmsg::<()>(client.as_raw_fd(), &[IoSlice::new(&[0])], &control, MsgFlags::MSG_NOSIGNAL, None)
}

/// Receives the descriptors of [`send_files`].
///
/// # Errors
/// Fails if `socket` is not a socket, or its read timeout expires.
pub fn receive_files(socket: BorrowedFd<'_>) -> io::Result<Vec<OwnedFd>> {
    sys::receive_files(socket)
}

/// Closes descriptors in the background, so that slow ones do not delay this process or its exit.
///
/// They are sent to a Unix socket whose only reference is in its own queue, so the kernel's garbage collector
/// frees them. Before Linux 6.9 the collector runs in the calling thread, which then blocks as it would in
/// `close`.
pub fn close_later(mut files: Vec<OwnedFd>) {
    /// `SCM_MAX_FD`.
    const MAX_FDS_PER_MESSAGE: usize = 253;
    let Ok((sender, holder)) = UnixStream::pair() else { return };
    files.push(holder.into());
    // Descriptors that cannot be sent are closed synchronously by the `drop` below.
    let _ = files.chunks(MAX_FDS_PER_MESSAGE).try_for_each(|chunk| send_files(&sender, chunk).map(drop));
    drop(files);
    // Closing a Unix socket starts the garbage collector.
    drop(sender);
}

/// Fetches the descriptors that the process at the socket `name` offers.
///
/// # Errors
/// Returns `PermissionDenied` if the process belongs to another user. Also fails if no process responds
/// within `timeout`.
pub fn fetch(name: &str, timeout: Duration) -> io::Result<Vec<OwnedFd>> {
    let stream = UnixStream::from(connect_nonblocking(name)?);
    if !is_trusted(&stream) {
        return Err(ErrorKind::PermissionDenied.into());
    }
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(timeout))?;
    sys::receive_files(stream.as_fd())
}

/// Connects to an abstract socket without blocking, so that a process that does not accept connections cannot
/// stall the caller.
///
/// # Errors
/// Fails if no process listens, or its backlog is full.
pub fn connect_nonblocking(name: &str) -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let client = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    connect(client.as_raw_fd(), &UnixAddr::new_abstract(name.as_bytes())?)?;
    Ok(client)
}

/// Returns whether the process at the other end runs as this user or as root.
pub fn is_trusted(socket: &impl std::os::fd::AsFd) -> bool {
    getsockopt(socket, sockopt::PeerCredentials)
        .is_ok_and(|other| other.uid() == 0 || other.uid() == geteuid().as_raw())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs::File;
    use std::io::{Read as _, Seek as _, Write as _};

    use weft_test_support::wait::{SILENCE, TIMEOUT};

    use super::*;

    #[test]
    fn descriptors_can_be_fetched_until_the_server_is_dropped() {
        let name = format!("weft/test/{}", std::process::id());
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"here").unwrap();
        let offered = SharedFiles::offer(&name, vec![file.into()]).unwrap();
        for _ in 0..2 {
            let [received] = <[OwnedFd; 1]>::try_from(fetch(&name, TIMEOUT).unwrap()).unwrap();
            let mut received = File::from(received);
            let mut text = String::new();
            received.rewind().unwrap();
            received.read_to_string(&mut text).unwrap();
            assert_eq!(text, "here");
        }
        assert_eq!(SharedFiles::offer(&name, Vec::new()).unwrap_err().kind(), ErrorKind::AddrInUse);
        drop(offered);
        assert_eq!(fetch(&name, TIMEOUT).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }

    #[test]
    fn fetch_times_out_if_the_server_never_accepts() {
        let name = format!("weft/test/idle/{}", std::process::id());
        let _idle = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        assert_eq!(fetch(&name, SILENCE).unwrap_err().kind(), ErrorKind::WouldBlock);
    }
}
