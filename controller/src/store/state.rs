//! The Raft state machine: all rows in memory, changed only by applying transactions.
//!
//! It is deterministic: no clock, randomness or unordered maps. The same entries produce the same
//! state on every member, which [`State::content_hash`] verifies. The map is persistent (copies
//! share their nodes), so a view is cheap and never blocks writes.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use drover_proto::raft::v1 as pb;
use rpds::RedBlackTreeMapSync;
use smol_str::SmolStr;

use super::{Guard, Record, Txn, Versioned, Write};

/// A row's key: the table's number, and the key in the table.
pub(crate) type RowKey = (u8, SmolStr);

/// A stored row in encoded form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The revision that created it.
    pub create_revision: u64,
    /// The revision that last wrote it.
    pub mod_revision: u64,
    /// The encoded record, in its own allocation: a slice would keep the whole message alive.
    pub value: Bytes,
}

/// Every row at one revision.
#[derive(Clone)]
pub struct State {
    rows: RedBlackTreeMapSync<RowKey, Row>,
    revision: u64,
    content_hash: u64,
    /// How many rows each table has, by its number. Tables that this version does not know are not
    /// counted.
    counts: [u32; TABLES],
}

impl Default for State {
    fn default() -> Self {
        Self {
            rows: RedBlackTreeMapSync::default(),
            revision: 0,
            content_hash: 0,
            counts: [0; TABLES],
        }
    }
}

/// An exclusive upper bound on table numbers.
const TABLES: usize = 64;

/// The result of applying a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The writes were applied. An empty transaction leaves the revision unchanged.
    Committed {
        /// The state's revision now.
        revision: u64,
    },
    /// A guard did not hold; nothing was written.
    Rejected {
        /// The index of the failed guard.
        guard: usize,
        /// The guarded row's current revision; 0 if the row does not exist.
        mod_revision: u64,
    },
}

impl State {
    /// Rebuilds a state from its rows.
    pub(crate) fn restore(revision: u64, rows: impl IntoIterator<Item = (RowKey, Row)>) -> Self {
        let mut state = Self::default();
        for (key, row) in rows {
            state.take_in(key, row);
        }
        state.at(revision)
    }

    /// Inserts a row while restoring a state. The key must not exist yet.
    pub(crate) fn take_in(&mut self, key: RowKey, row: Row) {
        self.content_hash = self.content_hash.wrapping_add(row_hash(&key, &row));
        self.count(key.0, 1);
        self.rows.insert_mut(key, row);
    }

    /// Sets the revision without changing any rows.
    pub(crate) fn at(self, revision: u64) -> Self {
        Self { revision, ..self }
    }

    /// The revision of the last transaction that wrote.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// An order-independent digest of all rows and their revisions.
    #[must_use]
    pub fn content_hash(&self) -> u64 {
        self.content_hash
    }

