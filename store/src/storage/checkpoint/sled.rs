//! The on-disk checkpoint: a sled 0.34 database that is written once, plus an append-only file with the later
//! changes.
//!
//! The database is never updated, because sled's recovery loses already synced data after a power loss during
//! an update (docs/adr/0002). Instead, a database is filled, synced, closed, and made current by a rename. It
//! is opened again only at startup. Deltas are appended to the changes file ([`super::changes`]). When that
//! file has grown large ([`StateStore::needs_rewrite`]), a new database replaces both.
//!
//! The database keys are `n` + path for a node, `e` + index (8 bytes, big-endian) for an event, and `m` for
//! the metadata. Values are encoded with postcard. The state's digest is stored in the database and in every
//! delta, and is verified on load.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sled::{Batch, Db, Mode};

use super::changes::ChangesFile;
use super::checksum::{add_checksum, verify_checksum};
use super::error_context::ErrorContext;
use super::files::{self, SetCurrentError, SledDir};
use super::space::{self, LOG_RESERVE_BYTES};
use super::tail::ChangesTail;
use super::{CheckpointSpace, Delta, KEY_META, MemberIdentity, StateError, StateStore, VERSION};
use crate::keyspace::v2::checkpoint::TreeRestorer;
use crate::keyspace::v2::{Digest, Event};
use crate::state_machine::membership::Membership;
use crate::state_machine::{Alarms, Machine, Position};
use crate::storage::damage::ADVICE;
use crate::storage::snapshot::Snapshot;

/// Size of sled's page cache. The state is kept in memory as a tree, so the cache only helps writing.
const CACHE_BYTES: u64 = 2 << 20;
/// The maximum number of operations in one batch: sled uses about 5 KiB of memory for each until the batch is
/// written.
const BATCH_OPERATIONS: usize = 512;
/// A batch with this many bytes of keys and values is full, however few operations it has.
const BATCH_BYTES: usize = 1 << 20;
/// The number of operations per call of the garbage collector. One call frees up to 512 objects
/// (crossbeam-epoch: 8 bags of 64), and each operation leaves about 2 objects to free.
const OPERATIONS_PER_GC: usize = 64;
/// The number of attempts to open a database that was just closed and is still locked. The attempts are
/// [`LOCK_RETRY_DELAY`] apart.
const LOCK_ATTEMPTS: usize = 250;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The maximum number of databases that one process may leak. A database that could not be written is never
/// closed (see [`with_database`]) and keeps its memory and a file descriptor until the process exits.
const MAX_LEAKED: usize = 8;

/// The part of the state that is stored under `KEY_META`: everything except nodes and events.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct CheckpointMeta {
    identity: MemberIdentity,
    applied: Position,
    /// The index of the v2 tree.
    index: u64,
    membership: Membership,
    alarms: Alarms,
    digest: Digest,
}

/// The `StateStore` that keeps the checkpoint on disk.
pub struct SledState {
    dir: PathBuf,
    /// The current checkpoint; `None` before the first one is written.
    checkpoint: Option<Checkpoint>,
    /// The number of leaked databases: see [`MAX_LEAKED`].
    leaked: usize,
    /// Measures the free disk space.
    free_bytes: fn(&Path) -> Option<u64>,
}

/// A closed database, and the file with the changes since it was written.
struct Checkpoint {
    number: u64,
    dir: PathBuf,
    changes: ChangesFile,
    /// The size of the database in bytes.
    size: u64,
    /// Set when a sync has failed, or when it is unknown which checkpoint is current. A new checkpoint must
    /// then be written.
    failed: bool,
}

/// An open sled database.
struct Database {
    db: Db,
    files: SledDir,
    errors: ErrorContext,
}

impl SledState {
    /// Opens the checkpoint in `dir`, and creates the directory if it does not exist. Nothing is changed
    /// or removed before [`SledState::accept`].
    ///
    /// # Errors
    /// Returns [`StateError`] if the checkpoint cannot be read or part of it is missing.
    pub fn open(dir: &Path) -> Result<SledState, StateError> {
        std::fs::create_dir_all(dir).map_err(files::file_error(dir))?;
        let mut state =
            SledState { dir: dir.to_owned(), checkpoint: None, leaked: 0, free_bytes: space::free_bytes };
        match files::current(dir)? {
            Some(number) => state.checkpoint = Some(Checkpoint::open(dir, number)?),
            None if has_prerelease_checkpoint(dir) => {
                let what = "its format predates the first release (an early build of 0.1.0): start the \
                    member once with that release, which converts it";
                return Err(ErrorContext::new(dir).damaged(what));
            }
            None => {}
        }
        Ok(state)
    }

