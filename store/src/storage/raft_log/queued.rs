//! An asynchronous Raft log. Appended entries can be read from memory immediately, and a [`LogWriter`] writes
//! them to disk later.
//!
//! Appends that arrive while the disk is busy are written and synced together (group commit).
//! [`LogStore::appends_synced`] reports the progress. `server::threads::raft_pair` decides which thread
//! writes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;

use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState};

use super::cache::Cache;
use super::disk::{Disk, OsDisk};
use super::engine::{EngineLog, LogReader};
use super::progress::AppendProgress;
use super::{LogError, LogStore};
use crate::state_machine::Position;

/// A group commit takes no further appends once its entries reach this size.
const MAX_BATCH_BYTES: usize = 64 << 20;

/// The raft log of one member, written by a [`LogWriter`].
pub struct QueuedLog<D: Disk = OsDisk> {
    reader: LogReader<D>,
    hard_state: HardState,
    /// Whether the hard state has a change that is not queued yet. The change is written with the next
    /// append.
    hard_state_dirty: bool,
    truncated: Position,
    last: u64,
    installing: Option<Position>,
    cache: Cache,
    /// The appends that are not durable yet. Each item holds the append's number and the lowest entry index
    /// in that append or any later one.
    unsynced: VecDeque<(u64, u64)>,
    progress: Arc<AppendProgress>,
    writes: Sender<LogWrite>,
    writer: Arc<Mutex<LogWriter<D>>>,
}

/// An operation that is queued for the `LogWriter`.
enum LogWrite {
    Append(Append),
    /// A hard state that need not be synced.
    SetHardState(HardState),
    Compact(u64),
    Shrink,
    MarkInstall(Option<Position>),
    Reset(Reset),
}

/// A request to replace the log with an empty one that begins after `position`.
struct Reset {
    /// The sequence number that `AppendProgress` assigned to this reset.
    number: u64,
    position: Position,
    hard_state: Option<HardState>,
    /// Whether the reset must wait until the checkpoint contains the state at `position`.
    is_install: bool,
}

/// Entries and a hard state, to be synced.
struct Append {
    /// The sequence number that `AppendProgress` assigned to this append.
    number: u64,
    entries: Vec<Entry>,
    hard_state: Option<HardState>,
    /// The size of the entries' data.
    bytes: usize,
}

impl Append {
    /// Merges the following append into this one. The entries of `next` replace existing entries from their
    /// first index on.
    fn merge(&mut self, next: Append) {
        if let Some(first) = next.entries.first() {
            while self.entries.last().is_some_and(|last| last.index >= first.index) {
                self.entries.pop();
            }
        }
        self.entries.extend(next.entries);
        self.hard_state = next.hard_state.or(self.hard_state.take());
        self.number = next.number;
        self.bytes += next.bytes;
    }
}

/// Carries out the writes that a [`QueuedLog`] has queued, in order.
pub struct LogWriter<D: Disk = OsDisk> {
    log: EngineLog<D>,
    writes: Receiver<LogWrite>,
    /// A write that could not be merged with the previous one.
    next: Option<LogWrite>,
    progress: Arc<AppendProgress>,
}

impl<D: Disk> QueuedLog<D> {
    /// Wraps `log` in a write queue that reports completed writes to `progress`.
    pub fn new(log: EngineLog<D>, progress: Arc<AppendProgress>) -> QueuedLog<D> {
        let (writes, queue) = channel();
        let reader = log.reader();
        let hard_state = log.hard_state();
        let truncated = log.truncated();
        let last = log.last_index();
        let installing = log.installing();
        let writer = LogWriter { log, writes: queue, next: None, progress: Arc::clone(&progress) };
        QueuedLog {
            reader,
            hard_state,
            hard_state_dirty: false,
            truncated,
            last,
            installing,
            cache: Cache::default(),
            unsynced: VecDeque::new(),
            progress,
            writes,
            writer: Arc::new(Mutex::new(writer)),
        }
    }

