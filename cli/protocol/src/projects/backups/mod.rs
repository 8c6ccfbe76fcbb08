//! Scheduled backups. Each host that has a project's data saves its part as a snapshot in a restic
//! repository. `docs/adr/0018-scheduled-backups-with-restic.md` explains the design.
//!
//! | Module | Responsibility | Free of I/O |
//! |---|---|---|
//! | `repository` | Holds the location and the credentials of a repository | Yes |
//! | `settings` | Parses the file that has them | Yes |
//! | `schedule` | Says when the backups run, and how long they are kept | Yes |
//! | [`files`] | Keeps a host's schedules and their states | |

pub mod files;
mod repository;
mod schedule;
mod settings;

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

pub use self::{
    repository::Repository,
    schedule::{Assignment, Retention, Schedule, TimeOfDay, Versioned},
};

/// The subcommand of `cli volume` that a host's timer runs.
pub const RUN_COMMAND: &str = "run-schedule";
/// The error of each request of a backup whose agent has given the project's lock to another command.
pub const INTERRUPTED: &str = "another command has interrupted the backup";

/// One host's part of a backup. It has an ordinary archive of `cli volume backup`, or the manifest of one
/// beside the files of live copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub id: String,
    pub host: String,
    /// The time in seconds since 1970.
    pub time_s: i64,
    pub order: Order,
    /// Release 0.7.0 has not recorded this.
    #[serde(default)]
    pub contents: Option<Contents>,
    /// A host saves its live copies in a snapshot of their own if they must follow the project's other data.
    /// This is then the time of the newest snapshot whose data was copied before they began.
    #[serde(default)]
    pub follows_s: Option<i64>,
    /// Whether the backup has preceded a deployment, so that it may lack data that the schedule saves. Such a
    /// backup never stands in for a scheduled one, in a restore or in the retention.
    #[serde(default)]
    pub is_partial: bool,
}

/// The fields of a new [`Snapshot`], apart from its ID and its time.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Description {
    pub host: String,
    pub order: Order,
    pub contents: Contents,
    pub follows_s: Option<i64>,
    pub is_partial: bool,
}

/// A summary of a snapshot's manifest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// The disk space that the data has taken on its host.
    pub bytes: u64,
    /// The time at which the release was deployed, in seconds since 1970.
    pub deployed_s: Option<i64>,
    /// The images of that release.
    pub images: BTreeSet<String>,
    /// The data, as `cli volume list` names it.
    pub data: BTreeSet<String>,
}

/// Says how recent a host's knowledge of the data's place was. A host that has been replaced cannot read the
/// store, and would otherwise make the newest snapshots of its outdated data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Order {
    /// See [`Schedule::created_s`]. A new cluster counts its ledger's versions from the beginning.
    pub schedule: i64,
    pub ledger: u64,
}

/// The result of an attempt to open a repository.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Listing {
    /// The project's snapshots, beginning with the oldest.
    Snapshots(Vec<Snapshot>),
    /// restic has skipped a snapshot, or the whole list, for this reason. That may be the newest one.
    Incomplete { snapshots: Vec<Snapshot>, why: String },
    /// The storage has answered that there is no repository, in these words.
    Missing(String),
}

impl Listing {
    /// Returns the snapshots, unless there may be others.
    pub fn complete(self) -> Result<Vec<Snapshot>> {
        match self {
            Self::Snapshots(snapshots) => Ok(snapshots),
            Self::Incomplete { why, .. } => bail!("not all snapshots can be read: {why}"),
            Self::Missing(why) => bail!(why),
        }
    }
}

impl Snapshot {
    /// Returns the ID as restic shows it.
    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}

impl Description {
    /// Returns the snapshot that was saved with this description and this time.
    pub fn find<'a>(&self, time_s: i64, snapshots: &'a [Snapshot]) -> Option<&'a Snapshot> {
        snapshots.iter().find(|snapshot| {
            (&snapshot.host, snapshot.time_s, snapshot.follows_s, snapshot.is_partial)
                == (&self.host, time_s, self.follows_s, self.is_partial)
        })
    }
}

/// Returns the snapshot with the most recent data, among those of complete backups.
pub fn newest<'a>(snapshots: impl IntoIterator<Item = &'a Snapshot>) -> Option<&'a Snapshot> {
    let complete = snapshots.into_iter().filter(|snapshot| !snapshot.is_partial);
    complete.max_by_key(|snapshot| (snapshot.order, snapshot.time_s))
}