    /// Removes files that are not part of the checkpoint, and logs any incomplete changes, which the next
    /// write removes. Call this only after verifying that the loaded state matches the Raft log.
    pub fn accept(&self) {
        let Some(checkpoint) = &self.checkpoint else { return };
        files::remove_others(&self.dir, checkpoint.number);
        match checkpoint.changes.tail() {
            Some((path, tail @ ChangesTail { next: Some(_), .. })) => tracing::error!(
                path = %path.display(),
                "{tail}: the disk or another program has changed it, or power was lost before it was synced; \
                 check the disk. Nothing is lost: the raft log has the changes"
            ),
            Some((path, tail)) => tracing::warn!(
                path = %path.display(),
                "{tail}, left by a crash during a write. Nothing is lost: the raft log has the changes"
            ),
            None => {}
        }
    }

    /// Returns the error for a missing checkpoint. `why` gives the evidence that one existed.
    pub fn missing_error(&self, why: &str) -> StateError {
        files::missing_current(&self.dir, why)
    }

    /// Returns the error for a checkpoint that does not match the Raft log. It names the damaged record, if
    /// one is known.
    pub fn mismatch_error(&self, what: &str) -> StateError {
        let tail = self.checkpoint.as_ref().and_then(|checkpoint| checkpoint.changes.tail());
        let (path, tail_description) = match tail {
            Some((path, tail)) => (path, format!("{tail}. ")),
            None => (&*self.dir, String::new()),
        };
        ErrorContext::new(path).damaged(format!("{tail_description}{what}. Nothing was changed. {ADVICE}"))
    }

    /// Discards the initial checkpoint, which must never have been used, so that another member can be
    /// initialized in this directory.
    ///
    /// # Errors
    /// Returns [`StateError`] if the directory cannot be written.
    pub fn discard_initial(&self) -> Result<(), StateError> {
        files::unset_current(&self.dir)
    }

    /// Returns whether `dir` contains a checkpoint, or possible remains of one.
    pub fn exists_in(dir: &Path) -> bool {
        has_prerelease_checkpoint(dir) || (dir.exists() && !matches!(files::current(dir), Ok(None)))
    }
}

/// Returns whether `dir` has a checkpoint in a pre-release format. Such a directory must not be mistaken for
/// an empty one.
fn has_prerelease_checkpoint(dir: &Path) -> bool {
    dir.join("db").exists()
}

impl StateStore for SledState {
    fn load(&self) -> Result<Option<(MemberIdentity, Machine)>, StateError> {
        self.checkpoint.as_ref().map(Checkpoint::load).transpose()
    }

    /// Writes a new database and makes it the current checkpoint. This also works after a failed write. It
    /// does not start unless there is enough space for all of it, because a failed attempt leaks memory.
    fn replace(&mut self, identity: MemberIdentity, state: &Snapshot) -> Result<(), StateError> {
        if self.leaked >= MAX_LEAKED {
            let what =
                "too many attempts to write a checkpoint have failed; check the disk and restart this member";
            return Err(ErrorContext::new(&self.dir).damaged(what));
        }
        files::remove_space_probe(&self.dir);
        let needed = space::checkpoint_bytes_of(state);
        if let Some(free) = (self.free_bytes)(&self.dir) {
            space::check(&self.dir, free, needed)?;
        }
        files::check_space(&self.dir, needed)?;
        let number = files::next_number(&self.dir)?;
        let created = Checkpoint::create(&self.dir, number, identity, state);
        let checkpoint = created.inspect_err(|_| {
            self.leaked += 1;
            files::remove_checkpoint(&self.dir, number);
        })?;
        match files::set_current(&self.dir, number) {
            Err(SetCurrentError::Unchanged(error)) => {
                files::remove_checkpoint(&self.dir, number);
                return Err(error);
            }
            Err(SetCurrentError::Unknown(error)) => {
                // After a crash the new checkpoint may be the current one, so changes to the old one could be
                // lost.
                if let Some(old) = &mut self.checkpoint {
                    old.failed = true;
                }
                return Err(error);
            }
            Ok(()) => {}
        }
        self.checkpoint = Some(checkpoint);
        files::remove_others(&self.dir, number);
        Ok(())
    }

    fn write(&mut self, delta: &Delta) -> Result<(), StateError> {
        let missing =
            || ErrorContext::new(&self.dir).damaged("a change was written before the first checkpoint");
        let checkpoint = self.checkpoint.as_mut().ok_or_else(missing)?;
        if checkpoint.failed || !checkpoint.changes.is_appendable() {
            let errors = ErrorContext::new(&checkpoint.dir);
            return Err(errors.damaged("an earlier write failed; the checkpoint must be rewritten"));
        }
        let free = (self.free_bytes)(&self.dir).unwrap_or(u64::MAX);
        checkpoint.changes.push(delta, free.saturating_sub(LOG_RESERVE_BYTES))
    }

