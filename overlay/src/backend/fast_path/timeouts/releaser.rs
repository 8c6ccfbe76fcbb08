//! The task that releases the conntrack entries of dead TCP connections. It makes passes over the whole
//! table, and between them handles the resets that the eBPF programs have recorded.
//!
//! Conntrack cannot judge a RST, because most of the preceding packets bypass it. It leaves the entry
//! established, so that it would apply to the next connection with the same ports, and some kernels let it
//! expire after ten seconds. The connection's socket tells which of the two is wrong.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_datapath::kernel::fast_path::Programs;
use overlay_types::Subnet;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::verdict::{self, Judge, KnownSockets};
use crate::host::kernel::conntrack;
use crate::host::kernel::conntrack::tcp::{self, Key, Lookup, Stage};
use crate::host::kernel::sysctl::{self, Timeout};
use crate::host::kernel::tcp_sockets::{HostSockets, Place, Sockets as _};
use crate::host::system::cpu_time::measure_cpu_time;
use crate::host::system::tick::until_tick;
use crate::problem::{log_info, log_warn};

/// The polling interval after resets were found. It is short, because a client that resets all of its
/// connections soon reuses their ports.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The polling interval when idle. The programs drop a SYN that reuses the ports of a pending reset, and the
/// client retransmits it after a second.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The limits of the interval between two passes. The shorter one lets a pass restore an entry that a stray
/// RST has left with ten seconds.
const MIN_PASS_INTERVAL: Duration = Duration::from_secs(7);
const MAX_PASS_INTERVAL: Duration = Duration::from_secs(60);
/// That interval as a multiple of the CPU time that a pass takes: normally, and while the table is nearly
/// full.
const PASS_FACTOR: u32 = 400;
const URGENT_PASS_FACTOR: u32 = 20;
/// How often the size of the table is checked, and the containers' addresses are listed at most.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

pub(in crate::backend::fast_path) struct Releaser {
    /// The subnets whose connections may take the fast path.
    subnets: Vec<Subnet>,
    sockets: HostSockets,
    refreshed_at: Option<Instant>,
    known: KnownSockets,
    /// The reset connections that still had a socket at the last poll. Their RST may have been in a queue.
    survivors: Vec<Survivor>,
    /// Whether the last pass has found no connection with an end in `subnets`.
    is_unused: bool,
}

/// A connection that has a socket although it was reset.
struct Survivor {
    key: Key,
    stage: Stage,
    place: Place,
}

impl Releaser {
    /// # Errors
    /// Fails if this process may not use BPF.
    pub(in crate::backend::fast_path) fn open(subnets: Vec<Subnet>) -> io::Result<Self> {
        let sockets = HostSockets::open()?;
        Ok(Self {
            subnets,
            sockets,
            refreshed_at: None,
            known: KnownSockets::default(),
            survivors: Vec::new(),
            is_unused: false,
        })
    }

    /// Releases entries on a host without the fast path, once its timeouts are raised. Connections that have
    /// used an earlier fast path still need those.
    pub(in crate::backend::fast_path) async fn run_without_programs(subnets: Vec<Subnet>) {
        while !sysctl::are_tcp_timeouts_raised() {
            sleep(MAX_PASS_INTERVAL).await;
        }
        match spawn_blocking(|| Self::open(subnets)).await.unwrap_or_else(|error| Err(error.into())) {
            Ok(releaser) => releaser.run(None).await,
            Err(error) => {
                log_info(&format!("the conntrack entries of dead connections are not released: {error}"));
            }
        }
    }

    pub(in crate::backend::fast_path) async fn run(mut self, programs: Option<Arc<Programs>>) {
        let idle_interval = if programs.is_some() { MAX_POLL_INTERVAL } else { REFRESH_INTERVAL };
        let mut interval = idle_interval;
        let mut pass_due = Instant::now() + MIN_PASS_INTERVAL;
        let mut usage_due = Instant::now();
        let packets = || programs.as_deref().map(Programs::counters);
        let mut last_pass = (Instant::now(), packets());
        loop {
            sleep(if interval == idle_interval { until_tick(interval) } else { interval }).await;
            let with_resets =
                programs.clone().filter(|programs| programs.has_resets() || !self.survivors.is_empty());
            interval =
                if with_resets.is_some() { MIN_POLL_INTERVAL } else { idle_interval.min(interval * 2) };

            // A pass is costly even if it finds nothing, because the kernel visits each bucket of the table.
            let is_idle = || {
                let (began, counted) = last_pass;
                self.is_unused
                    && began.elapsed() < MAX_PASS_INTERVAL
                    && counted.is_some()
                    && counted == packets()
            };
            let mut is_pass_due = pass_due <= Instant::now() && !is_idle();
            if usage_due <= Instant::now() {
                usage_due = Instant::now() + REFRESH_INTERVAL;
                is_pass_due |= excess() > 0;
            }
            if with_resets.is_none() && !is_pass_due {
                continue;
            }

            if is_pass_due {
                last_pass = (Instant::now(), packets());
            }
            let work = spawn_blocking(move || (self.work(with_resets.as_deref(), is_pass_due), self));
            let Ok((pass_cost, returned)) = work.await else { return };
            self = returned;
            if let Some(cost) = pass_cost {
                pass_due = Instant::now() + (cost * PASS_FACTOR).clamp(MIN_PASS_INTERVAL, MAX_PASS_INTERVAL);
                usage_due = Instant::now() + (cost * URGENT_PASS_FACTOR).max(REFRESH_INTERVAL);
            }
        }
    }