    /// Returns the shared writer. A thread holds its lock while it writes.
    pub fn writer(&self) -> Arc<Mutex<LogWriter<D>>> {
        Arc::clone(&self.writer)
    }

    fn enqueue(&self, write: LogWrite) {
        // Sending cannot fail, because `self` keeps the writer and its receiver alive.
        let _ = self.writes.send(write);
    }

    fn enqueue_reset(
        &mut self,
        number: u64,
        position: Position,
        hard_state: Option<&HardState>,
        is_install: bool,
    ) {
        let hard_state = hard_state.cloned().or_else(|| self.take_dirty_hard_state());
        self.hard_state = hard_state.clone().unwrap_or_else(|| self.hard_state.clone());
        self.hard_state.commit = self.hard_state.commit.min(position.index);
        self.truncated = position;
        self.last = position.index;
        self.installing = None;
        self.cache = Cache::default();
        self.hard_state_dirty = false;
        self.unsynced.push_back((number, position.index + 1));
        // The new generation is not on disk yet, but the cache serves its entries until they are written.
        self.reader.generation += 1;
        self.enqueue(LogWrite::Reset(Reset { number, position, hard_state, is_install }));
    }

    /// Returns the hard state if it has a change that is not queued yet, and clears the dirty flag.
    fn take_dirty_hard_state(&mut self) -> Option<HardState> {
        std::mem::take(&mut self.hard_state_dirty).then(|| self.hard_state.clone())
    }

    /// Returns the index of the first entry that is not durable, or `u64::MAX` if all are.
    fn first_unsynced(&self) -> u64 {
        self.unsynced.front().map_or(u64::MAX, |(_, first)| *first)
    }
}

impl<D: Disk> Drop for QueuedLog<D> {
    fn drop(&mut self) {
        if let Some(hard_state) = self.take_dirty_hard_state() {
            self.enqueue(LogWrite::SetHardState(hard_state));
        }
        let mut writer = self.writer.lock();
        while writer.write_next() {}
        self.progress.close(None);
    }
}

impl<D: Disk> LogStore for QueuedLog<D> {
    fn appends_started(&self) -> u64 {
        self.progress.started()
    }

