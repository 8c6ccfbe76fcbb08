//! Creates the data directory for a member of a new cluster, from a backup or from the data directory of etcd
//! or of another Weft store. This module also inspects backups.
//!
//! Every member of the new cluster is restored from the same file with the same `--initial-cluster`. All
//! members therefore start with the same state, and no snapshot has to be transferred. The cluster ID depends
//! on that state, so a member with any other state cannot take part.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use bytes::Bytes;
use etcd_proto::etcdserverpb::RangeRequest;
use nix::unistd::{self, Gid, Uid};

use super::etcd_guard;
use super::mark::Marker;
use super::source::{self, RestoreSource};
use crate::config::Config;
use crate::data_dir;
use crate::etcd_files::bolt::Bolt;
use crate::etcd_files::etcd_dir::newest::LogSummary;
use crate::etcd_files::etcd_dir::{self, RestoredMember};
use crate::keyspace::v2::Tree;
use crate::keyspace::v2::checkpoint::TreeRestorer;
use crate::keyspace::v2::hash::Hasher;
use crate::keyspace::v3::records::ArchiveError;
use crate::os::dirs;
use crate::state_machine::membership::{Member, Membership};
use crate::state_machine::{Machine, revocations};
use crate::storage::backup::Restored;
use crate::storage::checkpoint::sled::SledState;
use crate::storage::checkpoint::{MemberIdentity, StateStore as _};
use crate::storage::fingerprint::{self, Fingerprint, HistoryHash};
use crate::storage::raft_log::engine::EngineLog;
use crate::storage::segments::builder::ArchiveBuilder;
use crate::storage::segments::files::KeyspaceDirs;

/// Restores `file`, which may also be [a data directory](RestoreSource), into `config.data_dir`.
///
/// If `verify` is false, the file needs no checksum, which allows a database that was copied from an etcd
/// member. A non-zero `skipped_revisions` raises the v3 revision by that amount and compacts all earlier
/// revisions.
///
/// # Errors
/// Fails if the file, the flags or the directory are unusable. No partial member is left behind.
pub fn restore(config: &Config, file: &Path, verify: bool, skipped_revisions: i64) -> anyhow::Result<()> {
    restore_from(config, file, || RestoreSource::open(file, verify), skipped_revisions).map(drop)
}

/// Works like [`restore`], with a source that `open` makes of `file`. Returns the new cluster's ID.
pub(super) fn restore_from(
    config: &Config,
    file: &Path,
    open: impl FnOnce() -> anyhow::Result<RestoreSource>,
    skipped_revisions: i64,
) -> anyhow::Result<u64> {
    let target = config.data_dir.join("member");
    if target.exists() {
        bail!("--data-dir: {} already exists; move it away, or use another directory", target.display());
    }
    // The member creates its Raft log when it starts. An old log might match the restored position, and all
    // its entries would then be replayed.
    if let Some(log) = config.wal_dir.as_ref().filter(|dir| EngineLog::exists_in(dir)) {
        bail!("--wal-dir: {} has the raft log of an earlier member; move it away", log.display());
    }
    config.check_bootstrap()?;
    let source = open().with_context(|| file.display().to_string())?;
    dirs::make_dirs(&config.data_dir, "data-dir")?;
    let dir = enter_as_owner(&config.data_dir)
        .with_context(|| format!("--data-dir: cannot write to {} as its owner", config.data_dir.display()))?;
    create_member_dir(config, &dir, |member_dir| {
        populate_member_dir(data_dir::bootstrap(config)?, source, skipped_revisions, member_dir)
            .with_context(|| file.display().to_string())
    })
}

/// The name of etcd's `member` directory during its conversion. If it exists at startup, the conversion
/// resumes.
const CONVERTING_DIR: &str = "member.etcd-restoring";
/// The name under which etcd's `member` directory is kept after the conversion.
const CONVERTED_DIR: &str = "member.etcd";

