//! `cli backup rotate`: keeps a bounded number of backups in a directory, and records the newest one in the
//! store.

use std::{
    fs::{self, DirBuilder, File},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use etcd_proto::etcdserverpb::{PutRequest, RangeRequest};
use nix::{
    fcntl::{Flock, FlockArg},
    sys::statvfs::statvfs,
};
use serde::Serialize;
use store_client::v3::Client;
use time::{
    OffsetDateTime, PrimitiveDateTime, format_description::BorrowedFormatItem, macros::format_description,
};
use weft_common::host::hostname;

use super::backup_file;
use crate::{member, output::last_line, replace::create_private, store_binary::run_store};

/// Where `weft-backup.service` keeps its backups.
pub const BACKUP_DIR: &str = "/var/backups/weft";
/// The key that records the cluster's newest backup as a [`BackupRecord`]. Members read it for `/metrics`. A
/// subkey for each host records that host's newest backup.
const KEY: &str = "/weft/backup";
/// The format of backup file names, with the time in UTC. Files with other names are never deleted.
const NAME: &[BorrowedFormatItem<'_>] =
    format_description!("store-[year]-[month]-[day]-[hour][minute][second].db");
/// The name of the temporary file that receives a backup.
const PART: &str = ".store.db.part";
/// The minimum disk space to leave free. If the backup is larger, its size is reserved instead, because the
/// store needs that much to rewrite its files.
const RESERVE: u64 = 512 << 20;
/// The largest backup that is verified by reading all its keys, which takes its size in memory. For larger
/// ones only the checksum is verified.
const MAX_FULL_VERIFY_BYTES: u64 = 256 << 20;

/// The newest backup of the cluster, or of one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BackupRecord {
    /// When the backup was saved, in seconds since the Unix epoch.
    pub saved_s: i64,
    /// The backup's location as `HOST:FILE`, the form that `cli cluster restore` accepts.
    #[serde(rename = "place")]
    pub location: String,
}

impl BackupRecord {
    pub async fn read(store: &Client) -> Result<Option<Self>> {
        Ok(Self::read_all(store, member::range(KEY, true)).await?.pop())
    }

    /// Reads the newest backup of each host that has saved one.
    pub async fn read_per_host(store: &Client) -> Result<Vec<Self>> {
        let below = member::range(&format!("{KEY}/"), true);
        // `0` follows `/` in ASCII, so this range covers all keys with the prefix.
        Self::read_all(store, RangeRequest { range_end: format!("{KEY}0").into(), ..below }).await
    }

    async fn read_all(store: &Client, keys: RangeRequest) -> Result<Vec<Self>> {
        let answer = tokio::time::timeout(member::MEMBER_REQUEST_TIMEOUT, store.range(keys)).await??;
        let parse = |value: &[u8]| {
            let (saved_s, location) = std::str::from_utf8(value).ok()?.split_once(' ')?;
            Some(Self { saved_s: saved_s.parse().ok()?, location: location.to_owned() })
        };
        Ok(answer.kvs.iter().filter_map(|found| parse(&found.value)).collect())
    }

    pub fn host(&self) -> &str {
        self.location.split(':').next().unwrap_or_default()
    }
}

/// A backup in the directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SavedBackup {
    unix_s: i64,
    pub path: PathBuf,
    bytes: u64,
}

/// Lists the backups in a directory, oldest first.
pub fn list(dir: &Path) -> Result<Vec<SavedBackup>> {
    let saved = |entry: fs::DirEntry| {
        let unix_s =
            PrimitiveDateTime::parse(entry.file_name().to_str()?, NAME).ok()?.assume_utc().unix_timestamp();
        let bytes = entry.metadata().ok().filter(fs::Metadata::is_file)?.len();
        Some(SavedBackup { unix_s, path: entry.path(), bytes })
    };
    let entries = fs::read_dir(dir).with_context(|| dir.display().to_string())?;
    let mut all: Vec<SavedBackup> = entries.flatten().filter_map(saved).collect();
    all.sort();
    Ok(all)
}

