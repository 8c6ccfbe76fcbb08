//! Measures the CPU cost of one network exchange, such as a TCP round trip, between two network namespaces.
//!
//! One thread, pinned to one CPU, runs both the client and the server. The kernel forwards a packet through
//! both hosts within the system call that sends it, so the thread's CPU time includes all the work and no
//! wake-ups.
//!
//! The compared paths alternate every few milliseconds, because the machine's speed varies within a tenth of
//! a second. The timed loops consist only of system calls, so a debug build gives the same results.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::panic::resume_unwind;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::sys::socket::{setsockopt, sockopt};
use nix::time::ClockId;
use nix::unistd::Pid;
use weft_tests::flows::Path;

/// The time after which a packet is considered lost.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The socket buffer size. It must hold an entire write, because nothing reads while the thread writes.
const BUFFER_BYTES: usize = 4 << 20;
/// The maximum number of connections per round. Each stays in the conntrack table until the round ends, and
/// all namespaces share that table.
const MAX_CONNECTIONS: u32 = 3000;

/// The network operation that is repeated and timed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Exchange {
    /// A TCP round trip with 64 bytes in each direction.
    RoundTrip,
    /// 60 KiB of TCP, one way.
    Bulk,
    /// A one-way UDP datagram, cycling through `flows` flows.
    Datagram { bytes: usize, flows: usize },
    /// A short TCP connection: connect, a request of 64 bytes, the response, close.
    Connection { response_bytes: usize },
}

