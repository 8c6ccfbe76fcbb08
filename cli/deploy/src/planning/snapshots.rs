//! Chooses the snapshots that make up one backup. Each host saves only its own part, and saves its live
//! copies separately if they must follow other data.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail};
use cli_protocol::projects::backups::{self, Description, Snapshot};
use overlay_api::services::deployment::DataKey;

use super::item::Item;

/// A host repeats a failed attempt for this long, so a later snapshot belongs to another backup.
pub(crate) const RETRY_PERIOD_S: i64 = 3600;

/// The hosts begin a backup together, but their clocks may differ by this much. With a larger difference, a
/// host only waits in vain.
const MAX_SKEW_S: i64 = 30;

/// Returns whether the live copies of a scheduled backup could follow this snapshot.
fn is_leading(snapshot: &Snapshot) -> bool {
    snapshot.follows_s.is_none() && !snapshot.is_partial
}

/// Returns the time of the newest snapshot that live copies could follow.
pub(crate) fn newest_leading_s<'a>(snapshots: impl IntoIterator<Item = &'a Snapshot>) -> i64 {
    let leading = snapshots.into_iter().filter(|snapshot| is_leading(snapshot));
    leading.map(|snapshot| snapshot.time_s).max().unwrap_or_default()
}

/// Returns those of the `leaders` that have not yet saved their part of the backup that `host` has begun at
/// `began_s`.
pub(crate) fn lagging<'a>(
    leaders: &'a BTreeSet<String>,
    snapshots: &[Snapshot],
    host: &str,
    began_s: i64,
) -> Vec<&'a String> {
    let own = snapshots.iter().filter(|snapshot| snapshot.host == host && !snapshot.is_partial);
    let followed_s = own.filter_map(|snapshot| snapshot.follows_s).max().unwrap_or_default();
    let is_new =
        |snapshot: &&Snapshot| is_leading(snapshot) && snapshot.time_s > followed_s.max(began_s - MAX_SKEW_S);

    let has_saved =
        |leader: &String| snapshots.iter().filter(is_new).any(|snapshot| snapshot.host == *leader);
    leaders.iter().filter(|leader| !has_saved(leader)).collect()
}

/// Returns the snapshot with which restic compares the files of a new one: the host's last one that has the
/// same data, or else the most of it. `all` begins with the oldest.
pub(crate) fn parent<'a>(new: &Description, all: &'a [Snapshot]) -> Option<&'a Snapshot> {
    let shared = |snapshot: &&Snapshot| {
        snapshot.contents.as_ref().map_or(0, |own| own.data.intersection(&new.contents.data).count())
    };
    all.iter().filter(|snapshot| snapshot.host == new.host && shared(snapshot) > 0).max_by_key(shared)
}

/// Returns the snapshot whose ID begins with `id`, or else the newest one.
pub(crate) fn select<'a>(snapshots: &'a [Snapshot], id: Option<&str>) -> Result<&'a Snapshot> {
    let Some(id) = id.filter(|id| *id != "latest") else {
        return backups::newest(snapshots).context("it has no snapshot of the project");
    };

    let matching: Vec<&Snapshot> = snapshots.iter().filter(|snapshot| snapshot.id.starts_with(id)).collect();
    match matching[..] {
        [only] => Ok(only),
        [] => bail!("it has no snapshot {id} of the project: see `cli volume snapshots`"),
        _ => bail!("several snapshots begin with {id}: write more of the ID"),
    }
}

/// The data that a backup still lacks, as hosts with keys.
pub(crate) struct Wanted {
    all: BTreeSet<(String, DataKey)>,
    remaining: BTreeSet<(String, DataKey)>,
}

impl Wanted {
    /// `items` is the project's data at the time of the selected snapshot.
    pub(crate) fn new(items: impl IntoIterator<Item = Item>) -> Self {
        let all: BTreeSet<_> = items.into_iter().map(|item| (item.host, item.key)).collect();
        Self { remaining: all.clone(), all }
    }

    pub(crate) fn remaining(&self) -> &BTreeSet<(String, DataKey)> {
        &self.remaining
    }