/// Reorders the result of [`list`] into deletion order, with the newest intact backup last. Returns whether
/// an intact backup exists.
fn sort_for_deletion(saved: &mut [SavedBackup], now: OffsetDateTime) -> bool {
    // Backups dated in the future come from a wrong clock. Put them first, so that they do not count as the
    // newest.
    saved.sort_by_key(|backup| backup.unix_s <= now.unix_timestamp());
    // Damaged backups that are newer than the newest intact one also move to the front, because the intact
    // one must be kept.
    let intact = saved.iter().rposition(|backup| backup_file::is_intact(&backup.path).unwrap_or(false));
    saved.rotate_right(intact.map_or(0, |at| saved.len() - 1 - at));
    intact.is_some()
}

/// Returns the newest intact backup in a directory, and a message for each newer one that explains why it was
/// skipped.
pub fn newest_intact(dir: &Path, now: OffsetDateTime) -> Result<(PathBuf, Vec<String>)> {
    let mut saved = list(dir).unwrap_or_default();
    let has_intact = sort_for_deletion(&mut saved, now);
    let best = saved.pop().with_context(|| format!("it has no backup in {}", dir.display()))?;
    ensure!(has_intact, "all its backups in {} are damaged: specify another host", dir.display());
    saved.retain(|backup| backup.unix_s > best.unix_s);
    let line = |backup: &SavedBackup| {
        let is_ahead = backup.unix_s > now.unix_timestamp();
        let why = if is_ahead { "its time is in the future" } else { "it is damaged" };
        format!("{} was skipped: {why}", backup.path.display())
    };
    Ok((best.path, saved.iter().map(line).collect()))
}

/// Returns how many of the oldest backups must be deleted for one of `size` bytes to fit. Returns `None` if
/// it cannot fit without deleting the newest.
fn count_to_delete(saved: &[SavedBackup], mut free: u64, size: u64) -> Option<usize> {
    let needed = size.saturating_add(size.max(RESERVE));
    let mut oldest = saved.iter().take(saved.len().saturating_sub(1));
    let mut count = 0;
    while free < needed {
        free = free.saturating_add(oldest.next()?.bytes);
        count += 1;
    }
    Some(count)
}

fn delete(old: &[SavedBackup]) -> Result<()> {
    old.iter().try_for_each(|backup| {
        fs::remove_file(&backup.path).with_context(|| backup.path.display().to_string())
    })
}

/// Saves a backup unless an intact one is younger than `min_age`, and then deletes all but `keep` backups.
/// Returns a one-line summary.
pub async fn rotate(dir: &Path, keep: usize, min_age: Duration, cluster: &Client) -> Result<String> {
    let name = || dir.display().to_string();
    DirBuilder::new().recursive(true).mode(0o700).create(dir).with_context(name)?;
    let dir = &dir.canonicalize().with_context(name)?;
    let lock = Flock::lock(File::open(dir).with_context(name)?, FlockArg::LockExclusiveNonblock);
    let lock = lock.map_err(|_| anyhow!("another `cli backup rotate` is running in {}", name()))?;
    // Require a quorum, so that the data of a stale member cannot displace good backups.
    let (store, _) =
        member::first_responder(cluster, false).await.context("the store is unreachable or has no quorum")?;

    let now = OffsetDateTime::now_utc();
    let mut saved = list(dir)?;
    let has_intact = sort_for_deletion(&mut saved, now);
    let is_new = |backup: &&SavedBackup| {
        u64::try_from(now.unix_timestamp() - backup.unix_s).is_ok_and(|age| age < min_age.as_secs().max(1))
    };
    let (newest, summary) = if let Some(newest) = saved.last().filter(|_| has_intact).filter(is_new) {
        (newest.clone(), format!("{} is new enough", newest.path.display()))
    } else {
        let part = dir.join(PART);
        let path = dir.join(now.format(NAME)?);
        let bytes = save(&store, &part, &mut saved).await.inspect_err(|_| drop(fs::remove_file(&part)))?;
        saved.retain(|backup| backup.path != path);
        fs::rename(&part, &path).and_then(|()| lock.sync_all()).with_context(name)?;
        delete(&saved[..(saved.len() + 1).saturating_sub(keep)])?;
        let summary = format!("Saved {bytes} bytes in {}", path.display());
        (SavedBackup { unix_s: now.unix_timestamp(), path, bytes }, summary)
    };
    // Update the record even without a new backup, because a restore reverts this key.
    let recorded = BackupRecord::read(&store).await?;
    // Keep a record that is at least as new as this backup, unless it is over an hour in the future.
    let is_newest = recorded
        .is_none_or(|recorded| !(newest.unix_s..=now.unix_timestamp() + 3600).contains(&recorded.saved_s));
    let host = hostname();
    for key in is_newest.then(|| KEY.to_owned()).into_iter().chain([format!("{KEY}/{host}")]) {
        let value = format!("{} {host}:{}", newest.unix_s, newest.path.display());
        let put =
            store.put(PutRequest { key: key.clone().into(), value: value.into(), ..PutRequest::default() });
        put.await.with_context(|| format!("{summary}, but it cannot be recorded in the store key {key}"))?;
    }
    Ok(summary)
}

