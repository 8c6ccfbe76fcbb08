//! The sockets that clients and members connect to: TCP ports and Unix sockets, behind one type.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};

use nix::sys::socket::{MsgFlags, recv};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// The placeholder address of all Unix socket clients, for logs and per-host limits. They are local, so they
/// share the limits of loopback clients. Port 0 distinguishes them from TCP clients.
const UNIX_CLIENT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A socket that accepts clients.
#[derive(Debug)]
pub enum Listener {
    Tcp(TcpListener),
    Unix {
        /// This field is declared first so that the file is removed while the socket is still open. Until
        /// then, no other store replaces the file.
        _file: SocketFile,
        listener: UnixListener,
    },
}

impl Listener {
    /// Listens on a Unix socket. A socket that a killed process has left at `path` is replaced.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::AddrInUse`] if a process listens there, [`io::ErrorKind::AlreadyExists`] if
    /// the file is not a socket.
    pub async fn unix(path: &Path) -> io::Result<Listener> {
        let listener = match UnixListener::bind(path) {
            Err(in_use) if in_use.kind() == io::ErrorKind::AddrInUse => {
                if !fs::symlink_metadata(path)?.file_type().is_socket() {
                    return Err(io::ErrorKind::AlreadyExists.into());
                }
                match UnixStream::connect(path).await {
                    Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path)?,
                    Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
                    _ => return Err(in_use),
                }
                UnixListener::bind(path)?
            }
            bound => bound?,
        };
        Ok(Listener::Unix { _file: SocketFile { id: file_id(path)?, path: path.to_owned() }, listener })
    }

    /// Accepts a connection, and returns it with the client's address.
    ///
    /// # Errors
    /// Returns the OS error, such as running out of file descriptors.
    pub async fn accept(&self) -> io::Result<(Socket, SocketAddr)> {
        match self {
            Listener::Tcp(listener) => listener.accept().await.map(|(tcp, from)| (Socket::Tcp(tcp), from)),
            Listener::Unix { listener, .. } => Ok((Socket::Unix(listener.accept().await?.0), UNIX_CLIENT)),
        }
    }

    /// Returns the listener's address for logging. A Unix socket gets a placeholder.
    ///
    /// # Errors
    /// Returns the OS error.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Listener::Tcp(listener) => listener.local_addr(),
            Listener::Unix { .. } => Ok(UNIX_CLIENT),
        }
    }
}

/// The file of a Unix socket. It is removed when this is dropped, unless another file has taken its place.
#[derive(Debug)]
pub struct SocketFile {
    path: PathBuf,
    id: (u64, u64),
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if file_id(&self.path).is_ok_and(|id| id == self.id) {
            // If removal fails, the next start replaces the stale socket.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// The device and the inode of a file.
fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    fs::symlink_metadata(path).map(|file| (file.dev(), file.ino()))
}

/// A client's connection.
#[derive(Debug)]
pub enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Socket {
    /// Returns the address that the client has connected to, or `None` for a Unix socket.
    pub fn local_ip(&self) -> Option<IpAddr> {
        match self {
            Socket::Tcp(tcp) => tcp.local_addr().ok().map(|address| address.ip().to_canonical()),
            Socket::Unix(_) => None,
        }
    }

    /// Waits for data, and copies it into `bytes` without consuming it.
    ///
    /// # Errors
    /// The connection is broken.
    pub async fn peek(&self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Socket::Tcp(tcp) => tcp.peek(bytes).await,
            Socket::Unix(unix) => {
                let peek = || Ok(recv(unix.as_raw_fd(), bytes, MsgFlags::MSG_PEEK)?);
                unix.async_io(Interest::READABLE, peek).await
            }
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Tcp(tcp) => Pin::new(tcp).poll_read(cx, buf),
            Socket::Unix(unix) => Pin::new(unix).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Socket::Tcp(tcp) => Pin::new(tcp).poll_write(cx, bytes),
            Socket::Unix(unix) => Pin::new(unix).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Socket::Tcp(tcp) => Pin::new(tcp).poll_write_vectored(cx, bytes),
            Socket::Unix(unix) => Pin::new(unix).poll_write_vectored(cx, bytes),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Tcp(tcp) => Pin::new(tcp).poll_flush(cx),
            Socket::Unix(unix) => Pin::new(unix).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Tcp(tcp) => Pin::new(tcp).poll_shutdown(cx),
            Socket::Unix(unix) => Pin::new(unix).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_socket_without_a_listener_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let other = dir.path().join("file");
        // Never listens, so that it refuses connections even while a child process of another test holds a
        // copy of it.
        let stale = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None).unwrap();
        stale.bind(&socket2::SockAddr::unix(&path).unwrap()).unwrap();
        drop(stale);
        let _first = Listener::unix(&path).await.unwrap();
        assert_eq!(Listener::unix(&path).await.unwrap_err().kind(), io::ErrorKind::AddrInUse);
        UnixStream::connect(&path).await.unwrap();

        fs::write(&other, "data").unwrap();
        assert_eq!(Listener::unix(&other).await.unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&other).unwrap(), b"data");
    }

    #[tokio::test]
    async fn a_listener_removes_only_its_own_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let first = Listener::unix(&path).await.unwrap();
        fs::remove_file(&path).unwrap();
        let second = Listener::unix(&path).await.unwrap();
        drop(first);
        assert!(path.exists());
        drop(second);
        assert!(!path.exists());
    }
}