    /// All rows, ascending by table and key.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (&RowKey, &Row)> {
        self.rows.iter()
    }

    /// The rows after `last`, or all rows.
    pub(crate) fn rows_after(
        &self,
        last: Option<&RowKey>,
    ) -> impl Iterator<Item = (&RowKey, &Row)> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.rows.range::<RowKey, _>((from, Bound::Unbounded))
    }

    pub(crate) fn row(&self, table: u8, key: &str) -> Option<&Row> {
        self.rows.get(&(table, SmolStr::new(key)))
    }

    /// Applies a transaction from an entry of `term`. Calls `changed` with each new row, in write
    /// order.
    pub(crate) fn apply(
        &mut self,
        term: u64,
        txn: &Txn,
        mut changed: impl FnMut(&RowKey, Option<&Row>),
    ) -> Outcome {
        for (guard, condition) in txn.guards().iter().enumerate() {
            if let Err(mod_revision) = self.check(term, condition) {
                return Outcome::Rejected { guard, mod_revision };
            }
        }
        if !txn.is_empty() {
            self.revision += 1;
        }
        for write in txn.writes() {
            match write {
                Write::Put { table, key, value } => {
                    let key: RowKey = (*table, SmolStr::new(key.as_str()));
                    let row = self.put(&key, value);
                    changed(&key, Some(&row));
                }
                Write::Delete { table, key } => {
                    let key: RowKey = (*table, SmolStr::new(key.as_str()));
                    if self.remove(&key) {
                        changed(&key, None);
                    }
                }
            }
        }
        Outcome::Committed { revision: self.revision }
    }

    /// Evaluates a guard. The error is the guarded row's current revision.
    fn check(&self, term: u64, guard: &Guard) -> Result<(), u64> {
        let written = |table: u8, key: &str| self.row(table, key).map_or(0, |r| r.mod_revision);
        let (holds, mod_revision) = match guard {
            Guard::Absent { table, key } => {
                let now = written(*table, key);
                (now == 0, now)
            }
            Guard::Present { table, key } => {
                let now = written(*table, key);
                (now != 0, now)
            }
            Guard::Revision { table, key, mod_revision } => {
                let now = written(*table, key);
                (now == *mod_revision && now != 0, now)
            }
            Guard::TermIs(wanted) => (term == *wanted, 0),
        };
        if holds { Ok(()) } else { Err(mod_revision) }
    }

    fn put(&mut self, key: &RowKey, value: &[u8]) -> Row {
        let old = self.rows.get(key);
        let row = Row {
            create_revision: old.map_or(self.revision, |r| r.create_revision),
            mod_revision: self.revision,
            value: Bytes::copy_from_slice(value),
        };
        match old {
            Some(old) => {
                self.content_hash = self.content_hash.wrapping_sub(row_hash(key, old));
            }
            None => self.count(key.0, 1),
        }
        self.content_hash = self.content_hash.wrapping_add(row_hash(key, &row));
        self.rows.insert_mut(key.clone(), row.clone());
        row
    }

    fn remove(&mut self, key: &RowKey) -> bool {
        let Some(old) = self.rows.get(key) else { return false };
        self.content_hash = self.content_hash.wrapping_sub(row_hash(key, old));
        self.count(key.0, -1);
        self.rows.remove_mut(key)
    }

    fn count(&mut self, table: u8, more: i32) {
        if let Some(count) = self.counts.get_mut(usize::from(table)) {
            *count = count.saturating_add_signed(more);
        }
    }
}

/// Decides from the table number and the row whether the row is visible.
pub type RowFilter = Arc<dyn Fn(u8, &Row) -> bool + Send + Sync>;

/// A consistent snapshot of all tables at one revision. Cheap to create and keep.
#[derive(Clone)]
pub struct View {
    state: State,
    only: Option<RowFilter>,
}

impl From<State> for View {
    fn from(state: State) -> Self {
        Self { state, only: None }
    }
}

impl From<View> for State {
    fn from(view: View) -> Self {
        view.state
    }
}

impl Row {
    /// Decodes the row. `T` must be the record type of its table.
    #[must_use]
    pub fn read<T: Record>(&self) -> Versioned<T> {
        decode(self)
    }
}

impl View {
    /// Hides the rows that the filter rejects. [`View::count`] still includes them.
    #[must_use]
    pub fn only(self, filter: RowFilter) -> Self {
        Self { only: Some(filter), ..self }
    }

    fn is_visible(&self, table: u8, row: &Row) -> bool {
        self.only.as_ref().is_none_or(|only| only(table, row))
    }

