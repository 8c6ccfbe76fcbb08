//! The encryption section of `cli health`: counts the host-to-host paths on which WireGuard encryption was
//! observed.
//!
//! A path is counted if the sender has completed a WireGuard handshake with the receiver, and the sender's
//! firewall rules keep container traffic from bypassing the tunnel. The network config alone is not evidence.
//!
//! A path between hosts with different preshared keys (PSKs) is not counted. Its last session outlives the
//! key change by minutes, and the device reports that handshake indefinitely.

use std::collections::BTreeMap;
use std::io::{self, Write};

use cli_common::section::{english_list, grouped};
use overlay_api::wire::mesh::Encryption;
use overlay_api::wire::mesh::node_report::NodeReport;
use serde::Serialize;

use crate::{
    ping_mesh::{ENCRYPTION_CAVEAT, join_truncated},
    problem::{Code, Problems},
};

/// The maximum lifetime of a WireGuard session key, in seconds.
const KEY_LIFETIME_S: u64 = 180;

/// The part of the report about encryption.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct EncryptedPaths {
    paths_seen: usize,
    paths_total: usize,
    /// The longest time since the last handshake on any path.
    oldest_handshake_s: u64,
    pub(super) problems: Problems,
}

impl EncryptedPaths {
    /// Counts the encrypted paths. `hosts` contains the name of each host that has reported, and its state
    /// for each IP family. `host_count` is the total number of hosts.
    ///
    /// Returns `None` if no host encrypts and the network config does not require it (`is_required`).
    pub(super) fn evaluate(
        hosts: &[(&str, &[Encryption])],
        host_count: usize,
        is_required: bool,
    ) -> Option<Self> {
        if !is_required && hosts.iter().all(|(_, families)| families.is_empty()) {
            return None;
        }
        let others = host_count.saturating_sub(1);
        let is_filtered = |family: &Encryption| family.is_tunnel_only;
        let by_psk = hosts_by_psk(hosts);
        let with_psk: usize = by_psk.values().map(Vec::len).sum();
        let encrypted_peers = |family: &Encryption| {
            let same = family.psk_fingerprint.and_then(|psk| by_psk.get(&psk));
            let with_another_psk = same.map_or(0, |same| with_psk - same.len());
            if is_filtered(family) { family.peers.min(others.saturating_sub(with_another_psk)) } else { 0 }
        };
        let paths_seen =
            hosts.iter().filter_map(|(_, families)| families.iter().map(encrypted_peers).min()).sum();
        let unfiltered = hosts.iter().filter(|(_, families)| !families.iter().all(is_filtered));
        let text = "no firewall rule keeps packets in the tunnel: overlayd's log there shows why";
        let mut problems = Problems::default();
        problems
            .add_each(unfiltered.map(|(name, _)| ((*name).to_owned(), Code::Encryption, text.to_owned())));
        problems.add_each(different_psks(by_psk));
        let ages = hosts.iter().flat_map(|(_, families)| *families).map(|family| family.oldest_handshake_s);
        let oldest_handshake_s = ages.max().unwrap_or_default();
        Some(Self { paths_seen, paths_total: host_count * others, oldest_handshake_s, problems })
    }

    pub(super) fn are_all_encrypted(&self) -> bool {
        self.paths_total > 0 && self.paths_seen == self.paths_total
    }

    pub(super) fn print_text(&self, out: &mut dyn Write) -> io::Result<()> {
        let Self { paths_seen, paths_total, oldest_handshake_s, problems } = self;
        let stale = if *paths_seen > 0 && *oldest_handshake_s > KEY_LIFETIME_S {
            format!(
                ", but some are idle or broken, with the last handshake up to {} minutes ago",
                oldest_handshake_s.div_ceil(60)
            )
        } else {
            String::new()
        };
        // A handshake may have passed a firewall that allows only replies, or may predate the closing of the
        // port.
        let untested = "run `cli ping-mesh` to test whether the ports are open";
        writeln!(
            out,
            "encryption: seen on {paths_seen} of {paths_total} paths{stale}; {ENCRYPTION_CAVEAT}; {untested}"
        )?;
        problems.print(out, "  ")
    }
}

/// Returns a problem for each host whose handshakes with running hosts keep failing. `reports` contains the
/// current reports with their hosts' names. Handshakes with a host that is down are expected to fail.
pub(super) fn failing_handshakes(reports: &[(String, &NodeReport)]) -> Vec<(String, Code, String)> {
    let should_answer = |report: &NodeReport| {
        !report.is_final() && report.handshakes.as_ref().is_none_or(|handshakes| !handshakes.is_starting)
    };
    let running = reports.iter().filter(|(_, report)| should_answer(report));
    let running: BTreeMap<_, _> = running.map(|(name, report)| (report.subnet, name)).collect();
    let problem = |(name, report): &(String, &NodeReport)| {
        let peers =
            join_truncated(report.handshakes.as_ref()?.failing.iter().filter_map(|peer| running.get(peer)));
        let text = format!(
            "WireGuard handshakes with {peers} keep failing: run `cli ping-mesh` to test the tunnel's port; \
             if it is open and this host's clock was set back, delete its WireGuard key file and restart its \
             overlayd"
        );
        (!peers.is_empty()).then(|| (name.clone(), Code::PathTunnel, text))
    };
    reports.iter().filter_map(problem).collect()
}

