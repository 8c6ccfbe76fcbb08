//! Tests that two networks can still share the tunnel's UDP port after a restart under systemd before 246.
//! Those versions preserve the sockets, but not the BPF maps that steer datagrams to each network.

use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::OwnedFd;

use overlay_datapath::kernel::socket::{self, DATAGRAM_BUFFER_BYTES, ReceiveSocket, TransmitSocket};
use overlay_types::Vni;
use weft_test_support::wait::{SOON, eventually};

use crate::namespace::in_own_namespace;

const LOOPBACK: Ipv4Addr = Ipv4Addr::LOCALHOST;
const PORT: u16 = 8472;
/// How many datagrams are sent to each network.
const EACH: u8 = 40;

type Sockets = Vec<(ReceiveSocket, Vec<TransmitSocket>)>;

/// Opens the sockets, with retries: another test's child process may still hold the port between fork and
/// exec.
fn open(vni: Vni) -> Sockets {
    eventually("the port", SOON, || socket::open(LOOPBACK, PORT, vni, 1).ok())
}

/// Simulates a restart in which only the socket is preserved.
fn restart(vni: Vni, sockets: Sockets) -> Sockets {
    let files = sockets.into_iter().flat_map(|(receive, _)| receive.into_files());
    let kept: Vec<OwnedFd> = files.take(1).collect();
    socket::adopt(LOOPBACK, PORT, vni, kept, vec![]).unwrap()
}

/// Sends datagrams to both networks, and asserts that each network receives exactly those with its VNI.
fn assert_steered_by_vni(networks: &mut [(Vni, Sockets); 2]) {
    for _ in 0..EACH {
        let from = UdpSocket::bind((LOOPBACK, 0)).unwrap();
        for (vni, _) in &*networks {
            let [_, high, middle, low] = vni.get().to_be_bytes();
            from.send_to(&[8, 0, 0, 0, high, middle, low, 0, 1, 2, 3], (LOOPBACK, PORT)).unwrap();
        }
    }
    let mut buffers = vec![vec![0u8; DATAGRAM_BUFFER_BYTES].into_boxed_slice(); 8];
    for (vni, sockets) in networks {
        let mut count = 0;
        let mut out = Vec::new();
        eventually("the datagrams of a network", SOON, || {
            while sockets[0].0.receive(&mut buffers, &mut out).unwrap() > 0 {
                for buffer in buffers.iter().take(out.len()) {
                    assert_eq!(u32::from(buffer[6]), vni.get(), "another network's datagram");
                    count += 1;
                }
            }
            (count == EACH).then_some(())
        });
    }
}

#[test]
fn another_network_can_still_share_the_port() {
    in_own_namespace(|| async {
        let [first, second] = [1_u64, 2].map(|vni| Vni::try_from(vni).unwrap());
        let restarted = restart(first, open(first));
        let mut networks = [(first, restarted), (second, open(second))];
        assert_steered_by_vni(&mut networks);
        // Restart again, this time while the other network is using the port.
        let [(_, sockets), other] = networks;
        assert_steered_by_vni(&mut [(first, restart(first, sockets)), other]);
    });
}
