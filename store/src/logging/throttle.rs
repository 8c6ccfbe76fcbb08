//! Rate-limits repeated log messages. A recurring message is logged once, and then every [`REPEAT_INTERVAL`]
//! with the number of suppressed repeats.
//!
//! This module performs no I/O. The caller passes the time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The minimum interval between repeats of a message.
const REMINDER: Duration = Duration::from_secs(30);
/// The maximum number of tracked messages. Beyond it, repeats may be logged more often.
const MAX_KEPT: usize = 256;

/// The messages that were logged, by subject (`K`) and cause.
#[derive(Debug)]
pub(crate) struct LogThrottle<K> {
    told: BTreeMap<(K, String), LoggedLast>,
}

/// Permission to log a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Admitted {
    /// The number of repeats suppressed since the message was last logged, or `None` for a new message.
    pub(crate) held_back: Option<u64>,
}

#[derive(Debug)]
struct LoggedLast {
    at: Instant,
    held_back: u64,
}

impl<K: Ord + Clone> LogThrottle<K> {
    pub(crate) const fn new() -> LogThrottle<K> {
        LogThrottle { told: BTreeMap::new() }
    }

    /// Returns `Some` if the message with this subject and cause should be logged now.
    pub(crate) fn admit(&mut self, now: Instant, about: &K, why: &str) -> Option<Admitted> {
        let key = (about.clone(), why.to_owned());
        if let Some(told) = self.told.get_mut(&key) {
            if now.saturating_duration_since(told.at) < REMINDER {
                told.held_back += 1;
                return None;
            }
            let held_back = std::mem::take(&mut told.held_back);
            told.at = now;
            return Some(Admitted { held_back: Some(held_back) });
        }
        if self.told.len() >= MAX_KEPT {
            self.make_room(now);
        }
        self.told.insert(key, LoggedLast { at: now, held_back: 0 });
        Some(Admitted { held_back: None })
    }

    /// Forgets all messages: the next one is logged.
    pub(crate) fn clear(&mut self) {
        self.told.clear();
    }

    fn make_room(&mut self, now: Instant) {
        self.told.retain(|_, told| now.saturating_duration_since(told.at) < REMINDER);
        if self.told.len() >= MAX_KEPT {
            let oldest = self.told.iter().min_by_key(|(_, told)| told.at).map(|(key, _)| key.clone());
            if let Some(oldest) = oldest {
                self.told.remove(&oldest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::clock::now;

    const NEWS: Option<Admitted> = Some(Admitted { held_back: None });

    #[test]
    fn a_lasting_cause_is_told_once_and_then_every_reminder() {
        let (start, mut complaints) = (now(), LogThrottle::new());
        let at = |ms: u64| start + Duration::from_millis(ms);
        assert_eq!(complaints.admit(at(0), &1, "expired"), NEWS);
        for quarter in 1..120 {
            assert_eq!(complaints.admit(at(quarter * 250), &1, "expired"), None);
        }
        assert_eq!(complaints.admit(at(30_000), &1, "expired"), Some(Admitted { held_back: Some(119) }));
        assert_eq!(complaints.admit(at(30_250), &1, "expired"), None);
    }

    #[test]
    fn other_causes_and_other_peers_are_news() {
        let (start, mut complaints) = (now(), LogThrottle::new());
        assert_eq!(complaints.admit(start, &1, "expired"), NEWS);
        assert_eq!(complaints.admit(start, &1, "wrong CA"), NEWS);
        assert_eq!(complaints.admit(start, &2, "expired"), NEWS);
        assert_eq!(complaints.admit(start, &2, "expired"), None);
        complaints.clear();
        assert_eq!(complaints.admit(start, &2, "expired"), NEWS);
    }

    #[test]
    fn memory_is_bounded_and_the_newest_are_kept() {
        let (start, mut complaints) = (now(), LogThrottle::new());
        for who in 0..1000_u64 {
            let at = start + Duration::from_millis(who);
            assert_eq!(complaints.admit(at, &who, "no hello"), NEWS);
            assert!(complaints.told.len() <= MAX_KEPT);
        }
        assert_eq!(complaints.admit(start + Duration::from_secs(1), &999, "no hello"), None);
    }
}
