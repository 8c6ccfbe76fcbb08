//! The abstract Unix socket at which the handover process waits for the next overlayd.
//! [`crate::daemon`] starts that process.

use std::io::{self, Read as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use overlay_datapath::kernel::shared_files::connect_nonblocking;
use overlay_types::Vni;
use tokio::sync::Notify;

/// Notified when this process opens or closes a socket of which the handover process needs a copy.
pub(crate) static SOCKETS_CHANGED: Notify = Notify::const_new();

/// How long to wait for the handover process to start, to respond or to exit.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn socket_name(vni: Vni) -> String {
    format!("weft/handover/{vni}")
}

/// Ends the handover process, and waits until it has closed its sockets.
///
/// # Errors
/// Fails if there is no such process, or it does not exit in time.
pub(crate) fn dismiss(vni: Vni) -> io::Result<()> {
    let stream = UnixStream::from(connect_nonblocking(&socket_name(vni))?);
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(TIMEOUT))?;

    // The process sends one byte with its descriptors, which a plain read discards.
    stream.take(2).read_to_end(&mut Vec::new()).map(drop)
}
