//! A TCP proxy for fault injection. It can stall a transfer after a number of bytes or at chosen content, and
//! it can drop responses.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use anyhow::{Context, Result};
use nix::sys::socket::shutdown;

/// The maximum number of bytes forwarded at a time.
const CHUNK_BYTES: usize = 16 << 10;

/// Forwards connections to another address. All connections share a byte budget toward the server, and stall
/// when it is used up, until [`Self::open`] is called. Responses are not limited. Dropping the relay closes
/// its connections.
#[derive(Debug)]
pub struct Relay {
    state: Arc<(Mutex<RelayState>, Condvar)>,
    listener: TcpListener,
    accepting: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct RelayState {
    /// Bytes that may still pass.
    budget: usize,
    is_closed: bool,
    streams: Vec<TcpStream>,
}

impl Relay {
    /// Listens at `at`, and forwards to `to` with a budget of `bytes`.
    ///
    /// # Errors
    /// Fails if the address is taken.
    pub fn start(at: SocketAddr, to: SocketAddr, bytes: usize) -> Result<Self> {
        Self::with(at, to, bytes, |_| false)
    }

    /// Starts a relay without a budget that calls `inspect` with each chunk before forwarding it.
    ///
    /// # Errors
    /// Fails if the address is taken.
    pub fn inspecting(
        at: SocketAddr,
        to: SocketAddr,
        inspect: impl Fn(&[u8]) + Send + Sync + 'static,
    ) -> Result<Self> {
        Self::with(at, to, usize::MAX, move |piece| {
            inspect(piece);
            false
        })
    }

    /// Starts a relay without a budget that forwards a request containing `pattern`, but closes the
    /// connection instead of forwarding the response.
    ///
    /// # Errors
    /// Fails if the address is taken.
    pub fn dropping_responses(at: SocketAddr, to: SocketAddr, pattern: &'static [u8]) -> Result<Self> {
        Self::with(at, to, usize::MAX, move |piece| piece.windows(pattern.len()).any(|part| part == pattern))
    }

    /// Starts a relay. `inspect` returns whether to drop the response to a chunk.
    fn with(
        at: SocketAddr,
        to: SocketAddr,
        bytes: usize,
        inspect: impl Fn(&[u8]) -> bool + Send + Sync + 'static,
    ) -> Result<Self> {
        let listener = TcpListener::bind(at).with_context(|| format!("a relay at {at}"))?;
        let state =
            Arc::new((Mutex::new(RelayState { budget: bytes, ..RelayState::default() }), Condvar::new()));
        let shared = Arc::clone(&state);
        let listener_clone = listener.try_clone()?;
        let accepting = std::thread::spawn(move || accept(&listener, to, &shared, &inspect));
        Ok(Self { state, listener: listener_clone, accepting: Some(accepting) })
    }

    /// Lets everything pass from now on.
    pub fn open(&self) {
        lock(&self.state.0).budget = usize::MAX;
        self.state.1.notify_all();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        {
            let mut state = lock(&self.state.0);
            state.is_closed = true;
            for stream in state.streams.drain(..) {
                stream.shutdown(Shutdown::Both).ok();
            }
        }
        self.state.1.notify_all();
        // Wake the accepting thread by shutting down the listener, which may be in another network namespace.
        shutdown(self.listener.as_raw_fd(), nix::sys::socket::Shutdown::Both).ok();
        if let Some(accepting) = self.accepting.take() {
            accepting.join().ok();
        }
    }
}

fn lock(state: &Mutex<RelayState>) -> MutexGuard<'_, RelayState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn accept(
    listener: &TcpListener,
    to: SocketAddr,
    shared: &(Mutex<RelayState>, Condvar),
    inspect: &(impl Fn(&[u8]) -> bool + Sync),
) {
    std::thread::scope(|threads| {
        while let Ok((from, _)) = listener.accept() {
            // If the target is down, close the connection, as if the relay were down too.
            let into = TcpStream::connect(to);
            let mut state = lock(&shared.0);
            if state.is_closed {
                break;
            }
            let Ok(into) = into else { continue };
            let (Ok(from2), Ok(into2)) = (from.try_clone(), into.try_clone()) else { continue };
            let (Ok(from3), Ok(into3)) = (from.try_clone(), into.try_clone()) else { continue };
            state.streams.extend([from3, into3]);
            drop(state);
            let is_lost = Arc::new(AtomicBool::new(false));
            let mark_lost = Arc::clone(&is_lost);
            threads.spawn(move || {
                forward(from, into, |piece| {
                    mark_lost.fetch_or(inspect(piece), Ordering::Relaxed);
                    consume_budget(shared, piece.len())
                });
            });
            threads.spawn(move || forward(into2, from2, |_| !is_lost.load(Ordering::Relaxed)));
        }
    });
}

/// Waits until the budget allows `bytes`, and deducts them. Returns `false` if the relay was dropped.
fn consume_budget(shared: &(Mutex<RelayState>, Condvar), bytes: usize) -> bool {
    let must_wait = |state: &mut RelayState| !state.is_closed && state.budget < bytes;
    let mut state = shared.1.wait_while(lock(&shared.0), must_wait).unwrap_or_else(PoisonError::into_inner);
    if state.budget != usize::MAX {
        state.budget = state.budget.saturating_sub(bytes);
    }
    !state.is_closed
}

/// Forwards one direction until either end is closed.
fn forward(mut from: TcpStream, mut into: TcpStream, is_allowed: impl Fn(&[u8]) -> bool) {
    let mut piece = vec![0; CHUNK_BYTES];
    while let Ok(bytes @ 1..) = from.read(&mut piece) {
        if !is_allowed(&piece[..bytes]) || into.write_all(&piece[..bytes]).is_err() {
            break;
        }
    }
    into.shutdown(Shutdown::Both).ok();
    from.shutdown(Shutdown::Both).ok();
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use anyhow::ensure;

    use super::*;
    use crate::ports::free_addresses;
    use crate::wait::TIMEOUT;

    #[test]
    fn relay_stalls_at_its_budget_and_resumes_when_opened() -> Result<()> {
        let upstream = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let [at] = free_addresses()?;
        let relay = Relay::start(at, upstream.local_addr()?, CHUNK_BYTES)?;
        let mut client = TcpStream::connect(relay.listener.local_addr()?)?;
        let (mut server, _) = upstream.accept()?;
        client.write_all(&[7; CHUNK_BYTES])?;
        let mut got = vec![0; CHUNK_BYTES];
        server.read_exact(&mut got)?;
        client.write_all(&[8])?;
        // Shorter than `SILENCE`, which would be most of this test's time.
        server.set_read_timeout(Some(Duration::from_millis(100)))?;
        ensure!(server.read(&mut got).is_err(), "the relay exceeded its budget");
        server.write_all(&[9])?;
        client.read_exact(&mut got[..1])?;
        relay.open();
        server.set_read_timeout(Some(TIMEOUT))?;
        server.read_exact(&mut got[..1])?;
        ensure!(got[0] == 8);
        drop(relay);
        ensure!(client.read(&mut got)? == 0, "dropping the relay must close its connections");
        Ok(())
    }
}