/// Groups the host names by the fingerprint of their preshared key. Hosts that report no fingerprint are
/// omitted.
fn hosts_by_psk<'a>(hosts: &[(&'a str, &[Encryption])]) -> BTreeMap<u32, Vec<&'a str>> {
    let psk = |families: &[Encryption]| families.iter().find_map(|family| family.psk_fingerprint);
    grouped(hosts.iter().filter_map(|(name, families)| Some((psk(families)?, *name))))
}

/// Returns a problem for each host whose preshared key differs from the most common one.
fn different_psks(by_psk: BTreeMap<u32, Vec<&str>>) -> Vec<(String, Code, String)> {
    let mut groups: Vec<_> = by_psk.into_values().collect();
    groups.sort_by_key(|names| (names.len(), names.first().copied()));
    let text = format!(
        "the PSK differs from that of {}, and tunnels between them stop working within 3 minutes: restart \
         overlayd on each host that has not been restarted since the network config changed",
        english_list(groups.pop().unwrap_or_default()),
    );
    groups.into_iter().flatten().map(|name| (name.to_owned(), Code::Encryption, text.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_needs_handshake_and_firewall_rules_in_both_families() {
        let state = |peers, filter| Encryption { peers, is_tunnel_only: filter, ..Encryption::default() };
        // Returns the number of encrypted paths, whether all are encrypted, and the number of problems.
        let seen = |host_b: &[Encryption]| {
            let host_a = [state(1, true)];
            let paths = EncryptedPaths::evaluate(&[("a", &host_a[..]), ("b", host_b)], 2, true);
            paths.map(|paths| (paths.paths_seen, paths.are_all_encrypted(), paths.problems.lines().len()))
        };
        assert_eq!(seen(&[state(1, true)]), Some((2, true, 0)));
        assert_eq!(seen(&[state(9, true), state(0, true)]), Some((1, false, 0)));
        assert_eq!(seen(&[state(1, false)]), Some((1, false, 1)));
        assert_eq!(
            seen(&[]),
            Some((1, false, 0)),
            "a host that reports no encryption state must not be counted"
        );
        assert_eq!(EncryptedPaths::evaluate(&[("a", &[][..])], 2, false), None);
        assert!(EncryptedPaths::evaluate(&[], 2, true).is_some_and(|paths| paths.paths_seen == 0));
    }

    #[test]
    fn expired_handshakes_are_reported_with_their_age() -> io::Result<()> {
        for (oldest_handshake_s, expected) in [
            (180, "2 of 2 paths; not"),
            (
                3_601,
                "2 of 2 paths, but some are idle or broken, with the last handshake up to 61 minutes ago; \
                 not",
            ),
        ] {
            let new = Encryption { peers: 1, is_tunnel_only: true, ..Encryption::default() };
            let old = Encryption { oldest_handshake_s, ..new };
            let mut text = Vec::new();
            EncryptedPaths::evaluate(&[("a", &[new][..]), ("b", &[old][..])], 2, true)
                .map(|paths| paths.print_text(&mut text))
                .transpose()?;
            assert!(String::from_utf8_lossy(&text).contains(expected), "{oldest_handshake_s}");
        }
        Ok(())
    }

    #[test]
    fn handshake_between_hosts_with_different_psks_is_not_counted() {
        let evaluate = |psks: [Option<u32>; 3]| {
            let states = psks.map(|psk_fingerprint| {
                [Encryption { peers: 2, is_tunnel_only: true, psk_fingerprint, ..Encryption::default() }]
            });
            let hosts: Vec<_> =
                ["a", "b", "c"].into_iter().zip(states.iter().map(|state| &state[..])).collect();
            let paths = EncryptedPaths::evaluate(&hosts, 3, true)?;
            Some((paths.paths_seen, paths.problems.lines().concat().split(',').next()?.to_owned()))
        };
        assert_eq!(
            evaluate([Some(1), Some(2), Some(1)]),
            Some((2, "b: the PSK differs from that of a and c".to_owned()))
        );
        assert_eq!(
            evaluate([Some(1), None, Some(1)]),
            Some((6, String::new())),
            "a host that reports no fingerprint must not count as a mismatch"
        );
    }
}
