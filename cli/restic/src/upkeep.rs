//! Checks the repository, and deletes old snapshots.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use cli_protocol::projects::backups::{Order, Retention, Snapshot};

use crate::{Restic, messages::Ended, tags};

/// The number of parts in which the checks read the repository's data.
pub const DATA_PARTS: u8 = 30;
/// The snapshots of this period before the newest one always stay. A backup right after an accident would
/// otherwise replace that day's good snapshot.
const KEEP_WITHIN_DAYS: i64 = 2;

impl Restic<'_> {
    /// Checks that the repository has every file that its snapshots need, and reads one of the
    /// [`DATA_PARTS`], counted from 0. restic does not upload what its index lists, so a new snapshot may
    /// depend on a file that is long lost.
    pub fn check(&self, part: Option<u8>) -> Result<()> {
        let subset = part.map(|part| format!("--read-data-subset={}/{DATA_PARTS}", part % DATA_PARTS + 1));
        self.check_with(subset.as_deref())
    }

    /// Works like [`Self::check`], but reads all data.
    pub fn check_all(&self) -> Result<()> {
        self.check_with(Some("--read-data"))
    }

    fn check_with(&self, option: Option<&str>) -> Result<()> {
        let mut arguments = vec!["check", "--quiet", "--no-cache"];
        arguments.extend(option);

        // A lock would keep all other hosts from beginning their backups. Without one, the files that
        // another host is pruning look lost, so only a failure is repeated with the lock.
        if self.run(&[&arguments[..], &["--no-lock"]].concat())?.status.success() {
            return Ok(());
        }
        self.remove_stale_locks()?;
        let ended = self.run(&arguments)?;

        if ended.has_found_damage() {
            bail!(
                "the repository is damaged, so its backups may not be restorable. Schedule them to a new \
                 one, or repair it as `cli help volumes` describes. {}",
                self.shown(&ended.warning().unwrap_or_else(|| ended.cause()))
            );
        }
        self.require_success(&ended)
    }

    /// Deletes the host's snapshots that the retention does not keep, and the data that only they have used.
    pub fn forget(&self, host: &str, retention: Retention) -> Result<()> {
        self.forget_snapshots(host, retention)?;
        self.delete(&["prune", "--quiet"])
    }

    /// Deletes the snapshots to which no host's retention applies any more, once they are older than any that
    /// `retention` keeps. They are those of hosts other than the `data_hosts`, and this host's of a kind that
    /// it no longer makes. [`Self::forget`] then deletes their data.
    pub fn forget_abandoned(
        &self,
        host: &str,
        data_hosts: &BTreeSet<String>,
        retention: Retention,
    ) -> Result<()> {
        self.remove_stale_locks()?;
        let snapshots = self.list_with(&[])?.complete()?;
        let ids = abandoned(&snapshots, host, data_hosts, retention);
        if ids.is_empty() {
            return Ok(());
        }
        self.delete(&[&["forget", "--quiet"], &ids[..]].concat())
    }

    /// Works like [`Self::forget`] in a repository that may be full, and that no check has just passed.
    pub fn make_room(&self, host: &str, retention: Retention) -> Result<()> {
        self.prepare()?;
        self.check(None)?;
        self.forget_snapshots(host, retention)?;

        // Repacking needs room, which the deletion of entirely unused files provides.
        self.delete(&["prune", "--quiet", "--max-repack-size=0"])?;
        self.delete(&["prune", "--quiet"])
    }

    /// `forget --prune` is avoided, because restic 0.18 then deletes the data even of a snapshot that it has
    /// failed to delete.
    fn forget_snapshots(&self, host: &str, retention: Retention) -> Result<()> {
        self.remove_stale_locks()?;

        // The lock keeps another host from deleting a snapshot while it is being listed.
        let snapshots = self.list_with(&[])?.complete()?;

        // restic keeps a day's last snapshot, even if a replaced host of the same name has made that one.
        let protected = overtaken_orders(&snapshots, host);
        self.apply_policy(&tags::host_names(host), KEEP_WITHIN_DAYS, retention, &protected)?;

        // A day's last backup before a deployment may be that of the rollback, which has the damaged data.
        if snapshots.iter().any(|snapshot| snapshot.host == host && snapshot.is_partial) {
            let within_days = KEEP_WITHIN_DAYS.max(i64::from(retention.daily));
            self.apply_policy(&tags::partial_host_names(host), within_days, retention, &protected)?;
        }
        Ok(())
    }

    /// Applies the retention to each of these host names. It also keeps all snapshots of some days before the
    /// newest one, and those with the `protected` orders.
    fn apply_policy(
        &self,
        names: &[String],
        within_days: i64,
        retention: Retention,
        protected: &BTreeSet<Order>,
    ) -> Result<()> {
        let Retention { daily, weekly, monthly } = retention;
        let mut policy = vec![
            self.tag(),
            // By default, each set of paths would keep its own last snapshots for ever.
            "--group-by=host".to_owned(),
            format!("--keep-within={within_days}d"),
            format!("--keep-daily={daily}"),
            format!("--keep-weekly={weekly}"),
            format!("--keep-monthly={monthly}"),
        ];

        policy.extend(names.iter().map(|name| format!("--host={name}")));
        policy.extend(protected.iter().map(|order| format!("--keep-tag={}", tags::of_order(*order))));

        let mut arguments = vec!["forget", "--quiet"];
        arguments.extend(policy.iter().map(String::as_str));
        let ended = self.run(&arguments)?;
        self.require_deletion(&ended)?;
        ended.warning().map_or(Ok(()), |why| bail!(self.shown(&why)))
    }

    pub(crate) fn delete(&self, arguments: &[&str]) -> Result<()> {
        self.require_deletion(&self.run(arguments)?)
    }

    fn require_deletion(&self, ended: &Ended) -> Result<()> {
        ensure!(
            !ended.has_failed_to_delete(),
            "the repository refuses to delete files. If it is append-only, run `cli volume schedule {} \
             --keep-all`. {}",
            self.project,
            self.shown(&ended.first_message())
        );
        self.require_success(ended)
    }
}

