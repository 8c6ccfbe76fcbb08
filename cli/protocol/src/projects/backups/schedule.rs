//! Says when a project's backups run, and how long they are kept. This module performs no I/O.

use std::{collections::BTreeSet, fmt, str::FromStr};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::Repository;

const DAY_S: i64 = 24 * 3600;
/// How long after its scheduled time a backup may take to complete.
const GRACE_S: i64 = 6 * 3600;

/// A project's schedule, or its end. The copy with the highest version counts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    pub version: u64,
    pub schedule: Option<Schedule>,
    /// The [places](Repository::place) of the project's earlier schedules. They have had backups, so no new
    /// repository is created there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_places: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The time at which the project's backups were turned on, in seconds since 1970.
    pub created_s: i64,
    pub times: BTreeSet<TimeOfDay>,
    /// `None` keeps all snapshots.
    pub retention: Option<Retention>,
    /// The data that is left out, as `cli volume list` names it.
    pub excluded: Vec<String>,
    pub repository: Repository,
}

/// The numbers of days, weeks and months of which the last snapshot is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    pub daily: u16,
    pub weekly: u16,
    pub monthly: u16,
}

/// A host's copy of a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    #[serde(flatten)]
    pub versioned: Versioned,
    /// The name that the cluster has for the host.
    pub host: String,
    /// Whether the host has data, and therefore a timer.
    pub has_data: bool,
}

/// A minute of the day. It is in UTC, so that hosts in different time zones begin together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TimeOfDay(u16);

impl Versioned {
    /// Returns the places of the present repository and of the former ones.
    pub fn places(&self) -> BTreeSet<String> {
        let present = self.schedule.iter().map(|schedule| schedule.repository.place());
        present.chain(self.former_places.iter().cloned()).collect()
    }

    /// Returns the copy for a host without the project's data.
    #[must_use]
    pub fn without_credentials(&self) -> Self {
        let mut copy = self.clone();
        if let Some(schedule) = &mut copy.schedule {
            schedule.repository = schedule.repository.without_credentials();
        }
        copy
    }

    /// Returns the version that replaces this one at the time `now_s`.
    #[must_use]
    pub fn successor(&self, schedule: Option<Schedule>, now_s: i64) -> Self {
        let mut former_places = self.places();
        if let Some(schedule) = &schedule {
            former_places.remove(&schedule.repository.place());
        }

        // The time outranks the copy of a host that does not respond now, which may be newer than any other.
        Self { version: (self.version + 1).max(now_s.unsigned_abs()), schedule, former_places }
    }
}

impl Default for Retention {
    fn default() -> Self {
        Self { daily: 7, weekly: 4, monthly: 6 }
    }
}

impl Schedule {
    /// Returns the first scheduled time after `now_s`.
    pub fn next_after(&self, now_s: i64) -> i64 {
        let delay = |time: &TimeOfDay| DAY_S - (now_s - i64::from(time.0) * 60).rem_euclid(DAY_S);
        now_s + self.times.iter().map(delay).min().unwrap_or(DAY_S)
    }

    /// Returns the time by which that backup must be complete.
    pub fn due_after(&self, now_s: i64) -> i64 {
        self.next_after(now_s) + GRACE_S
    }
}

impl TimeOfDay {
    pub const DEFAULT: Self = Self(3 * 60);
}

impl FromStr for TimeOfDay {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (hour, minute) = text.split_once(':').filter(|(_, minute)| minute.len() == 2)?;
            let (hour, minute): (u16, u16) = (hour.parse().ok()?, minute.parse().ok()?);
            if hour < 24 && minute < 60 { Some(Self(hour * 60 + minute)) } else { None }
        };
        parse().context("write a time of day in UTC, from 00:00 to 23:59")
    }
}

impl fmt::Display for TimeOfDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02}:{:02}", self.0 / 60, self.0 % 60)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn backup_is_due_after_the_next_scheduled_time() {
        let schedule = Schedule {
            created_s: 0,
            times: ["3:00", "15:30"].map(|time| time.parse().unwrap()).into(),
            retention: None,
            excluded: Vec::new(),
            repository: "RESTIC_REPOSITORY=s3:a\nRESTIC_PASSWORD=b".parse().unwrap(),
        };

        let (three, half_past_three) = (3 * 3600, 15 * 3600 + 1800);
        for (now_s, next_s) in
            [(0, three), (three - 1, three), (three, half_past_three), (half_past_three + 5, DAY_S + three)]
        {
            assert_eq!(schedule.due_after(9 * DAY_S + now_s), 9 * DAY_S + next_s + GRACE_S, "{now_s}");
        }
    }

    #[test]
    fn schedule_of_release_0_7_0_is_understood_and_written_as_it_was() {
        let json = include_str!("../../../../../tests/formats/0.7.0/schedule.json").trim_end();
        let assignment: Assignment = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&assignment).unwrap(), json);

        let schedule = assignment.versioned.schedule.as_ref().unwrap();
        assert_eq!(schedule.times.iter().map(ToString::to_string).collect::<Vec<_>>(), ["02:30", "14:30"]);
        assert_eq!(schedule.retention, Some(Retention { daily: 14, weekly: 4, monthly: 6 }));
        assert_eq!(schedule.excluded, ["shop_cache"]);

        // The sample also has RESTIC_HOST, which would hide the other hosts' snapshots.
        let names: Vec<&String> = schedule.repository.variables().map(|(name, _)| name).collect();
        assert_eq!(names, ["AWS_DEFAULT_REGION", "RESTIC_PASSWORD", "RESTIC_REPOSITORY"]);

        let ended = assignment.versioned.successor(None, 0);
        assert_eq!(ended.places(), [schedule.repository.place()].into());
    }

    #[test]
    fn only_a_time_of_day_is_accepted() {
        assert_eq!("3:05".parse::<TimeOfDay>().unwrap().to_string(), "03:05");
        for text in ["", "3", "3:5", "24:00", "03:60", "3pm", "03:00:00", "daily"] {
            assert!(text.parse::<TimeOfDay>().is_err(), "{text}");
        }
    }
}
