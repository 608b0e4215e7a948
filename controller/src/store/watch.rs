//! Streams of committed changes.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use drover_proto::raft::v1 as pb;
use prost::Message as _;
use tokio::sync::watch;

use super::{Engine, EngineError, Family, Record, State};

/// Revisions read from disk at a time.
const READ_REVISIONS: usize = 256;
/// Fewer are read if they have this size, because each stalled watch keeps them.
const READ_BYTES_ENOUGH: usize = 1 << 20;

/// The changes of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeSet {
    /// The revision.
    pub revision: u64,
    /// The changes, in the order of the writes.
    pub changes: Vec<Change>,
}

/// A change to one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The table's number.
    pub table: u8,
    /// The row's key.
    pub key: String,
    /// The encoded record; None when the row was removed.
    pub value: Option<Bytes>,
}

impl Change {
    /// Whether it is a row of `T`'s table.
    #[must_use]
    pub fn is<T: Record>(&self) -> bool {
        self.table == T::TABLE.number()
    }

    /// The record, when this is a write of a `T`; None for a removal or another table.
    #[must_use]
    pub fn record<T: Record>(&self) -> Option<T> {
        let value = self.value.clone().filter(|_| self.is::<T>())?;
        T::decode(value).ok()
    }
}

/// The requested revision has been compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("changes before revision {oldest} are no longer kept")]
pub struct Compacted {
    /// The oldest revision whose changes are still kept: watch from one below it, or read a
    /// view and watch from the view's revision.
    pub oldest: u64,
}

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
pub enum WatchError {
    /// The reader fell behind, and its next revision was compacted.
    #[error(transparent)]
    Compacted(#[from] Compacted),
    /// The disk failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The store has been closed.
    #[error("this controller is stopping")]
    Closed,
}

/// Committed changes in order, without a gap, from some revision on.
pub struct ChangeStream {
    engine: Arc<dyn Engine>,
    state: watch::Receiver<State>,
    /// The last revision read from disk.
    position: u64,
    read: VecDeque<ChangeSet>,
}

impl ChangeStream {
    pub(crate) fn open(
        engine: Arc<dyn Engine>,
        state: watch::Receiver<State>,
        from: u64,
    ) -> Result<Self, Compacted> {
        let revision = state.borrow().revision();
        let mut stream = Self { engine, state, position: from, read: VecDeque::new() };
        match stream.fill(revision) {
            Err(WatchError::Compacted(compacted)) => Err(compacted),
            // A disk error terminates the process; `next` reports it to the reader.
            _ => Ok(stream),
        }
    }

    /// Waits for the next change set. Cancel-safe.
    ///
    /// # Errors
    /// The history was compacted or is unreadable, or the store is closed. The stream is then
    /// unusable.
    pub async fn next(&mut self) -> Result<ChangeSet, WatchError> {
        loop {
            if let Some(set) = self.read.pop_front() {
                return Ok(set);
            }
            let revision = self.state.borrow_and_update().revision();
            if revision > self.position {
                self.fill(revision)?;
            } else {
                self.state.changed().await.map_err(|_| WatchError::Closed)?;
            }
        }
    }

    /// The next change set up to `revision`, which must be applied locally; `None` once caught up.
    ///
    /// # Errors
    /// The history was compacted or is unreadable. The stream is then unusable.
    pub fn ready(&mut self, revision: u64) -> Result<Option<ChangeSet>, WatchError> {
        if self.read.is_empty() {
            self.fill(revision)?;
        }
        Ok(self.read.pop_front_if(|set| set.revision <= revision))
    }

    /// Buffers the next change sets after `position`, up to `revision`.
    fn fill(&mut self, revision: u64) -> Result<(), WatchError> {
        // Point lookups find recent entries in memory, whereas a scan would seek in every file.
        // Stop at the published revision, so that every reported change is visible in a view.
        let mut bytes = 0;
        for next in (self.position.saturating_add(1)..=revision).take(READ_REVISIONS) {
            let key = next.to_be_bytes();
            let Some(value) = self.engine.get(Family::Events, &key)? else {
                let kept = self.engine.scan(Family::Events, &key, 1)?;
                let oldest =
                    kept.first().map_or(Ok(revision + 1), |(key, _)| parse_revision(key))?;
                return Err(Compacted { oldest }.into());
            };
            bytes += value.len();
            self.read.push_back(parse(&key, value)?);
            self.position = next;
            if bytes >= READ_BYTES_ENOUGH {
                break;
            }
        }
        Ok(())
    }
}

fn parse_revision(key: &[u8]) -> Result<u64, EngineError> {
    let bytes =
        key.try_into().map_err(|_| EngineError("a key of the change history is damaged".into()))?;
    Ok(u64::from_be_bytes(bytes))
}

fn parse(key: &[u8], value: Vec<u8>) -> Result<ChangeSet, EngineError> {
    let revision = parse_revision(key)?;
    let set = pb::ChangeSet::decode(Bytes::from(value))
        .map_err(|e| EngineError(format!("change set {revision} is damaged: {e}")))?;
    let changes = set.changes.into_iter().map(|change| {
        let value = match change.action {
            // Copy, so that a retained record does not keep the whole set alive.
            Some(pb::change::Action::Put(value)) => Some(Bytes::copy_from_slice(&value)),
            Some(pb::change::Action::Delete(_)) | None => None,
        };
        let table = u8::try_from(change.table).map_err(|_| {
            EngineError(format!("change set {revision} is damaged: table {}", change.table))
        })?;
        Ok(Change { table, key: change.key, value })
    });
    Ok(ChangeSet { revision, changes: changes.collect::<Result<_, EngineError>>()? })
}
