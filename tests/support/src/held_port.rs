//! Reserves a loopback port, either for a server that a test starts later, or as an address at which nothing
//! listens.

use std::net::{Ipv4Addr, SocketAddr};

use socket2::{Domain, Socket, Type};

/// A reserved port. While it is held, the kernel does not assign it to sockets that bind to port 0, but an
/// explicit bind still succeeds.
#[derive(Debug)]
pub struct HeldPort {
    /// The address to connect to or listen on.
    pub address: SocketAddr,
    _socket: Socket,
}

impl HeldPort {
    /// Holds a free port.
    ///
    /// # Errors
    /// Fails if there is none.
    pub fn new() -> std::io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
        let address = socket.local_addr()?.as_socket().ok_or(std::io::ErrorKind::AddrNotAvailable)?;
        Ok(Self { address, _socket: socket })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn held_port_is_not_assigned_automatically_but_can_be_bound() {
        let held: Vec<HeldPort> = (0..500).map(|_| HeldPort::new().unwrap()).collect();
        let ports: BTreeSet<SocketAddr> = held.iter().map(|port| port.address).collect();
        assert_eq!(ports.len(), held.len());
        for _ in 0..2000 {
            let any = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
            assert!(!ports.contains(&any), "{any}");
        }
        TcpListener::bind(held[0].address).unwrap();
    }
}
