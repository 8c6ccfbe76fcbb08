//! Tells from the kernel's counters whether the host has traffic, so that overlayd can send fewer probes
//! while it has none.
//!
//! The host forwards the packets of its containers and of its published ports, including one per second of
//! each flow on the fast path. The load balancer counts the connections of the host's own programs.
//! overlayd's periodic probes change neither counter, but those of `cli ping-mesh` and the checks of the
//! firewall do.

#![expect(clippy::disallowed_methods, reason = "this I/O module reads the clock")]

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use netlink_sys::Socket;

use super::nftables::instruction::Instruction::Count;
use super::nftables::{PROTOCOL, SERVICES, means_no_nftables, ruleset};
use crate::host::system::mutex::lock;

/// The time without traffic after which a host is idle. It guesses that no request is about to arrive, which
/// nobody can know.
const IDLE_AFTER: Duration = Duration::from_secs(60);

/// Reads the counters, and returns whether the host is idle. It never is if they cannot be read.
pub(crate) fn is_idle() -> bool {
    static ACTIVITY: LazyLock<Mutex<Activity>> = LazyLock::new(|| Mutex::new(Activity::new()));
    lock(&ACTIVITY).is_idle()
}

struct Activity {
    /// The socket is kept, because closing it blocks on the kernel's clean-up.
    nftables: Option<Socket>,
    /// The files `snmp` and `snmp6`. They stay open, so that reading one takes a single system call.
    statistics: [Option<File>; 2],
    count: Option<u64>,
    changed_at: Instant,
}

impl Activity {
    fn new() -> Self {
        let statistics =
            ["snmp", "snmp6"].map(|name| File::open(format!("/proc/thread-self/net/{name}")).ok());
        Self { nftables: Socket::new(PROTOCOL).ok(), statistics, count: None, changed_at: Instant::now() }
    }

    fn is_idle(&mut self) -> bool {
        let [ipv4, ipv6] = self.statistics.each_ref().map(|file| file.as_ref().map_or_default(read_start));
        let connections = match self.nftables.as_ref().map(own_service_connections) {
            Some(Ok(connections)) => Some(connections),
            Some(Err(error)) if !means_no_nftables(&error) => None,
            // Without nftables, there are no service addresses.
            _ => Some(0),
        };

        let counts = forwarded_packets(&ipv4, &ipv6).zip(connections);
        self.record(counts.map(|(packets, connections)| packets + connections), Instant::now())
    }

    fn record(&mut self, count: Option<u64>, now: Instant) -> bool {
        if count.is_none() || count != self.count {
            self.count = count;
            self.changed_at = now;
        }
        now >= self.changed_at + IDLE_AFTER
    }
}

/// Returns the first lines of a file of statistics, which are those of IP.
fn read_start(file: &File) -> String {
    let mut buffer = [0; 2048];
    let length = file.read_at(&mut buffer, 0).unwrap_or(0);
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

fn forwarded_packets(snmp: &str, snmp6: &str) -> Option<u64> {
    // Each protocol has a line of names, and a line of values.
    let mut lines = snmp.lines().filter(|line| line.starts_with("Ip:")).map(str::split_whitespace);
    let column = lines.next()?.position(|name| name == "ForwDatagrams")?;
    let ipv4: u64 = lines.next()?.nth(column)?.parse().ok()?;

    let ipv6 =
        snmp6.lines().find_map(|line| line.strip_prefix("Ip6OutForwDatagrams")?.trim().parse::<u64>().ok());
    Some(ipv4 + ipv6.unwrap_or(0))
}

/// Sums the counters in the load balancer's `output` chains.
fn own_service_connections(socket: &Socket) -> io::Result<u64> {
    let mut sum = 0;
    for table in ruleset::tables(socket)?.iter().filter(|table| table.name.starts_with(SERVICES)) {
        let counts = ruleset::rules(socket, table.family, &[&table.name, "output"], |_, rule| {
            rule.instructions
                .iter()
                .find_map(|step| if let Count(count) = step { Some(*count) } else { None })
        })?;
        sum += counts.iter().sum::<u64>();
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::kernel::test_namespace::{in_namespace, run};

    #[test]
    fn forwarded_packets_of_both_families_count() {
        let snmp =
            "Ip: Forwarding InReceives ForwDatagrams\nIp: 1 5000 1\nTcp: MaxConn ActiveOpens\nTcp: -1 20\n";
        assert_eq!(forwarded_packets(snmp, "Ip6InReceives \t7\nIp6OutForwDatagrams \t300\n"), Some(301));
        assert_eq!(forwarded_packets(snmp, ""), Some(1));

        // An ordinary user cannot read the counters of nftables.
        let mut activity = Activity { nftables: None, ..Activity::new() };
        assert!(!activity.is_idle());
        assert!(activity.count.is_some(), "this kernel's counters cannot be parsed");
    }

    #[test]
    #[ignore = "needs root: tests/run"]
    fn connections_of_the_host_to_service_addresses_count() {
        let tables = "table ip overlayd-services-1 { chain output { counter packets 5 bytes 0; }; chain c { \
            counter packets 1 bytes 0; }; }
            table ip other { chain output { counter packets 2 bytes 0; }; }";
        let count = in_namespace(async move {
            run("nft", &[tables]);

            let mut activity = Activity::new();
            activity.is_idle();
            activity.count
        });
        assert_eq!(count, Some(5));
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
