//! Alarms, which report a member's problem (no space or corrupt state) to the whole cluster.
//!
//! Alarms are replicated state, as in etcd: commands raise and clear them, so every member reports the same
//! alarms, also for a member that is down. The kinds are etcd's.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
pub use weft_common::alarm::{
    MEMORY_FULL, OVER_QUOTA, RAISED_BY_CLIENT, RAISED_WITHOUT_MEMBER, is_raised_by_client,
};

use crate::wire::command::AlarmKind;

/// The maximum length of an alarm's text, in bytes. Longer texts are truncated.
pub const MAX_TEXT_BYTES: usize = 400;

/// The raised alarms, with their texts: at most one of each kind for each member.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Alarms(BTreeMap<(u64, AlarmKind), String>);

impl Alarms {
    /// Whether no alarm is raised.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the member, kind and text of each alarm, in order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, AlarmKind, &str)> {
        self.0.iter().map(|(&(member, kind), text)| (member, kind, text.as_str()))
    }

    /// The text of a member's alarm; `None` if it is not raised.
    pub fn get(&self, member: u64, kind: AlarmKind) -> Option<&str> {
        self.0.get(&(member, kind)).map(String::as_str)
    }

    /// Whether any member has an alarm of this kind.
    pub fn any(&self, kind: AlarmKind) -> bool {
        self.0.keys().any(|(_, raised)| *raised == kind)
    }

    /// Returns whether any member's v3 keyspace exceeds its quota, or a client has raised `NOSPACE`.
    pub fn is_over_quota(&self) -> bool {
        self.iter().any(|(_, kind, text)| kind == AlarmKind::NoSpace && is_quota_alarm(text))
    }

    /// Whether a member's disk is full.
    pub fn is_disk_full(&self, member: u64) -> bool {
        self.get(member, AlarmKind::NoSpace).is_some_and(|text| !is_quota_alarm(text) && text != MEMORY_FULL)
    }

    /// Whether the data has filled the memory of any member other than `me`.
    pub fn is_other_memory_full(&self, me: u64) -> bool {
        self.iter().any(|(member, _, text)| member != me && text == MEMORY_FULL)
    }

    /// Raises an alarm. If it is raised already, it keeps its text. A text longer than [`MAX_TEXT_BYTES`] is
    /// truncated.
    pub(super) fn raise(&mut self, member: u64, kind: AlarmKind, mut text: String) {
        let fits = (0..=MAX_TEXT_BYTES).rev().find(|&at| text.is_char_boundary(at));
        text.truncate(fits.unwrap_or(0));
        self.0.entry((member, kind)).or_insert(text);
    }

    pub(super) fn clear(&mut self, member: u64, kind: AlarmKind) {
        self.0.remove(&(member, kind));
    }

    /// Drops the alarms of this kind.
    pub fn clear_kind(&mut self, kind: AlarmKind) {
        self.0.retain(|(_, raised), _| *raised != kind);
    }

    /// Clears all alarms of a member that has left.
    pub(super) fn clear_member(&mut self, member: u64) {
        self.0.retain(|(raised_by, _), _| *raised_by != member);
    }
}

/// Returns whether a `NOSPACE` alarm with this text affects only the v3 keyspace.
fn is_quota_alarm(text: &str) -> bool {
    text == OVER_QUOTA || is_raised_by_client(text)
}

/// The format of `/health`: `ALARM CORRUPT of member 8211f1d0f64f3269: why; ALARM ...`.
impl fmt::Display for Alarms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (member, kind, text)) in self.iter().enumerate() {
            let separator = if at > 0 { "; " } else { "" };
            write!(f, "{separator}ALARM {kind} of member {member:x}: {text}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alarm_is_raised_once_and_shown_with_its_first_reason() {
        let mut alarms = Alarms::default();
        alarms.raise(0x1f, AlarmKind::Corrupt, "first".to_owned());
        alarms.raise(0x1f, AlarmKind::Corrupt, "second".to_owned());
        alarms.raise(2, AlarmKind::NoSpace, "full".to_owned());
        assert_eq!(alarms.to_string(), "ALARM NOSPACE of member 2: full; ALARM CORRUPT of member 1f: first");
        assert!(alarms.any(AlarmKind::NoSpace) && alarms.get(2, AlarmKind::Corrupt).is_none());
        alarms.clear(2, AlarmKind::NoSpace);
        alarms.clear(2, AlarmKind::NoSpace);
        assert!(!alarms.any(AlarmKind::NoSpace) && !alarms.is_empty());
    }

    #[test]
    fn full_disk_is_distinguished_from_exceeded_quota() {
        let mut alarms = Alarms::default();
        alarms.raise(1, AlarmKind::NoSpace, "full".to_owned());
        assert!(alarms.is_disk_full(1) && !alarms.is_disk_full(2) && !alarms.is_over_quota());
        alarms.raise(2, AlarmKind::NoSpace, MEMORY_FULL.to_owned());
        assert!(!alarms.is_disk_full(2) && !alarms.is_over_quota());
        assert!(alarms.is_other_memory_full(1) && !alarms.is_other_memory_full(2));
        alarms.clear(2, AlarmKind::NoSpace);
        for text in [OVER_QUOTA, RAISED_BY_CLIENT, RAISED_WITHOUT_MEMBER] {
            alarms.raise(2, AlarmKind::NoSpace, text.to_owned());
            assert!(alarms.is_over_quota() && !alarms.is_disk_full(2));
            alarms.clear(2, AlarmKind::NoSpace);
        }
    }

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        let mut alarms = Alarms::default();
        alarms.raise(1, AlarmKind::NoSpace, "ä€".repeat(MAX_TEXT_BYTES));
        let text = alarms.get(1, AlarmKind::NoSpace).unwrap_or_default();
        assert!((MAX_TEXT_BYTES - 3..=MAX_TEXT_BYTES).contains(&text.len()));
    }
}
