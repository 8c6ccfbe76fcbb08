//! An in-memory Raft log for crash tests. It tracks which of its writes are synced.

use raft::eraftpb::{Entry, HardState};

use super::{LogError, LogStore};
use crate::state_machine::Position;

/// A log in memory. [`MemLog::crash`] drops all writes that were never synced.
#[derive(Debug, Clone, Default)]
pub struct MemLog {
    current: LogContent,
    synced: LogContent,
    /// The number of appends that were started.
    appends_started: u64,
    /// The number of appends that are synced. It lags only while the simulated disk stalls.
    appends_synced: u64,
    is_stalled: bool,
}

#[derive(Debug, Clone, Default)]
struct LogContent {
    hard_state: HardState,
    truncated: Position,
    entries: Vec<Entry>,
    installing: Option<Position>,
}

impl MemLog {
    /// Creates an empty log that begins after `position`.
    pub fn new(position: Position) -> MemLog {
        let hard_state = HardState { term: position.term, commit: position.index, ..HardState::default() };
        let content = LogContent { hard_state, truncated: position, ..LogContent::default() };
        MemLog { current: content.clone(), synced: content, ..MemLog::default() }
    }

    /// Simulates a crash by discarding all unsynced writes.
    pub fn crash(&mut self) {
        self.current = self.synced.clone();
    }

    /// Starts or ends a simulated disk stall. Appends made during a stall are synced when it ends.
    pub fn stall(&mut self, is_stalled: bool) {
        self.is_stalled = is_stalled;
        if !is_stalled {
            self.synced = self.current.clone();
            self.appends_synced = self.appends_started;
        }
    }

    fn offset_of(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.current.truncated.index + 1)?).ok()
    }
}

impl LogStore for MemLog {
    fn appends_started(&self) -> u64 {
        self.appends_started
    }

    fn appends_synced(&mut self) -> Result<u64, LogError> {
        Ok(self.appends_synced)
    }

    fn hard_state(&self) -> HardState {
        self.current.hard_state.clone()
    }

    fn truncated(&self) -> Position {
        self.current.truncated
    }

    fn last_index(&self) -> u64 {
        self.current.entries.last().map_or(self.current.truncated.index, |entry| entry.index)
    }

    fn entry_term(&self, index: u64) -> Result<Option<u64>, LogError> {
        Ok(self.offset_of(index).and_then(|at| self.current.entries.get(at)).map(|entry| entry.term))
    }

    fn entries(&self, from: u64, to: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        let (Some(from), Some(to)) = (self.offset_of(from), self.offset_of(to)) else {
            return Ok(Vec::new());
        };
        let mut bytes = 0;
        let fits = self.current.entries[from..to].iter().enumerate().take_while(|(at, entry)| {
            bytes += entry.data.len() as u64;
            *at == 0 || bytes <= max_bytes
        });
        Ok(fits.map(|(_, entry)| entry.clone()).collect())
    }

    fn append(
        &mut self,
        entries: Vec<Entry>,
        hard_state: Option<&HardState>,
        sync: bool,
    ) -> Result<(), LogError> {
        let sync = sync || !entries.is_empty();
        if let Some(at) = entries.first().and_then(|first| self.offset_of(first.index)) {
            self.current.entries.truncate(at);
        }
        self.current.entries.extend(entries);
        if let Some(hard_state) = hard_state {
            self.current.hard_state = hard_state.clone();
        }
        if sync {
            self.appends_started += 1;
            // This syncs the append unless the disk is stalled.
            self.stall(self.is_stalled);
        }
        Ok(())
    }

    fn installing(&self) -> Option<Position> {
        self.current.installing
    }

    fn mark_install(&mut self, position: Option<Position>) -> Result<(), LogError> {
        self.current.installing = position;
        self.synced = self.current.clone();
        Ok(())
    }

    fn reset(&mut self, position: Position, hard_state: Option<&HardState>) -> Result<(), LogError> {
        self.current.entries.clear();
        self.current.truncated = position;
        self.current.installing = None;
        if let Some(hard_state) = hard_state {
            self.current.hard_state = hard_state.clone();
        }
        self.current.hard_state.commit = self.current.hard_state.commit.min(position.index);
        self.appends_started += 1;
        self.stall(self.is_stalled);
        Ok(())
    }

    fn compact(&mut self, index: u64) -> Result<(), LogError> {
        if let (Some(term), Some(at)) = (self.term(index)?, self.offset_of(index)) {
            self.current.entries.drain(..=at);
            self.current.truncated = Position { index, term };
        }
        Ok(())
    }
}