/// Converts a data directory that `etcdutl snapshot restore` has created. As in etcd, the cluster consists of
/// the members that were passed to that command. Any other directory is left alone.
///
/// # Errors
/// Fails if this member is not one of those members, or if the directory cannot be read or written.
pub(super) fn convert_etcdutl_restore(config: &Config) -> anyhow::Result<()> {
    let dir = &config.data_dir;
    let member_dir = config.data_dir.join("member");
    let converting = dir.join(CONVERTING_DIR);
    let is_converted = data_dir::has_member(config);
    let etcd_member_dir = if converting.exists() { &converting } else { &member_dir };
    let default_wal_dir = etcd_member_dir.join("wal");
    let custom_wal_dir = config.wal_dir.as_ref().filter(|_| !default_wal_dir.exists());
    let restored = |dir| etcd_dir::restored_members(dir, custom_wal_dir.unwrap_or(&default_wal_dir));
    let Some(members) =
        Some(etcd_member_dir.as_path()).filter(|dir| etcd_dir::is_etcd_dir(dir)).and_then(restored)
    else {
        return Ok(());
    };
    let context = || format!("--data-dir: {}", etcd_member_dir.display());
    if !is_converted {
        if let Some(log) = config.wal_dir.as_ref().filter(|dir| EngineLog::exists_in(dir)) {
            bail!("--wal-dir: {} has the raft log of an earlier member; move it away", log.display());
        }
        let initial_state = bootstrap_restored(config, members)?;
        if let Some(log) = custom_wal_dir {
            std::path::absolute(log).and_then(|log| symlink(log, &default_wal_dir)).with_context(context)?;
        }
        let source = RestoreSource::open(etcd_member_dir, true).with_context(context)?;
        create_member_dir(config, dir, |new| {
            populate_member_dir(initial_state, source, 0, new).with_context(context)?;
            fs::rename(etcd_member_dir, &converting).with_context(context)?;
            dirs::sync_dir(dir, "data-dir")
        })?;
    }
    let names = (0..)
        .map(|n| dir.join(if n == 0 { CONVERTED_DIR.to_owned() } else { format!("{CONVERTED_DIR}.{n}") }));
    let kept = names.take(1000).find(|name| !name.exists()).with_context(context)?;
    fs::rename(&converting, &kept).with_context(context)?;
    tracing::info!(kept = %kept.display(), "took over the keys that etcdutl has restored; etcd's files can \
        be removed");
    dirs::sync_dir(dir, "data-dir")
}

/// Builds this member's identity and initial state for a new cluster that consists of `members`.
fn bootstrap_restored(
    config: &Config,
    mut members: Vec<RestoredMember>,
) -> anyhow::Result<(MemberIdentity, Machine)> {
    let own_urls: Vec<String> = config.advertise_peer.iter().map(|url| url.text().to_owned()).collect();
    // A single-member cluster is usually restored without flags, so use this member's own name and URLs.
    if let [only] = &mut members[..] {
        only.name.clone_from(&config.name);
        only.peer_urls.clone_from(&own_urls);
    }
    let by_url = members.iter().position(|member| member.peer_urls.iter().any(|url| own_urls.contains(url)));
    let Some(me) = by_url.or_else(|| members.iter().position(|member| member.name == config.name)) else {
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        bail!(
            "--name: {} was restored for the members {names:?}; pass one of these names",
            config.data_dir.display()
        );
    };
    // The token is the same on all members, and differs from that of the cluster that was backed up.
    let token = format!("restored-{:x}", members.iter().fold(0, |all, member| all ^ member.id));
    let members: Vec<Member> =
        members.iter().map(|member| Member::bootstrap(&member.name, &member.peer_urls, &token)).collect();
    let member_id = members[me].id;
    let machine = Machine::bootstrap(Membership::bootstrap(members));
    Ok((MemberIdentity { cluster_id: machine.membership.cluster_id, member_id }, machine))
}

