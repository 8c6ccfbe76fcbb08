//! Tells a VXLAN device whose packets other programs guide (`external vnifilter`) which network is its own, as `bridge vni add` does. So
//! several such devices can share a UDP port. Linux 5.18.
//!
//! ```text
//! request   nlmsghdr 16 | family u8, 3 zero, device u32 | VXLAN_VNIFILTER_ENTRY { VXLAN_VNIFILTER_ENTRY_START u32 }
//! ```

use std::io;

use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};
use nix::libc::EOPNOTSUPP;

use super::answers::{ERROR, messages};
use crate::types::Vni;

/// `RTM_NEWTUNNEL`.
const NEW: u16 = 120;
/// `NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE`.
const FLAGS: u16 = 0x405;
/// `PF_BRIDGE`.
const FAMILY: u8 = 7;
/// An attribute that holds others (`NLA_F_NESTED`).
const ENTRY: u16 = 0x8001;
const FIRST: u16 = 1;

/// Has the device of this index get the packets of this network. An older kernel has ignored `vnifilter`, and gives it those of all.
pub(super) fn add_vni(device: u32, vni: Vni) -> io::Result<()> {
    let words = |words: [u16; 2]| words.map(u16::to_ne_bytes).concat();
    let number = |number: u32| number.to_ne_bytes().to_vec();
    let request = [
        number(36),
        words([NEW, FLAGS]),
        vec![0; 8],
        vec![FAMILY, 0, 0, 0],
        number(device),
        words([12, ENTRY]),
        words([8, FIRST]),
        number(vni.get()),
    ];
    let socket = Socket::new(NETLINK_ROUTE)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(&request.concat(), 0)?;
    let mut answer = Vec::with_capacity(4096);
    socket.recv(&mut answer, 0)?;
    match messages(&answer).next().filter(|message| message.kind == ERROR).map(|message| message.error()) {
        None | Some(0 | EOPNOTSUPP) => Ok(()),
        Some(error) => Err(io::Error::from_raw_os_error(error)),
    }
}
