//! Tells from the kernel's counters whether the host has traffic, so that overlayd can send fewer probes while it has none.
//!
//! The host forwards the packets of its containers and of its published ports, including one per second of each flow on
//! the fast path. Its own programs reach containers by opening TCP connections. overlayd's probes change neither counter.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::fs;
use std::time::{Duration, Instant};

/// The time without traffic after which a host is idle. It guesses that no request is about to arrive, which nobody can know.
const IDLE_AFTER: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(crate) struct Activity {
    count: Option<u64>,
    changed_at: Instant,
}

impl Activity {
    pub(crate) fn new() -> Self {
        Self { count: None, changed_at: Instant::now() }
    }

    /// Reads the counters, and returns whether the host is idle. It never is if they cannot be read.
    pub(crate) fn is_idle(&mut self) -> bool {
        let [ipv4, ipv6] = ["snmp", "snmp6"]
            .map(|name| fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default());
        self.record(count(&ipv4, &ipv6), Instant::now())
    }

    fn record(&mut self, count: Option<u64>, now: Instant) -> bool {
        if count.is_none() || count != self.count {
            self.count = count;
            self.changed_at = now;
        }
        now >= self.changed_at + IDLE_AFTER
    }
}

/// Returns the sum of the forwarded packets and the opened connections.
fn count(snmp: &str, snmp6: &str) -> Option<u64> {
    // Each protocol has a line of names, and a line of values.
    let counter = |protocol: &str, name: &str| -> Option<u64> {
        let mut lines = snmp.lines().filter(|line| line.starts_with(protocol)).map(str::split_whitespace);
        let column = lines.next()?.position(|word| word == name)?;
        lines.next()?.nth(column)?.parse().ok()
    };
    let ipv6 =
        snmp6.lines().find_map(|line| line.strip_prefix("Ip6OutForwDatagrams")?.trim().parse::<u64>().ok());

    Some(counter("Ip:", "ForwDatagrams")? + counter("Tcp:", "ActiveOpens")? + ipv6.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_forwarded_packets_and_opened_connections_count() {
        let snmp =
            "Ip: Forwarding InReceives ForwDatagrams\nIp: 1 5000 1\nTcp: MaxConn ActiveOpens\nTcp: -1 20\n";
        assert_eq!(count(snmp, "Ip6InReceives \t7\nIp6OutForwDatagrams \t300\n"), Some(321));
        assert_eq!(count(snmp, ""), Some(21));

        let mut activity = Activity::new();
        assert!(!activity.is_idle());
        assert!(activity.count.is_some(), "this kernel's counters cannot be parsed");
    }

    #[test]
    fn host_is_idle_only_while_the_counters_are_known_to_stand_still() {
        let mut activity = Activity::new();
        let mut now = Instant::now();
        for (count, is_idle) in
            [(Some(1), false), (Some(1), true), (Some(2), false), (None, false), (None, false)]
        {
            now += IDLE_AFTER;
            assert_eq!(activity.record(count, now), is_idle, "{count:?}");
        }
    }
}