/// Creates the `member` directory in the data directory `dir`, and calls `fill` to populate it.
pub(super) fn create_member_dir<T>(
    config: &Config,
    dir: &Path,
    fill: impl FnOnce(&Path) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let target = config.data_dir.join("member");
    // Build it under a temporary name, so that only a complete directory can be used.
    let private = Permissions::from_mode(0o700);
    let new = tempfile::Builder::new().prefix("restoring-").permissions(private).tempdir_in(dir);
    let new = new.with_context(|| format!("--data-dir: cannot write to {}", config.data_dir.display()))?;
    let filled = fill(new.path())?;
    let new = new.keep();
    let moved = fs::rename(&new, dir.join("member"));
    moved.with_context(|| format!("--data-dir: cannot rename {} to {}", new.display(), target.display()))?;
    dirs::sync_dir(dir, "data-dir")?;
    Ok(filled)
}

/// If the process runs as root, permanently switches to the user who owns the data directory. Returns the
/// path by which the directory must then be accessed.
///
/// A member usually runs as its own user, who could plant symbolic links in the directory, so root must not
/// write there.
pub(super) fn enter_as_owner(data_dir: &Path) -> anyhow::Result<PathBuf> {
    let owner = fs::metadata(data_dir)?;
    if !unistd::geteuid().is_root() || owner.uid() == 0 {
        return Ok(data_dir.to_owned());
    }
    // That user may not be allowed to enter the directories above it.
    std::env::set_current_dir(data_dir)?;
    unistd::setgroups(&[])?;
    unistd::setgid(Gid::from_raw(owner.gid()))?;
    unistd::setuid(Uid::from_raw(owner.uid()))?;
    Ok(PathBuf::from("."))
}

/// A summary of a backup's content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupSummary {
    /// The size of the database in bytes.
    pub bytes: u64,
    /// The number of v3 keys, and the current revision.
    pub v3: (i64, i64),
    /// The number of v2 keys and directories, and the v2 index. This is `None` for an etcd snapshot.
    pub v2: Option<(usize, u64)>,
    /// The value of each requested v3 key, in order, or `None` if the key does not exist.
    pub values: Vec<Option<Vec<u8>>>,
    /// The certificate revocations in the backup.
    pub revoked: Vec<pki::identity::Revocation>,
}

/// Reads a whole backup and summarizes its content, including the values of the v3 keys in `keys`.
///
/// # Errors
/// Fails if the backup is unreadable or corrupt.
pub fn status(file: &Path, verify: bool, keys: &[&str]) -> anyhow::Result<BackupSummary> {
    let inspect = || -> anyhow::Result<BackupSummary> {
        let source = RestoreSource::open(file, verify)?;
        let bytes = source.bytes();
        let mut values = vec![None; keys.len()];
        let Restored { tree, keyspace } = source.read(&mut |_, record| {
            for (key, value) in keys.iter().zip(&mut values) {
                if record.kv.key == key.as_bytes() {
                    *value = (!record.is_delete).then(|| record.kv.value.to_vec());
                }
            }
            Ok(())
        })?;
        // In etcd's API, the range from "\0" to "\0" covers all keys.
        let all = Bytes::from_static(b"\0");
        let all =
            RangeRequest { key: all.clone(), range_end: all, count_only: true, ..RangeRequest::default() };
        let revoked = tree.as_ref().map_or_default(revocations::in_tree);
        let v2 = tree.map(|tree| {
            // The v2 tree stores the clients' keys under `/1`.
            let mut keys = 0;
            let Ok(()) = tree.freeze().for_each(&mut |path, _| {
                keys += usize::from(path.starts_with("/1/"));
                Ok::<(), std::convert::Infallible>(())
            });
            (keys, tree.index())
        });
        Ok(BackupSummary {
            bytes,
            v3: (keyspace.range(&all)?.count, keyspace.revision()),
            v2,
            values,
            revoked,
        })
    };
    inspect().with_context(|| file.display().to_string())
}

/// Summarizes the log in the data directory of a stopped etcd.
///
/// # Errors
/// Fails if etcd is running with the directory, or if its log cannot be read.
pub fn etcd_log(dir: &Path) -> anyhow::Result<LogSummary> {
    source::etcd_log(dir).with_context(|| dir.display().to_string())
}

