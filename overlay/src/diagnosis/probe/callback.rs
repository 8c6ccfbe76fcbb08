//! Opens TCP connections on behalf of a peer that is tracing its firewall rules.
//!
//! A host can only open connections *from* its probe endpoint, and a stateful firewall accepts their replies.
//! It therefore marks its echoes, and the peer sends a SYN to their source.

use std::net::{IpAddr, SocketAddr};

use overlay_api::wire::mesh::PORT;
use overlay_types::site::is_id_address;
use socket2::Type;

use super::bound_socket;
use super::prober::{Prober, sample_peers};

/// The upper six bytes of the ID of an echo that requests a callback. The lower two bytes select the port.
const ID_PREFIX: u64 = u64::from_be_bytes(*b"callme\0\0");
/// Any container can send such an echo, and each callback takes a conntrack entry.
pub(super) const MAX_PER_S: u32 = 20;

pub(super) fn new_request_id() -> u64 {
    ID_PREFIX | u64::from(rand::random::<u16>())
}

pub(super) fn is_request_id(id: u64) -> bool {
    id >> u16::BITS == ID_PREFIX >> u16::BITS
}

impl Prober {
    pub(super) fn call_back(&self, endpoint: IpAddr) {
        self.send_syn(endpoint);

        // The peer may be this host's relay, whose rules also apply to the connections between sites.
        if is_id_address(self.me.public_ip) {
            let mut behind_nat = self.targets();
            behind_nat.retain(|host| is_id_address(host.public_ip));
            for host in sample_peers(&behind_nat) {
                self.send_syn(host.subnet.base());
            }
        }
    }

    /// The kernel sends the SYN during `connect`. Only the peer's trace evaluates it, so errors do not
    /// matter.
    fn send_syn(&self, to: IpAddr) {
        let Ok(socket) = bound_socket(SocketAddr::new(self.me.subnet.base(), 0), Type::STREAM) else {
            return;
        };
        let _ = socket.connect(&SocketAddr::new(to, PORT).into());
    }
}
