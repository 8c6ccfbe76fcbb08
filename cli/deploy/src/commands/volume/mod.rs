//! `cli volume`: lists, saves, restores and deletes the data of projects.
//!
//! A backup is a tar archive of [sections](section): the manifest, and then one for each of its items, in
//! their order. A scheduled backup consists of one such archive for each host, in a restic repository. Its
//! live copies are plain files there, beside an archive that has only their manifest.

pub(super) mod backup;
pub(super) mod list;
pub(super) mod prune;
mod remainder;
pub(super) mod repository;
pub(super) mod restore;
pub(super) mod safeguard;
pub(super) mod schedule;
pub(super) mod scheduled;
mod source;
pub(super) mod verify;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use cli_common::output::shell_word;
use cli_protocol::projects::{
    CopyMode,
    backups::{Contents, Description, Order, Repository, Retention, Schedule, Snapshot, TimeOfDay},
    project_dir,
    release::Release,
    requests, section,
};
use overlay_api::{
    containers::Name,
    services::deployment::{DataKey, Ledger},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::planning::{World, item::Item, snapshots, volumes};

const FORMAT: u64 = 1;
/// The format of a backup with a dump, which release 0.7.0 would restore as if it were the data's files.
const FORMAT_WITH_DUMPS: u64 = 2;
/// The format of a snapshot whose data is beside its archive, where release 0.8.0 would not look for it.
const FORMAT_WITH_FILES: u64 = 3;
const BUFFER_BYTES: usize = 256 << 10;

#[derive(Clone, Serialize, Deserialize)]
struct Manifest {
    format: u64,
    project: Name,
    /// The time of the backup, in the format of RFC 3339.
    time: String,
    items: Vec<Item>,
    ledger: Ledger,
    /// The release that has written the data. It is unknown during an unfinished deployment, and release
    /// 0.6.0 has not recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    release: Option<Release>,
    /// The data that the schedule leaves out on every host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    excluded: Vec<String>,
    /// The data that `x-backup` leaves out. Unlike `excluded`, a new schedule does not take it over.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    skipped: BTreeSet<String>,
    /// The schedule that has made the backup. Release 0.7.0 has not recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    policy: Option<Policy>,
}

/// The settings of a schedule that a new cluster takes over from its backups.
#[derive(Clone, Serialize, Deserialize)]
struct Policy {
    times: BTreeSet<TimeOfDay>,
    retention: Option<Retention>,
}

impl Policy {
    fn of(schedule: &Schedule) -> Self {
        Self { times: schedule.times.clone(), retention: schedule.retention }
    }

    /// Returns the options of `cli volume schedule` that have this effect.
    fn options(&self, excluded: &[String]) -> String {
        let mut options: Vec<String> = self.times.iter().map(|time| format!("--at {time}")).collect();
        options.push(match self.retention {
            Some(Retention { daily, weekly, monthly }) => {
                format!("--keep-daily {daily} --keep-weekly {weekly} --keep-monthly {monthly}")
            }
            None => "--keep-all".to_owned(),
        });
        options.extend(excluded.iter().map(|name| format!("--exclude {}", shell_word(name))));
        options.join(" ")
    }
}

fn format_time(seconds: i64) -> String {
    let time = OffsetDateTime::from_unix_timestamp(seconds).ok();
    time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_default()
}

impl Manifest {
    fn empty(project: &Name, world: &World) -> Self {
        Self {
            format: FORMAT,
            project: project.clone(),
            time: String::new(),
            items: Vec::new(),
            ledger: world.ledger.clone(),
            release: None,
            excluded: Vec::new(),
            skipped: BTreeSet::new(),
            policy: None,
        }
    }

    /// Returns the first section of the archive.
    fn to_section(&self) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        section::write_file(&mut bytes, section::MANIFEST, &serde_json::to_vec_pretty(self)?)?;
        Ok(bytes)
    }

    /// Describes the snapshot in which a host saves these items.
    fn description(&self, host: &str, schedule: &Schedule, follows_s: Option<i64>) -> Description {
        let services = self.release.iter().flat_map(|release| release.services.values());
        let contents = Contents {
            bytes: self.items.iter().map(|item| item.measurement.bytes).sum(),
            deployed_s: self.release.as_ref().and_then(|release| release.deployed_at),
            images: services.map(|service| service.image.name.clone()).collect(),
            data: self.items.iter().map(|item| self.shown(item)).collect(),
        };
        let order = Order { schedule: schedule.created_s, ledger: self.ledger.version };
        Description { host: host.to_owned(), order, contents, follows_s, is_partial: false }
    }

    /// Returns the request with which a host writes the archive of these dumps and live copies to its disk.
    fn keep(&self, description: &Description, world: &World) -> Result<requests::KeepArchive> {
        let (dumps, copies): (Vec<&Item>, Vec<&Item>) =
            self.items.iter().partition(|item| item.mode == CopyMode::Dump);
        Ok(requests::KeepArchive {
            description: description.clone(),
            manifest: serde_json::to_string_pretty(self)?,
            dumps: dumps.into_iter().map(|item| backup::export_dump(item, world)).collect::<Result<_>>()?,
            copies: copies.into_iter().map(Item::parcel).collect(),
        })
    }

    /// Returns the request with which a host saves these live copies in a repository with `known` snapshots.
    fn save_files(
        &self,
        description: &Description,
        repository: &Repository,
        known: &[Snapshot],
    ) -> Result<requests::SaveFiles> {
        Ok(requests::SaveFiles {
            repository: repository.clone(),
            description: description.clone(),
            manifest: serde_json::to_string_pretty(&Self { format: FORMAT_WITH_FILES, ..self.clone() })?,
            copies: self.items.iter().map(Item::parcel).collect(),
            parent: snapshots::parent(description, known).map(|snapshot| snapshot.id.clone()),
        })
    }

    /// Parses the manifest of a backup of `project`.
    fn parse(text: &str, project: &Name) -> Result<Self> {
        let manifest: Value = serde_json::from_str(text).context("its manifest is invalid")?;
        ensure!(
            [FORMAT, FORMAT_WITH_DUMPS, FORMAT_WITH_FILES].iter().any(|known| manifest["format"] == *known),
            "it has a later format: restore it with the `cli` that has made it"
        );

        let manifest: Self = serde_json::from_value(manifest).context("its manifest is invalid")?;
        ensure!(
            manifest.project == *project,
            "it is a backup of the project {}, not of {project}",
            manifest.project
        );
        Ok(manifest)
    }

    /// Returns the request with which a host reads the dump at this `position` from this manifest's snapshot.
    fn fetch_dump(
        &self,
        position: usize,
        repository: &Repository,
        snapshot: &Snapshot,
    ) -> requests::FetchDump {
        requests::FetchDump {
            project: self.project.clone(),
            repository: repository.clone(),
            snapshot: snapshot.id.clone(),
            position,
            parcel: self.items[position].parcel(),
        }
    }

    /// Returns the data that the backup lacks on purpose.
    fn left_out(&self) -> BTreeSet<&String> {
        self.excluded.iter().chain(&self.skipped).collect()
    }

    fn time_s(&self) -> Option<i64> {
        OffsetDateTime::parse(&self.time, &Rfc3339).ok().map(OffsetDateTime::unix_timestamp)
    }

    fn shown(&self, item: &Item) -> String {
        self.shown_key(&item.key)
    }

    /// Names an item in a plan, with the way in which it is copied.
    fn described(&self, item: &Item) -> String {
        let kind = match item.mode {
            CopyMode::Dump => "a dump of ",
            CopyMode::Offline => "",
            CopyMode::Live => "a live copy of ",
        };
        format!("{kind}{}", self.shown(item))
    }

    fn shown_key(&self, key: &DataKey) -> String {
        volumes::shown(key, &self.ledger, &format!("{}/", project_dir(&self.project)))
    }

    /// Returns the items that `--exclude` does not name.
    fn without(&self, excluded: &[String]) -> Result<Vec<Item>> {
        let mut items = self.items.clone();
        for name in excluded {
            ensure!(
                self.items.iter().any(|item| self.shown(item) == *name) || self.skipped.contains(name),
                "there is no data called {name}: see `cli volume list`"
            );
            items.retain(|item| self.shown(item) != *name);
        }

        ensure!(!items.is_empty(), "{} has no data to copy: see `cli volume list`", self.project);
        Ok(items)
    }
}

