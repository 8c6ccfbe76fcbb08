//! Bulk TCP transfers between network namespaces, which verify every byte. A transfer has a fixed length, or
//! runs in the background during a test.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result, anyhow, ensure};

use super::{PERIOD, Path, check, pattern};
use crate::ns::Namespace;
use crate::wait::{TIMEOUT, wait_for};

/// Returns how often the TCP stack of a namespace has detected reordering.
///
/// # Errors
/// Fails if the counters cannot be read.
pub fn reordered(ns: &Namespace) -> Result<u64> {
    let table = ns.enter(|| std::fs::read_to_string("/proc/thread-self/net/netstat"))??;
    // A line of names, then one of numbers.
    let mut rows = table.lines().filter_map(|line| line.strip_prefix("TcpExt: ")).map(str::split_whitespace);
    let (names, numbers) = rows.next().zip(rows.next()).context("no TcpExt counters")?;
    let counts = names.zip(numbers).filter(|(name, _)| name.ends_with("Reorder"));
    counts.map(|(_, number)| Ok(number.parse::<u64>()?)).sum()
}

/// Sends at least `bytes` bytes, and verifies them at the receiver.
///
/// # Errors
/// See [`Flow::during`].
pub fn transfer(path: Path<'_>, bytes: u64) -> Result<()> {
    stream(path, &AtomicU64::new(0), |sent| sent >= bytes)
}

/// Runs a [`transfer`] in both directions at the same time.
///
/// # Errors
/// See [`Flow::during`].
pub fn both_ways(forward: Path<'_>, reverse: Path<'_>, bytes: u64) -> Result<()> {
    std::thread::scope(|scope| {
        let forward = scope.spawn(|| transfer(forward, bytes));
        let reverse = transfer(reverse, bytes);
        forward.join().map_err(|_| anyhow!("a transfer panicked"))??;
        reverse
    })
}

/// A transfer that runs in the background; see [`Self::during`].
#[derive(Debug)]
pub struct Flow<'a> {
    path: Path<'a>,
    /// Bytes received and checked.
    progress: AtomicU64,
}

impl<'a> Flow<'a> {
    pub fn new(path: Path<'a>) -> Self {
        Self { path, progress: AtomicU64::new(0) }
    }

    /// Waits until `more` further bytes have arrived.
    ///
    /// # Errors
    /// Fails if they do not arrive in time.
    pub fn wait_more(&self, more: u64) -> Result<()> {
        let goal = self.progress.load(Ordering::Relaxed) + more;
        wait_for("bytes of a transfer", TIMEOUT, || {
            let now = self.progress.load(Ordering::Relaxed);
            ensure!(now >= goal, "{now} of {goal}");
            Ok(())
        })
    }

    /// Runs the transfers for as long as `scenario` runs.
    ///
    /// # Errors
    /// Fails if `scenario` fails, a connection stalls for [`TIMEOUT`], or data is corrupted.
    pub fn during(flows: &[Self], scenario: impl FnOnce() -> Result<()>) -> Result<()> {
        let stop = AtomicBool::new(false);
        let stopped = || stop.load(Ordering::Relaxed);
        std::thread::scope(|scope| {
            let running: Vec<_> = flows
                .iter()
                .map(|flow| scope.spawn(move || stream(flow.path, &flow.progress, |_| stopped())))
                .collect();
            let mut outcome = scenario();
            stop.store(true, Ordering::Relaxed);
            for flow in running {
                let done = flow.join().map_err(|_| anyhow!("a transfer panicked"))?;
                if let Err(error) = done {
                    outcome = outcome.and(Err(anyhow!("a transfer broke"))).context(format!("{error:#}"));
                }
            }
            outcome
        })
    }
}

/// Sends until `enough` accepts the number of bytes sent, and verifies every byte that arrives. `progress`
/// tracks the number of verified bytes.
fn stream(path: Path<'_>, progress: &AtomicU64, enough: impl Fn(u64) -> bool) -> Result<()> {
    let listener = path.to.enter(|| TcpListener::bind((path.address, 0)))??;
    listener.set_nonblocking(true)?;
    let target = listener.local_addr()?;
    std::thread::scope(|scope| {
        let receiving = scope.spawn(|| receive(&listener, progress));
        let sent = path.from.enter(|| TcpStream::connect_timeout(&target, TIMEOUT))?;
        let sent = sent
            .context("connecting")
            .and_then(|stream| send(stream, enough))
            .with_context(|| format!("sending to {target}"));
        let received = receiving.join().map_err(|_| anyhow!("the receiver panicked"))?;
        // Report the receiver's error first, because a receiver that closes early also makes the sender fail.
        let received = received.with_context(|| format!("receiving at {target}"))?;
        let sent = sent?;
        ensure!(received == sent, "{sent} bytes were sent to {target}, {received} arrived");
        Ok(())
    })
}

fn send(mut stream: TcpStream, enough: impl Fn(u64) -> bool) -> Result<u64> {
    stream.set_write_timeout(Some(TIMEOUT))?;
    let mut sent = 0_u64;
    while !enough(sent) {
        let from = usize::try_from(sent % PERIOD as u64)?;
        sent += stream.write(&pattern()[from..])? as u64;
    }
    stream.shutdown(Shutdown::Write)?;
    // Keep the socket open until the receiver has read everything.
    stream.set_read_timeout(Some(TIMEOUT))?;
    ensure!(stream.read(&mut [0])? == 0, "the receiver sent something");
    Ok(sent)
}

fn receive(listener: &TcpListener, progress: &AtomicU64) -> Result<u64> {
    let (mut stream, _) = wait_for("a TCP connection", TIMEOUT, || Ok(listener.accept()?))?;
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut buffer = vec![0_u8; PERIOD];
    let mut received = 0_u64;
    loop {
        let got = stream.read(&mut buffer)?;
        if got == 0 {
            return Ok(received);
        }
        check(&buffer[..got], received)?;
        received += got as u64;
        progress.store(received, Ordering::Relaxed);
    }
}