    /// Returns the snapshots in which to look for the data, with one of each kind for each host. A host that
    /// had no data at the time comes last: it is of use only if the data has moved, and its new host has
    /// never saved it. `all` begins with the oldest.
    pub(crate) fn candidates<'a>(&self, selected: &'a Snapshot, all: &'a [Snapshot]) -> Vec<&'a Snapshot> {
        // The operator may have selected the last snapshot before an accident. No dump may be newer than the
        // selected live copies.
        let backup_s = |snapshot: &Snapshot| snapshot.follows_s.unwrap_or(snapshot.time_s);
        let max_delay_s = if selected.follows_s.is_some() { 0 } else { RETRY_PERIOD_S };
        let distance = |snapshot: &Snapshot| {
            let delay_s = backup_s(snapshot) - backup_s(selected);
            (delay_s > max_delay_s, delay_s.abs())
        };
        let had_data = |snapshot: &Snapshot| self.all.iter().any(|(host, _)| *host == snapshot.host);

        let others = |is_live: bool| {
            let is_other = move |snapshot: &&Snapshot| {
                snapshot.host != selected.host || is_live != selected.follows_s.is_some()
            };
            let is_of_kind = move |snapshot: &&Snapshot| {
                snapshot.follows_s.is_some() == is_live && snapshot.is_partial == selected.is_partial
            };
            all.iter().filter(is_of_kind).filter(is_other)
        };
        let mut found = closest(others(false), distance);

        // Live copies that precede a dump lack the files of its newest rows.
        let leading = found.iter().filter(|snapshot| had_data(snapshot) && !distance(snapshot).0);
        let newest_s =
            leading.chain([&selected]).map(|snapshot| backup_s(snapshot)).max().unwrap_or_default();
        found.extend(closest(others(true), |snapshot| {
            let delay_s = backup_s(snapshot) - newest_s;
            (delay_s < 0, delay_s.abs())
        }));

        found.sort_by_key(|snapshot| (!had_data(snapshot), distance(snapshot), snapshot.follows_s.is_none()));
        [vec![selected], found].concat()
    }

    /// Returns those of a snapshot's items that the backup lacks.
    pub(crate) fn take(&mut self, items: &[Item]) -> Vec<Item> {
        let mut taken = BTreeSet::new();
        for own in items.iter().map(|item| (item.host.clone(), item.key.clone())).collect::<BTreeSet<_>>() {
            let place = if self.all.contains(&own) {
                Some(own.clone())
            } else {
                self.remaining.iter().find(|(_, key)| *key == own.1).cloned()
            };
            if place.is_some_and(|place| self.remaining.remove(&place)) {
                taken.insert(own.1);
            }
        }
        items.iter().filter(|item| taken.contains(&item.key)).cloned().collect()
    }
}

