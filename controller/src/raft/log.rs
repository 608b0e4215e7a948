//! The Raft log and hard state, held in memory and persisted through the storage engine.
//!
//! Compaction bounds the log (see [`Limits`](super::Limits)), so all of it fits in memory and Raft
//! never waits for a read. [`Log`] adds its changes to the core's next batch and writes nothing
//! itself.

use std::cell::RefCell;
use std::collections::VecDeque;

use bytes::Bytes;
use drover_proto::raft::v1 as pb;
use prost::Message as _;
use prost_raft::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::store::{Batch, Engine, EngineError, Family, State};

/// Entries read at a time when the log is opened.
const READ_ENTRIES: usize = 1024;

const KEY_HARD_STATE: &[u8] = b"hard_state";
const KEY_TRUNCATED: &[u8] = b"truncated";

/// The log storage for raft-rs.
pub(crate) struct Log {
    /// The contiguous entries after `truncated`.
    entries: VecDeque<Entry>,
    bytes: usize,
    truncated: Position,
    hard_state: HardState,
    /// The configuration at the applied index when the log was opened. raft-rs reads it once at
    /// startup.
    conf_state: ConfState,
    snapshot: RefCell<SnapshotSlot>,
}

/// The index and term of a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) index: u64,
    pub(crate) term: u64,
}

/// Holds the snapshot that the core prepares after raft-rs has requested one, until raft-rs
/// retries. raft-rs sees only the metadata; the rows are sent separately.
#[derive(Default)]
struct SnapshotSlot {
    is_wanted: bool,
    offered: Option<(Snapshot, State)>,
}

impl Log {
    /// Initialises a log that starts after entry 1 of term 1, so that later members always receive
    /// a snapshot and no term is 0.
    pub(crate) fn bootstrap(batch: &mut Batch) -> Position {
        Self::bootstrap_at(batch, 1)
    }

    /// Initialises an empty log for a joining member, which waits for a snapshot.
    pub(crate) fn bootstrap_blank(batch: &mut Batch) -> Position {
        batch.put(Family::State, KEY_HARD_STATE, HardState::default().encode_to_vec());
        put_truncated(batch, Position::default());
        Position::default()
    }

    /// Initialises the log of a restored group, starting at `term`.
    pub(crate) fn bootstrap_at(batch: &mut Batch, term: u64) -> Position {
        let first = Position { index: 1, term };
        let hard_state = HardState { term, vote: 0, commit: first.index };
        batch.put(Family::State, KEY_HARD_STATE, hard_state.encode_to_vec());
        put_truncated(batch, first);
        first
    }

    pub(crate) fn open(engine: &dyn Engine, conf_state: ConfState) -> Result<Self, EngineError> {
        let missing = |what: &str| EngineError(format!("{what} is missing"));
        let hard_state =
            engine.get(Family::State, KEY_HARD_STATE)?.ok_or_else(|| missing("the hard state"))?;
        let hard_state = HardState::decode(hard_state.as_slice())
            .map_err(|e| EngineError(format!("the hard state is damaged: {e}")))?;
        let truncated = engine
            .get(Family::State, KEY_TRUNCATED)?
            .ok_or_else(|| missing("the log's start position"))?;
        let truncated = pb::Truncated::decode(Bytes::from(truncated))
            .map_err(|e| EngineError(format!("the log's start position is damaged: {e}")))?;
        let mut log = Self {
            entries: VecDeque::new(),
            bytes: 0,
            truncated: Position { index: truncated.index, term: truncated.term },
            hard_state,
            conf_state,
            snapshot: RefCell::default(),
        };
        loop {
            let next = log.last() + 1;
            let rows = engine.scan(Family::Log, &next.to_be_bytes(), READ_ENTRIES)?;
            let full = rows.len() == READ_ENTRIES;
            for (_, value) in rows {
                let entry = Entry::decode(value.as_slice()).map_err(|e| {
                    EngineError(format!("log entry {} is damaged: {e}", log.last() + 1))
                })?;
                if entry.index != log.last() + 1 {
                    return Err(EngineError(format!("log entry {} is missing", log.last() + 1)));
                }
                log.push(entry);
            }
            if !full {
                return Ok(log);
            }
        }
    }

