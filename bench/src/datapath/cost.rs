//! Measures what one exchange between two namespaces costs. One thread on one processor plays both ends. The kernel carries a packet
//! through both hosts within the call that sends it, so that thread's time has all of the work, and no wake-up.
//!
//! The timed loops are bare system calls, so that a debug build gives the same figures.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::sys::socket::{setsockopt, sockopt};
use nix::time::ClockId;
use nix::unistd::Pid;
use weft_tests::flows::Path;

/// A packet that takes longer is lost.
const PATIENCE: Duration = Duration::from_secs(5);
/// So much fits into the sockets, since nobody reads while the thread writes.
const BUFFER_BYTES: usize = 4 << 20;
/// Exchanges between two looks at the clock.
const BATCH: u32 = 100;
/// The most connections of one turn. Each stays in conntrack's table until the turn ends, and all namespaces share that table.
const MOST_CONNECTIONS: u32 = 3000;

/// What is repeated.
#[derive(Debug, Clone, Copy)]
pub(super) enum Exchange {
    /// 64 bytes of TCP, there and back.
    RoundTrip,
    /// 60 KiB of TCP, one way.
    Bulk,
    /// A datagram one way, of each flow in turn.
    Datagram { bytes: usize, flows: usize },
    /// Connect, ask, answer, close.
    Connection,
}

/// Repeats `exchange` until `length` has passed on `clock`; returns the microseconds of one.
///
/// # Errors
/// When a socket cannot be made, or a packet is lost.
pub(super) fn microseconds(
    path: Path<'_>,
    exchange: Exchange,
    clock: ClockId,
    length: Duration,
) -> Result<f64> {
    let timer = Timer { clock, length, warm_up: BATCH, most: u32::MAX };
    path.from.enter(|| {
        let mut here = CpuSet::new();
        here.set(sched_getcpu()?)?;
        sched_setaffinity(Pid::from_raw(0), &here)?;
        match exchange {
            Exchange::RoundTrip => {
                let (mut ends, mut bytes) = (connect(path)?, [0; 64]);
                timer.repeat(|| ask_and_answer(&mut ends, &mut bytes))
            }
            Exchange::Bulk => {
                let ((mut client, mut server), mut bytes) = (connect(path)?, vec![0; 60 << 10]);
                timer.repeat(|| client.write_all(&bytes).and_then(|()| server.read_exact(&mut bytes)))
            }
            Exchange::Datagram { bytes, flows } => datagrams(path, bytes, flows, timer),
            Exchange::Connection => {
                let listener = listen(path)?;
                let (target, mut bytes) = ((path.address, listener.local_addr()?.port()), [0; 64]);
                Timer { most: MOST_CONNECTIONS, ..timer }.repeat(|| {
                    let client = TcpStream::connect(target)?;
                    client.set_read_timeout(Some(PATIENCE))?;
                    let mut ends = (client, listener.accept()?.0);
                    ask_and_answer(&mut ends, &mut bytes)?;
                    // The server closes first, so that the client's ports are free again at once.
                    drop(ends.1);
                    Ok(())
                })
            }
        }
    })?
}

fn ask_and_answer((client, server): &mut (TcpStream, TcpStream), bytes: &mut [u8]) -> std::io::Result<()> {
    client.write_all(bytes)?;
    server.read_exact(bytes)?;
    server.write_all(bytes)?;
    client.read_exact(bytes)
}

/// Its connections inherit the limit for reading.
fn listen(path: Path<'_>) -> Result<TcpListener> {
    let listener = path.to.enter(|| TcpListener::bind("0.0.0.0:0"))??;
    let limit = nix::sys::time::TimeVal::new(PATIENCE.as_secs().try_into()?, 0);
    setsockopt(&listener, sockopt::ReceiveTimeout, &limit)?;
    setsockopt(&listener, sockopt::RcvBufForce, &BUFFER_BYTES)?;
    Ok(listener)
}

/// Returns the client's end and the server's.
fn connect(path: Path<'_>) -> Result<(TcpStream, TcpStream)> {
    let listener = listen(path)?;
    let client = TcpStream::connect_timeout(&(path.address, listener.local_addr()?.port()).into(), PATIENCE)?;
    let (server, _) = listener.accept()?;
    setsockopt(&client, sockopt::SndBufForce, &BUFFER_BYTES)?;
    client.set_read_timeout(Some(PATIENCE))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    Ok((client, server))
}

/// Many flows are of UDP, because TCP would add delayed acknowledgements on the slower path only.
fn datagrams(path: Path<'_>, bytes: usize, flows: usize, timer: Timer) -> Result<f64> {
    let server = path.to.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    server.set_read_timeout(Some(PATIENCE))?;
    let clients = (0..flows).map(|_| {
        let client = UdpSocket::bind("0.0.0.0:0")?;
        client.connect((path.address, server.local_addr()?.port()))?;
        Ok(client)
    });
    let clients = clients.collect::<Result<Vec<_>>>()?;
    let (mut payload, mut next) = (vec![0; bytes], 0);
    Timer { warm_up: timer.warm_up + u32::try_from(flows)?, ..timer }.repeat(|| {
        clients[next].send(&payload)?;
        next = (next + 1) % flows;
        server.recv(&mut payload)?;
        Ok(())
    })
}

#[derive(Clone, Copy)]
struct Timer {
    clock: ClockId,
    length: Duration,
    /// Exchanges that come first and do not count.
    warm_up: u32,
    /// After so many it ends early.
    most: u32,
}

impl Timer {
    fn repeat(self, mut exchange: impl FnMut() -> std::io::Result<()>) -> Result<f64> {
        let mut times = |count| -> Result<Duration> {
            for _ in 0..count {
                exchange().context("a packet did not arrive")?;
            }
            Ok(self.clock.now()?.into())
        };
        let begin = times(self.warm_up)?;
        let mut count = 0;
        loop {
            let taken = times(BATCH)?.saturating_sub(begin);
            count += BATCH;
            if taken >= self.length || count >= self.most {
                return Ok(taken.as_secs_f64() * 1e6 / f64::from(count));
            }
        }
    }
}
