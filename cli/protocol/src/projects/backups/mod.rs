//! Scheduled backups. Each host that has a project's data saves its part as a snapshot in a restic
//! repository. `docs/adr/0018-scheduled-backups-with-restic.md` explains the design.
//!
//! | Module | Responsibility | Free of I/O |
//! |---|---|---|
//! | `repository` | Holds the location and the credentials of a repository | Yes |
//! | `schedule` | Says when the backups run, and how long they are kept | Yes |
//! | [`restic`] | Runs restic | |
//! | [`files`] | Keeps a host's schedules and their states | |

pub mod files;
mod repository;
pub mod restic;
mod schedule;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub use self::{
    repository::Repository,
    schedule::{Assignment, Retention, Schedule, TimeOfDay, Versioned},
};

/// The subcommand of `cli volume` that a host's timer runs.
pub const RUN_COMMAND: &str = "run-schedule";

/// One host's part of a backup. It is an ordinary archive of `cli volume backup`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub id: String,
    pub host: String,
    /// The time in seconds since 1970.
    pub time_s: i64,
    pub order: Order,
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
    /// restic has found no repository, for this reason. Releases before 0.17 also say that of an unreachable
    /// one.
    Missing(String),
}

impl Snapshot {
    /// Returns the ID as restic shows it.
    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}

/// Returns the snapshot with the most recent data.
pub fn newest<'a>(snapshots: impl IntoIterator<Item = &'a Snapshot>) -> Option<&'a Snapshot> {
    snapshots.into_iter().max_by_key(|snapshot| (snapshot.order, snapshot.time_s))
}

/// Returns the orders of a host's snapshots that are followed by one with more outdated data.
fn overtaken_orders(snapshots: &[Snapshot], host: &str) -> BTreeSet<Order> {
    let own = || snapshots.iter().filter(|snapshot| snapshot.host == host);
    let is_overtaken = |snapshot: &&Snapshot| {
        own().any(|later| later.time_s >= snapshot.time_s && later.order < snapshot.order)
    };
    own().filter(is_overtaken).map(|snapshot| snapshot.order).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_snapshot_of_the_same_name_with_older_data_overtakes() {
        let overtaken = |history: &[(&str, u64)]| {
            let mut snapshots = Vec::new();
            for (time_s, &(host, ledger)) in (0..).zip(history) {
                let order = Order { schedule: 1, ledger };
                snapshots.push(Snapshot { id: String::new(), host: host.to_owned(), time_s, order });
            }
            overtaken_orders(&snapshots, "web1").iter().map(|order| order.ledger).collect::<Vec<_>>()
        };

        assert!(overtaken(&[("web1", 1), ("web1", 2), ("web1", 2), ("web2", 1)]).is_empty());
        assert_eq!(overtaken(&[("web1", 1), ("web1", 2), ("web1", 3), ("web1", 1), ("web1", 4)]), [2, 3]);
    }
}
