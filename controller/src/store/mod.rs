//! The replicated store: typed tables that change through guarded transactions.
//!
//! The unit of replication is a [`Txn`]: guards ("this row still has this revision") and writes.
//! Applying one is trivial and identical in every version, so members of different versions hold
//! the same state. The leader makes all decisions beforehand, from a [`View`]. If a row has changed
//! since, a guard fails, nothing is written, and the caller retries.
//!
//! Each transaction that writes gets the next **revision**. A row records the revisions of its
//! creation and last write ([`Versioned`]). Recent change sets are retained, so a [`ChangeStream`]
//! can start at any of them. A slow stream reads from disk and never blocks writes.
//!
//! - [`Table`], [`Record`]: tables and their rows
//! - [`Txn`], [`Guard`], [`Write`]: transactions
//! - [`Store`]: the shared handle for commits, read barriers, views, watches and leadership
//! - [`State`]: all rows, in persistent in-memory maps, with backups compressed; a view is a clone
//! - [`Engine`]: the storage interface, implemented by [`RocksEngine`]

mod backup_head;
mod engine;
mod files;
mod handle;
mod packed;
mod pulse;
mod rocks;
mod state;
mod table;
#[cfg(test)]
mod tests;
mod txn;
mod watch;

pub(crate) use backup_head::unix_ms;
pub(crate) use engine::REPLACE_MEMBER;
pub use engine::{Batch, Engine, EngineError, Family, KEY_END, KeyValue, Op};
pub use handle::{
    CommitError, DiskSpace, Leadership, MemberChange, MemberId, MemberStatus, RaftChannels,
    ReadError, Request, Revision, Role, Status, Store, TXN_BYTES_ENOUGH, TXN_BYTES_MAX,
};
pub(crate) use packed::{BackupSummary, KeyedRow, PackedRows};
pub use pulse::Pulse;
pub use rocks::{OpenError, RocksEngine};
pub use state::{Outcome, Row, RowFilter, State, StateLoader, View};
pub(crate) use state::{RowKey, data_key, parse_data_key};
pub(crate) use table::ROW_TYPES;
pub use table::{Record, Table, Versioned};
pub use txn::{Guard, MalformedCommand, Txn, Write};
pub use watch::{Change, ChangeSet, ChangeStream, Compacted, WatchError};