    /// The revision it shows.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.state.revision
    }

    /// See [`State::content_hash`].
    #[must_use]
    pub fn content_hash(&self) -> u64 {
        self.state.content_hash
    }

    /// How many rows the table has.
    #[must_use]
    pub fn count<T: Record>(&self) -> usize {
        self.state.counts[usize::from(T::TABLE.number())] as usize
    }

    /// The row `key`, if there is one.
    #[must_use]
    pub fn get<T: Record>(&self, key: &str) -> Option<Versioned<T>> {
        let table = T::TABLE.number();
        self.state.row(table, key).filter(|row| self.is_visible(table, row)).map(decode)
    }

    /// At most `limit` rows with `prefix` whose keys sort after `after`, in ascending order.
    #[must_use]
    pub fn list<T: Record>(&self, prefix: &str, after: &str, limit: usize) -> Vec<Versioned<T>> {
        let table = T::TABLE.number();
        let from = if !after.is_empty() && after >= prefix {
            Bound::Excluded((table, SmolStr::new(after)))
        } else {
            Bound::Included((table, SmolStr::new(prefix)))
        };
        self.state
            .rows
            .range((from, Bound::Unbounded))
            .take_while(|((t, key), _)| *t == table && key.starts_with(prefix))
            .filter(|(_, row)| self.is_visible(table, row))
            .take(limit)
            .map(|(_, row)| decode(row))
            .collect()
    }

    /// At most `limit` rows whose keys sort before `before` (empty: all do), descending by key.
    #[must_use]
    pub fn list_back<T: Record>(&self, before: &str, limit: usize) -> Vec<Versioned<T>> {
        let table = T::TABLE.number();
        let to = match before {
            "" => (table + 1, SmolStr::new("")),
            before => (table, SmolStr::new(before)),
        };
        let rows = self
            .state
            .rows
            .range((Bound::Included((table, SmolStr::new(""))), Bound::Excluded(to)));
        rows.rev()
            .filter(|(_, row)| self.is_visible(table, row))
            .take(limit)
            .map(|(_, row)| decode(row))
            .collect()
    }

    /// The creation revision and key of each row created after `revision`, oldest first. Decodes no
    /// rows.
    #[must_use]
    pub fn created_after<T: Record>(&self, revision: u64) -> Vec<(u64, &str)> {
        let table = T::TABLE.number();
        let from = (Bound::Included((table, SmolStr::new(""))), Bound::Unbounded);
        let rows = self.state.rows.range(from).take_while(|((t, _), _)| *t == table);
        let mut keys: Vec<_> = rows
            .filter(|(_, row)| row.create_revision > revision && self.is_visible(table, row))
            .map(|((_, key), row)| (row.create_revision, key.as_str()))
            .collect();
        // Stable: rows of one revision stay in the order of their keys.
        keys.sort_by_key(|(revision, _)| *revision);
        keys
    }

    /// All rows of the table, ascending by key.
    pub fn all<T: Record>(&self) -> impl Iterator<Item = Versioned<T>> + '_ {
        let table = T::TABLE.number();
        self.state
            .rows
            .range((Bound::Included((table, SmolStr::new(""))), Bound::Unbounded))
            .take_while(move |((t, _), _)| *t == table)
            .filter(move |(_, row)| self.is_visible(table, row))
            .map(|(_, row)| decode(row))
    }
}

fn decode<T: Record>(row: &Row) -> Versioned<T> {
    // One table holds one record type, and protobuf reads every version of it.
    let value = T::decode(row.value.clone())
        .unwrap_or_else(|e| panic!("cannot decode a row of table {:?}: {e}", T::TABLE));
    Versioned { value, create_revision: row.create_revision, mod_revision: row.mod_revision }
}

/// FNV-1a over the row, with a final mixing step so that sums of hashes do not cancel.
fn row_hash(key: &RowKey, row: &Row) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    let mut eat = |bytes: &[u8]| {
        for byte in bytes {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    };
    eat(&[key.0]);
    eat(&(key.1.len() as u64).to_be_bytes());
    eat(key.1.as_bytes());
    eat(&row.create_revision.to_be_bytes());
    eat(&row.mod_revision.to_be_bytes());
    eat(&row.value);
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

/// A row's key on disk: the table's number, then the key.
pub(crate) fn data_key(key: &RowKey) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + key.1.len());
    out.push(key.0);
    out.extend_from_slice(key.1.as_bytes());
    out
}

/// Reads what [`data_key`] wrote.
pub(crate) fn parse_data_key(bytes: &[u8]) -> Option<RowKey> {
    let (table, key) = bytes.split_first()?;
    Some((*table, SmolStr::new(std::str::from_utf8(key).ok()?)))
}

impl From<&Row> for pb::Row {
    fn from(row: &Row) -> Self {
        Self {
            create_revision: row.create_revision,
            mod_revision: row.mod_revision,
            value: row.value.clone(),
        }
    }
}

impl From<pb::Row> for Row {
    fn from(row: pb::Row) -> Self {
        Self {
            create_revision: row.create_revision,
            mod_revision: row.mod_revision,
            value: Bytes::copy_from_slice(&row.value),
        }
    }
}
