//! Explains lost probes of `cli ping-mesh` by comparing the kernel's drop counters before and after probing.

use std::collections::BTreeMap;

use overlay_api::wire::mesh::{Fault, Fix};
use overlay_api::wire::problem::Code;

use crate::host::kernel::device_counts;

/// A snapshot of the kernel's counters, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Counts(BTreeMap<String, u64>);

impl Counts {
    /// Parses `/proc/net/netstat` and `/proc/net/snmp`, which alternate lines of names and of values, each
    /// prefixed with the protocol.
    pub(crate) fn add_protocols(&mut self, text: &str) {
        let lines: Vec<&str> = text.lines().collect();
        for pair in lines.as_chunks::<2>().0 {
            let protocol = pair[0].split(':').next().unwrap_or_default();
            let columns = pair[0].split(' ').zip(pair[1].split(' ')).skip(1);
            let counts =
                columns.filter_map(|(name, count)| Some((format!("{protocol}{name}"), count.parse().ok()?)));
            self.0.extend(counts);
        }
    }

    /// Parses `/proc/net/snmp6`, which has a name and a value on each line. The `6` is removed, so that the
    /// names match those of IPv4.
    pub(crate) fn add_ipv6(&mut self, text: &str) {
        let count = |line: &str| {
            let (name, count) = line.split_once(char::is_whitespace)?;
            Some((name.replacen('6', "", 1), count.trim().parse().ok()?))
        };
        self.0.extend(text.lines().filter_map(count));
    }

    /// Reads `/proc/net/stat/nf_conntrack`: a line of names, and one of hexadecimal values for each CPU.
    pub(crate) fn add_conntrack(&mut self, text: &str) {
        let mut lines = text.lines().map(str::split_whitespace);
        let column = lines.next().and_then(|mut names| names.position(|name| name == "drop"));
        let counts = lines.filter_map(|mut line| u64::from_str_radix(line.nth(column?)?, 16).ok());
        self.0.insert("connections".to_owned(), counts.sum());
    }

    /// Reads the drops in `/proc/net/dev`.
    pub(crate) fn add_devices(&mut self, text: &str) {
        for (device, counts) in device_counts::parse(text) {
            self.0.insert(format!("in {device}"), counts.received.dropped);
            self.0.insert(format!("out {device}"), counts.sent.dropped);
        }
    }

    fn has_risen(&self, since: &Self, name: &str) -> bool {
        self.0.get(name) > since.0.get(name)
    }
}

/// Returns a fault if the conntrack table is full.
pub(crate) fn full_table(count: u64, max: u64) -> Option<Fault> {
    let what = format!("its conntrack table is full with {max} entries, so the kernel drops new connections");
    let fix = Fix::RaiseConntrackMax(max.saturating_mul(2));
    (count >= max).then(|| Fault::with_fix(Code::KernelDrops, what, fix))
}

/// Returns a fault for the first drop counter that has increased. `tunnel` is the overlay device, and
/// `uplink` is the underlay interface.
pub(crate) fn explain(before: &Counts, after: &Counts, tunnel: &str, uplink: &str) -> Option<Fault> {
    let fault = |counter: &str, what: &str, fix: &str| {
        after.has_risen(before, counter).then(|| Fault::new(Code::KernelDrops, what, fix))
    };
    let protocol_faults = [
        fault(
            "connections",
            "the kernel drops packets because it cannot keep track of more connections (conntrack)",
            "raise net.netfilter.nf_conntrack_max",
        ),
        fault(
            "TcpExtIPReversePathFilter",
            "the kernel drops packets whose answers would leave through another device (rp_filter)",
            &format!("set rp_filter to 2 for {tunnel} and {uplink}, or correct the routes"),
        ),
        fault(
            "UdpInCsumErrors",
            "packets arrive with a wrong checksum",
            &format!("turn off checksum offload on the sending hosts: `ethtool -K {uplink} tx off`"),
        ),
        fault("UdpRcvbufErrors", "a queue for UDP packets is full", "raise net.core.rmem_max"),
    ];
    let device_faults =
        [(tunnel, "in"), (tunnel, "out"), (uplink, "in"), (uplink, "out")].map(|(device, direction)| {
            let what = format!("{device} drops packets on their way {direction}");
            fault(&format!("{direction} {device}"), &what, &format!("look at `ip -s link show {device}`"))
        });
    protocol_faults.into_iter().chain(device_faults).flatten().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(filtered: u64, dropped: &str, lost: u64) -> Counts {
        let mut counts = Counts::default();
        counts.add_protocols(&format!(
            "TcpExt: A IPReversePathFilter B\nTcpExt: 1 {filtered} 3\nIpExt: A\nIpExt: 1\n"
        ));
        counts.add_conntrack(&format!("entries found drop early_drop\n01 02 {dropped} 04\n01 02 00 04\n"));
        counts.add_devices(&format!(
            "Inter-| Receive\n face |bytes\n  eth0: 1 2 3 0 5 6 7 8 1 2 3 {lost} 5 6 7 8\n"
        ));
        counts
    }

    #[test]
    fn increased_counter_is_explained() {
        let before = counts(1, "0a", 1);
        let message = |after: Counts| explain(&before, &after, "flannel.1", "eth0").map(|fault| fault.what);
        let mentions = |after, expected: &str| message(after).is_some_and(|what| what.contains(expected));
        assert_eq!(message(before.clone()), None);
        assert!(mentions(counts(2, "0a", 2), "(rp_filter)"));
        assert!(mentions(counts(2, "0b", 1), "(conntrack)"));
        assert!(mentions(counts(1, "0a", 2), "eth0 drops packets on their way out"));
        let mut by_ipv6 = before.clone();
        by_ipv6.add_ipv6("Ip6InReceives                   \t7\nUdp6InCsumErrors                \t1\n");
        assert!(mentions(by_ipv6, "a wrong checksum"));
        assert!(full_table(5, 5).is_some_and(|fault| fault.fix.ends_with("nf_conntrack_max=10")));
        assert_eq!(full_table(4, 5), None);
    }
}
