//! What a data path leaves open when it ends, so that packets wait in it for the next one: the queues of its device, the sockets at
//! which it received, and the maps by which networks share the port.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};

use overlay_types::{Family, Vni};

use super::socket::{self, Receive, SocketError, Transmit};
use super::sys;
use super::tap::{self, Tap, TapError, TapOffloads};

/// Queues that were taken over, and the sockets of each.
pub type Adopted = (Vec<Tap>, TapOffloads, Vec<(Receive, Vec<Transmit>)>);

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

/// Why the files cannot be taken over.
#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    #[error("{queues} queues of {device} at port {port} were wanted, and {found:?} are there")]
    Others { device: String, queues: usize, port: u16, found: (usize, usize) },
    #[error(transparent)]
    Tap(#[from] TapError),
    #[error(transparent)]
    Socket(#[from] SocketError),
}

/// Takes over these files, in any order.
///
/// # Errors
/// They are another device's, port's or number of queues; or the kernel refuses something. All are closed then.
pub fn adopt(files: Vec<OwnedFd>, wanted: Expected<'_>) -> Result<Adopted, AdoptError> {
    let Expected { device, queues, local, port, vni } = wanted;
    let (taps, others): (Vec<_>, Vec<_>) =
        files.into_iter().partition(|file| tap::is_queue(file.as_fd(), device));
    let (sockets, maps): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|file| socket::is_receiver(file.as_fd(), (Family::of(local), port)));
    if (taps.len(), sockets.len()) != (queues, queues) {
        let found = (taps.len(), sockets.len());
        return Err(AdoptError::Others { device: device.to_owned(), queues, port, found });
    }
    let (taps, offloads) = tap::adopt(device, taps)?;
    let sockets = socket::adopt(local, port, vni, sockets, maps)?;
    Ok((taps, offloads, sockets))
}

/// The files that the service manager has kept for this process, with their names. There are none the second time.
///
/// # Errors
/// What it has said of them in the environment makes no sense.
pub fn inherited() -> io::Result<Vec<(OwnedFd, String)>> {
    sys::inherited_files()
}
