//! Opens the sources that a member can be restored from: a backup file, or the data directory of etcd or of
//! another Weft store.

use std::fs::File;
use std::io::BufWriter;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use anyhow::{Context, bail};
use aws_lc_rs::digest;
use nix::errno::Errno;
use nix::fcntl::Flock;

use super::offline;
use crate::etcd_files::bolt::{Bolt, BoltError};
use crate::etcd_files::etcd_dir::newest::LogSummary;
use crate::etcd_files::etcd_dir::{self, Contents, EtcdV3Request, Replay};
use crate::keyspace::v2::Tree;
use crate::keyspace::v3::Keyspace;
use crate::keyspace::v3::records::ArchiveError;
use crate::os::dirs;
use crate::state_machine::Machine;
use crate::state_machine::membership::Membership;
use crate::storage::backup::{self, ContainerAddresses, Restored, SHA256_BYTES};
use crate::storage::segments::builder::ArchiveBuilder;
use crate::storage::segments::files::KeyspaceDirs;
use crate::storage::snapshot::RecordSink;

/// The size of each read while a checksum is verified.
const BLOCK: usize = 256 << 10;
/// The size of a database is a multiple of this. Any remainder in a file's size is therefore a trailing
/// checksum.
pub(crate) const SECTOR: u64 = 512;

/// The data that a member is restored from.
pub(crate) struct RestoreSource {
    database: Option<Bolt>,
    /// The requests in etcd's log that are applied after the database has been read.
    changes: Vec<EtcdV3Request>,
    addresses: ContainerAddresses,
    /// The v2 keys, if they are stored outside the database.
    tree: Option<Tree>,
    /// The thread that verifies a backup's checksum while the backup is read.
    checksum: Option<JoinHandle<anyhow::Result<()>>>,
    /// File locks that prevent etcd from starting while its directory is read.
    _locks: Vec<Flock<File>>,
}

impl RestoreSource {
    /// Opens a backup file or a data directory. If `verify` is false, a file needs no checksum, and a missing
    /// Raft log is accepted although its writes are lost.
    pub(crate) fn open(path: &Path, verify: bool) -> anyhow::Result<RestoreSource> {
        if !path.is_dir() {
            return RestoreSource::open_file(path, verify);
        }
        // Check for Weft's data first, because an etcd that was started here by mistake leaves its own files,
        // without the keys.
        if offline::has_store_data(path) {
            return backup_of_store_dir(path, verify).map(RestoreSource::from);
        }
        RestoreSource::open_etcd_dir(path, &[])
    }

    /// Opens the data directory of a stopped etcd, whose log continues with another member's `tail`.
    pub(super) fn open_etcd_dir(path: &Path, tail: &[u8]) -> anyhow::Result<RestoreSource> {
        let locks = lock_etcd_dir(path)?;
        let Contents { tree, database, v3_changes, .. } = etcd_dir::read_with_tail(path, tail)?;
        let Some(database_path) = database else {
            return Ok(RestoreSource {
                database: None,
                changes: Vec::new(),
                addresses: ContainerAddresses::Skipped,
                tree: Some(tree),
                checksum: None,
                _locks: locks,
            });
        };
        let mut database =
            open(&database_path, false).with_context(|| database_path.display().to_string())?;
        let applied_index = etcd_dir::applied_index(&database)?;
        let mut changes: Vec<EtcdV3Request> =
            v3_changes.into_iter().filter(|logged| logged.index > applied_index).collect();
        if !changes.is_empty() && !can_append(&database, &changes)? {
            let changes = std::mem::take(&mut changes);
            database = with_changes(&database, changes).context("the last changes in its log")?;
        }
        Ok(RestoreSource {
            database: Some(database),
            changes,
            addresses: ContainerAddresses::Kept,
            tree: Some(tree),
            checksum: None,
            _locks: locks,
        })
    }

    fn open_file(path: &Path, verify: bool) -> anyhow::Result<RestoreSource> {
        let file = File::open(path)?;
        let checksum = if verify { Some(Checksum::read(&file)?) } else { None };
        let database = match Bolt::open(file) {
            Ok(database) => database,
            Err(error) => {
                checksum.map_or(Ok(()), Checksum::verify)?;
                return Err(error.into());
            }
        };
        let checksum =
            checksum.map(|checksum| thread::Builder::new().spawn(|| checksum.verify())).transpose()?;
        Ok(RestoreSource { checksum, ..RestoreSource::from(database) })
    }