    fn accepts_deltas(&self) -> bool {
        self.checkpoint
            .as_ref()
            .is_some_and(|checkpoint| !checkpoint.failed && checkpoint.changes.is_appendable())
    }

    fn usage(&self) -> CheckpointSpace {
        let (database, changes) = self
            .checkpoint
            .as_ref()
            .map_or((0, 0), |checkpoint| (checkpoint.size, checkpoint.changes.length()));
        CheckpointSpace { database, changes, free: (self.free_bytes)(&self.dir).unwrap_or(u64::MAX) }
    }

    fn sync(&mut self) -> Result<(), StateError> {
        let Some(checkpoint) = &mut self.checkpoint else { return Ok(()) };
        // After a failed sync the kernel may have dropped data that it could not write.
        let synced = checkpoint.changes.sync();
        checkpoint.failed |= synced.is_err();
        synced
    }
}

impl Checkpoint {
    fn open(dir: &Path, number: u64) -> Result<Checkpoint, StateError> {
        let changes_file = files::changes_file(dir, number);
        let dir = files::checkpoint_dir(dir, number);
        if !dir.is_dir() {
            return Err(files::missing(&dir, "the file `current` names it as the current checkpoint"));
        }
        let changes = ChangesFile::open(&changes_file)?;
        let size = files::size(&dir)?;
        Ok(Checkpoint { number, dir, changes, size, failed: false })
    }

    /// Writes a new checkpoint durably. It is not the current one yet.
    fn create(
        dir: &Path,
        number: u64,
        identity: MemberIdentity,
        state: &Snapshot,
    ) -> Result<Checkpoint, StateError> {
        with_database(&files::checkpoint_dir(dir, number), |database| database.fill(identity, state))?;
        ChangesFile::create(&files::changes_file(dir, number))?;
        Checkpoint::open(dir, number)
    }

    /// Reads the database and applies all changes to it.
    fn load(&self) -> Result<(MemberIdentity, Machine), StateError> {
        let errors = ErrorContext::new(&self.dir);
        let (mut meta, mut nodes, mut events) = with_database(&self.dir, Database::content)?;
        for record in self.changes.read()? {
            let record = record?;
            for (path, node) in record.nodes {
                match node {
                    Some(node) => nodes.set(path, node).map_err(|error| errors.damaged(error.to_string()))?,
                    None => nodes.remove(&path),
                }
            }
            events.extend(record.events.into_iter().map(|event| (event.index(), event)));
            events = events.split_off(&record.first_event);
            meta = CheckpointMeta {
                identity: meta.identity,
                applied: record.applied,
                index: record.index,
                membership: record.membership,
                alarms: record.alarms,
                digest: record.digest,
            };
        }
        let tree = nodes.finish(meta.index, events.into_values());
        let tree = tree.map_err(|error| errors.damaged(error.to_string()))?;
        let machine = Machine::new(tree, meta.membership, meta.alarms, meta.applied);
        let found = machine.digest();
        let wanted = meta.digest;
        if found != wanted {
            return Err(StateError::Digest { dir: errors.dir().display().to_string(), found, wanted });
        }
        Ok((meta.identity, machine))
    }
}

/// Opens the database in `dir`, runs `work` with it, and closes it. After an error the database is leaked
/// instead: closing it could block forever, holding a lock that all databases of the process share.
fn with_database<T>(
    dir: &Path,
    work: impl FnOnce(&Database) -> Result<T, StateError>,
) -> Result<T, StateError> {
    let mut handle = None;
    let result = ErrorContext::new(dir).catch_panic(|| {
        let database = Database::open(dir)?;
        handle = Some(database.db.clone());
        work(&database)
    });
    if result.is_err() {
        std::mem::forget(handle);
    }
    result
}

/// Opens a database. If it was just closed, sled's threads may hold its lock a moment longer, so this waits
/// for it.
fn open_when_unlocked(config: &sled::Config) -> sled::Result<Db> {
    for _ in 0..LOCK_ATTEMPTS {
        match config.open() {
            Err(sled::Error::Io(error)) if error.to_string().contains("could not acquire lock") => {
                std::thread::sleep(LOCK_RETRY_DELAY);
            }
            opened => return opened,
        }
    }
    config.open()
}

/// The content of a checkpoint's database: metadata, nodes, events by index.
type CheckpointContent = (CheckpointMeta, TreeRestorer, BTreeMap<u64, Event>);

impl Database {
    fn open(dir: &Path) -> Result<Database, StateError> {
        let files = SledDir::prepare(dir)?;
        let errors = ErrorContext::new(dir);
        let config = sled::Config::new()
            .path(dir)
            .cache_capacity(CACHE_BYTES)
            .mode(Mode::LowSpace)
            .flush_every_ms(None);
        let db = open_when_unlocked(&config).map_err(|source| errors.engine(source))?;
        files.sync()?;
        Ok(Database { db, files, errors })
    }

