//! The on-disk Raft log, stored in raft-engine. Its writes are synchronous. [`super::queued`] wraps it, so
//! that Raft can continue while entries are being written.
//!
//! Each *generation* of the log is stored as a separate Raft group in the engine. Installing a snapshot
//! starts the next generation and deletes the previous one in the same atomic batch, so no data from an old
//! log can appear in a new one. Besides its entries, a generation holds four values:
//!
//! | key | value |
//! |---|---|
//! | `hard` | the hard state, protobuf |
//! | `trunc` | index and term of the last entry that was dropped, 16 bytes |
//! | `last` | index of the last entry, 8 bytes |
//! | `snap` | index and term of a snapshot that is about to start the next generation, 16 bytes; empty otherwise |
//!
//! raft-engine moves old entries to other files. After a restart, entries that were dropped or replaced may
//! reappear, because the file with the record that dropped them was removed. So only `trunc` and `last`
//! define which entries exist; anything else that the engine finds is dropped with the next record.
//!
//! Every record is synced before the next one is written, and `scan` relies on that. A hard state that needs
//! no sync is therefore kept in memory until the next record. A crash may lose it, like any unsynced write.

use std::fs;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use prometheus::{Histogram, HistogramOpts};
use raft::eraftpb::{Entry, HardState};
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize, RecoveryMode};

use super::disk::{Disk, OsDisk, is_full};
use super::files::{APPEND_SUFFIX, LogFiles};
use super::scan::{self, ScanReport};
use super::{LogError, LogStore};
use crate::state_machine::Position;

/// The duration of log writes, excluding the sync. The histogram is process-wide, like raft-engine's own
/// metrics, and uses etcd's buckets.
pub(crate) static WRITE_TIMES: LazyLock<Histogram> = LazyLock::new(|| {
    let options = HistogramOpts::new(
        "etcd_disk_wal_write_duration_seconds",
        "Duration of writes to the raft log, excluding the sync.",
    );
    let buckets = prometheus::exponential_buckets(0.001, 2.0, 14);
    buckets
        .and_then(|buckets| Histogram::with_opts(options.buckets(buckets)))
        .expect("the name and the buckets are valid")
});

const KEY_HARD: &[u8] = b"hard";
const KEY_TRUNCATED: &[u8] = b"trunc";
const KEY_LAST: &[u8] = b"last";
const KEY_INSTALLING: &[u8] = b"snap";

/// Tells raft-engine how to read the index of an entry.
struct RaftEntries;

impl MessageExt for RaftEntries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// The sizes at which raft-engine starts and removes files, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    /// When a file reaches this size, the next one is started.
    pub file: u64,
    /// When all files together exceed this size, those that are no longer needed are removed.
    pub purge: u64,
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes { file: 16 << 20, purge: 32 << 20 }
    }
}

/// Data that was dropped, and has reappeared because the record that dropped it was in a removed file.
#[derive(Debug, Default)]
struct StaleData {
    /// Old generations that have reappeared.
    generations: Vec<u64>,
    /// The entries of the current generation before this index are stale.
    before: Option<u64>,
}

impl StaleData {
    /// Adds the commands that delete the stale data to `batch`.
    fn add_deletions(&self, generation: u64, batch: &mut LogBatch) {
        for &old in &self.generations {
            batch.add_command(old, Command::Clean);
        }
        if let Some(index) = self.before {
            batch.add_command(generation, Command::Compact { index });
        }
    }
}

/// Called when the disk is too full for a write. May free disk space or wait for it. Returns whether to retry
/// the write.
pub type DiskFullHandler = Box<dyn FnMut() -> bool + Send>;

/// The raft log of one member, on disk.
pub struct EngineLog<D: Disk = OsDisk> {
    engine: Arc<Engine<LogFiles<D>>>,
    files: LogFiles<D>,
    on_disk_full: DiskFullHandler,
    report: ScanReport,
    dir: String,
    generation: u64,
    hard_state: HardState,
    /// Whether the hard state has changed since it was last written to the engine.
    hard_state_dirty: bool,
    /// Whether the last record contains data that must not be lost. If so, [`EngineLog::close`] writes
    /// another record after it.
    needs_end_record: bool,
    truncated: Position,
    last: u64,
    installing: Option<Position>,
    /// Dropped data that reappeared when the log was opened. The next record drops it again.
    stale: StaleData,
}

/// Reads the entries that are on disk, even while another thread is writing.
pub(super) struct LogReader<D: Disk> {
    engine: Arc<Engine<LogFiles<D>>>,
    dir: String,
    /// The generation to read.
    pub(super) generation: u64,
}