    /// Index of the last entry.
    pub(crate) fn last(&self) -> u64 {
        self.truncated.index + self.entries.len() as u64
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    pub(crate) fn set_hard_state(&mut self, hard_state: HardState, batch: &mut Batch) {
        batch.put(Family::State, KEY_HARD_STATE, hard_state.encode_to_vec());
        self.hard_state = hard_state;
    }

    /// Appends entries, removing any that conflict with them.
    pub(crate) fn append(&mut self, entries: &[Entry], batch: &mut Batch) {
        let Some(first) = entries.first() else { return };
        assert!(first.index > self.truncated.index, "entry {} was compacted", first.index);
        assert!(first.index <= self.last() + 1, "a gap before entry {}", first.index);
        if first.index <= self.last() {
            batch.delete_range(
                Family::Log,
                first.index.to_be_bytes(),
                (self.last() + 1).to_be_bytes(),
            );
            while self.last() >= first.index {
                let gone = self.entries.pop_back().map_or(0, |e| size(&e));
                self.bytes -= gone;
            }
        }
        for entry in entries {
            batch.put(Family::Log, entry.index.to_be_bytes(), entry.encode_to_vec());
            self.push(entry.clone());
        }
    }

    /// Discards the entries up to and including `index`.
    pub(crate) fn compact(&mut self, index: u64, batch: &mut Batch) {
        while self.truncated.index < index {
            let Some(entry) = self.entries.pop_front() else { break };
            self.bytes -= size(&entry);
            self.truncated = Position { index: entry.index, term: entry.term };
        }
        batch.delete_range(
            Family::Log,
            0_u64.to_be_bytes(),
            (self.truncated.index + 1).to_be_bytes(),
        );
        put_truncated(batch, self.truncated);
    }

    /// The index to compact up to so that at most `bytes_keep` bytes of entries remain.
    pub(crate) fn index_above(&self, bytes_keep: usize) -> u64 {
        let mut kept = 0;
        let behind = self.entries.iter().rev().take_while(|entry| {
            kept += size(entry);
            kept <= bytes_keep
        });
        self.last() - behind.count() as u64
    }

    /// Discards the whole log after a snapshot was installed at this position.
    pub(crate) fn restart(&mut self, at: Position, batch: &mut Batch) {
        self.entries.clear();
        self.bytes = 0;
        self.truncated = at;
        *self.snapshot.borrow_mut() = SnapshotSlot::default();
        batch.clear(Family::Log);
        put_truncated(batch, at);
    }

    /// Whether raft-rs has requested a snapshot. Clears the request.
    pub(crate) fn wants_snapshot(&self) -> bool {
        std::mem::take(&mut self.snapshot.borrow_mut().is_wanted)
    }

    pub(crate) fn offer_snapshot(&self, snapshot: Snapshot, state: State) {
        self.snapshot.borrow_mut().offered = Some((snapshot, state));
    }

    pub(crate) fn drop_snapshot(&self) {
        self.snapshot.borrow_mut().offered = None;
    }

    /// The rows of the snapshot that Raft is sending.
    pub(crate) fn snapshot_state(&self, index: u64) -> Option<State> {
        let slot = self.snapshot.borrow();
        let (_, state) = slot.offered.as_ref().filter(|(s, _)| s.get_metadata().index == index)?;
        Some(state.clone())
    }

    fn push(&mut self, entry: Entry) {
        self.bytes += size(&entry);
        self.entries.push_back(entry);
    }

    /// Where the entry of `index` is in `entries`.
    fn offset(&self, index: u64) -> usize {
        usize::try_from(index - self.truncated.index - 1).unwrap_or(usize::MAX)
    }
}

fn size(entry: &Entry) -> usize {
    // Add a nominal overhead so that empty entries count too.
    entry.data.len() + entry.context.len() + 32
}

fn put_truncated(batch: &mut Batch, at: Position) {
    let record = pb::Truncated { index: at.index, term: at.term };
    batch.put(Family::State, KEY_TRUNCATED, record.encode_to_vec());
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: self.conf_state.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated.index {
            return Err(StorageError::Compacted.into());
        }
        assert!(high <= self.last() + 1, "entries up to {high}, last is {}", self.last());
        let max_size = max_size.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
        let range = self.offset(low)..self.offset(high);
        let fitting = self.entries.range(range).take_while(|entry| {
            let first = bytes == 0;
            bytes += size(entry) as u64;
            first || bytes <= max_size
        });
        Ok(fitting.cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        if index < self.truncated.index {
            return Err(StorageError::Compacted.into());
        }
        self.entries
            .get(self.offset(index))
            .map(|entry| entry.term)
            .ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let mut slot = self.snapshot.borrow_mut();
        // The snapshot must cover the requested index, and the log must continue where it ends.
        let at_least = request_index.max(self.truncated.index);
        if let Some((offered, _)) = &slot.offered
            && offered.get_metadata().index >= at_least
        {
            return Ok(offered.clone());
        }
        slot.is_wanted = true;
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}
