//! Sends batches of netlink requests, and reads large netlink dumps.
//!
//! The kernel processes all requests in a `send` call before the call returns, and responds only to those
//! that fail. That takes one or two microseconds per entry, whereas waiting for each acknowledgement takes
//! several times as long. The calls run on tokio's blocking pool, because they block while another program
//! changes the network configuration.

use std::io::ErrorKind;
use std::sync::{Arc, Mutex};

use netlink_sys::{Socket, SocketAddr};
use nix::errno::Errno;
use nix::libc::MSG_DONTWAIT;
use nix::libc::NETLINK_ROUTE;
use nix::sys::socket::{setsockopt, sockopt};
use overlay_types::Family;

use super::requests::{DumpKind, Requests};
use super::responses::{DONE, ERROR, messages};
use crate::host::system::mutex::lock;

/// The number of requests per `send` call. Responses to all of them fit into the default receive buffer (208
/// KiB, at 768 bytes per response), so none is lost.
const REQUESTS_PER_CALL: usize = 128;

/// The buffer size for responses. The kernel returns at most 32 KiB per `recv` call.
const RESPONSE_BYTES: usize = 32 << 10;

/// The sequence number used for dump requests.
const DUMP_SEQUENCE: u32 = u32::MAX;

/// A dedicated rtnetlink socket for batches and dumps.
#[derive(Clone)]
pub(super) struct BulkSocket(Arc<Mutex<Socket>>);

impl BulkSocket {
    pub(super) fn open() -> std::io::Result<Self> {
        let socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        // Without `NETLINK_CAP_ACK`, each error response would echo the whole request.
        socket.set_cap_ack(true)?;
        Ok(Self(Arc::new(Mutex::new(socket))))
    }

    /// Sends all requests. Returns the sequence number and errno of each rejected request, in order.
    pub(super) async fn send(&self, requests: Requests) -> std::io::Result<Vec<(u32, Errno)>> {
        if requests.is_empty() {
            return Ok(Vec::new());
        }
        let socket = Arc::clone(&self.0);
        let sending = tokio::task::spawn_blocking(move || {
            let socket = lock(&socket);
            let mut refused = Vec::new();
            for chunk in requests.chunks(REQUESTS_PER_CALL) {
                socket.send(chunk, 0)?;
                read_errors(&socket, &mut refused)?;
            }
            Ok(refused)
        });
        sending.await.map_err(std::io::Error::other)?
    }

    /// Requests a dump, and collects the values that `read` parses from the message payloads.
    pub(super) async fn list<T: Send + 'static>(
        &self,
        (list, family): (DumpKind, Family),
        read: impl Fn(&[u8]) -> Option<T> + Send + 'static,
    ) -> std::io::Result<Vec<T>> {
        let socket = Arc::clone(&self.0);
        let listing = tokio::task::spawn_blocking(move || {
            let socket = lock(&socket);
            socket.send(&list.request(DUMP_SEQUENCE, family), 0)?;
            let mut found = Vec::new();
            let mut buffer = vec![0; RESPONSE_BYTES];
            loop {
                let length = socket.recv(&mut buffer, 0)?;
                for message in messages(&buffer[..length]).filter(|message| message.sequence == DUMP_SEQUENCE)
                {
                    match message.kind {
                        DONE if message.error() == 0 => return Ok(found),
                        // A dump that fails midway reports its error in `NLMSG_DONE`.
                        DONE | ERROR => return Err(std::io::Error::from_raw_os_error(message.error())),
                        _ => found.extend(read(message.body)),
                    }
                }
            }
        });
        listing.await.map_err(std::io::Error::other)?
    }
}

/// The flags `NLM_F_REQUEST | NLM_F_DUMP`.
pub(super) const REQUEST_DUMP: u16 = 0x301;
/// The flags `NLM_F_REQUEST | NLM_F_ACK`.
pub(super) const REQUEST_ACK: u16 = 5;

/// Encodes a request for nfnetlink or generic netlink. `subject` is the first byte after the netlink header:
/// the address family or the command, respectively.
pub(super) fn request([kind, flags]: [u16; 2], subject: u8, attributes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(20 + attributes.len()).unwrap_or(0).to_ne_bytes();
    [&length[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &[subject, 0, 0, 0], attributes]
        .concat()
}

/// Sends a [`request`], and collects the values that `read` parses from the responses. Blocks until the last
/// response.
pub(super) fn query<T>(
    socket: &Socket,
    kind_and_flags: [u16; 2],
    subject: u8,
    attributes: &[u8],
    read: impl FnMut(&[u8]) -> Option<T>,
) -> std::io::Result<Vec<T>> {
    send_query(socket, &request(kind_and_flags, subject, attributes), read)
}

/// Like [`query`], for a request that is already encoded.
pub(super) fn send_query<T>(
    socket: &Socket,
    request: &[u8],
    mut read: impl FnMut(&[u8]) -> Option<T>,
) -> std::io::Result<Vec<T>> {
    socket.send_to(request, &SocketAddr::new(0, 0), 0)?;
    let mut found = Vec::new();
    let mut buffer = vec![0; RESPONSE_BYTES];
    loop {
        let length = socket.recv(&mut buffer, 0)?;
        messages(&buffer[..length]).next().ok_or(ErrorKind::InvalidData)?;
        for message in messages(&buffer[..length]) {
            if matches!(message.kind, DONE | ERROR) {
                return match message.error() {
                    0 => Ok(found),
                    error => Err(std::io::Error::from_raw_os_error(error)),
                };
            }
            found.extend(read(message.body));
        }
    }
}

/// Enlarges a socket's receive buffer. `SO_RCVBUFFORCE` fails in a user namespace, which may not exceed the
/// host's limit.
pub(super) fn enlarge_receive_buffer(socket: &Socket, bytes: usize) -> nix::Result<()> {
    setsockopt(socket, sockopt::RcvBufForce, &bytes).or_else(|_| setsockopt(socket, sockopt::RcvBuf, &bytes))
}

fn read_errors(socket: &Socket, refused: &mut Vec<(u32, Errno)>) -> std::io::Result<()> {
    let mut buffer = [0; 4096];
    loop {
        match socket.recv(&mut buffer, MSG_DONTWAIT) {
            Ok(length) => {
                let errors = messages(&buffer[..length])
                    .filter(|message| message.kind == ERROR && message.error() != 0);
                refused.extend(errors.map(|message| (message.sequence, Errno::from_raw(message.error()))));
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
