//! Opens a listening Unix socket without disturbing another server or file at its path.

use std::ffi::OsString;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::UnixListener as StdListener;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, UnixAddr};
use nix::sys::stat::{Mode, fchmod};
use tokio::net::UnixListener;
use tracing::warn;

use super::file::Directory;

const MODE: Mode = Mode::S_IRUSR.union(Mode::S_IWUSR);

/// The reason why a socket cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    #[error("{}: another overlayd answers there: stop it, or give each network a {} of its \
        own", .0.display(), .1)]
    InUse(PathBuf, &'static str),
    /// The path exists but is not a socket. It is left untouched.
    #[error("{}: exists and is not a socket: remove it, or choose another path", .0.display())]
    NotASocket(PathBuf),
    #[error("{}: {doing}: {error}", path.display())]
    System { path: PathBuf, doing: &'static str, error: io::Error },
}

/// The socket's file, removed when this is dropped.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    directory: Directory,
    name: OsString,
    /// The file's device and inode, which distinguish it from a later server's socket.
    identity: (u64, u64),
}

/// Listens on a new socket of mode 0600. Its directory is created if needed. A socket without a server, left
/// by an overlayd that was killed, is replaced. `flag` is the flag that determines the path.
pub(crate) fn bind(path: &Path, flag: &'static str) -> Result<(UnixListener, SocketFile), SocketError> {
    let failed = |doing| move |error: io::Error| SocketError::System { path: path.to_owned(), doing, error };
    let (directory, name) = Directory::create_parent(path).map_err(failed("creating its directory"))?;
    match occupant(path).map_err(failed("checking for a running server"))? {
        Occupant::Absent => {}
        Occupant::Dead => {
            directory.remove(&name).map_err(failed("removing a socket without a server"))?;
        }
        Occupant::Alive => return Err(SocketError::InUse(path.to_owned(), flag)),
        Occupant::NotASocket => return Err(SocketError::NotASocket(path.to_owned())),
    }
    let socket = listen(path).map_err(|errno| failed("listening")(errno.into()))?;
    let identity = directory.identity(&name).map_err(failed("listening"))?;
    let socket_file = SocketFile { path: path.to_owned(), directory, name, identity };
    let listener = UnixListener::from_std(StdListener::from(socket)).map_err(failed("listening"))?;
    Ok((listener, socket_file))
}

/// Fails if a server listens at `path`. Any other obstacle is left for [`bind`] to report.
pub(crate) fn check_unused(path: &Path, flag: &'static str) -> Result<(), SocketError> {
    if matches!(occupant(path), Ok(Occupant::Alive)) {
        return Err(SocketError::InUse(path.to_owned(), flag));
    }
    Ok(())
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let ours = self.directory.identity(&self.name).is_ok_and(|identity| identity == self.identity);
        if ours && let Err(error) = self.directory.remove(&self.name) {
            warn!("the socket {} cannot be removed: {error}", self.path.display());
        }
    }
}

/// The state of the socket's path before binding.
enum Occupant {
    Absent,
    Dead,
    Alive,
    NotASocket,
}

fn occupant(path: &Path) -> io::Result<Occupant> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Occupant::Absent),
        Err(error) => return Err(error),
        Ok(found) if !found.file_type().is_socket() => return Ok(Occupant::NotASocket),
        Ok(_) => {}
    }
    // Use a non-blocking socket, because connecting would block if the backlog is full.
    let probe = stream_socket()?;
    match socket::connect(probe.as_raw_fd(), &UnixAddr::new(path)?) {
        Err(Errno::ECONNREFUSED) => Ok(Occupant::Dead),
        Err(Errno::ENOENT) => Ok(Occupant::Absent),
        Ok(()) | Err(Errno::EAGAIN | Errno::EPROTOTYPE) => Ok(Occupant::Alive),
        Err(error) => Err(error.into()),
    }
}

fn stream_socket() -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    socket::socket(AddressFamily::Unix, SockType::Stream, flags, None)
}

fn listen(path: &Path) -> nix::Result<OwnedFd> {
    let address = UnixAddr::new(path)?;
    let listener = stream_socket()?;
    // Linux creates the file with the mode of the socket itself (unix_bind), so nobody can connect before it
    // is 0600.
    fchmod(&listener, MODE)?;
    socket::bind(listener.as_raw_fd(), &address)?;
    socket::listen(&listener, Backlog::new(128)?)?;
    Ok(listener)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socket_with_a_full_backlog_counts_as_in_use() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("full.sock");
        let _listener = listen(&path).unwrap();
        let address = UnixAddr::new(&path).unwrap();
        let mut waiting = Vec::new();
        // Connect until the backlog is full.
        loop {
            let client = stream_socket().unwrap();
            let outcome = socket::connect(client.as_raw_fd(), &address);
            waiting.push(client);
            if outcome == Err(Errno::EAGAIN) {
                break;
            }
            outcome.unwrap();
        }
        assert!(matches!(bind(&path, "-subnet-file"), Err(SocketError::InUse(..))));
    }
}
