//! What a host reports about the scheduled backups of projects. This module performs no I/O.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::text::{Label, Name};
use crate::wire::problem::Code;

/// The state of each project for which a host has a schedule.
pub type Statuses = BTreeMap<Name, Status>;

/// The state of one project's backups on one host. Times are in seconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The name that the ledger has for the host, which may differ from the kernel's.
    pub host: Option<Label>,
    /// The time by which the next backup must be complete. It is `None` on a host that has no data, and only
    /// keeps a copy of the schedule.
    pub due_s: Option<i64>,
    /// The time of the newest snapshot.
    pub saved_s: Option<i64>,
    /// The reason why the last attempt has failed. In the store, it contains no credentials.
    pub failure: Option<Label>,
    /// The number of attempts that have ended.
    pub attempts: u64,
    /// The lock or the host for which the running backup is waiting. Hosts do that every day.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting: Option<Label>,
    /// The part of the repository's data that the next check reads. It advances only when a check passes.
    pub next_part: u8,
    /// Whether the next check reads all parts, because `cli volume verify` has failed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reads_all: bool,
    /// Whether the next backup deletes old snapshots first, because the repository may be full.
    pub prunes_first: bool,
}

impl Status {
    pub fn problem(&self, now_s: i64) -> Option<Code> {
        if self.failure.is_some() {
            Some(Code::VolumeBackupFailed)
        } else if self.due_s.is_some_and(|due_s| now_s > due_s) {
            Some(Code::VolumeBackupOverdue)
        } else {
            None
        }
    }
}

/// Formats an age for people, such as `5 min`, `26 h` or `3 days`.
pub fn format_age(seconds: i64) -> String {
    match seconds / 3600 {
        ..=0 => format!("{} min", seconds.max(0) / 60),
        hours @ 1..48 => format!("{hours} h"),
        hours => format!("{} days", hours / 24),
    }
}