/// Repeats `exchange` on each path until one of them has used `duration` on `clock`. Returns the microseconds
/// per exchange for each path. Each thread is named after its path, for `perf report --comm`.
///
/// # Errors
/// Fails if a socket cannot be created or a packet is lost.
pub(crate) fn microseconds<'p>(
    paths: [(&str, Path<'p>); 3],
    exchange: Exchange,
    clock: ClockId,
    duration: Duration,
) -> Result<[f64; 3]> {
    let mut cpu = CpuSet::new();
    cpu.set(sched_getcpu()?)?;
    // The threads pass a token around a ring of channels, so that only one path is timed at once.
    let (mut token_senders, token_receivers): (Vec<_>, Vec<_>) = paths.iter().map(|_| channel()).unzip();
    token_senders[0].send(())?;
    token_senders.rotate_left(1);
    let figures = thread::scope(|scope| {
        let start = |((name, path), (turn, next)): ((&str, Path<'p>), _)| {
            let timer =
                Timer { clock, duration, turn, next, batch: 100, warm_up: 100, max_exchanges: u32::MAX };
            let pinned = move || {
                sched_setaffinity(Pid::from_raw(0), &cpu)?;
                repeat(path, exchange, timer)
            };
            thread::Builder::new()
                .name(name.to_owned())
                .spawn_scoped(scope, move || path.from.enter(pinned)?)
        };
        let threads: Vec<_> =
            paths.into_iter().zip(token_receivers.into_iter().zip(token_senders)).map(start).collect();
        let figure = |(thread, (name, _)): (io::Result<ScopedJoinHandle<'_, Result<f64>>>, (&str, _))| {
            thread?.join().unwrap_or_else(|panic| resume_unwind(panic)).context(name.to_owned())
        };
        threads.into_iter().zip(paths).map(figure).collect::<Result<Vec<f64>>>()
    })?;
    Ok([figures[0], figures[1], figures[2]])
}

fn repeat(path: Path<'_>, exchange: Exchange, timer: Timer) -> Result<f64> {
    match exchange {
        Exchange::RoundTrip => {
            let mut ends = connect(path)?;
            let mut bytes = [0; 64];
            timer.repeat(|| round_trip(&mut ends, &mut bytes))
        }
        Exchange::Bulk => {
            let (mut client, mut server) = connect(path)?;
            let mut bytes = vec![0; 60 << 10];
            timer.repeat(|| client.write_all(&bytes).and_then(|()| server.read_exact(&mut bytes)))
        }
        Exchange::Datagram { bytes, flows } => datagrams(path, bytes, flows, timer),
        Exchange::Connection { response_bytes } => {
            let listener = listen(path)?;
            let target = (path.address, listener.local_addr()?.port());
            let mut response = vec![0; response_bytes];
            Timer { batch: 20, max_exchanges: MAX_CONNECTIONS, ..timer }.repeat(|| {
                let client = TcpStream::connect(target)?;
                client.set_read_timeout(Some(TIMEOUT))?;
                let mut ends = (client, listener.accept()?.0);
                round_trip(&mut ends, &mut response)?;
                // The server closes first, so that the client's ports are free again at once.
                drop(ends.1);
                Ok(())
            })
        }
    }
}

pub(crate) fn round_trip(
    (client, server): &mut (TcpStream, TcpStream),
    response: &mut [u8],
) -> io::Result<()> {
    let mut request = [0; 64];
    client.write_all(&request)?;
    server.read_exact(&mut request)?;
    server.write_all(response)?;
    client.read_exact(response)
}

/// Opens a listener at the far end of `path`. Accepted connections inherit its read timeout.
fn listen(path: Path<'_>) -> Result<TcpListener> {
    let listener = path.to.enter(|| TcpListener::bind("0.0.0.0:0"))??;
    let limit = nix::sys::time::TimeVal::new(TIMEOUT.as_secs().try_into()?, 0);
    setsockopt(&listener, sockopt::ReceiveTimeout, &limit)?;
    setsockopt(&listener, sockopt::RcvBufForce, &BUFFER_BYTES)?;
    Ok(listener)
}

/// Returns the client's end and the server's.
pub(super) fn connect(path: Path<'_>) -> Result<(TcpStream, TcpStream)> {
    let listener = listen(path)?;
    let client = TcpStream::connect_timeout(&(path.address, listener.local_addr()?.port()).into(), TIMEOUT)?;
    let (server, _) = listener.accept()?;
    setsockopt(&client, sockopt::SndBufForce, &BUFFER_BYTES)?;
    client.set_read_timeout(Some(TIMEOUT))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    Ok((client, server))
}

/// Times one-way datagrams. The measurement with many flows uses UDP, because TCP would add delayed
/// acknowledgements on the slower path only.
fn datagrams(path: Path<'_>, bytes: usize, flows: usize, timer: Timer) -> Result<f64> {
    let server = path.to.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    server.set_read_timeout(Some(TIMEOUT))?;
    let clients = (0..flows).map(|_| {
        let client = UdpSocket::bind("0.0.0.0:0")?;
        client.connect((path.address, server.local_addr()?.port()))?;
        Ok(client)
    });
    let clients = clients.collect::<Result<Vec<_>>>()?;
    let mut payload = vec![0; bytes];
    let mut next = 0;
    Timer { warm_up: timer.warm_up + u32::try_from(flows)?, ..timer }.repeat(|| {
        clients[next].send(&payload)?;
        next = (next + 1) % flows;
        server.recv(&mut payload)?;
        Ok(())
    })
}

/// Times one path's exchanges in batches, taking turns with the threads of the other paths.
struct Timer {
    clock: ClockId,
    duration: Duration,
    /// Receives a token when it is this path's turn. The channel closes when the previous path has finished.
    turn: Receiver<()>,
    next: Sender<()>,
    /// The number of exchanges per turn.
    batch: u32,
    /// The number of exchanges in the first turn, which is not measured.
    warm_up: u32,
    /// The number of exchanges after which the measurement stops early.
    max_exchanges: u32,
}

impl Timer {
    fn repeat(self, mut exchange: impl FnMut() -> io::Result<()>) -> Result<f64> {
        let mut in_turn = |count| -> Result<Option<Duration>> {
            let Ok(()) = self.turn.recv() else { return Ok(None) };
            let begin = self.clock.now()?;
            for _ in 0..count {
                exchange().context("a packet did not arrive")?;
            }
            let taken = self.clock.now()? - begin;
            // Ignore the error, because the next path may already have finished.
            let _ = self.next.send(());
            Ok(Some(taken.into()))
        };
        in_turn(self.warm_up)?;
        let mut taken = Duration::ZERO;
        let mut count = 0;
        while taken < self.duration
            && count < self.max_exchanges
            && let Some(batch_time) = in_turn(self.batch)?
        {
            taken += batch_time;
            count += self.batch;
        }
        Ok(taken.as_secs_f64() * 1e6 / f64::from(count))
    }
}
