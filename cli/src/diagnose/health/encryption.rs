//! Says on how many paths the hosts have encrypted packets. Pure.
//!
//! A path counts if the sending host's WireGuard has agreed on keys with the other host, and its packet filter leaves containers' packets no
//! other way. What the network config asks for does not count.

use std::io::{self, Write};

use overlay::mesh::Encryption;
use serde::Serialize;

use crate::diagnose::ping_mesh::NOT_ENCRYPTED;
use crate::diagnose::section::several;

/// The part of the report about encryption.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct EncryptedPaths {
    paths_seen: usize,
    paths_total: usize,
    problems: Vec<String>,
}

impl EncryptedPaths {
    /// Judges the names and states of the hosts that have reported, among those of so many `leases`. `None` if nobody encrypts, or `is_wanted` to.
    pub(super) fn of(hosts: &[(&str, &[Encryption])], leases: usize, is_wanted: bool) -> Option<Self> {
        if !is_wanted && hosts.iter().all(|(_, families)| families.is_empty()) {
            return None;
        }
        let others = leases.saturating_sub(1);
        let is_filtered = |family: &Encryption| family.is_tunnel_only == Some(true);
        let seen = |family: &Encryption| if is_filtered(family) { family.peers.min(others) } else { 0 };
        let paths_seen = hosts.iter().filter_map(|(_, families)| families.iter().map(seen).min()).sum();
        let open = hosts.iter().filter(|(_, families)| !families.iter().all(is_filtered));
        let open = several(open.map(|(name, _)| *name));
        let problem = (!open.is_empty()).then(|| {
            format!("{open}: no packet filter keeps packets in the tunnel: run `journalctl -u overlayd` there to see why")
        });
        Some(Self { paths_seen, paths_total: leases * others, problems: problem.into_iter().collect() })
    }

    pub(super) fn are_all(&self) -> bool {
        self.paths_total > 0 && self.paths_seen == self.paths_total
    }

    pub(super) fn print_text(&self, out: &mut dyn Write) -> io::Result<()> {
        let Self { paths_seen, paths_total, problems } = self;
        // Keys may have been agreed on through a port that lets in answers only, or before it was closed.
        let untested = "whether the ports are open, only `cli ping-mesh` tests";
        writeln!(
            out,
            "encryption: seen on {paths_seen} of {paths_total} paths; {NOT_ENCRYPTED}; {untested}"
        )?;
        problems.iter().try_for_each(|problem| writeln!(out, "  {problem}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_counts_with_keys_and_the_filter_in_both_families() {
        let state =
            |peers, filter| Encryption { peers, is_tunnel_only: Some(filter), ..Encryption::default() };
        let seen = |second: &[Encryption]| {
            let first = [state(1, true)];
            let paths = EncryptedPaths::of(&[("a", &first[..]), ("b", second)], 2, true);
            paths.map(|paths| (paths.paths_seen, paths.are_all(), paths.problems.len()))
        };
        assert_eq!(seen(&[state(1, true)]), Some((2, true, 0)));
        assert_eq!(seen(&[state(9, true), state(0, true)]), Some((1, false, 0)));
        assert_eq!(seen(&[state(1, false)]), Some((1, false, 1)));
        assert_eq!(seen(&[]), Some((1, false, 0)), "another backend, or an earlier release");
        assert_eq!(EncryptedPaths::of(&[("a", &[][..])], 2, false), None);
        assert!(EncryptedPaths::of(&[], 2, true).is_some_and(|paths| paths.paths_seen == 0));
    }
}