    /// Returns the size of the database in bytes, or 0 if there is none.
    pub(crate) fn bytes(&self) -> u64 {
        self.database.as_ref().map_or(0, Bolt::size)
    }

    /// Reads the whole source, and passes the v3 records to `sink`. They may be corrupt if this fails.
    pub(crate) fn read(self, sink: &mut RecordSink<'_>) -> anyhow::Result<Restored> {
        let restored = match &self.database {
            Some(database) => backup::read_keys(database, self.addresses, sink),
            None => Ok(Restored { tree: None, keyspace: Keyspace::default() }),
        };
        // A wrong checksum is reported first, because it explains any other error.
        if let Some(checksum) = self.checksum {
            checksum.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }

        let mut restored = restored?;
        if let Some(database) = &self.database
            && !self.changes.is_empty()
        {
            append(database, self.changes, &mut restored.keyspace, sink)
                .context("the last changes in its log")?;
        }
        Ok(Restored { tree: self.tree.or(restored.tree), ..restored })
    }

    /// Reads the whole source into a state without members, whose v3 records are in the directory `scratch`.
    pub(super) fn into_machine(self, scratch: &Path) -> anyhow::Result<Machine> {
        let Restored { tree, keyspace } = archived(scratch, |sink| self.read(sink))?;
        let mut machine = Machine::bootstrap(Membership::bootstrap(Vec::new()));
        machine.set_keyspace(keyspace, 0);
        if let Some(tree) = tree {
            machine.tree = tree;
        }
        Ok(machine)
    }
}

impl From<Bolt> for RestoreSource {
    fn from(database: Bolt) -> RestoreSource {
        RestoreSource {
            database: Some(database),
            changes: Vec::new(),
            addresses: ContainerAddresses::Skipped,
            tree: None,
            checksum: None,
            _locks: Vec::new(),
        }
    }
}

/// Keeps etcd from starting with its data directory while the returned locks exist. Fails if it is running.
fn lock_etcd_dir(path: &Path) -> anyhow::Result<Vec<Flock<File>>> {
    let mut locks = Vec::new();
    for file in etcd_dir::locked_files(path)? {
        match dirs::lock_for_reading(&file) {
            Err(Errno::EAGAIN) => bail!(
                "etcd is running with this directory: stop etcd first, or save its v3 keys with `cli backup \
                 save`"
            ),
            Err(_) => {}
            Ok(lock) => locks.push(lock),
        }
    }
    Ok(locks)
}

/// Summarizes the log in the data directory of a stopped etcd.
pub(super) fn etcd_log(path: &Path) -> anyhow::Result<LogSummary> {
    if !path.is_dir() || offline::has_store_data(path) {
        bail!("it is not a data directory of etcd");
    }
    let _locks = lock_etcd_dir(path)?;
    Ok(etcd_dir::read(path)?.log)
}

/// Converts the data directory of a Weft store into a temporary backup, like the one that the running store
/// would save.
fn backup_of_store_dir(path: &Path, verify: bool) -> anyhow::Result<Bolt> {
    let offline::OfflineData { machine, lost_log } = offline::read(path, None)?;
    if let Some(log) = lost_log.filter(|_| verify) {
        bail!(
            "there is no raft log in {log}, so the latest writes may be missing. If the log is elsewhere \
             (--wal-dir), create a symlink to it: ln -s DIRECTORY {log}. To continue without it, add \
             --skip-hash-check",
            log = log.display()
        );
    }
    temporary_backup(&machine)
}

