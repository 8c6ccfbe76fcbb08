//! Schedules overlayd's background checks for blockers, such as firewall rules that drop overlay traffic, and
//! decides which findings to report. The caller passes in the current time and runs the probes.
//!
//! Only successful probes prove that the path is clear. After any other result overlayd checks again, because
//! the kernel sends no notification when a temporary overload ends, nor for every kind of fix.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use overlay_api::wire::problem::Code;

/// The delay between a firewall change and the check. It lets overlayd repair its own rules first.
pub(crate) const DELAY: Duration = Duration::from_secs(2);
/// The interval between checks while other programs change rules constantly.
const SPACING: Duration = Duration::from_secs(10);
/// How many consecutive changes are checked promptly before throttling starts.
const QUICK: u32 = 5;
/// While probes fail, the delay between checks doubles up to this limit.
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// The result of one round of probes.
#[derive(Debug)]
pub(crate) enum Look {
    Passed,
    /// The probes were lost or not sent. The set holds the blockers that were found, and may be empty.
    NotPassed(BTreeSet<(Code, String)>),
}

#[derive(Debug)]
pub(crate) struct Obstacles {
    confirmed: BTreeSet<(Code, String)>,
    last_seen: BTreeSet<(Code, String)>,
    /// Whether a blocker was confirmed since probes last passed.
    was_blocked: bool,
    looked: Instant,
    due: Option<Instant>,
    pause: Duration,
    /// Whether rules have changed since the last check.
    has_changed: bool,
    changes_in_a_row: u32,
}

impl Obstacles {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            confirmed: BTreeSet::new(),
            last_seen: BTreeSet::new(),
            was_blocked: false,
            looked: now,
            due: Some(now + DELAY),
            pause: DELAY,
            has_changed: false,
            changes_in_a_row: 0,
        }
    }

    /// Returns the time of the next check, or `None` if none is needed until the rules change.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Returns the blockers to warn about. A blocker must appear in two consecutive checks, because the rules
    /// of a starting program may briefly precede overlayd's.
    pub(crate) fn confirmed(&self) -> &BTreeSet<(Code, String)> {
        &self.confirmed
    }

    /// Records a change of the firewall rules, and schedules a check.
    pub(crate) fn note_change(&mut self, now: Instant) {
        if std::mem::replace(&mut self.has_changed, true) {
            return;
        }
        // Respond quickly to an operator who is fixing a rule, but throttle programs that change rules
        // constantly.
        self.changes_in_a_row = if now < self.looked + SPACING { self.changes_in_a_row + 1 } else { 0 };
        self.pause = if self.changes_in_a_row > QUICK { SPACING } else { DELAY };
        let next = now + self.pause;
        self.due = Some(self.due.map_or(next, |due| due.min(next)));
    }

    /// Records the result of a check. Returns whether the path was blocked and is now clear.
    pub(crate) fn note_look(&mut self, look: Look, now: Instant) -> bool {
        (self.looked, self.has_changed) = (now, false);
        let Look::NotPassed(seen) = look else {
            self.confirmed.clear();
            self.last_seen.clear();
            self.due = None;
            return std::mem::take(&mut self.was_blocked);
        };
        // Probes to a dead peer never pass, so a warning is also cleared when two consecutive checks do not
        // find its cause.
        self.confirmed.retain(|line| seen.contains(line) || self.last_seen.contains(line));
        self.confirmed.extend(seen.intersection(&self.last_seen).cloned());
        self.was_blocked |= !self.confirmed.is_empty();
        self.last_seen = seen;
        self.due = Some(now + self.pause);
        self.pause = (2 * self.pause).min(LONGEST_PAUSE);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost(lines: &[&str]) -> Look {
        Look::NotPassed(lines.iter().map(|&line| (Code::PacketFilter, line.to_owned())).collect())
    }

    /// Simulates one hour. Returns the seconds at which checks ran, and the reports with their times.
    #[expect(clippy::disallowed_methods, reason = "virtual time needs a start")]
    fn hour(changes: impl Fn(u64) -> bool, probes: impl Fn(u64) -> Look) -> (Vec<u64>, Vec<String>) {
        let start = Instant::now();
        let (mut obstacles, mut looks, mut said) = (Obstacles::new(start), Vec::new(), Vec::new());
        for second in 0..3600 {
            let now = start + Duration::from_secs(second);
            if obstacles.due().is_some_and(|due| due <= now) {
                looks.push(second);
                let before = obstacles.confirmed().clone();
                if obstacles.note_look(probes(second), now) {
                    said.push(format!("{second}: free"));
                } else if *obstacles.confirmed() != before {
                    let lines: BTreeSet<&String> =
                        obstacles.confirmed().iter().map(|(_, line)| line).collect();
                    said.push(format!("{second}: {lines:?}").replace('"', ""));
                }
            }
            if changes(second) {
                obstacles.note_change(now);
            }
        }
        (looks, said)
    }

    #[test]
    fn a_free_way_is_probed_only_at_the_start_and_after_changes() {
        assert_eq!(hour(|second| second == 100, |_| Look::Passed), (vec![2, 102], vec![]));
    }

    #[test]
    fn a_rule_that_is_there_for_a_moment_is_not_reported() {
        let probes = |second| if second < 3 { lost(&["docker"]) } else { Look::Passed };
        assert_eq!(hour(|_| false, probes), (vec![2, 4], vec![]));
    }

    /// firewalld reloads on a busy host, and opens only the tunnel's port.
    #[test]
    fn an_unclear_look_does_not_hide_the_next_obstacle() {
        for during_the_reload in [&[][..], &["reload"]] {
            let probes = |second| match second {
                ..1000 => lost(&["port"]),
                1000..1003 => lost(during_the_reload),
                1003..2000 => lost(&["forward"]),
                _ => Look::Passed,
            };
            let (_, said) = hour(|second| second == 1000 || second == 2000, probes);
            assert_eq!(said, ["4: {port}", "1004: {}", "1008: {forward}", "2002: free"]);
        }
    }

    #[test]
    fn a_warning_outlasts_one_unclear_look_and_ends_without_an_announced_change() {
        let probes = |second| match second {
            8 => lost(&[]),
            ..1000 => lost(&["legacy"]),
            _ => Look::Passed,
        };
        let (looks, said) = hour(|_| false, probes);
        assert_eq!(looks, [2, 4, 8, 16, 32, 64, 128, 256, 512, 812, 1112]);
        assert_eq!(said, ["4: {legacy}", "1112: free"]);
    }

    #[test]
    fn with_a_dead_peer_a_warning_ends_but_the_way_is_not_called_free() {
        let probes = |second| lost(if second < 100 { &["port"] } else { &[] });
        assert_eq!(hour(|second| second == 100, probes).1, ["4: {port}", "104: {}"]);
    }

    #[test]
    fn rules_that_change_all_the_time_neither_prevent_looks_nor_multiply_them() {
        for (looks, _) in [hour(|_| true, |_| Look::Passed), hour(|_| true, |_| lost(&["port"]))] {
            assert!(looks[6..].windows(2).all(|pair| pair[1] - pair[0] == 10), "{looks:?}");
            assert!(looks.last() >= Some(&3590), "{looks:?}");
        }
    }
}