impl<D: Disk> LogReader<D> {
    /// Returns the term of the entry at `index`, if it exists.
    pub(super) fn term(&self, index: u64) -> Result<Option<u64>, LogError> {
        let entry =
            self.engine.get_entry::<RaftEntries>(self.generation, index).map_err(engine_error(&self.dir))?;
        Ok(entry.map(|entry| entry.term))
    }

    /// Returns as many of the entries `from..to` as fit into `max_bytes`, but at least one.
    pub(super) fn entries(&self, from: u64, to: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        let mut entries = Vec::new();
        let limit = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        self.engine
            .fetch_entries_to::<RaftEntries>(self.generation, from, to, Some(limit), &mut entries)
            .map_err(engine_error(&self.dir))?;
        Ok(entries)
    }
}

fn engine_error(dir: &str) -> impl Fn(raft_engine::Error) -> LogError + use<> {
    let dir = dir.to_owned();
    move |source| LogError::Engine { dir: dir.clone(), source }
}

impl EngineLog {
    /// Opens the log in `dir`, which must exist. The incomplete record of a write that a crash interrupted is
    /// removed; that write was never acknowledged.
    ///
    /// # Errors
    /// Returns [`LogError`] if it cannot be read or is damaged.
    pub fn open(dir: &Path) -> Result<EngineLog, LogError> {
        EngineLog::open_on(OsDisk, dir, Sizes::default())
    }

    /// Returns whether `dir` contains a log, without opening or changing it.
    pub fn exists_in(dir: &Path) -> bool {
        let is_log = |entry: fs::DirEntry| entry.file_name().to_string_lossy().ends_with(APPEND_SUFFIX);
        fs::read_dir(dir).is_ok_and(|entries| entries.flatten().any(is_log))
    }
}

impl<D: Disk> EngineLog<D> {
    /// Like [`EngineLog::open`], with the given file system and sizes.
    ///
    /// # Errors
    /// Returns [`LogError`] if it cannot be read or is damaged.
    pub fn open_on(disk: D, dir: &Path, sizes: Sizes) -> Result<EngineLog<D>, LogError> {
        let name = dir.display().to_string();
        let files =
            LogFiles::open(disk, dir).map_err(|source| LogError::Io { path: name.clone(), source })?;
        let report = scan::check(&files)?;
        let config = Config {
            dir: name.clone(),
            // `scan` has already removed any torn record, so the engine can treat every error as fatal.
            recovery_mode: RecoveryMode::AbsoluteConsistency,
            recovery_threads: 1,
            batch_compression_threshold: ReadableSize(0),
            target_file_size: ReadableSize(sizes.file),
            purge_threshold: ReadableSize(sizes.purge),
            // `LogFiles` recycles old files itself.
            enable_log_recycle: false,
            ..Config::default()
        };
        let to_error = engine_error(&name);
        let engine = Engine::open_with_file_system(config, Arc::new(files.clone())).map_err(&to_error)?;
        let damaged =
            |what: &str| LogError::Damaged { path: name.clone(), offset: None, what: what.to_owned() };
        let generation = engine.raft_groups().into_iter().max().unwrap_or(0);
        let (hard_state, truncated) = match engine.get(generation, KEY_TRUNCATED) {
            None if report.records > 0 => {
                return Err(damaged("it has entries, but the position before the first one is missing"));
            }
            None => (HardState::default(), Position::default()),
            Some(bytes) => {
                let truncated = decode_position(&bytes).ok_or_else(|| damaged("its start is unreadable"))?;
                let hard_state = engine.get_message(generation, KEY_HARD).map_err(&to_error)?;
                (hard_state.unwrap_or_default(), truncated)
            }
        };
        let installing = match engine.get(generation, KEY_INSTALLING).filter(|bytes| !bytes.is_empty()) {
            None => None,
            Some(bytes) => Some(
                decode_position(&bytes)
                    .ok_or_else(|| damaged("its snapshot install marker is unreadable"))?,
            ),
        };
        let span = engine.first_index(generation).zip(engine.last_index(generation));
        let last = match engine.get(generation, KEY_LAST) {
            // The log was written by an earlier version, which had no `last`.
            None => span.map_or(truncated.index, |(_, last)| last.max(truncated.index)),
            Some(bytes) => {
                bytes.try_into().map(u64::from_be_bytes).map_err(|_| damaged("its end is unreadable"))?
            }
        };
        let has_entries = truncated.index < last;
        if has_entries && span.is_none_or(|(first, end)| first > truncated.index + 1 || end < last) {
            return Err(damaged(&format!("entries are missing between {} and {last}", truncated.index + 1)));
        }
        let stale = StaleData {
            generations: engine.raft_groups().into_iter().filter(|&group| group < generation).collect(),
            before: span.and_then(|(first, end)| {
                let start = if has_entries { truncated.index + 1 } else { end + 1 };
                Some(start).filter(|&start| first < start)
            }),
        };
        Ok(EngineLog {
            engine: Arc::new(engine),
            files,
            on_disk_full: Box::new(|| false),
            report,
            dir: name,
            generation,
            hard_state,
            hard_state_dirty: false,
            needs_end_record: false,
            truncated,
            last,
            installing,
            stale,
        })
    }