/// Calls `read`, and keeps the v3 records that it yields in the directory `scratch`.
fn archived(
    scratch: &Path,
    read: impl FnOnce(&mut RecordSink<'_>) -> anyhow::Result<Restored>,
) -> anyhow::Result<Restored> {
    let keyspace_dirs = KeyspaceDirs::new(scratch);
    let initial_archive = keyspace_dirs.initial_archive();
    keyspace_dirs.prepare(initial_archive.dir())?;
    let mut builder = ArchiveBuilder::new(initial_archive);
    let mut restored = read(&mut |at, record| builder.add(at, record).map_err(ArchiveError::from))?;
    let archive = builder.finish(&restored.keyspace, 0)?;
    restored.keyspace.records_mut().set_archive(archive);
    Ok(restored)
}

/// Applies the `changes` from etcd's log to the keyspace of its `database`.
///
/// etcd 3.4 updates the database's applied index when a key changes, but not when a lease is granted. Such a
/// grant is then replayed a second time, which has no effect.
fn replay(database: &Bolt, changes: Vec<EtcdV3Request>, keyspace: &mut Keyspace) -> anyhow::Result<()> {
    let mut replay = Replay::from_database(database)?;
    Ok(changes.into_iter().try_for_each(|change| replay.apply(change, keyspace))?)
}

/// Returns whether [`append`] has the same result as [`with_changes`], which takes three times as long.
fn can_append(database: &Bolt, changes: &[EtcdV3Request]) -> Result<bool, BoltError> {
    // The record of the users gets the database's last revision, which differs between the members.
    let mut has_users = false;
    for bucket in ["authUsers", "authRoles"] {
        database.for_each(bucket, &mut |_, _| {
            has_users = true;
            Ok::<_, BoltError>(())
        })?;
    }
    Ok(!has_users && changes.iter().all(EtcdV3Request::is_plain))
}

/// Applies the `changes` to a keyspace whose records have gone to `sink`, and passes the new ones there too.
fn append(
    database: &Bolt,
    changes: Vec<EtcdV3Request>,
    keyspace: &mut Keyspace,
    sink: &mut RecordSink<'_>,
) -> anyhow::Result<()> {
    replay(database, changes, keyspace)?;
    for (at, record) in keyspace.take_changes(0).records.added.iter() {
        sink(at, Arc::unwrap_or_clone(record))?;
    }
    keyspace.records_mut().forget_written();
    Ok(())
}

/// Returns a copy of etcd's `database` with the `changes` from its log applied.
fn with_changes(database: &Bolt, changes: Vec<EtcdV3Request>) -> anyhow::Result<Bolt> {
    let dir = tempfile::tempdir().context(TEMP_FILE_ERROR)?;
    let Restored { mut keyspace, .. } =
        archived(dir.path(), |sink| Ok(backup::read_keys(database, ContainerAddresses::Kept, sink)?))?;
    replay(database, changes, &mut keyspace)?;
    let mut machine = Machine::bootstrap(Membership::bootstrap(Vec::new()));
    machine.set_keyspace(keyspace, 0);
    temporary_backup(&machine)
}

const TEMP_FILE_ERROR: &str = "cannot write a temporary file; set TMPDIR to use another location";

/// Writes a backup of `machine` to an unnamed temporary file, and opens it.
fn temporary_backup(machine: &Machine) -> anyhow::Result<Bolt> {
    let file = tempfile::tempfile().context(TEMP_FILE_ERROR)?;
    backup::write(&machine.freeze_whole(), |_, _| {}, BufWriter::new(&file)).context(TEMP_FILE_ERROR)?;
    Ok(Bolt::open(file)?)
}

/// Opens a backup file. If `verify` is set, verifies its checksum first.
pub(crate) fn open(path: &Path, verify: bool) -> anyhow::Result<Bolt> {
    let file = File::open(path)?;
    if verify {
        Checksum::read(&file)?.verify()?;
    }
    Ok(Bolt::open(file)?)
}

/// The SHA-256 checksum at the end of a backup file.
struct Checksum {
    file: File,
    /// The length of the data before the checksum.
    length: u64,
    expected: [u8; SHA256_BYTES],
}

impl Checksum {
    fn read(file: &File) -> anyhow::Result<Checksum> {
        let length = file.metadata()?.len().checked_sub(SHA256_BYTES as u64);
        let Some(length) = length.filter(|length| length % SECTOR == 0 && *length > 0) else {
            bail!(
                "it has no checksum at its end: it is incomplete, or a copy of a member's database; for a \
                 copy, add --skip-hash-check"
            );
        };
        let mut expected = [0; SHA256_BYTES];
        file.read_exact_at(&mut expected, length)?;
        Ok(Checksum { file: file.try_clone()?, length, expected })
    }

    fn verify(self) -> anyhow::Result<()> {
        let mut sum = digest::Context::new(&digest::SHA256);
        let mut block = vec![0; BLOCK];
        for offset in (0..self.length).step_by(BLOCK) {
            let len = usize::try_from(self.length - offset).map_or(BLOCK, |rest| rest.min(BLOCK));
            self.file.read_exact_at(&mut block[..len], offset)?;
            sum.update(&block[..len]);
        }
        if sum.finish().as_ref() != self.expected {
            bail!("its checksum is wrong: it is damaged");
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs;

    use etcd_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
    use etcd_proto::etcdserverpb::request_op::Request as TxnOp;
    use etcd_proto::etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
    };
    use nix::fcntl::FlockArg;

    use super::super::mark::Marker;
    use super::*;
    use crate::etcd_files::etcd_dir::EtcdV3Op;
    use crate::keyspace::v2;
    use crate::keyspace::v3::request::{GrantLease, V3Op, V3Request};
    use crate::state_machine::membership::Member;
    use crate::storage::checkpoint::sled::SledState;
    use crate::storage::checkpoint::{MemberIdentity, StateStore as _};
    use crate::testing::random::SeededRng;

    fn put(key: &'static str, lease: i64) -> PutRequest {
        PutRequest { key: key.into(), value: "x".into(), lease, ..PutRequest::default() }
    }

    #[test]
    fn stray_etcd_files_do_not_hide_the_store_keys() {
        let dir = tempfile::tempdir().unwrap();
        let member = Member::bootstrap("n1", &["http://localhost:2380".to_owned()], "t");
        let mut machine = Machine::bootstrap(Membership::bootstrap(vec![member]));
        let path = "/1/a".to_owned();
        let value = "ours".to_owned();
        let set = v2::TreeOp::Set { path, dir: false, value, expires_ns: None, refresh: false };
        machine.tree.apply(&set).unwrap();
        let member_dir = dir.path().join("member");
        fs::create_dir_all(member_dir.join("wal")).unwrap();
        fs::write(member_dir.join("wal/0000000000000000-0000000000000000.wal"), "").unwrap();
        let identity = MemberIdentity { cluster_id: machine.membership.cluster_id, member_id: 1 };
        SledState::open(&member_dir.join("state")).unwrap().replace(identity, &machine.freeze()).unwrap();
        Marker::restored(&member_dir).set().unwrap();
        for source_dir in [dir.path(), &member_dir] {
            let restored = RestoreSource::open(source_dir, true).unwrap().read(&mut |_, _| Ok(())).unwrap();
            assert_eq!(restored.tree.unwrap().digest(), machine.tree.digest(), "{}", source_dir.display());
        }
        // Simulate a member that has run and then lost its log.
        machine.applied.index += 5;
        SledState::open(&member_dir.join("state")).unwrap().replace(identity, &machine.freeze()).unwrap();
        let error = RestoreSource::open(dir.path(), true).err().unwrap().to_string();
        assert!(error.contains("ln -s") && error.contains("--skip-hash-check"), "{error}");
        assert!(RestoreSource::open(dir.path(), false).is_ok());
    }

    #[test]
    fn log_changes_are_replayed_on_top_of_the_database() {
        let mut machine = Machine::bootstrap(Membership::bootstrap(Vec::new()));
        let mut keyspace = Keyspace::default();
        for op in [V3Op::GrantLease(GrantLease { id: 7, ttl_s: 60 }), V3Op::Put(put("a", 7))] {
            keyspace.apply(V3Request::internal(0, op)).unwrap();
        }
        machine.set_keyspace(keyspace, 0);
        let database = temporary_backup(&machine).unwrap();
        // The first grant is in both the database and the log.
        let grant = |id| EtcdV3Op::GrantLease(LeaseGrantRequest { id, ttl: 60 });
        let put = |key, lease| EtcdV3Op::Put(put(key, lease));
        let revoke = EtcdV3Op::RevokeLease(LeaseRevokeRequest { id: 7 });
        let changes =
            [grant(7), grant(8), put("b", 8), put("none", 9), revoke].map(EtcdV3Request::anonymous).to_vec();
        let mut records = 0;
        let restored = RestoreSource::from(with_changes(&database, changes).unwrap()).read(&mut |_, _| {
            records += 1;
            Ok(())
        });
        let keyspace = restored.unwrap().keyspace;
        assert_eq!((keyspace.revision(), records), (4, 3));
        assert!(keyspace.leases().get(7).is_none());
        assert_eq!(keyspace.leases().get(8).unwrap().keys().count(), 1);
    }

    fn random_change(random: &mut SeededRng) -> EtcdV3Request {
        let keys = ["a", "a", "b", "b", "c", "/coreos.com/network/names/a/1"];
        let key = keys[usize::try_from(random.below(6)).unwrap()];
        let id = random.below(3).cast_signed();
        let value = random.below(2).to_string().into();
        let put = PutRequest { value, prev_kv: true, ..put(key, id) };
        let when = |target: CompareTarget, target_union: TargetUnion, put: PutRequest| {
            let (target, target_union) = (target.into(), Some(target_union));
            let compare = vec![Compare { key: key.into(), target, target_union, ..Compare::default() }];
            let success = vec![RequestOp { request: Some(TxnOp::RequestPut(put)) }];
            EtcdV3Op::Txn(TxnRequest { compare, success, failure: Vec::new() })
        };

        EtcdV3Request::anonymous(match random.below(10) {
            0 => EtcdV3Op::GrantLease(LeaseGrantRequest { id: id + 1, ttl: 60 }),
            1 => EtcdV3Op::RevokeLease(LeaseRevokeRequest { id }),
            2 => EtcdV3Op::DeleteRange(DeleteRangeRequest {
                key: key.into(),
                range_end: "c".into(),
                prev_kv: true,
            }),
            3 => when(CompareTarget::Value, TargetUnion::Value("1".into()), put),
            4 => when(CompareTarget::Version, TargetUnion::Version(id), put),
            5 => EtcdV3Op::Put(PutRequest { value: "".into(), ignore_value: true, ..put }),
            _ => EtcdV3Op::Put(put),
        })
    }

    #[test]
    fn appended_changes_give_the_same_keyspace_as_a_database_that_has_them() {
        let read = |database: Bolt, changes: Vec<EtcdV3Request>| {
            let source = RestoreSource { changes, addresses: ContainerAddresses::Kept, ..database.into() };
            let mut records = Vec::new();
            let restored = source.read(&mut |at, record| {
                records.push((at, record));
                Ok(())
            });
            (restored.unwrap().keyspace.digest(), records)
        };
        let empty = temporary_backup(&Machine::bootstrap(Membership::bootstrap(Vec::new()))).unwrap();

        let mut appended = 0;
        for seed in 0..100 {
            let mut random = SeededRng(seed);
            let [applied, changes]: [Vec<_>; 2] =
                [20, 3].map(|count| (0..count).map(|_| random_change(&mut random)).collect());
            let database = with_changes(&empty, applied.clone()).unwrap();
            if can_append(&database, &changes).unwrap() {
                let expected =
                    read(with_changes(&empty, [applied, changes.clone()].concat()).unwrap(), Vec::new());
                assert_eq!(read(database, changes), expected, "seed {seed}");
                appended += 1;
            }
        }
        assert!(appended > 20, "{appended}");
    }

    #[test]
    fn directory_of_a_running_etcd_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("member/wal/0000000000000000-0000000000000000.wal");
        fs::create_dir_all(log.parent().unwrap()).unwrap();
        fs::write(&log, "").unwrap();
        // Lock the file as etcd 2 does.
        let lock = FlockArg::LockExclusiveNonblock;
        let etcd = Flock::lock(File::open(&log).unwrap(), lock).unwrap();
        let error = RestoreSource::open(dir.path(), true).err().unwrap().to_string();
        assert!(error.starts_with("etcd is running with this directory"), "{error}");
        drop(etcd);
        let source = RestoreSource::open(dir.path(), true).unwrap();
        assert!(
            Flock::lock(File::open(&log).unwrap(), lock).is_err(),
            "etcd must not be able to start during the read"
        );
        drop(source);
    }
}
