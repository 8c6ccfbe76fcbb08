//! The faults under which the tests of conntrack run: a flow cache that is always full, and an overlayd that
//! is paused or killed at random.

use std::net::{TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use weft_tests::fast_path::status;
use weft_tests::nodes::Node;
use weft_tests::rng::Rng;
use weft_tests::testbed::{A, B, Testbed};
use weft_tests::wait::{SOON, wait_for};

/// The flags for a flow cache that holds fewer flows than the tests have.
pub(super) const TINY_CACHE: &[&str] = &["-datapath=rust", "-datapath-flows=64"];

/// The overlayd processes of a testbed, which can be signalled while the testbed is borrowed.
pub(super) struct Daemons(Vec<Pid>);

impl Daemons {
    pub(super) fn of(testbed: &mut Testbed<'_>) -> Result<Self> {
        let pid = |node: &mut Node<'_>| Ok(Pid::from_raw(node.process()?.pid().try_into()?));
        testbed.nodes.iter_mut().map(pid).collect::<Result<_>>().map(Self)
    }

    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        self.0.iter().try_for_each(|pid| Ok(kill(*pid, signal)?))
    }
}

/// Runs `work`, and repeats `disturbance` on another thread until then.
pub(super) fn while_repeating<T>(
    mut disturbance: impl FnMut() -> Result<()> + Send,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    /// Also stops the thread if `work` panics.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let repeating = scope.spawn(|| -> Result<()> {
            while !is_done.load(Ordering::Relaxed) {
                disturbance()?;
            }
            Ok(())
        });

        let stop = Stop(&is_done);
        let outcome = work();
        drop(stop);
        repeating.join().map_err(|_| anyhow!("the disturbance panicked"))??;
        outcome
    })
}

/// Runs `work` while thousands of new UDP flows per second keep both hosts' flow caches full. Refused
/// TCP connections take slots of the array of young connections, so that others collide or are displaced.
pub(super) fn during_churn<T>(testbed: &Testbed<'_>, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let path = testbed.path(A, B);
    let socket = path.from.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    let mut ports = (30_000..40_000).cycle();
    let mut closed_ports = (20_000..30_000_u16).cycle();
    let churn = || {
        for port in ports.by_ref().take(20) {
            socket.send_to(&[0], (path.address, port))?;
        }
        path.from.enter(|| {
            for port in closed_ports.by_ref().take(10) {
                let _ = TcpStream::connect_timeout(&(path.address, port).into(), Duration::from_millis(10));
            }
        })?;
        sleep(Duration::from_millis(10));
        Ok(())
    };

    while_repeating(churn, || {
        for node in &testbed.nodes {
            wait_for("a full flow cache", SOON, || {
                let status = status(node)?;
                ensure!(status["flow_cache"]["is_full"] == true, "{status}");
                Ok(())
            })?;
        }
        work()
    })
}

/// Runs `work`, which must use the fast path. From then on, the daemons are paused and killed.
pub(super) fn during_faults(
    nodes: &[Node<'_>],
    Daemons(pids): &Daemons,
    rng: &mut Rng,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let fast_packets =
        || Ok::<_, anyhow::Error>(status(&nodes[A])?["sent"]["shortcut"].as_u64().unwrap_or(0));
    let before = fast_packets()?;
    let mut has_used_fast_path = false;

    let fault = || {
        sleep(Duration::from_millis(rng.below(500)));
        if !has_used_fast_path {
            has_used_fast_path = fast_packets()? > before + 100;
            return Ok(());
        }

        // A killed daemon stays a zombie, which ignores further signals.
        let pid = pids[rng.index(pids.len())];
        if rng.below(5) == 0 {
            return Ok(kill(pid, Signal::SIGKILL)?);
        }
        kill(pid, Signal::SIGSTOP)?;
        sleep(Duration::from_millis(rng.below(3500)));
        Ok(kill(pid, Signal::SIGCONT)?)
    };
    while_repeating(fault, work)?;

    if !has_used_fast_path {
        ensure!(fast_packets()? > before + 100, "the phase has hardly used the fast path");
    }
    Ok(())
}