    /// Returns the findings and repairs of the scan that ran when the log was opened.
    pub fn report(&self) -> &ScanReport {
        &self.report
    }

    /// Sets the function to call when the disk is too full for a write. Without one, such a write fails with
    /// [`LogError::NoSpace`].
    pub fn when_full(&mut self, when_full: DiskFullHandler) {
        self.on_disk_full = when_full;
    }

    /// Returns the error for a log that is damaged although all its records are complete. The error points to
    /// the end of the log.
    pub fn damaged(&self, what: impl Into<String>) -> LogError {
        let (path, offset) = match &self.report.end {
            Some((path, offset)) => (path.display().to_string(), Some(*offset)),
            None => (self.dir.clone(), None),
        };
        LogError::Damaged { path, offset, what: what.into() }
    }

    /// Returns whether the log has never been written to, which means that this member has neither voted nor
    /// acknowledged an entry.
    pub fn is_empty(&self) -> bool {
        self.truncated == Position::default() && self.last == 0 && self.hard_state == HardState::default()
    }

    /// Returns a reader for the current generation. It also sees later appends, until the next
    /// [`LogStore::reset`].
    pub(super) fn reader(&self) -> LogReader<D> {
        LogReader { engine: Arc::clone(&self.engine), dir: self.dir.clone(), generation: self.generation }
    }

    /// Writes one record and syncs it. If the disk is full, deletes the spare files or else calls
    /// `on_disk_full`, and retries as long as one of these succeeds. A write that fails because the disk is
    /// full leaves no partial data.
    fn write(
        &mut self,
        fill: impl Fn(&mut LogBatch) -> Result<(), raft_engine::Error>,
    ) -> Result<(), LogError> {
        loop {
            let mut batch = LogBatch::with_capacity(4);
            self.stale.add_deletions(self.generation, &mut batch);
            fill(&mut batch).map_err(engine_error(&self.dir))?;
            let written = self.engine.write(&mut batch, true);
            WRITE_TIMES.observe(raft_engine::take_perf_context().log_write_duration.as_secs_f64());
            self.check_synced()?;
            match written {
                Ok(_) => {
                    self.stale = StaleData::default();
                    return Ok(());
                }
                Err(raft_engine::Error::Io(error)) if is_full(&error) => {
                    if !self.files.drop_spares() && !(self.on_disk_full)() {
                        return Err(LogError::NoSpace { dir: self.dir.clone() });
                    }
                }
                Err(error) => return Err(engine_error(&self.dir)(error)),
            }
        }
    }

    fn check_synced(&self) -> Result<(), LogError> {
        let to_error = |failure: super::files::SyncFailure| LogError::Sync {
            path: failure.path.display().to_string(),
            why: failure.why,
        };
        self.files.failure().map_or(Ok(()), |failure| Err(to_error(failure)))
    }

    /// Writes a final record that holds only the hard state. Corruption of the last record is
    /// indistinguishable from a torn write, so that record must not contain anything essential.
    fn close(&mut self) -> Result<(), LogError> {
        if self.hard_state_dirty || self.needs_end_record {
            let generation = self.generation;
            let hard_state = self.hard_state.clone();
            self.on_disk_full = Box::new(|| false);
            self.write(|batch| batch.put_message(generation, KEY_HARD.to_vec(), &hard_state))?;
            self.hard_state_dirty = false;
            self.needs_end_record = false;
        }
        Ok(())
    }
}

impl<D: Disk> Drop for EngineLog<D> {
    fn drop(&mut self) {
        if self.files.failure().is_some() || std::thread::panicking() {
            return;
        }
        if let Err(error) = self.close() {
            tracing::warn!(%error, "the raft log could not be closed cleanly; nothing is lost");
        }
    }
}

impl<D: Disk> LogStore for EngineLog<D> {
    fn hard_state(&self) -> HardState {
        self.hard_state.clone()
    }

    fn truncated(&self) -> Position {
        self.truncated
    }

    fn last_index(&self) -> u64 {
        self.last
    }

    fn entry_term(&self, index: u64) -> Result<Option<u64>, LogError> {
        self.reader().term(index)
    }

    fn entries(&self, from: u64, to: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        self.reader().entries(from, to, max_bytes)
    }