/// Computes the figures that `etcdutl snapshot status` prints.
///
/// # Errors
/// Fails if the file is unreadable or corrupt.
pub fn fingerprint(file: &Path) -> anyhow::Result<Fingerprint> {
    inspect_database(file, |database| Ok(fingerprint::fingerprint(database)?))
}

/// Computes the figures that `etcdutl hashkv` prints.
///
/// # Errors
/// Fails if the file is unreadable or corrupt, or does not have the revision.
pub fn history_hash(file: &Path, revision: i64) -> anyhow::Result<HistoryHash> {
    inspect_database(file, |database| Ok(fingerprint::history_hash(database, revision)?))
}

/// Opens a database file for `inspect`. Verifies the checksum if the file has one. A copy of a member's
/// database has none.
fn inspect_database<T>(file: &Path, inspect: impl FnOnce(&Bolt) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let open = || -> anyhow::Result<Bolt> {
        let has_checksum = fs::metadata(file)?.len() % source::SECTOR != 0;
        source::open(file, has_checksum)
    };
    open().and_then(|database| inspect(&database)).with_context(|| file.display().to_string())
}

/// Writes the data from `source` into `member_dir`: the v3 keyspace, the checkpoint and the marker files.
/// Returns the cluster's ID.
fn populate_member_dir(
    (mut identity, mut machine): (MemberIdentity, Machine),
    source: RestoreSource,
    skipped_revisions: i64,
    member_dir: &Path,
) -> anyhow::Result<u64> {
    let keyspace_dirs = KeyspaceDirs::new(member_dir);
    let initial_archive = keyspace_dirs.initial_archive();
    keyspace_dirs.prepare(initial_archive.dir())?;
    let mut builder = ArchiveBuilder::new(initial_archive);
    let restored = source.read(&mut |at, record| builder.add(at, record).map_err(ArchiveError::from))?;
    let Restored { tree, mut keyspace } = restored;
    if skipped_revisions > 0 && keyspace.bump_revision(skipped_revisions).is_none() {
        bail!(
            "--bump-revision={skipped_revisions} is too large: no revisions would be left for later writes. \
             1000000000 is usually enough"
        );
    }
    if let Some(tree) = tree {
        machine.tree = with_members(&tree, &machine)?;
    }
    let index = machine.applied.index;
    if !keyspace.is_untouched() {
        let archive = builder.finish(&keyspace, index)?;
        machine.set_keyspace(keyspace, index);
        machine.keyspace.records_mut().set_archive(Arc::clone(&archive) as _);
    }
    identity.cluster_id = restored_cluster_id(&machine);
    machine.membership.cluster_id = identity.cluster_id;

    let state = member_dir.join("state");
    SledState::open(&state)?.replace(identity, &machine.freeze())?;
    if machine.keyspace.records().has_archive() {
        keyspace_dirs.write_marker();
    }
    Marker::restored(member_dir).set()?;
    etcd_guard::set(member_dir)?;
    dirs::sync_dir(member_dir, "data-dir")?;
    Ok(machine.membership.cluster_id)
}

/// Returns the ID of a cluster that starts with the members and the data of `machine`.
///
/// Raft assumes that members at the same log position have the same state, and all members of a new cluster
/// start at the same position. Only the cluster ID can keep those with different data apart. It must depend
/// on nothing else, such as the time or the backup's path, because each host computes it for itself.
fn restored_cluster_id(machine: &Machine) -> u64 {
    let mut hasher = Hasher::default();
    hasher.write_u64(machine.membership.cluster_id);
    hasher.write_u64(machine.tree.index());
    hasher.write(&machine.tree.digest().bytes());
    hasher.write(&machine.keyspace.digest().bytes());
    hasher.finish().low_u64()
}