/// Returns the IDs for [`Restic::forget_abandoned`]. `snapshots` begins with the oldest.
fn abandoned<'a>(
    snapshots: &'a [Snapshot],
    host: &str,
    data_hosts: &BTreeSet<String>,
    retention: Retention,
) -> Vec<&'a str> {
    let Some(own) = snapshots.iter().rfind(|snapshot| snapshot.host == host) else { return Vec::new() };
    let [daily, weekly, monthly] = [retention.daily, retention.weekly, retention.monthly].map(i64::from);
    let horizon_s = own.time_s - (daily.max(7 * weekly).max(31 * monthly) + KEEP_WITHIN_DAYS) * 24 * 3600;

    // A host that has been replaced does not know its successor, whose snapshots have a higher order.
    let kind = |snapshot: &'a Snapshot| (&snapshot.host, snapshot.follows_s.is_some(), snapshot.is_partial);
    let is_needed = |snapshot: &&Snapshot| {
        let is_another_hosts = snapshot.host != host && data_hosts.contains(&snapshot.host);
        is_another_hosts || snapshot.time_s >= horizon_s || snapshot.order > own.order
    };
    let needed: BTreeSet<_> = snapshots.iter().filter(is_needed).map(kind).collect();
    snapshots
        .iter()
        .filter(|snapshot| !needed.contains(&kind(snapshot)))
        .map(|snapshot| &*snapshot.id)
        .collect()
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
                let (host, order) = (host.to_owned(), Order { schedule: 1, ledger });
                snapshots.push(Snapshot {
                    id: String::new(),
                    host,
                    time_s,
                    order,
                    contents: None,
                    follows_s: None,
                    is_partial: false,
                });
            }
            overtaken_orders(&snapshots, "web1").iter().map(|order| order.ledger).collect::<Vec<_>>()
        };

        assert!(overtaken(&[("web1", 1), ("web1", 2), ("web1", 2), ("web2", 1)]).is_empty());
        assert_eq!(overtaken(&[("web1", 1), ("web1", 2), ("web1", 3), ("web1", 1), ("web1", 4)]), [2, 3]);
    }
}
