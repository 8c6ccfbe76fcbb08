//! The first datagrams of a flow, which are sent only once, and possibly before the sender is allowed.

use std::net::{Ipv6Addr, UdpSocket};

use anyhow::{Context as _, Result, ensure};

use super::Path;
use crate::wait::{SILENCE, SOON};

/// The lengths of the datagrams. The last one is fragmented.
const LENGTHS: [usize; 3] = [1, 1000, 3000];

#[derive(Debug)]
pub struct FirstPackets {
    client: UdpSocket,
    server: UdpSocket,
}

impl FirstPackets {
    /// Sends the datagrams.
    ///
    /// # Errors
    /// Fails if a socket cannot be opened or used.
    pub fn send(Path { from, to, address }: Path<'_>) -> Result<Self> {
        let server = to.enter(|| UdpSocket::bind((address, 0)))??;
        let client = from.enter(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)))??;
        client.connect(server.local_addr()?)?;
        for length in LENGTHS {
            client.send(&vec![0; length])?;
        }
        Ok(Self { client, server })
    }

    /// Checks that the datagrams arrive in order and from the client's port, and that their replies return.
    ///
    /// # Errors
    /// Fails if one of them does not.
    pub fn check_answered(&self) -> Result<()> {
        let mut buffer = [0; 4096];
        self.server.set_read_timeout(Some(SOON))?;
        self.client.set_read_timeout(Some(SOON))?;
        for length in LENGTHS {
            let what = || format!("the datagram of {length} bytes in {self:?}");
            let (received, from) = self.server.recv_from(&mut buffer).with_context(what)?;
            ensure!(
                received == length && from.port() == self.client.local_addr()?.port(),
                "{received} bytes from {from} are not {}. Then these lengths have arrived: {:?}",
                what(),
                self.remaining_lengths()
            );
            self.server.send_to(b"reply", from)?;
            self.client.recv(&mut buffer).with_context(|| format!("the reply to {}", what()))?;
        }
        Ok(())
    }

    /// Returns the lengths of the datagrams that still arrive, which tell a loss from a wrong order.
    fn remaining_lengths(&self) -> Vec<usize> {
        let _ = self.server.set_read_timeout(Some(SILENCE));
        std::iter::from_fn(|| self.server.recv(&mut [0; 4096]).ok()).collect()
    }

    /// Checks that no datagram has arrived so far.
    ///
    /// # Errors
    /// Fails if one has.
    pub fn check_not_received(&self) -> Result<()> {
        self.server.set_nonblocking(true)?;
        ensure!(self.server.recv(&mut [0]).is_err(), "a datagram has arrived in {self:?}");
        Ok(())
    }
}