/// Saves and checks a backup in `part`. Deletes the oldest of `saved` if it needs their space.
async fn save(store: &Client, part: &Path, saved: &mut Vec<SavedBackup>) -> Result<u64> {
    let file = create_private(part).with_context(|| part.display().to_string())?;
    let ensure_space = |size: u64| {
        let free = statvfs(part).map(|disk| disk.blocks_available() * disk.fragment_size())?;
        let count = count_to_delete(saved, free, size).with_context(|| {
            let [size, free, reserve] = [size, free, size.max(RESERVE)].map(|bytes| bytes.div_ceil(1 << 20));
            format!(
                "a backup takes {size} MiB and must leave {reserve} MiB for the store, but only {free} \
                MiB are free: free up space on this disk"
            )
        })?;
        delete(&saved.drain(..count).collect::<Vec<_>>())
    };
    let bytes = backup_file::receive(file, store, store.v2(), ensure_space).await?.bytes;
    if bytes <= MAX_FULL_VERIFY_BYTES {
        let read = run_store(&["status".into(), "--".into(), part.into()], Stdio::piped())?;
        ensure!(
            read.status.success(),
            "the backup cannot be read: {}",
            last_line(&String::from_utf8_lossy(&read.stderr))
        );
    }
    Ok(bytes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use aws_lc_rs::digest::{SHA256, digest};
    use time::macros::datetime;

    use super::*;

    #[test]
    fn newest_intact_backup_is_chosen_and_skipped_ones_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let file = |year: u16| dir.path().join(format!("store-{year}-01-01-000000.db"));
        let choose = || newest_intact(dir.path(), datetime!(2025-01-01 0:00 UTC));
        assert!(choose().unwrap_err().to_string().contains("no backup"));
        fs::write(file(2022), "cut short").unwrap();
        assert!(choose().unwrap_err().to_string().contains("are damaged"));
        for year in [2020, 2021, 2999] {
            fs::write(file(year), [b"keys", digest(&SHA256, b"keys").as_ref()].concat()).unwrap();
        }
        let lines = [(2022, "it is damaged"), (2999, "its time is in the future")]
            .map(|(year, why)| format!("{} was skipped: {why}", file(year).display()));
        assert_eq!(choose().unwrap(), (file(2021), lines.into()));
    }

    #[test]
    fn old_backups_are_deleted_for_space_but_never_the_newest() {
        let saved = [0, 1, 2].map(|unix_s| SavedBackup { unix_s, path: PathBuf::new(), bytes: 100 });
        let deleted = [100, 99, 0].map(|more| count_to_delete(&saved, RESERVE + more, 100));
        assert_eq!(deleted, [Some(0), Some(1), Some(1)]);
        assert_eq!([100, 101].map(|less| count_to_delete(&saved, RESERVE - less, 100)), [Some(2), None]);
        assert_eq!(
            count_to_delete(&[], 3 * RESERVE, 2 * RESERVE),
            None,
            "a large backup must leave its own size free"
        );
    }
}