/// Returns the backup's v2 `tree` with its membership keys (`/0`) replaced by those of the new cluster in
/// `machine`.
pub(super) fn with_members(tree: &Tree, machine: &Machine) -> anyhow::Result<Tree> {
    let is_member = |path: &str| path == "/0" || path.starts_with("/0/");
    let mut merged = TreeRestorer::default();
    for (source, has_members) in [(&machine.tree, true), (tree, false)] {
        source.freeze().for_each(&mut |path, node| {
            if is_member(path) == has_members { merged.set(path.to_owned(), node.into()) } else { Ok(()) }
        })?;
    }
    Ok(merged.finish(tree.index(), [])?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use etcd_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::config::Invocation;
    use crate::keyspace::v2::TreeOp;
    use crate::keyspace::v3::Keyspace;
    use crate::keyspace::v3::request::{V3Op, V3Request};

    /// Returns the state of a store that has `value` in a v2 key, and a v3 key with the value `v3`.
    fn state_with(value: &str, v3: &'static str) -> Machine {
        let mut machine = Machine::bootstrap(Membership::bootstrap(Vec::new()));
        let path = "/1/a".to_owned();
        let set = TreeOp::Set { path, dir: false, value: value.to_owned(), expires_ns: None, refresh: false };
        machine.tree.apply(&set).unwrap();
        let mut keyspace = Keyspace::default();
        let put = PutRequest { key: "a".into(), value: v3.into(), ..PutRequest::default() };
        keyspace.apply(V3Request::internal(0, V3Op::Put(put))).unwrap();
        machine.set_keyspace(keyspace, 0);
        machine
    }

    /// Returns the cluster ID of the member `a` or `b`, restored in a new place from a backup of `state`.
    /// Without a state, the member is not restored.
    fn cluster_id(name: &str, state: Option<Machine>, bump: i64, token: &str) -> u64 {
        let dir = tempfile::tempdir().unwrap();
        let args = [
            format!("--name={name}"),
            format!("--data-dir={}", dir.path().join("data").display()),
            format!("--initial-advertise-peer-urls=http://{name}:2380"),
            "--initial-cluster=a=http://a:2380,b=http://b:2380".to_owned(),
            format!("--initial-cluster-token={token}"),
        ];
        let Invocation::Run(config) = Config::read(&args, &BTreeMap::new()).unwrap() else {
            unreachable!("these arguments always run a member")
        };
        if let Some(state) = state {
            let file = dir.path().join("backup.db");
            crate::storage::backup::write(&state.freeze_whole(), |_, _| {}, fs::File::create(&file).unwrap())
                .unwrap();
            restore(&config, &file, true, bump).unwrap();
        }
        let opened = data_dir::open(&config, None).unwrap();
        assert_eq!(opened.identity.cluster_id, opened.machine.membership.cluster_id);
        opened.identity.cluster_id
    }

    #[test]
    fn members_share_a_cluster_id_only_if_they_start_alike() {
        let origins = |name| {
            [
                cluster_id(name, None, 0, "t"),
                cluster_id(name, Some(state_with("x", "x")), 0, "t"),
                cluster_id(name, Some(state_with("y", "x")), 0, "t"),
                cluster_id(name, Some(state_with("x", "y")), 0, "t"),
                cluster_id(name, Some(state_with("x", "x")), 1000, "t"),
                cluster_id(name, Some(state_with("x", "x")), 0, "other"),
            ]
        };
        let ids = origins("a");
        assert_eq!(ids, origins("b"));
        assert_eq!(BTreeSet::from(ids).len(), ids.len(), "{ids:x?}");
    }

    #[test]
    fn log_of_an_earlier_member_blocks_a_restore() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let log = dir.path().join("log");
        fs::create_dir(&log).unwrap();
        let flags = [("data-dir", &data), ("wal-dir", &log)];
        let args = flags.map(|(name, path)| format!("--{name}={}", path.display()));
        let Invocation::Run(config) = Config::read(&args, &BTreeMap::new()).unwrap() else {
            unreachable!("these arguments always run a member")
        };
        let restore_error =
            || restore(&config, &dir.path().join("none.db"), true, 0).unwrap_err().to_string();
        assert!(restore_error().ends_with("none.db"), "an empty log directory must not block the restore");
        fs::write(log.join("0000000000000001.raftlog"), "").unwrap();
        assert!(restore_error().starts_with("--wal-dir: "), "{}", restore_error());
        assert!(!data.exists());
    }
}
