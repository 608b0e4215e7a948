//! The Raft state machine: all rows in memory, changed only by applying transactions.
//!
//! It is deterministic: no clock, randomness or unordered maps. The same entries produce the same
//! state on every member, which [`State::content_hash`] verifies. The map is persistent (copies
//! share their nodes), so a view is cheap and never blocks writes.

use std::borrow::Cow;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use drover_proto::raft::v1 as pb;
use rpds::RedBlackTreeMapSync;
use smol_str::SmolStr;

use super::packed::RowBatch;
use super::{Guard, KeyedRow, PackedRows, Record, Table, Txn, Versioned, Write};

/// A row's key: the table's number, and the key in the table.
pub(crate) type RowKey = (u8, SmolStr);

/// A stored row in encoded form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The revision that created it.
    pub create_revision: u64,
    /// The revision that last wrote it.
    pub mod_revision: u64,
    /// The encoded record.
    pub value: Box<[u8]>,
}

/// The table that is kept in [`PackedRows`].
const PACKED: u8 = Table::Backups as u8;
/// The number of rows that a [`StateLoader`] hashes together; see [`sum_of_hashes`].
const LANES: usize = 4;

/// Every row at one revision.
#[derive(Clone, Default)]
pub struct State {
    tables: RedBlackTreeMapSync<u8, RedBlackTreeMapSync<SmolStr, Row>>,
    packed: PackedRows,
    revision: u64,
    content_hash: u64,
}

/// Rebuilds a state from its rows, which may come in any order.
#[derive(Default)]
pub struct StateLoader {
    state: State,
    unhashed: Vec<(RowKey, Row)>,
    unpacked: RowBatch,
}

impl StateLoader {
    /// Adds a row. Its key must not exist yet.
    pub fn add(&mut self, key: RowKey, row: Row) {
        self.unhashed.push((key, row));
        if self.unhashed.len() == LANES {
            self.hash();
        }
        if self.unpacked.is_full() {
            self.pack();
        }
    }

    fn hash(&mut self) {
        let sum = sum_of_hashes(&self.unhashed);
        self.state.content_hash = self.state.content_hash.wrapping_add(sum);
        for (key, row) in self.unhashed.drain(..) {
            match key.0 {
                PACKED => self.unpacked.push((key.1.into(), row)),
                _ => self.state.insert(key, row),
            }
        }
    }

    /// Compresses the backups added so far. Doing that often is cheap if they come by domain.
    pub(crate) fn pack(&mut self) {
        self.hash();
        self.state.packed.add(std::mem::take(&mut self.unpacked));
    }