    fn append(
        &mut self,
        entries: Vec<Entry>,
        hard_state: Option<&HardState>,
        sync: bool,
    ) -> Result<(), LogError> {
        let hard_state = hard_state.or(self.hard_state_dirty.then_some(&self.hard_state)).cloned();
        if entries.is_empty() && !sync {
            self.hard_state_dirty |= hard_state.is_some();
        } else {
            let generation = self.generation;
            self.write(|batch| {
                batch.add_entries::<RaftEntries>(generation, &entries)?;
                if let Some(last) = entries.last() {
                    batch.put(generation, KEY_LAST.to_vec(), last.index.to_be_bytes().to_vec())?;
                }
                let Some(hard_state) = &hard_state else { return Ok(()) };
                batch.put_message(generation, KEY_HARD.to_vec(), hard_state)
            })?;
            self.hard_state_dirty = false;
            self.needs_end_record = true;
        }
        self.hard_state = hard_state.unwrap_or_else(|| std::mem::take(&mut self.hard_state));
        if let Some(last) = entries.last() {
            self.last = last.index;
        }
        Ok(())
    }

    fn installing(&self) -> Option<Position> {
        self.installing
    }

    fn mark_install(&mut self, position: Option<Position>) -> Result<(), LogError> {
        let generation = self.generation;
        // The install marker is overwritten with an empty value rather than deleted, because a deletion can
        // be lost and the old value would then reappear (see the module's documentation).
        let value = position.map(encode_position).as_ref().map_or(&[][..], |bytes| bytes).to_vec();
        let hard_state = self.hard_state_dirty.then_some(self.hard_state.clone());
        self.write(|batch| {
            batch.put(generation, KEY_INSTALLING.to_vec(), value.clone())?;
            let Some(hard_state) = &hard_state else { return Ok(()) };
            batch.put_message(generation, KEY_HARD.to_vec(), hard_state)
        })?;
        self.hard_state_dirty = false;
        self.needs_end_record = true;
        self.installing = position;
        Ok(())
    }

    fn reset(&mut self, position: Position, hard_state: Option<&HardState>) -> Result<(), LogError> {
        let old = self.generation;
        let new = self.generation + 1;
        let mut hard_state = hard_state.unwrap_or(&self.hard_state).clone();
        // The commit index must not be beyond the last entry. The entries after the snapshot are written
        // next, with a new commit index.
        hard_state.commit = hard_state.commit.min(position.index);
        self.write(|batch| {
            batch.put(new, KEY_TRUNCATED.to_vec(), encode_position(position).to_vec())?;
            batch.put(new, KEY_LAST.to_vec(), position.index.to_be_bytes().to_vec())?;
            batch.put_message(new, KEY_HARD.to_vec(), &hard_state)?;
            batch.add_command(old, Command::Clean);
            Ok(())
        })?;
        self.hard_state_dirty = false;
        self.needs_end_record = true;
        self.generation = new;
        self.hard_state = hard_state;
        self.truncated = position;
        self.last = position.index;
        // The install marker was deleted with the old generation.
        self.installing = None;
        Ok(())
    }

    fn compact(&mut self, index: u64) -> Result<(), LogError> {
        let Some(term) = self.term(index)? else { return Ok(()) };
        if index <= self.truncated.index {
            return Ok(());
        }
        let position = Position { index, term };
        let generation = self.generation;
        let hard_state = self.hard_state_dirty.then_some(self.hard_state.clone());
        self.write(|batch| {
            batch.put(generation, KEY_TRUNCATED.to_vec(), encode_position(position).to_vec())?;
            batch.add_command(generation, Command::Compact { index: index + 1 });
            let Some(hard_state) = &hard_state else { return Ok(()) };
            batch.put_message(generation, KEY_HARD.to_vec(), hard_state)
        })?;
        self.hard_state_dirty = false;
        self.needs_end_record = true;
        self.truncated = position;
        let purged = self.engine.purge_expired_files();
        self.check_synced()?;
        match purged {
            // The disk is too full to remove old files; the next compaction tries again.
            Err(raft_engine::Error::Io(error)) if is_full(&error) => {
                tracing::debug!("the disk is too full to remove old files of the raft log");
            }
            purged => drop(purged.map_err(engine_error(&self.dir))?),
        }
        Ok(())
    }

    fn shrink(&mut self) {
        self.files.drop_spares();
    }
}

fn encode_position(position: Position) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&position.index.to_be_bytes());
    bytes[8..].copy_from_slice(&position.term.to_be_bytes());
    bytes
}

fn decode_position(bytes: &[u8]) -> Option<Position> {
    let (index, term) = bytes.split_first_chunk::<8>()?;
    Some(Position { index: u64::from_be_bytes(*index), term: u64::from_be_bytes(term.try_into().ok()?) })
}

#[cfg(test)]
#[path = "engine_tests.rs"]
mod tests;
