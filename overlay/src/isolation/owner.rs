//! Holds the netlink socket that owns the isolation tables, if this process will hand it over to the next.
//!
//! The kernel ties a table to a socket, so a flush skips the tables for as long as any process has it open.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

use netlink_sys::Socket;

use crate::host::handover::SOCKETS_CHANGED;
use crate::host::kernel::nftables::table::open_socket;
use crate::host::system::mutex::lock;

static SOCKET: Mutex<Option<Arc<Socket>>> = Mutex::new(None);

/// Makes the tables use the `inherited` socket, or else a new one, and keeps it open when they are dropped.
pub(crate) fn keep(inherited: Option<OwnedFd>) -> io::Result<()> {
    let socket = inherited.map(Socket::from).map_or_else(open_socket, Ok)?;
    // The previous process may have exited in the middle of a request.
    while socket.recv_from_full().is_ok() {}

    *lock(&SOCKET) = Some(Arc::new(socket));
    Ok(())
}

pub(crate) fn socket() -> Option<Arc<Socket>> {
    lock(&SOCKET).clone()
}

/// Lets the socket close together with the tables, so that another process can adopt them.
pub(crate) fn release() {
    *lock(&SOCKET) = None;
    SOCKETS_CHANGED.notify_one();
}