    fn appends_synced(&mut self) -> Result<u64, LogError> {
        let synced = self.progress.synced()?;
        while self.unsynced.front().is_some_and(|(number, _)| *number <= synced) {
            self.unsynced.pop_front();
        }
        Ok(synced)
    }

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
        match self.cache.iter_from(index).next() {
            Some(entry) => Ok(Some(entry.term)),
            None => self.reader.term(index),
        }
    }

    fn entries(&self, from: u64, to: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        let mut entries = Vec::new();
        let mut from = from;
        if self.cache.iter_from(from).next().is_none() {
            let disk_to = self.cache.first().map_or(to, |first| first.min(to));
            entries = self.reader.entries(from, disk_to, max_bytes)?;
            from += entries.len() as u64;
            if from < disk_to {
                return Ok(entries);
            }
        }
        let mut bytes: u64 = entries.iter().map(|entry| u64::from(entry.compute_size())).sum();
        let count = usize::try_from(to - from).unwrap_or(usize::MAX);
        for entry in self.cache.iter_from(from).take(count) {
            bytes += u64::from(entry.compute_size());
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn append(
        &mut self,
        entries: Vec<Entry>,
        hard_state: Option<&HardState>,
        sync: bool,
    ) -> Result<(), LogError> {
        if let Some(hard_state) = hard_state {
            self.hard_state = hard_state.clone();
            self.hard_state_dirty = true;
        }
        if entries.is_empty() && !sync {
            return Ok(());
        }
        let number = self.progress.begin();
        let first = entries.first().map_or(u64::MAX, |first| first.index);
        for (_, earlier) in self.unsynced.iter_mut().rev().take_while(|(_, earlier)| *earlier > first) {
            *earlier = first;
        }
        self.unsynced.push_back((number, first));
        self.last = entries.last().map_or(self.last, |last| last.index);
        self.cache.add(entries.clone(), self.first_unsynced());
        let hard_state = self.take_dirty_hard_state();
        let bytes = entries.iter().map(|entry| entry.data.len()).sum();
        self.enqueue(LogWrite::Append(Append { number, entries, hard_state, bytes }));
        Ok(())
    }

    fn installing(&self) -> Option<Position> {
        self.installing
    }

    fn mark_install(&mut self, position: Option<Position>) -> Result<(), LogError> {
        self.installing = position;
        self.enqueue(LogWrite::MarkInstall(position));
        Ok(())
    }

    fn reset(&mut self, position: Position, hard_state: Option<&HardState>) -> Result<(), LogError> {
        self.enqueue_reset(self.progress.begin(), position, hard_state, false);
        Ok(())
    }

    fn install(&mut self, position: Position, hard_state: Option<&HardState>) -> Result<(), LogError> {
        self.enqueue_reset(self.progress.begin_install(position.index), position, hard_state, true);
        Ok(())
    }

    fn compact(&mut self, index: u64) -> Result<(), LogError> {
        if let Some(term) = self.term(index)?.filter(|_| index > self.truncated.index) {
            self.truncated = Position { index, term };
            self.cache.drop_to(index);
            self.enqueue(LogWrite::Compact(index));
        }
        Ok(())
    }

    fn shrink(&mut self) {
        self.enqueue(LogWrite::Shrink);
    }
}

#[expect(clippy::disallowed_methods, reason = "disk latency is measured in real time")]
fn now() -> Instant {
    Instant::now()
}

impl<D: Disk> LogWriter<D> {
    /// Fetches the next queued write, unless one is already pending. Returns whether there is a write to
    /// perform.
    pub fn fetch_next(&mut self) -> bool {
        self.next = self.next.take().or_else(|| self.writes.try_recv().ok());
        self.next.is_some() && !self.progress.is_closed()
    }

    /// Performs the next write, batching consecutive appends. Returns `false` if there was none.
    pub fn write_next(&mut self) -> bool {
        if !self.fetch_next() {
            return false;
        }
        if let Some(write) = self.next.take()
            && let Err(error) = self.write(write)
        {
            self.progress.close(Some(error));
        }
        true
    }

    fn write(&mut self, write: LogWrite) -> Result<(), LogError> {
        match write {
            LogWrite::Append(mut append) => {
                while self.next.is_none() && append.bytes < MAX_BATCH_BYTES {
                    match self.writes.try_recv() {
                        Ok(LogWrite::Append(more)) => append.merge(more),
                        Ok(other) => self.next = Some(other),
                        Err(_) => break,
                    }
                }
                self.progress.record_write_start(now());
                self.log.append(append.entries, append.hard_state.as_ref(), true)?;
                self.progress.record_synced(append.number, now());
            }
            LogWrite::SetHardState(hard_state) => self.log.append(Vec::new(), Some(&hard_state), false)?,
            // A failure is not fatal, because the next compaction drops these entries too.
            LogWrite::Compact(index) => {
                if let Err(error) = self.log.compact(index) {
                    tracing::error!(%error, "cannot compact the raft log");
                }
            }
            LogWrite::Shrink => self.log.shrink(),
            LogWrite::MarkInstall(position) => self.log.mark_install(position)?,
            LogWrite::Reset(Reset { number, position, hard_state, is_install }) => {
                if is_install {
                    self.log.mark_install(Some(position))?;
                    if !self.progress.wait_for_checkpoint(position.index) {
                        return Ok(());
                    }
                }
                self.log.reset(position, hard_state.as_ref())?;
                self.progress.record_synced(number, now());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "queued_tests.rs"]
mod tests;