    /// The state with these rows.
    #[must_use]
    pub fn finish(mut self, revision: u64) -> State {
        self.pack();
        State { revision, ..self.state }
    }
}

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

    /// Copies of all rows, or of those that follow the existing row `last`. Backups come last.
    pub(crate) fn rows_after(&self, last: Option<&RowKey>) -> impl Iterator<Item = (RowKey, Row)> {
        let last_backup = last.filter(|last| last.0 == PACKED).map(|last| last.1.as_str());
        let tables = self.tables.range(last.map_or(0, |last| last.0)..);
        let plain = tables.filter(move |_| last_backup.is_none()).flat_map(move |(table, rows)| {
            let last = last.filter(|last| last.0 == *table);
            let from = last.map_or(Bound::Unbounded, |last| Bound::Excluded(last.1.clone()));
            let rows = rows.range::<SmolStr, _>((from, Bound::Unbounded));
            rows.map(|(key, row)| ((*table, key.clone()), row.clone()))
        });
        plain.chain(self.packed.after(last_backup).map(|(key, row)| ((PACKED, key.into()), row)))
    }

    pub(crate) fn row(&self, table: u8, key: &str) -> Option<Cow<'_, Row>> {
        match table {
            PACKED => self.packed.get(key).map(Cow::Owned),
            _ => self.tables.get(&table)?.get(key).map(Cow::Borrowed),
        }
    }

    /// Applies a transaction from an entry of `term`. Calls `changed` with each new row, in write
    /// order.
    pub fn apply(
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
                    let create_revision = self.retire(&key).unwrap_or(self.revision);
                    let value = value.as_ref().into();
                    let row = Row { create_revision, mod_revision: self.revision, value };
                    self.content_hash = self.content_hash.wrapping_add(row_hash(&key, &row));
                    changed(&key, Some(&row));
                    self.insert(key, row);
                }
                Write::Delete { table, key } => {
                    let key: RowKey = (*table, SmolStr::new(key.as_str()));
                    if self.retire(&key).is_some() {
                        self.remove(&key);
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

    /// Takes a row out of the content hash, and returns the revision that created it.
    fn retire(&mut self, key: &RowKey) -> Option<u64> {
        let row = self.row(key.0, &key.1)?;
        let (hash, create_revision) = (row_hash(key, &row), row.create_revision);
        self.content_hash = self.content_hash.wrapping_sub(hash);
        Some(create_revision)
    }

    fn insert(&mut self, (table, key): RowKey, row: Row) {
        if table == PACKED {
            self.packed.remove(&key);
            self.packed.insert((key.into(), row));
        } else if let Some(rows) = self.tables.get_mut(&table) {
            rows.insert_mut(key, row);
        } else {
            self.tables.insert_mut(table, [(key, row)].into_iter().collect());
        }
    }

    fn remove(&mut self, (table, key): &RowKey) {
        if *table == PACKED {
            self.packed.remove(key);
        } else if let Some(rows) = self.tables.get_mut(table) {
            rows.remove_mut(key);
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
        // One table holds one record type, and protobuf reads every version of it.
        let value = T::decode(&*self.value)
            .unwrap_or_else(|e| panic!("cannot decode a row of table {:?}: {e}", T::TABLE));
        Versioned { value, create_revision: self.create_revision, mod_revision: self.mod_revision }
    }

    pub(crate) fn into_snapshot(self, table: u8, key: String) -> pb::SnapshotRow {
        let Self { create_revision, mod_revision, value } = self;
        let (table, value) = (table.into(), value.into());
        pb::SnapshotRow { table, key, create_revision, mod_revision, value }
    }

    pub(crate) fn from_snapshot(row: pb::SnapshotRow) -> KeyedRow {
        let pb::SnapshotRow { key, create_revision, mod_revision, value, .. } = row;
        (key, Self { create_revision, mod_revision, value: value.as_ref().into() })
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
        match T::TABLE.number() {
            PACKED => self.state.packed.count(),
            table => self.state.tables.get(&table).map_or(0, |rows| rows.size()),
        }
    }

    /// The backups, without the view's filter.
    pub(crate) fn backups(&self) -> &PackedRows {
        &self.state.packed
    }

    /// The rows in a range of keys, without the view's filter.
    fn range<'a, T: Record>(
        &'a self,
        range: (Bound<&'a str>, Bound<&'a str>),
    ) -> impl DoubleEndedIterator<Item = (&'a SmolStr, &'a Row)> + use<'a, T> {
        const { assert!(T::TABLE as u8 != PACKED, "backups are not ordered by key") };
        let table = self.state.tables.get(&T::TABLE.number());
        table.into_iter().flat_map(move |rows| rows.range::<str, _>(range))
    }

    /// The row `key`, if there is one.
    #[must_use]
    pub fn get<T: Record>(&self, key: &str) -> Option<Versioned<T>> {
        let table = T::TABLE.number();
        self.state.row(table, key).filter(|row| self.is_visible(table, row)).map(|row| row.read())
    }

    /// A row of any table in encoded form, even if the view's filter hides it.
    pub(crate) fn encoded(&self, table: u8, key: &str) -> Option<Cow<'_, Row>> {
        self.state.row(table, key)
    }

    /// At most `limit` rows with `prefix` whose keys sort after `after`, in ascending order.
    #[must_use]
    pub fn list<T: Record>(&self, prefix: &str, after: &str, limit: usize) -> Vec<Versioned<T>> {
        let table = T::TABLE.number();
        let from = if !after.is_empty() && after >= prefix {
            Bound::Excluded(after)
        } else {
            Bound::Included(prefix)
        };
        self.range::<T>((from, Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .filter(|(_, row)| self.is_visible(table, row))
            .take(limit)
            .map(|(_, row)| row.read())
            .collect()
    }

    /// At most `limit` rows whose keys sort before `before` (empty: all do), descending by key.
    #[must_use]
    pub fn list_back<T: Record>(&self, before: &str, limit: usize) -> Vec<Versioned<T>> {
        let table = T::TABLE.number();
        let to = if before.is_empty() { Bound::Unbounded } else { Bound::Excluded(before) };
        self.range::<T>((Bound::Unbounded, to))
            .rev()
            .filter(|(_, row)| self.is_visible(table, row))
            .take(limit)
            .map(|(_, row)| row.read())
            .collect()
    }

    /// The creation revision and key of each row created after `revision`, oldest first. Decodes no
    /// rows.
    #[must_use]
    pub fn created_after<T: Record>(&self, revision: u64) -> Vec<(u64, &str)> {
        let table = T::TABLE.number();
        let rows = self.range::<T>((Bound::Unbounded, Bound::Unbounded));
        let mut keys: Vec<_> = rows
            .filter(|(_, row)| row.create_revision > revision && self.is_visible(table, row))
            .map(|(key, row)| (row.create_revision, key.as_str()))
            .collect();
        // Stable: rows of one revision stay in the order of their keys.
        keys.sort_by_key(|(revision, _)| *revision);
        keys
    }

    /// All rows of the table, ascending by key.
    pub fn all<T: Record>(&self) -> impl Iterator<Item = Versioned<T>> + '_ {
        let table = T::TABLE.number();
        self.range::<T>((Bound::Unbounded, Bound::Unbounded))
            .filter(move |(_, row)| self.is_visible(table, row))
            .map(|(_, row)| row.read())
    }
}

