//! The fast path section of `cli health`: counts the hosts that use the eBPF fast path, and says why the
//! others do not. The kernel's path works too, so none of this is a problem.

use std::collections::BTreeMap;
use std::io::{self, Write};

use cli_common::section::{count, grouped};
use overlay_api::wire::mesh::node_report::FastPathStatus;
use serde::Serialize;

use crate::ping_mesh::join_truncated;

/// The part of the report about the fast path.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct FastPathUse {
    hosts_on: usize,
    hosts_total: usize,
    /// The names of the hosts that do not use the fast path for all traffic, by the description of their
    /// state.
    #[serde(skip)]
    notes: BTreeMap<String, Vec<String>>,
}

impl FastPathUse {
    /// Summarizes the states of the named hosts. Returns `None` if there are none.
    pub(super) fn evaluate(hosts: &[(&str, &FastPathStatus)]) -> Option<Self> {
        if hosts.is_empty() {
            return None;
        }

        let note = |(name, status): &(&str, &FastPathStatus)| {
            let text = if !status.on {
                format!("off: {}", status.reason)
            } else if status.reason.is_empty() {
                return None;
            } else {
                format!("on, but {}", status.reason)
            };
            Some((text, (*name).to_owned()))
        };
        Some(Self {
            hosts_on: hosts.iter().filter(|(_, status)| status.on).count(),
            hosts_total: hosts.len(),
            notes: grouped(hosts.iter().filter_map(note)),
        })
    }

    pub(super) fn print_text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "fast path: used by {} of {}", self.hosts_on, count(self.hosts_total, "host"))?;
        for (note, names) in &self.notes {
            writeln!(out, "  {}: {note}", join_truncated(names))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_with_the_same_reason_share_a_line() -> io::Result<()> {
        let status = |on, reason: &str| FastPathStatus { on, reason: reason.to_owned() };
        let [on, limited, off] =
            [status(true, ""), status(true, "UDP is slow"), status(false, "a rule counts")];
        let hosts = [("a", &on), ("b", &off), ("c", &limited), ("d", &off)];

        let mut out = Vec::new();
        FastPathUse::evaluate(&hosts).iter().try_for_each(|section| section.print_text(&mut out))?;
        let expected = "fast path: used by 2 of 4 hosts\n  b, d: off: a rule counts\n  c: on, but UDP is \
                        slow\n";
        assert_eq!(String::from_utf8_lossy(&out), expected);
        assert_eq!(FastPathUse::evaluate(&[]), None);
        Ok(())
    }
}