    /// Writes the state into an empty database and makes it durable.
    fn fill(&self, identity: MemberIdentity, state: &Snapshot) -> Result<(), StateError> {
        let meta = CheckpointMeta {
            identity,
            applied: state.applied(),
            index: state.tree().index(),
            membership: state.membership().clone(),
            alarms: state.alarms().clone(),
            digest: state.digest(),
        };
        self.put_all(state, &meta).map_err(|source| self.errors.engine(source))?;
        self.files.sync()
    }

    fn put_all(&self, state: &Snapshot, meta: &CheckpointMeta) -> sled::Result<()> {
        let mut writer = BatchWriter::new(&self.db);
        state.tree().for_each(&mut |path, node| writer.put(node_key(path), encode(&node)))?;
        for event in state.tree().events() {
            writer.put(event_key(event.index()), add_checksum(&encode(&**event)))?;
        }
        writer.put(KEY_META.to_vec(), meta.encode())?;
        writer.write()?;
        self.db.flush().map(drop)
    }

    fn meta(&self) -> Result<CheckpointMeta, StateError> {
        let stored = self.db.get(KEY_META).map_err(|source| self.errors.engine(source))?;
        match stored.as_deref().and_then(<[u8]>::split_first) {
            Some((&VERSION, checksummed)) => verify_checksum(checksummed)
                .and_then(|body| postcard::from_bytes(body).ok())
                .ok_or_else(|| self.errors.damaged("its metadata is unreadable")),
            Some((&other, _)) => Err(self.errors.unsupported_version(other)),
            None => Err(self.errors.damaged("its metadata is missing")),
        }
    }

    fn content(&self) -> Result<CheckpointContent, StateError> {
        let to_error = |source| self.errors.engine(source);
        let mut nodes = TreeRestorer::default();
        for item in self.db.scan_prefix(b"n") {
            let (key, value) = item.map_err(to_error)?;
            let path = String::from_utf8_lossy(&key[1..]).into_owned();
            let node = postcard::from_bytes(&value);
            let node = node.map_err(|_| self.errors.damaged(format!("{path} is unreadable")))?;
            nodes.set(path, node).map_err(|error| self.errors.damaged(error.to_string()))?;
        }
        let mut events = BTreeMap::new();
        for item in self.db.scan_prefix(b"e") {
            let (_, value) = item.map_err(to_error)?;
            let event = verify_checksum(&value).and_then(|event| postcard::from_bytes(event).ok());
            let event: Event = event.ok_or_else(|| self.errors.damaged("an event is unreadable"))?;
            events.insert(event.index(), event);
        }
        Ok((self.meta()?, nodes, events))
    }
}

/// Writes to a database in batches.
struct BatchWriter<'a> {
    db: &'a Db,
    batch: Batch,
    operations: usize,
    bytes: usize,
}

impl BatchWriter<'_> {
    fn new(db: &Db) -> BatchWriter<'_> {
        BatchWriter { db, batch: Batch::default(), operations: 0, bytes: 0 }
    }

    fn put(&mut self, key: Vec<u8>, value: Vec<u8>) -> sled::Result<()> {
        self.operations += 1;
        self.bytes += key.len() + value.len();
        self.batch.insert(key, value);
        if self.operations < BATCH_OPERATIONS && self.bytes < BATCH_BYTES { Ok(()) } else { self.write() }
    }

    /// Writes the batch and collects garbage. sled leaves old versions of its pages to crossbeam-epoch, which
    /// frees a few at every 128th access. A batch is a single access, however large, so without these calls
    /// the old pages would accumulate.
    fn write(&mut self) -> sled::Result<()> {
        let BatchWriter { batch, operations, .. } = std::mem::replace(self, BatchWriter::new(self.db));
        self.db.apply_batch(batch)?;
        for _ in 0..=operations / OPERATIONS_PER_GC {
            sled::pin().flush();
        }
        Ok(())
    }
}

impl CheckpointMeta {
    fn encode(&self) -> Vec<u8> {
        [&[VERSION], add_checksum(&encode(self)).as_slice()].concat()
    }
}

fn node_key(path: &str) -> Vec<u8> {
    [b"n", path.as_bytes()].concat()
}

fn event_key(index: u64) -> Vec<u8> {
    [b"e", &index.to_be_bytes()[..]].concat()
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard can encode all stored types")
}

#[cfg(test)]
#[path = "sled_tests.rs"]
mod tests;

#[cfg(test)]
#[path = "power_tests.rs"]
mod power_tests;
