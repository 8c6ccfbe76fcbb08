//! Lets the tasks of the eBPF fast path sleep while no packet flows.
//!
//! The reconciler polls the host only so that the programs never bypass something that needs every packet.
//! On an idle host it withdraws their permission to learn flows instead. The next packet then takes the slow
//! path and wakes the reconciler, which checks the host before it restores the permission.

use std::os::fd::AsFd as _;
use std::time::Duration;

use overlay_datapath::kernel::fast_path::Notifier;
use tokio::io::Interest;
use tokio::time::{Instant, sleep};

use crate::host::system::async_fd;

/// The time without packets after which the host is idle.
const IDLE_AFTER: Duration = Duration::from_secs(3);

/// How closely the reconciler follows the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Pace {
    #[default]
    Active,
    /// The programs learn nothing. The checks only maintain conntrack's timeouts and the status.
    Idle,
}

impl Pace {
    /// Returns the time between two checks of the host. Each ends with a heartbeat for the programs.
    pub(super) fn interval(self) -> Duration {
        match self {
            Self::Active => Duration::from_millis(500),
            Self::Idle => Duration::from_secs(10),
        }
    }

    /// Returns how long the programs rely on a heartbeat. They must then stop, because overlayd would no
    /// longer notice changes such as traffic shaping at a port.
    pub(super) fn heartbeat_timeout(self) -> Duration {
        self.interval() + Duration::from_millis(1500)
    }
}

/// Derives the [`Pace`] from the containers' packet counters. It performs no I/O.
#[derive(Debug)]
pub(super) struct Activity {
    packets: u64,
    active_at: Instant,
}

impl Activity {
    pub(super) fn new(now: Instant) -> Self {
        Self { packets: 0, active_at: now }
    }

    pub(super) fn wake(&mut self, now: Instant) {
        self.active_at = now;
    }

    /// Returns the pace, given the number of `packets` so far.
    pub(super) fn pace(&mut self, packets: u64, now: Instant) -> Pace {
        if std::mem::replace(&mut self.packets, packets) != packets {
            self.wake(now);
        }
        if now < self.active_at + IDLE_AFTER { Pace::Active } else { Pace::Idle }
    }
}

/// Waits until a notification is pending. If the runtime cannot watch the notifier, it returns after a short
/// time, so that the caller polls. This function is cancel safe.
pub(super) async fn notified(notifier: &Notifier) {
    // The kernel signals only the first pending notification, but a new registration finds an old one too.
    if let Ok(file) = async_fd::register(notifier.as_fd(), Interest::READABLE)
        && file.readable().await.is_ok()
    {
        return;
    }
    sleep(Pace::Active.interval()).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_idle_only_after_a_time_without_packets_or_events() {
        let start = Instant::now();
        let at = |periods: f64| start + IDLE_AFTER.mul_f64(periods);
        let mut activity = Activity::new(start);

        assert_eq!(activity.pace(0, at(0.9)), Pace::Active);
        assert_eq!(activity.pace(0, at(1.0)), Pace::Idle);
        assert_eq!(activity.pace(1, at(5.0)), Pace::Active);
        assert_eq!(activity.pace(1, at(6.0)), Pace::Idle);
        activity.wake(at(7.0));
        assert_eq!(activity.pace(1, at(7.9)), Pace::Active);
    }
}
