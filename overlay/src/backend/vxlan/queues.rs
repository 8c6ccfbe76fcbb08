//! Opens the TAP queues and UDP sockets that the worker threads of the user-space VXLAN data path use.

use std::net::IpAddr;

use overlay_datapath::engine::Queue;
use overlay_datapath::engine::packet_io::Sockets;
use overlay_datapath::kernel::handover::{self, Expected};
use overlay_datapath::kernel::socket::{self, SocketError};
use overlay_datapath::kernel::tap::{self, TapError, TapOffloads};
use overlay_datapath::status::Feature;
use overlay_types::Vni;

use super::fd_store::FdStore;
use crate::backend::device::DeviceError;
use crate::host::system::retry::retry_while_taken;

/// This host's VXLAN tunnel endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Vtep {
    pub(super) vni: Vni,
    /// The UDP port, which is the same on all hosts.
    pub(super) port: u16,
    pub(super) local: IpAddr,
}

/// The open queues and sockets, before the workers read them.
pub(super) struct OpenQueues {
    pub(super) queues: Vec<Queue>,
    offloads: TapOffloads,
}

impl OpenQueues {
    /// Opens the queues of an existing device, and their sockets. Reuses the descriptors of an earlier data
    /// path instead if `fd_store` has compatible ones.
    pub(super) async fn open(
        device: &str,
        vtep: Vtep,
        queues: usize,
        fd_store: &FdStore,
    ) -> Result<Self, DeviceError> {
        let Vtep { vni, port, local } = vtep;
        let wanted = Expected { device, queues, local, port, vni };
        let adopted = fd_store.take(|files| Ok(handover::adopt(files, wanted)?));
        let (taps, offloads, sockets) = if let Some(adopted) = adopted {
            adopted
        } else {
            let (taps, offloads, _) =
                retry_while_taken(|| tap::open(device, queues), TapError::is_in_use).await?;
            let sockets = retry_while_taken(
                || socket::open(local, port, vni, queues),
                |e| matches!(e, SocketError::PortTaken { .. }),
            );
            (taps, offloads, sockets.await?)
        };
        let queue = |(tap, (receive, transmit))| Queue { tap, sockets: Sockets { receive, transmit } };
        let queues: Vec<Queue> = taps.into_iter().zip(sockets).map(queue).collect();
        Ok(Self { queues, offloads })
    }

    /// Returns whether the sockets support segmentation offload (`UDP_SEGMENT`).
    pub(super) fn sockets_support_gso(&self) -> bool {
        self.queues.iter().flat_map(|q| &q.sockets.transmit).all(socket::TransmitSocket::supports_gso)
    }

    /// Returns whether the TAP device accepts UDP GSO frames.
    pub(super) fn tap_supports_udp_gso(&self) -> bool {
        self.offloads >= TapOffloads::TcpUdp
    }

    /// Lists the offloads that the kernel and the device support, for the status report.
    pub(super) fn features(&self) -> Vec<Feature> {
        let receive = self.queues.first().map(|q| &q.sockets.receive);
        let coalescing = receive.is_some_and(socket::ReceiveSocket::supports_gro);
        let queue_kib = receive.map_or(0, socket::ReceiveSocket::queue_bytes) / 1024;
        let feature =
            |name, on: bool, note_if_off: &str| Feature::new(name, on, if on { "" } else { note_if_off });
        let tap = |name, level, note_if_off| feature(name, self.offloads >= level, note_if_off);
        vec![
            tap("tap_checksum", TapOffloads::Checksum, "the kernel fills in checksums"),
            tap("tap_tcp", TapOffloads::Tcp, "the kernel segments TCP"),
            tap("tap_tcp_ecn", TapOffloads::TcpEcn, "the kernel segments TCP with CWR"),
            tap("tap_udp", TapOffloads::TcpUdp, "the kernel segments UDP (Linux before 6.2)"),
            feature(
                "tap_udp_write",
                self.tap_supports_udp_gso(),
                "UDP is handed to the device packet by packet",
            ),
            feature("udp_segment", self.sockets_support_gso(), "every datagram is sent individually"),
            feature("udp_gro", coalescing, "every datagram is received individually"),
            Feature::new("receive_queue", true, &format!("{queue_kib} KiB")),
        ]
    }
}