    /// Handles the programs' resets, and makes a pass if it is due. Returns the CPU time of that pass.
    fn work(&mut self, programs: Option<&Programs>, is_pass_due: bool) -> Option<Duration> {
        if let Some(Err(error)) = programs.map(|programs| self.handle_resets(programs)) {
            log_warn(&format!("cannot update the conntrack entries of reset connections: {error}"));
        }
        if !is_pass_due {
            return None;
        }

        let (outcome, cost) = measure_cpu_time(|| self.make_pass());
        if let Err(error) = outcome {
            log_warn(&format!(
                "cannot release the conntrack entries of dead connections, so they may remain for days: \
                 {error}"
            ));
        }
        Some(cost)
    }

    fn make_pass(&mut self) -> io::Result<()> {
        let Some(full_timeout) = Timeout::Established.read() else { return Ok(()) };
        if !sysctl::are_tcp_timeouts_raised() {
            return Ok(());
        }
        self.sockets.refresh()?;

        let mut judge = Judge::new(&self.known, &self.sockets, &self.subnets, full_timeout);
        let mut is_used = false;
        tcp::for_each_established(|connection| {
            is_used |= connection.key.has_end_in(&self.subnets);
            judge.examine(&connection);
        })?;
        self.is_unused = !is_used;
        // The listing has removed the expired entries, so the count is exact only now.
        let (known, verdicts) = judge.finish(excess())?;
        self.known = known;
        tcp::set_timeout(&verdicts.expiring, full_timeout)?;

        // A listing takes long, so the connection may have closed in order by now, or a new one may have the
        // same addresses and ports.
        let entries = Lookup::open()?;
        for (key, seconds) in &verdicts.released {
            let is_unchanged = entries.find(key.ends[0], key.zone)? == Some((*key, Stage::Established));
            if !is_unchanged || self.sockets.find(key)?.is_some() {
                continue;
            }
            tcp::set_timeout(&[*key], *seconds)?;

            // Such a connection may even have begun between those two steps. A later one sets its own
            // timeout.
            if !matches!(self.sockets.find(key), Ok(None)) {
                tcp::set_timeout(&[*key], full_timeout)?;
            }
        }

        if verdicts.abandoned > 0 {
            log_warn(&format!(
                "conntrack's table is nearly full, so overlayd has released the {} entries that were idle \
                 longest and have no socket on this host: raise net.netfilter.nf_conntrack_max",
                verdicts.abandoned
            ));
        }
        Ok(())
    }

    /// Handles the survivors of the last poll, and then the new resets.
    fn handle_resets(&mut self, programs: &Programs) -> io::Result<()> {
        let survivors: Vec<_> = self.survivors.drain(..).map(|survivor| survivor.key.ends[0]).collect();
        if !survivors.is_empty()
            && let Some(full_timeout) = Timeout::Established.read()
        {
            // The receivers have ignored these resets, so their sequence numbers were probably wrong.
            let mut alive = self.close_unless_alive(&survivors)?;
            alive.retain(|survivor| survivor.stage == Stage::Established);
            tcp::set_timeout(&alive.iter().map(|survivor| survivor.key).collect::<Vec<_>>(), full_timeout)?;
            // On a busy host, a valid RST may still be in a queue. The next pass then misses the socket.
            self.known.remember(alive.iter().map(|survivor| (survivor.key, survivor.place)));
        }

        self.survivors =
            programs.drain_resets(|reset| self.close_unless_alive(reset)).transpose()?.unwrap_or_default();
        Ok(())
    }

    /// Closes the entries of these connections, except for those that still have a socket, which it returns.
    /// It also spares established ones whose socket is hidden, so that their next packet can restore the
    /// timeout.
    fn close_unless_alive(&mut self, directions: &[[SocketAddr; 2]]) -> io::Result<Vec<Survivor>> {
        if self.refreshed_at.is_none_or(|refreshed_at| refreshed_at.elapsed() >= REFRESH_INTERVAL) {
            self.sockets.refresh()?;
            self.refreshed_at = Some(Instant::now());
        }

        let entries = Lookup::open()?;
        let (mut alive, mut dead) = (Vec::new(), Vec::new());
        for direction in directions {
            // An entry in another stage belongs to a later connection with the same ports.
            let Some((key, stage @ (Stage::Established | Stage::Closing))) = entries.find(*direction, 0)?
            else {
                continue;
            };
            if let Some(place) = self.sockets.find(&key)? {
                alive.push(Survivor { key, stage, place });
            } else if stage == Stage::Closing || !self.known.is_hidden(&key) {
                dead.push(*direction);
            }
        }
        conntrack::close(&dead)?;
        Ok(alive)
    }
}

fn excess() -> usize {
    sysctl::conntrack_usage().map_or(0, |(count, max)| verdict::excess(count, max))
}