#[cfg(test)]
mod tests {
    use cli_protocol::projects::release::{History, Revision};

    use super::*;

    const HISTORY: &str = include_str!("../../../../../tests/formats/0.6.0/history.json");
    const BACKUP: &str = include_str!("../../../../../tests/formats/0.6.0/backup.json");

    #[test]
    fn history_of_release_0_6_0_is_understood_and_written_as_it_was() -> Result<()> {
        let history: History = serde_json::from_str(HISTORY)?;
        assert!(HISTORY.contains(&format!(r#""ledger":{},"#, serde_json::to_string(&history.ledger)?)));

        let revision = &history.rollback_target().context("no earlier release")?.services["db"].revision;
        assert!(matches!(revision, Revision::Hash(_)));
        assert!(HISTORY.contains(&format!(r#""revision":{},"#, serde_json::to_string(revision)?)));

        let places =
            |items: Vec<Item>| items.into_iter().map(|item| (item.host, item.name)).collect::<Vec<_>>();
        let manifest: Manifest = serde_json::from_str(BACKUP)?;
        assert_eq!(places(volumes::items(&history.ledger)), places(manifest.items));
        Ok(())
    }

    #[test]
    fn manifest_of_release_0_6_0_is_understood_and_written_as_it_was() -> Result<()> {
        let manifest: Manifest = serde_json::from_str(BACKUP)?;
        assert_eq!(serde_json::to_string_pretty(&manifest)?, BACKUP);

        let shown: Vec<String> = manifest.items.iter().map(|item| manifest.shown(item)).collect();
        assert_eq!(shown, ["./acme.json", "./uploads", "./app.db", "db:/anonymous", "shop_data"]);
        Ok(())
    }
}
