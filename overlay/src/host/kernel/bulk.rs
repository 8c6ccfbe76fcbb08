//! Sends many requests to the kernel at once, and reads long lists from it.
//!
//! The kernel carries out what one system call brings before that returns, and answers only what it refuses. That takes
//! a microsecond or two for an entry; a request that waits for its own answer takes several times that. The calls are
//! made on a thread for blocking work, because they wait while another program changes the network's configuration.

use std::io::ErrorKind;
use std::sync::{Arc, Mutex};

use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};
use nix::errno::Errno;
use nix::libc::MSG_DONTWAIT;
use overlay_types::Family;

use super::answers::{DONE, ERROR, messages};
use super::requests::{List, Requests};
use crate::host::system::mutex::lock;

/// How many requests one call brings. Answers to all of them fit into the socket's buffer by its default size (208 KiB;
/// an answer takes 768 bytes there), so none is lost.
const REQUESTS_PER_CALL: usize = 128;

/// The kernel fills at most 32 KiB at once.
const ANSWER_BYTES: usize = 32 << 10;

/// The number of requests for lists.
const LIST: u32 = u32::MAX;

/// A socket of its own for such requests.
#[derive(Clone)]
pub(super) struct Bulk(Arc<Mutex<Socket>>);

impl Bulk {
    pub(super) fn open() -> std::io::Result<Self> {
        let mut socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        // Without this a refusal repeats the whole request.
        socket.set_cap_ack(true)?;
        Ok(Self(Arc::new(Mutex::new(socket))))
    }

    /// Sends all requests; returns the numbers of those that were refused, with the reasons, in their order.
    pub(super) async fn send(&self, requests: Requests) -> std::io::Result<Vec<(u32, Errno)>> {
        if requests.is_empty() {
            return Ok(Vec::new());
        }
        let socket = Arc::clone(&self.0);
        let sending = tokio::task::spawn_blocking(move || {
            let socket = lock(&socket);
            let mut refused = Vec::new();
            for piece in requests.pieces(REQUESTS_PER_CALL) {
                socket.send(piece, 0)?;
                read_refusals(&socket, &mut refused)?;
            }
            Ok(refused)
        });
        sending.await.map_err(std::io::Error::other)?
    }

    /// Lists what `read` makes of the messages' bodies.
    pub(super) async fn list<T: Send + 'static>(
        &self,
        (list, family): (List, Family),
        read: impl Fn(&[u8]) -> Option<T> + Send + 'static,
    ) -> std::io::Result<Vec<T>> {
        let socket = Arc::clone(&self.0);
        let listing = tokio::task::spawn_blocking(move || {
            let socket = lock(&socket);
            socket.send(&list.request(LIST, family), 0)?;
            let (mut found, mut answer) = (Vec::new(), Vec::with_capacity(ANSWER_BYTES));
            loop {
                answer.clear();
                socket.recv(&mut answer, 0)?;
                for message in messages(&answer).filter(|message| message.number == LIST) {
                    match message.kind {
                        DONE => return Ok(found),
                        ERROR => return Err(std::io::Error::from_raw_os_error(message.error())),
                        _ => found.extend(read(message.body)),
                    }
                }
            }
        });
        listing.await.map_err(std::io::Error::other)?
    }
}

/// `NLM_F_REQUEST` with `NLM_F_DUMP`, and with `NLM_F_ACK`.
pub(super) const ALL: u16 = 0x301;
pub(super) const ONE: u16 = 5;

/// A request to netfilter or generic netlink. `subject` is the first byte of their headers: a family, or a command.
pub(super) fn request([kind, flags]: [u16; 2], subject: u8, attributes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(20 + attributes.len()).unwrap_or(0).to_ne_bytes();
    [&length[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &[subject, 0, 0, 0], attributes]
        .concat()
}

/// Sends a [`request`], and returns what `read` finds in each answer.
pub(super) fn ask<T>(
    socket: &Socket,
    kind_and_flags: [u16; 2],
    subject: u8,
    attributes: &[u8],
    read: impl Fn(&[u8]) -> Option<T>,
) -> std::io::Result<Vec<T>> {
    socket.send_to(&request(kind_and_flags, subject, attributes), &SocketAddr::new(0, 0), 0)?;
    let (mut found, mut answer) = (Vec::new(), Vec::with_capacity(ANSWER_BYTES));
    loop {
        answer.clear();
        socket.recv(&mut answer, 0)?;
        messages(&answer).next().ok_or(ErrorKind::InvalidData)?;
        for message in messages(&answer) {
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

fn read_refusals(socket: &Socket, refused: &mut Vec<(u32, Errno)>) -> std::io::Result<()> {
    let mut answer = Vec::with_capacity(4096);
    loop {
        answer.clear();
        match socket.recv(&mut answer, MSG_DONTWAIT) {
            Ok(_) => {
                let errors =
                    messages(&answer).filter(|message| message.kind == ERROR && message.error() != 0);
                refused.extend(errors.map(|message| (message.number, Errno::from_raw(message.error()))));
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
