//! The task that closes the conntrack entries of the connections whose resets the eBPF programs have
//! recorded.
//!
//! Conntrack cannot judge a RST, because most of the preceding packets bypass it. It leaves the entry
//! established, so that it would apply to the next connection with the same ports, and some kernels let it
//! expire after ten seconds. overlayd believes the RST, unless the connection still has a socket on this
//! host.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use overlay_datapath::kernel::fast_path::Programs;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

use super::is_in_overlay;
use crate::backend::fast_path::FamilyConfig;
use crate::backend::fast_path::idle::notified;
use crate::host::kernel::conntrack;
use crate::host::kernel::conntrack::tcp::{self, Key, Lookup, Stage};
use crate::host::kernel::sysctl::Timeout;
use crate::host::kernel::tcp_sockets::HostSockets;
use crate::problem::log_warn;

/// The time between two rounds while there are resets. It is short, because a client that resets all of its
/// connections soon reuses their ports, and the programs drop such a SYN until the reset is handled.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often the containers' addresses are listed at most.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a RST has certainly left all queues, even on a busy host.
const LAST_CHECK_DELAY: Duration = Duration::from_secs(7);

/// The source and the destination of one direction of a connection.
type Direction = [SocketAddr; 2];

pub(in crate::backend::fast_path) struct ResetHandler {
    families: Vec<FamilyConfig>,
    sockets: HostSockets,
    refreshed_at: Option<Instant>,
    /// The reset connections that still had a socket at the last poll. Their RST may have been in a queue.
    survivors: Vec<Direction>,
    /// The connections that have survived two polls, each with the time of its last check.
    last_checks: BTreeMap<Direction, Instant>,
}

impl ResetHandler {
    /// # Errors
    /// Fails if this process may not use BPF.
    pub(in crate::backend::fast_path) fn open(families: Vec<FamilyConfig>) -> io::Result<Self> {
        let sockets = HostSockets::open()?;
        Ok(Self {
            families,
            sockets,
            refreshed_at: None,
            survivors: Vec::new(),
            last_checks: BTreeMap::new(),
        })
    }

    pub(in crate::backend::fast_path) async fn run(mut self, programs: Arc<Programs>) {
        loop {
            programs.reset_notifier.clear();
            if !programs.has_resets() && self.survivors.is_empty() {
                let next_check = self.last_checks.values().min().copied();
                tokio::select! {
                    () = notified(&programs.reset_notifier) => {}
                    Some(()) = OptionFuture::from(next_check.map(sleep_until)) => {}
                }
            }
            sleep(POLL_INTERVAL).await;

            let now = Instant::now();
            let programs = Arc::clone(&programs);
            let work = spawn_blocking(move || (self.handle_resets(&programs, now), self));
            let Ok((outcome, returned)) = work.await else { return };
            self = returned;
            if let Err(error) = outcome {
                log_warn(&format!("cannot update the conntrack entries of reset connections: {error}"));
            }
        }
    }

    /// Checks the survivors of earlier polls again, and then handles the new resets.
    fn handle_resets(&mut self, programs: &Programs, now: Instant) -> io::Result<()> {
        let survivors = std::mem::take(&mut self.survivors);
        let due: Vec<Direction> =
            self.last_checks.extract_if(.., |_, due| *due <= now).map(|(direction, _)| direction).collect();
        self.close_unless_alive(&due)?;

        // The receivers have ignored these resets, so their sequence numbers were probably wrong.
        let mut established = Vec::new();
        for (key, stage) in self.close_unless_alive(&survivors)? {
            self.last_checks.insert(key.ends[0], now + LAST_CHECK_DELAY);
            if stage == Stage::Established {
                established.push(key);
            }
        }
        if !established.is_empty()
            && let Some(full_timeout) = Timeout::Established.read()
        {
            tcp::set_timeout(&established, full_timeout)?;
        }

        let alive = programs.drain_resets(|reset| self.close_unless_alive(reset)).transpose()?;
        self.survivors = alive.into_iter().flatten().map(|(key, _)| key.ends[0]).collect();
        Ok(())
    }

    /// Closes the entries of these connections, except for those that still have a socket, which it returns.
    fn close_unless_alive(&mut self, directions: &[Direction]) -> io::Result<Vec<(Key, Stage)>> {
        if directions.is_empty() {
            return Ok(Vec::new());
        }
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
            if self.sockets.has_socket(&key)? {
                alive.push((key, stage));
            } else if is_in_overlay(&key, &self.families) {
                // Conntrack sees all packets of any other connection, and can judge its RST.
                dead.push(*direction);
            }
        }
        conntrack::close(&dead)?;
        Ok(alive)
    }
}
