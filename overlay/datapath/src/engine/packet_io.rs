//! What a worker reads packets from and writes them to, as traits: [`TapQueue`] for the device, [`Underlay`] for the
//! sockets. Tests replace both with memory.

use std::io::{self, IoSlice};

use crate::kernel::socket::{Message, Receive, Received, Transmit};
use crate::kernel::tap::Tap;
use crate::kernel::wait::{EventFd, Ready, wait};

/// One queue of the device.
pub trait TapQueue {
    /// Reads one frame behind its virtio-net header; `None` when there is none now.
    ///
    /// # Errors
    /// `EINVAL`: the header cannot express how to segment the frame, and the kernel has dropped it. Any other: the
    /// device is gone.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<Option<usize>>;

    /// Writes one frame, its virtio-net header first.
    ///
    /// # Errors
    /// It was not taken.
    fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<()>;
}

pub trait Underlay {
    /// How many sockets there are to send through.
    fn sockets(&self) -> u32;

    /// Receives what is there, one datagram (or several, coalesced) into each buffer.
    ///
    /// # Errors
    /// The socket is broken.
    fn receive(&mut self, buffers: &mut [Box<[u8]>], out: &mut Vec<Received>) -> io::Result<usize>;

    /// How many datagrams (or coalesced runs) were lost so far because the receive buffer was full, modulo 2^32.
    fn overflows(&self) -> u32;

    /// Sends through one socket. Returns how many messages were taken, and why the next one was not.
    fn send(&mut self, socket: u32, messages: &[Message<'_>]) -> (usize, Option<io::Error>);

    /// Sends the datagrams of one message one by one. Returns how many were taken, and why another one was not.
    fn send_plain(&mut self, socket: u32, message: &Message<'_>) -> (usize, Option<io::Error>);
}

/// Waits for packets from the device or the underlay.
pub trait Sleep<U: Underlay>: TapQueue {
    /// Sleeps until there is something to read here or there, or `wake` is signalled.
    ///
    /// # Errors
    /// Sleeping is not possible.
    fn sleep(&self, underlay: &U, wake: &EventFd) -> io::Result<Ready>;
}

impl TapQueue for Tap {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        Tap::read(self, buffer)
    }

    fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<()> {
        Tap::write(self, parts)
    }
}

/// A receive socket and the sockets to send through.
#[derive(Debug)]
pub struct Sockets {
    pub receive: Receive,
    /// One is chosen by the flow.
    pub transmit: Vec<Transmit>,
}

impl Underlay for Sockets {
    fn sockets(&self) -> u32 {
        u32::try_from(self.transmit.len()).unwrap_or(u32::MAX)
    }

    fn receive(&mut self, buffers: &mut [Box<[u8]>], out: &mut Vec<Received>) -> io::Result<usize> {
        self.receive.receive(buffers, out)
    }

    fn overflows(&self) -> u32 {
        self.receive.overflows()
    }

    fn send(&mut self, socket: u32, messages: &[Message<'_>]) -> (usize, Option<io::Error>) {
        self.transmit[socket as usize].send(messages)
    }

    fn send_plain(&mut self, socket: u32, message: &Message<'_>) -> (usize, Option<io::Error>) {
        self.transmit[socket as usize].send_plain(message)
    }
}

impl Sleep<Sockets> for Tap {
    fn sleep(&self, underlay: &Sockets, wake: &EventFd) -> io::Result<Ready> {
        wait(self, &underlay.receive, wake, None)
    }
}
