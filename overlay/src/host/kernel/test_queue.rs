//! Lets a unit test keep packets waiting in a netfilter queue of its namespace.

use std::net::UdpSocket;
use std::sync::Arc;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::nftables::owner::Nftables;
use super::packet_queue::{QueueSocket, QueueState, Verdict};
use super::test_namespace::run;
use crate::host::system::async_fd;

/// Datagrams to this port wait in the queue.
pub(crate) const QUEUED_PORT: u16 = 9;
const QUEUE: u16 = 1;

pub(crate) struct TestQueue(Arc<AsyncFd<QueueSocket>>);

impl TestQueue {
    pub(crate) fn open(nftables: &Nftables) -> Self {
        let socket = QueueSocket::open().unwrap();
        socket.bind(QUEUE).unwrap();

        let rule = format!("-A INPUT -p udp --dport {QUEUED_PORT} -j NFQUEUE --queue-num {QUEUE}");
        run("iptables-nft", &rule.split(' ').collect::<Vec<_>>());
        // Isolation's rules use conntrack. The removal of its last user would empty the queue too.
        run("nft", &["table inet tracking { chain c { ct state new; }; }"]);

        let socket = Arc::new(async_fd::register(socket, Interest::READABLE).unwrap());
        nftables.protect(QueueState(Arc::downgrade(&socket)));
        Self(socket)
    }

    pub(crate) fn socket(&self) -> &QueueSocket {
        self.0.get_ref()
    }

    pub(crate) fn drop_packet(&self, id: u32) {
        self.socket().set_verdict(QUEUE, id, Verdict::Drop).unwrap();
    }
}

/// Sends a datagram to a port of the loopback address.
pub(crate) fn send_to(port: u16) {
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"x", ("127.0.0.1", port)).unwrap();
}

/// Asks the kernel how many packets wait in the only queue.
pub(crate) fn queued_packets() -> usize {
    let status = std::fs::read_to_string("/proc/thread-self/net/netfilter/nfnetlink_queue").unwrap();
    status.split_whitespace().nth(2).unwrap().parse().unwrap()
}
