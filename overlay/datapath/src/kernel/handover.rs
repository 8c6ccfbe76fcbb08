//! Takes over the file descriptors of the user-space data path after a restart of overlayd.
//!
//! The service manager keeps the TAP queues, the receive sockets and the BPF maps for port sharing open, so
//! packets wait in them for the next process.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};

use overlay_types::{Family, Vni};

use super::socket::{self, ReceiveSocket, SocketError, TransmitSocket};
use super::sys;
use super::tap::{self, Tap, TapError, TapOffloads};

/// The adopted TAP queues, the device's offloads, and the sockets of each queue.
pub type Adopted = (Vec<Tap>, TapOffloads, Vec<(ReceiveSocket, Vec<TransmitSocket>)>);

/// The configuration that the inherited descriptors must match.
#[derive(Debug, Clone, Copy)]
pub struct Expected<'a> {
    pub device: &'a str,
    pub queues: usize,
    /// The address to send from.
    pub local: IpAddr,
    /// The port to receive at.
    pub port: u16,
    pub vni: Vni,
}

/// Why the descriptors cannot be taken over.
#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    #[error("expected {queues} queues of {device} at port {port}, but found {found:?} (queues, sockets)")]
    Mismatch { device: String, queues: usize, port: u16, found: (usize, usize) },
    #[error(transparent)]
    Tap(#[from] TapError),
    #[error(transparent)]
    Socket(#[from] SocketError),
}

/// Takes over the descriptors, which may be in any order.
///
/// # Errors
/// Fails if they do not match the expected device, port or number of queues, or if a system call fails. All
/// descriptors are then closed.
pub fn adopt(files: Vec<OwnedFd>, wanted: Expected<'_>) -> Result<Adopted, AdoptError> {
    let Expected { device, queues, local, port, vni } = wanted;
    let (taps, others): (Vec<_>, Vec<_>) =
        files.into_iter().partition(|file| tap::is_queue(file.as_fd(), device));
    let (sockets, maps): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|file| socket::is_receiver(file.as_fd(), (Family::of(local), port)));
    if (taps.len(), sockets.len()) != (queues, queues) {
        let found = (taps.len(), sockets.len());
        return Err(AdoptError::Mismatch { device: device.to_owned(), queues, port, found });
    }
    let (taps, offloads) = tap::adopt(device, taps)?;
    let sockets = socket::adopt(local, port, vni, sockets, maps)?;
    Ok((taps, offloads, sockets))
}

/// Returns the descriptors that the service manager has kept for this process, with their names. Later calls
/// return none.
///
/// # Errors
/// Fails if the service manager's `LISTEN_*` environment variables are invalid.
pub fn inherited() -> io::Result<Vec<(OwnedFd, String)>> {
    sys::inherited_files()
}
