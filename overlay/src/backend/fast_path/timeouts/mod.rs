//! Gives conntrack's TCP entries the states and timeouts that they would have without the eBPF fast path.
//!
//! Conntrack stops following a connection's sequence numbers once it has missed a window of data. From then
//! on it keeps its last opinion on whether data is unacknowledged. It would expire an idle connection after
//! five minutes, or keep that of a vanished peer for five days. It also misses the acknowledgement of a FIN,
//! and cannot tell whether a RST is valid.
//!
//! | file | purpose |
//! |---|---|
//! | `sender` | summarizes what the programs have seen of one end of a connection |
//! | `correction` | decides how an entry has to change |

mod correction;
mod sender;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use overlay_bpf::fast_path::ExternalFlows;
use overlay_datapath::kernel::fast_path::{Programs, TcpFlows};
use overlay_types::Subnet;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::ExternalPolicy;
use crate::host::kernel::conntrack::tcp::{self, Connection, Delivery, Tracking};
use crate::host::kernel::sysctl::{self, DEFAULT_UNACKNOWLEDGED_SECONDS};
use crate::host::system::cpu_time::measure_cpu_time;
use crate::host::system::mutex::lock;
use crate::problem::{log_info, log_warn};

/// The shortest interval between two passes over the conntrack table.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
const _: () = assert!(MIN_INTERVAL.as_secs() > correction::QUIET_SECONDS as u64);
/// The interval as a multiple of the CPU time that a pass takes.
const INTERVAL_FACTOR: u32 = 200;
/// The first pass after a packet may come before its connection counts as quiet.
const PASSES_AFTER_TRAFFIC: u8 = 2;

/// Corrects the entries periodically, and for a last time when the future is dropped.
pub(super) async fn keep_correcting(programs: Arc<Programs>, networks: Vec<Subnet>, policy: ExternalPolicy) {
    let corrector = Arc::new(Corrector { programs, networks, policy, flows: Mutex::default() });
    let mut interval = MIN_INTERVAL;
    let mut checked_at: Option<Instant> = None;
    let mut last_updates = None;
    let mut passes_due = 0;
    loop {
        sleep(interval).await;
        let began_at = Instant::now();

        let updates = corrector.programs.tcp_updates().ok();
        if updates.is_none() || updates != last_updates {
            passes_due = PASSES_AFTER_TRAFFIC;
        }
        last_updates = updates;
        if passes_due == 0 {
            checked_at = Some(began_at);
            continue;
        }

        let corrector = Arc::clone(&corrector);
        let unchecked_for = checked_at.map(|checked_at| began_at - checked_at);
        let pass = spawn_blocking(move || measure_cpu_time(|| corrector.correct(unchecked_for)));
        let Ok((outcome, cost)) = pass.await else { continue };
        let max_interval = sysctl::tcp_timeouts().as_ref().map_or(MIN_INTERVAL, correction::max_interval);
        interval = (cost * INTERVAL_FACTOR).clamp(MIN_INTERVAL, max_interval);
        match outcome {
            Ok(()) => {
                passes_due -= 1;
                checked_at = Some(began_at);
            }
            Err(error) => log_failure(&error),
        }
    }
}

fn log_failure(error: &io::Error) {
    log_warn(&format!(
        "cannot correct conntrack's timeouts, so idle connections on the fast path may be cut: {error}"
    ));
}

struct Corrector {
    programs: Arc<Programs>,
    networks: Vec<Subnet>,
    policy: ExternalPolicy,
    /// The buffer of all passes. They run on any thread, and glibc would keep a freed one for each.
    flows: Mutex<TcpFlows>,
}

impl Corrector {
    /// Makes one pass. `unchecked_for` is the time since the previous one, unless this is the first.
    fn correct(&self, unchecked_for: Option<Duration>) -> io::Result<()> {
        let Some(timeouts) = sysctl::tcp_timeouts() else { return Ok(()) };
        let settings = self.programs.settings()?;
        let mut flows = lock(&self.flows);
        self.programs.read_tcp_flows(&mut flows)?;
        flows.histories.sort_unstable_by_key(|(direction, _)| *direction);

        let includes_external = match unchecked_for {
            // The previous process may have found other firewall rules.
            None => self.policy != ExternalPolicy::Never,
            Some(_) => settings.external_flows != ExternalFlows::NONE,
        };
        let is_caching = settings.learning_deadline != 0 && settings.allow_tcp != 0;
        tcp::update(|connection| {
            let senders = connection.directions.map(|direction| sender::find(&flows, direction));
            if senders.iter().any(Option::is_some) {
                return correction::of_known(connection.tracking, senders, &timeouts);
            }
            if !self.is_eligible(connection, includes_external) {
                return None;
            }

            match unchecked_for {
                // The previous process may have crashed before it could correct the entry.
                None => correction::of_unknown(connection.tracking, &timeouts),
                Some(period) if is_caching && flows.may_have_evicted => {
                    correction::of_evicted(connection.tracking, period, &timeouts)
                }
                Some(_) => None,
            }
        })
    }

    /// Returns whether the connection's addresses allow it to use the fast path.
    fn is_eligible(&self, connection: &Connection, includes_external: bool) -> bool {
        let is_in_overlay = connection
            .directions
            .map(|[source, _]| self.networks.iter().any(|network| network.contains(source.ip())));
        match is_in_overlay {
            [true, true] => true,
            [false, false] => false,
            _ => includes_external,
        }
    }
}

/// The flow cache ends with this process, and no other may follow before the entries expire.
impl Drop for Corrector {
    fn drop(&mut self) {
        if let Err(error) = self.correct(Some(Duration::ZERO)) {
            log_failure(&error);
        }
    }
}

/// Resets the timeout for unacknowledged data, if a release up to 0.5.0 has raised it. Those did not save the
/// previous value.
pub(super) async fn restore_sysctl() {
    if !sysctl::has_raised_unacknowledged_timeout() {
        return;
    }

    let restore = spawn_blocking(|| {
        // The existing connections rely on the long timeout.
        tcp::update(|Connection { tracking, .. }| {
            let acknowledged = Tracking { delivery: Delivery::Acknowledged, ..*tracking };
            (tracking.delivery == Delivery::Unacknowledged).then_some(acknowledged)
        })?;
        sysctl::reset_unacknowledged_timeout()
    });
    let setting =
        format!("net.netfilter.nf_conntrack_tcp_timeout_unacknowledged={DEFAULT_UNACKNOWLEDGED_SECONDS}");
    match restore.await.unwrap_or_else(|error| Err(error.into())) {
        Ok(()) => log_info(&format!("restored {setting}, which an earlier release had raised")),
        Err(error) => log_warn(&format!(
            "cannot restore {setting} ({error}), so conntrack keeps the entries of vanished clients for \
             days: set it with sysctl"
        )),
    }
}
