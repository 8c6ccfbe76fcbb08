//! A table of nftables that is there only while probes are under way, and the parts of its rules.
//!
//! It belongs to a socket (`NFT_TABLE_F_OWNER`, Linux 5.12), so it goes with this process, however that ends. An older kernel keeps it until
//! the next one of that name.

use std::io;

use netlink_sys::{AsyncSocket as _, SocketAddr, TokioSocket};
use nix::libc;

use super::answers::{ERROR, messages};
use super::nftables::{ARP, BRIDGE, DEVICE, INET, PROBES, PROTOCOL};

/// `NFNL_MSG_BATCH_BEGIN` and its end, and the messages of nftables between them.
const BEGIN: u16 = 0x10;
const END: u16 = 0x11;
const NEW_TABLE: u16 = 10 << 8;
const DELETE_TABLE: u16 = (10 << 8) | 2;
const NEW_CHAIN: u16 = (10 << 8) | 3;
const NEW_RULE: u16 = (10 << 8) | 6;
/// `NFT_TABLE_F_OWNER`.
const OWNER: u32 = 2;
/// Before everybody else's chains.
const FIRST: u32 = i32::MIN.cast_unsigned();
/// Hooks: `NF_INET_PRE_ROUTING`, which is also `NF_ARP_IN` and `NF_NETDEV_INGRESS`, `NF_ARP_OUT`, and `NF_INET_LOCAL_OUT`.
pub(super) const IN: u32 = 0;
pub(super) const ARP_OUT: u32 = 1;
pub(super) const OUT: u32 = 3;

/// The tables of one name, in all families.
pub(super) struct ProbeTable {
    pub(super) socket: TokioSocket,
    table: String,
}

impl ProbeTable {
    pub(super) fn open(name: &str) -> io::Result<Self> {
        let mut socket = TokioSocket::new(PROTOCOL)?;
        socket.socket_mut().bind_auto()?;
        let table = Self { socket, table: format!("{PROBES}{name}") };
        table.remove();
        Ok(table)
    }

    /// Makes a chain of this family, and the table if there is none yet.
    pub(super) fn install(
        &self,
        family: u8,
        hook: u32,
        device: Option<&str>,
        rules: &[Vec<u8>],
    ) -> io::Result<()> {
        let chain = format!("hook{hook}{}", device.unwrap_or_default());
        let make = |flags: u32| {
            let (table, name) = (text(1, &self.table), text(3, &chain));
            let device = device.map_or_else(Vec::new, |device| text(3, device));
            let hook = nested(4, &[number(1, hook), number(2, FIRST), device]);
            let mut all = vec![
                message(NEW_TABLE, family, &[table.clone(), number(2, flags)]),
                message(NEW_CHAIN, family, &[table.clone(), name, hook, text(7, "filter")]),
            ];
            let rule =
                |rule: &Vec<u8>| message(NEW_RULE, family, &[table.clone(), text(2, &chain), rule.clone()]);
            all.extend(rules.iter().map(rule));
            self.change(&all)
        };
        make(OWNER).or_else(|error| match error.raw_os_error() {
            Some(libc::EOPNOTSUPP | libc::EINVAL) => make(0),
            _ => Err(error),
        })
    }

    /// Takes away what is there.
    fn remove(&self) {
        for family in [INET, BRIDGE, ARP, DEVICE] {
            let _ = self.change(&[message(DELETE_TABLE, family, &[text(1, &self.table)])]);
        }
    }

    /// Makes all of these changes or none.
    fn change(&self, changes: &[Vec<u8>]) -> io::Result<()> {
        let [begin, end] = [BEGIN, END].map(|kind| message(kind, 0, &[]));
        let socket = self.socket.socket_ref();
        socket.send_to(&[begin, changes.concat(), end].concat(), &SocketAddr::new(0, 0), 0)?;
        // The kernel has done it when the call returns, and has answered for each change. Traces may be in between.
        let mut outcome = Ok(());
        loop {
            let mut answer = Vec::with_capacity(8192);
            match socket.recv(&mut answer, 0) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return outcome,
                Err(error) => return Err(error),
                Ok(_) => {}
            }
            if let Some(refused) =
                messages(&answer).find(|answer| answer.kind == ERROR && answer.error() != 0)
            {
                outcome = outcome.and(Err(io::Error::from_raw_os_error(refused.error())));
            }
        }
    }
}

impl Drop for ProbeTable {
    fn drop(&mut self) {
        self.remove();
    }
}

/// Goes on only with this protocol (`NFT_META_L4PROTO`).
pub(super) fn is(protocol: u8) -> Vec<u8> {
    [meta(16), equal(&[protocol])].concat()
}

/// Looks at something that the kernel knows of the packet.
pub(super) fn meta(key: u32) -> Vec<u8> {
    expression("meta", &[number(1, 1), number(2, key)])
}

/// Looks at bytes of the packet, from the network header (1) or the transport header (2).
pub(super) fn load(base: u32, at: u32, length: u32) -> Vec<u8> {
    expression("payload", &[number(1, 1), number(2, base), number(3, at), number(4, length)])
}

/// Goes on only if what was looked at is this.
pub(super) fn equal(value: &[u8]) -> Vec<u8> {
    expression("cmp", &[number(1, 1), number(2, 0), nested(3, &[attribute(1, value)])])
}

pub(super) fn expression(name: &str, data: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[text(1, name), nested(2, data)])
}

/// `struct nlmsghdr` and `struct nfgenmsg` with attributes. All but the two ends of a batch are answered.
fn message(kind: u16, family: u8, attributes: &[Vec<u8>]) -> Vec<u8> {
    /// `NLM_F_REQUEST`; with `NLM_F_ACK`; with `NLM_F_CREATE` and `NLM_F_APPEND`.
    const PLAIN: u16 = 1;
    const ANSWERED: u16 = 5;
    const MAKE: u16 = 0xc05;
    let (flags, subsystem) = match kind {
        BEGIN | END => (PLAIN, 10_u16),
        DELETE_TABLE => (ANSWERED, 0),
        _ => (MAKE, 0),
    };
    let body = attributes.concat();
    let length = u32::try_from(20 + body.len()).unwrap_or(u32::MAX);
    let head = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &[family, 0]];
    [&head.concat()[..], &subsystem.to_be_bytes(), &body].concat()
}

pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

pub(super) fn nested(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | 0x8000, &parts.concat())
}

pub(super) fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}