/// FNV-1a over the row, with a final mixing step so that sums of hashes do not cancel. It is stored,
/// and members compare it, so it must never change.
fn row_hash(key: &RowKey, row: &Row) -> u64 {
    finish_hash(begin_hash(key, row), &row.value)
}

/// The sum of the rows' [`row_hash`]. Each step of FNV-1a waits for the previous multiplication, so
/// a CPU hashes [`LANES`] interleaved rows nearly as fast as one.
fn sum_of_hashes(rows: &[(RowKey, Row)]) -> u64 {
    let Ok(lanes) = <&[_; LANES]>::try_from(rows) else {
        return rows.iter().map(|(key, row)| row_hash(key, row)).fold(0, u64::wrapping_add);
    };
    let mut hashes = lanes.each_ref().map(|(key, row)| begin_hash(key, row));
    let common = rows.iter().map(|(_, row)| row.value.len()).min().unwrap_or(0);
    let [a, b, c, d] = lanes.each_ref().map(|(_, row)| &row.value[..common]);
    for at in 0..common {
        let [ha, hb, hc, hd] = hashes;
        hashes = [fnv(ha, &a[at]), fnv(hb, &b[at]), fnv(hc, &c[at]), fnv(hd, &d[at])];
    }
    let ends = rows.iter().zip(hashes);
    ends.map(|((_, row), hash)| finish_hash(hash, &row.value[common..])).fold(0, u64::wrapping_add)
}

fn fnv(hash: u64, byte: &u8) -> u64 {
    (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
}

/// Hashes everything that precedes the row's value.
fn begin_hash(key: &RowKey, row: &Row) -> u64 {
    let parts: [&[u8]; 5] = [
        &[key.0],
        &(key.1.len() as u64).to_be_bytes(),
        key.1.as_bytes(),
        &row.create_revision.to_be_bytes(),
        &row.mod_revision.to_be_bytes(),
    ];
    parts.iter().fold(0xcbf2_9ce4_8422_2325, |hash, part| part.iter().fold(hash, fnv))
}

fn finish_hash(hash: u64, rest: &[u8]) -> u64 {
    let mut hash = rest.iter().fold(hash, fnv);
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
            value: Bytes::copy_from_slice(&row.value),
        }
    }
}

impl From<pb::Row> for Row {
    fn from(row: pb::Row) -> Self {
        Self {
            create_revision: row.create_revision,
            mod_revision: row.mod_revision,
            value: row.value.as_ref().into(),
        }
    }
}
