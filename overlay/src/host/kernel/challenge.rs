//! Makes the idle clients of TCP connections send a segment, so that they learn whether their connection still exists.
//!
//! A reset needs the exact sequence number, which conntrack does not reveal. But a client responds to any SYN with a
//! challenge ACK (RFC 5961 section 4.2). A replica that has the connection ignores that ACK. Any other replica, or
//! the load balancer itself, responds with a valid reset.
//!
//! A client that is still connecting takes a SYN for a simultaneous open (RFC 9293 section 3.5), and acknowledges it.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use etherparse::PacketBuilder;
use nix::libc::IPPROTO_RAW;
use overlay_types::{ipv4, ipv6};
use socket2::{Domain, Socket, Type};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::debug;

use crate::problem::log_warn;

/// The ACK can be lost, and the eBPF fast path keeps the old translation for up to a second.
const ROUNDS: usize = 4;
/// Linux sends at most one challenge ACK for a connection in 500 ms.
const INTERVAL: Duration = Duration::from_millis(600);
const TTL: u8 = 64;

/// A connection as its client sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection {
    pub client: SocketAddr,
    pub dialled: SocketAddr,
    /// Whether the client still waits for the response to its SYN.
    pub is_connecting: bool,
}

/// Challenges the clients of connections that belong to one address family.
pub(crate) async fn run(connections: Arc<[Connection]>) {
    for _ in 0..ROUNDS {
        let connections = Arc::clone(&connections);
        if let Ok(Err(error)) = spawn_blocking(move || send(&connections)).await {
            log_warn(&format!(
                "idle clients do not learn that their replica is gone, because overlayd cannot open a raw socket: \
                 {error}; grant it CAP_NET_RAW"
            ));
            return;
        }
        sleep(INTERVAL).await;
    }
}

fn send(connections: &[Connection]) -> io::Result<()> {
    let Some(first) = connections.first() else { return Ok(()) };
    let socket =
        Socket::new(Domain::for_address(first.client), Type::RAW.nonblocking(), Some(IPPROTO_RAW.into()))?;

    for connection in connections {
        let client = SocketAddr::new(connection.client.ip(), 0);
        if let Err(error) = socket.send_to(&packet(*connection), &client.into()) {
            debug!(?connection, "cannot challenge the client: {error}");
        }
    }
    Ok(())
}

/// Builds the IP packet.
fn packet(Connection { client, dialled, is_connecting }: Connection) -> Vec<u8> {
    let headers = match dialled.ip() {
        IpAddr::V4(source) => PacketBuilder::ipv4(source.octets(), ipv4(client.ip()).octets(), TTL),
        IpAddr::V6(source) => PacketBuilder::ipv6(source.octets(), ipv6(client.ip()).octets(), TTL),
    };

    let mut segment = headers.tcp(dialled.port(), client.port(), 0, 0).syn();
    if !is_connecting {
        // A plain SYN would create a conntrack entry, which would keep the client's ACK from being translated.
        segment = segment.ack(0);
    }

    let mut packet = Vec::new();
    // Writing to a vector does not fail.
    let _ = segment.write(&mut packet, &[]);
    packet
}
