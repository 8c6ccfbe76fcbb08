//! Encodes the netlink messages and attributes that change nftables, and commits them as a transaction.

use std::io;

use netlink_sys::{Socket, SocketAddr};

use crate::host::kernel::responses::{ERROR, messages};

/// `NFNL_MSG_BATCH_BEGIN` and `NFNL_MSG_BATCH_END`, which enclose the `NFT_MSG_*` messages below.
const BEGIN: u16 = 0x10;
const END: u16 = 0x11;
pub(crate) const NEW_TABLE: u16 = 10 << 8;
pub(crate) const DELETE_TABLE: u16 = (10 << 8) | 2;
pub(crate) const NEW_CHAIN: u16 = (10 << 8) | 3;
pub(crate) const DELETE_CHAIN: u16 = (10 << 8) | 5;
pub(crate) const NEW_RULE: u16 = (10 << 8) | 6;
pub(crate) const DELETE_RULES: u16 = (10 << 8) | 8;
pub(crate) const NEW_SET: u16 = (10 << 8) | 9;
pub(crate) const DELETE_SET: u16 = (10 << 8) | 0xb;
pub(crate) const NEW_ELEMENTS: u16 = (10 << 8) | 0xc;
pub(crate) const DELETE_ELEMENTS: u16 = (10 << 8) | 0xe;
pub(crate) const NEW_OBJECT: u16 = (10 << 8) | 0x12;
pub(crate) const DELETE_OBJECT: u16 = (10 << 8) | 0x14;

/// Applies the encoded changes in one atomic transaction. The socket must be non-blocking.
pub(crate) fn commit(socket: &Socket, changes: &[u8]) -> io::Result<()> {
    let [begin, end] = [BEGIN, END].map(|kind| message(kind, 0, &[]));
    socket.send_to(&[&begin, changes, &end].concat(), &SocketAddr::new(0, 0), 0)?;
    // The kernel has processed the batch when `send_to` returns, and has queued any errors. Trace events may
    // be mixed in.
    let mut outcome = Ok(());
    let mut buffer = [0; 8192];
    loop {
        let answer = match socket.recv(&mut buffer, 0) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return outcome,
            Err(error) => return Err(error),
            Ok(length) => &buffer[..length],
        };
        if let Some(refused) = messages(answer).find(|answer| answer.kind == ERROR && answer.error() != 0) {
            outcome = outcome.and(Err(io::Error::from_raw_os_error(refused.error())));
        }
    }
}

/// Encodes `struct nlmsghdr` and `struct nfgenmsg`, followed by the attributes. No acknowledgement is
/// requested, because the acknowledgements of a large batch would overflow the receive buffer.
pub(crate) fn message(kind: u16, family: u8, attributes: &[Vec<u8>]) -> Vec<u8> {
    /// `NLM_F_REQUEST`.
    const REQUEST: u16 = 1;
    /// `NLM_F_REQUEST | NLM_F_CREATE | NLM_F_APPEND`.
    const CREATE: u16 = 0xc01;
    let (flags, subsystem) = match kind {
        BEGIN | END => (REQUEST, 10_u16),
        DELETE_TABLE | DELETE_CHAIN | DELETE_RULES | DELETE_SET | DELETE_ELEMENTS | DELETE_OBJECT => {
            (REQUEST, 0)
        }
        _ => (CREATE, 0),
    };
    let body = attributes.concat();
    let length = u32::try_from(20 + body.len()).unwrap_or(u32::MAX);
    let head = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &[family, 0]];
    [&head.concat()[..], &subsystem.to_be_bytes(), &body].concat()
}

/// Encodes a netlink attribute of the type `kind`, padded to 4 bytes.
pub(crate) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Encodes an attribute that contains other attributes (`NLA_F_NESTED`).
pub(crate) fn nested(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | 0x8000, &parts.concat())
}

/// Encodes a big-endian `u32` attribute.
pub(crate) fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

/// Encodes a NUL-terminated string attribute.
pub(crate) fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}