/// Returns each host's snapshot with the smallest `distance`.
fn closest<'a>(
    snapshots: impl Iterator<Item = &'a Snapshot>,
    distance: impl Fn(&Snapshot) -> (bool, i64),
) -> Vec<&'a Snapshot> {
    let mut closest: BTreeMap<&String, &Snapshot> = BTreeMap::new();
    let mut highest = BTreeMap::new();
    for snapshot in snapshots {
        // A replaced host may come back, and have the name of its successor.
        let order = highest.entry(&snapshot.host).or_insert(snapshot.order);
        if snapshot.order < *order {
            continue;
        }
        *order = snapshot.order;

        let best = closest.entry(&snapshot.host).or_insert(snapshot);
        if distance(snapshot) < distance(best) {
            *best = snapshot;
        }
    }
    closest.into_values().collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use cli_protocol::projects::backups::{Contents, Order};

    use super::*;
    use crate::planning::volumes::items_of;

    const DAY_S: i64 = 24 * 3600;

    fn snapshot(host: &str, time_s: i64, ledger: u64) -> Snapshot {
        let order = Order { schedule: 1, ledger };
        Snapshot {
            id: format!("{host}@{time_s}."),
            host: host.to_owned(),
            time_s,
            order,
            contents: None,
            follows_s: None,
            is_partial: false,
        }
    }

    /// Returns web2's live copies.
    fn live(time_s: i64, follows_s: i64) -> Snapshot {
        Snapshot { follows_s: Some(follows_s), ..snapshot("web2", time_s, 5) }
    }

    fn items(host: &str, keys: &[&str]) -> Vec<Item> {
        keys.iter().flat_map(|key| items_of(&(*key).into(), None, host)).collect()
    }

    /// Returns the parts of a backup of `db` on web1 and of `files` on web2. The database was once on web3.
    fn parts(all: &[Snapshot], id: Option<&str>) -> Vec<String> {
        let mut wanted = Wanted::new([items("web1", &["db"]), items("web2", &["files"])].concat());
        let mut parts = Vec::new();
        for snapshot in wanted.candidates(select(all, id).unwrap(), all) {
            let saved = items(&snapshot.host, if snapshot.host == "web2" { &["files"] } else { &["db"] });
            parts.extend(wanted.take(&saved).iter().map(|item| format!("{} {}", item.key, snapshot.id)));
        }
        parts.sort();
        parts
    }

    #[test]
    fn replaced_host_that_still_makes_snapshots_is_ignored() {
        let all = [snapshot("web1", 10, 5), snapshot("web2", 20, 5), snapshot("web3", 21, 4)];
        assert_eq!(parts(&all, None), ["db web1@10.", "files web2@20."]);

        let all = [snapshot("web1", 10, 5), snapshot("web1", 19, 4), snapshot("web2", 20, 5)];
        assert_eq!(parts(&all, None), ["db web1@10.", "files web2@20."]);
    }

    #[test]
    fn moved_data_comes_from_its_former_host_until_the_new_one_has_saved_it() {
        let all = [snapshot("web3", 0, 4), snapshot("web2", 1, 4), snapshot("web2", DAY_S, 5)];
        assert_eq!(parts(&all, None), ["db web3@0.", "files web2@86400."]);
    }

    #[test]
    fn dump_is_restored_with_the_first_live_copies_that_follow_it() {
        // web2 has stopped its writers once. The third dump is closer in time to the second live copies.
        let dump = |time_s| snapshot("web1", time_s, 5);
        let mut all = vec![snapshot("web2", 0, 5), dump(1), dump(100), live(150, 100)];
        all.extend([dump(200), live(290, 200), dump(300), live(390, 300), dump(400)]);

        for (ids, expected) in [
            (["web1@100.", "web2@150."], ["db web1@100.", "files web2@150."]),
            (["web1@200.", "web2@290."], ["db web1@200.", "files web2@290."]),
            (["web1@300.", "web2@390."], ["db web1@300.", "files web2@390."]),
            (["web1@400.", "latest"], ["db web1@400.", "files web2@390."]),
            (["web1@1.", "web2@0."], ["db web1@1.", "files web2@0."]),
        ] {
            for id in ids {
                assert_eq!(parts(&all, Some(id)), expected, "{id}");
            }
        }
    }

    #[test]
    fn partial_backup_is_restored_only_by_its_id_and_only_with_its_own_parts() {
        let partial = |snapshot| Snapshot { is_partial: true, ..snapshot };
        let mut all =
            vec![snapshot("web1", 100, 5), partial(snapshot("web1", 101, 5)), partial(live(102, 101))];
        all.extend([live(150, 101), partial(snapshot("web1", 200, 5)), partial(live(201, 200))]);

        assert_eq!(parts(&all, None), ["db web1@100.", "files web2@150."]);
        assert_eq!(parts(&all, Some("web1@101.")), ["db web1@101.", "files web2@102."]);
        assert_eq!(newest_leading_s(&all), 100);
    }

    #[test]
    fn files_are_compared_with_the_hosts_last_snapshot_of_the_same_data() {
        let contents = |name: &str| Contents { data: [name.to_owned()].into(), ..Contents::default() };
        let with = |name, snapshot| Snapshot { contents: Some(contents(name)), ..snapshot };
        let all = [
            with("files", live(10, 5)),
            with("files", Snapshot { is_partial: true, ..live(20, 15) }),
            with("db", snapshot("web2", 30, 5)),
            with("files", snapshot("web1", 40, 5)),
        ];
        let new =
            Description { host: "web2".to_owned(), contents: contents("files"), ..Description::default() };
        assert_eq!(parent(&new, &all), Some(&all[1]));
    }

    #[test]
    fn live_copies_wait_for_a_dump_that_is_recent_and_that_they_have_not_followed() {
        let leaders = ["web1".to_owned()].into();
        let waits = |all: &[Snapshot]| !lagging(&leaders, all, "web2", DAY_S).is_empty();
        let dump = |time_s| snapshot("web1", time_s, 5);

        assert!(waits(&[]));
        assert!(waits(&[dump(1), snapshot("web3", DAY_S, 5)]));
        assert!(waits(&[dump(DAY_S - 20), live(DAY_S - 10, DAY_S - 20)]));
        assert!(!waits(&[dump(DAY_S - 20), live(DAY_S - 10, DAY_S - 20), dump(DAY_S - 1)]));
    }

    #[test]
    fn other_parts_are_from_the_same_backup_or_an_earlier_one() {
        let mut all =
            vec![snapshot("web2", 0, 5), snapshot("web1", 3 * DAY_S, 5), snapshot("web2", 4 * DAY_S, 5)];
        assert_eq!(parts(&all, Some("web1")), ["db web1@259200.", "files web2@0."]);

        all.push(snapshot("web2", 3 * DAY_S + 60, 5));
        assert_eq!(parts(&all, Some("web1")), ["db web1@259200.", "files web2@259260."]);
        assert!(select(&all, Some("web2")).is_err() && select(&all, Some("web9")).is_err());
    }
}
