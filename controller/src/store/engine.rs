//! The storage engine interface: ordered column families, atomic batches and durable syncs.
//!
//! It is implemented by [`RocksEngine`](super::RocksEngine) and by the simulator's engine, which
//! loses unsynced writes in a simulated crash. Both pass the same conformance tests.

/// The column families. One batch may write to several.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// Raft's log: index → entry.
    Log,
    /// Metadata by name: identity, hard state, applied position and log truncation point.
    State,
    /// The rows: table and key → row.
    Data,
    /// The change history: revision → change set.
    Events,
}

impl Family {
    /// All column families.
    pub const ALL: [Family; 4] = [Family::Log, Family::State, Family::Data, Family::Events];

    /// The column family's name on disk.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Family::Log => "log",
            Family::State => "state",
            Family::Data => "data",
            Family::Events => "events",
        }
    }
}

/// Sorts after every valid key.
pub const KEY_END: &[u8] = &[0xff; 9];

/// One operation in a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Writes a key.
    Put {
        /// The column family.
        family: Family,
        /// The key.
        key: Vec<u8>,
        /// The value.
        value: Vec<u8>,
    },
    /// Removes a key.
    Delete {
        /// The column family.
        family: Family,
        /// The key.
        key: Vec<u8>,
    },
    /// Removes the keys `from <= key < to`.
    DeleteRange {
        /// The column family.
        family: Family,
        /// First key removed.
        from: Vec<u8>,
        /// First key kept.
        to: Vec<u8>,
    },
}

/// An atomic batch of writes, applied in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The changes.
    pub ops: Vec<Op>,
}

impl Batch {
    /// Adds a write.
    pub fn put(&mut self, family: Family, key: impl Into<Vec<u8>>, value: Vec<u8>) {
        self.ops.push(Op::Put { family, key: key.into(), value });
    }

    /// Adds a removal.
    pub fn delete(&mut self, family: Family, key: impl Into<Vec<u8>>) {
        self.ops.push(Op::Delete { family, key: key.into() });
    }

    /// Adds the removal of `from <= key < to`.
    pub fn delete_range(
        &mut self,
        family: Family,
        from: impl Into<Vec<u8>>,
        to: impl Into<Vec<u8>>,
    ) {
        self.ops.push(Op::DeleteRange { family, from: from.into(), to: to.into() });
    }

    /// Adds the removal of everything in the family.
    pub fn clear(&mut self, family: Family) {
        self.delete_range(family, Vec::new(), KEY_END);
    }

    /// True when there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// A key and its value.
pub type KeyValue = (Vec<u8>, Vec<u8>);

/// An ordered key-value store with column families.
pub trait Engine: Send + Sync + 'static {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// An I/O error occurred, or the data is corrupt.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError>;

    /// Returns up to `limit` entries in ascending key order, starting at `from`.
    ///
    /// # Errors
    /// An I/O error occurred, or the data is corrupt.
    fn scan(&self, family: Family, from: &[u8], limit: usize)
    -> Result<Vec<KeyValue>, EngineError>;

    /// Writes the batch atomically. With `sync`, this batch and all earlier ones are durable on
    /// return. Otherwise a crash preserves some prefix of the unsynced batches.
    ///
    /// # Errors
    /// The write failed. The state on disk is unknown, so the process must exit.
    fn write(&self, batch: Batch, sync: bool) -> Result<(), EngineError>;
}

/// A storage failure. The process must exit and recover from disk.
#[derive(Debug, thiserror::Error)]
#[error("storage error in the data directory: {}. {}", .0, remedy(.0))]
pub struct EngineError(pub String);

/// The next step for a member whose data directory cannot be used any more.
pub(crate) const REPLACE_MEMBER: &str = "Move the data directory aside and keep it. If other controllers \
    have a quorum, run `vpsctl cluster member replace ID` with this controller's --id, and start it with --join \
    and the other members in --member. Otherwise restore a cluster backup (`drover-controller restore --help`); \
    `drover-controller backup --allow-data-loss` may make one from this directory";

/// The next step after a storage error. RocksDB reports the operating system's error only as text.
pub(super) fn remedy(cause: &impl ToString) -> String {
    let cause = cause.to_string().to_lowercase();
    let is_any = |texts: &[&str]| texts.iter().any(|text| cause.contains(text));
    if is_any(&["no space left on device", "quota exceeded"]) {
        "The disk is full: free some space and start the controller again".into()
    } else if is_any(&["permission denied", "read-only file system"]) {
        "Make the directory and its files writable for the controller's user, and start it again"
            .into()
    } else if is_any(&["too many open files"]) {
        "Raise the limit on open files (LimitNOFILE) and start the controller again".into()
    } else if is_any(&["corruption", "is damaged", "is missing", "no such file", "column famil"]) {
        format!("The data is damaged. {REPLACE_MEMBER}")
    } else {
        "Check the disk, free memory and the kernel log, then start the controller again".into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_damage_is_reported_as_damage() {
        for (cause, step, is_damage) in [
            ("IO error: No space left on device: While appending to file", "disk is full", false),
            ("IO error: While open a file for appending: Permission denied", "writable", false),
            ("IO error: While mmap: Cannot allocate memory", "kernel log", false),
            ("IO error: While fsync: Disk quota exceeded", "disk is full", false),
            ("log entry 7 is missing", "cluster member replace", true),
            ("Corruption: checksum mismatch", "cluster member replace", true),
        ] {
            let text = EngineError(cause.into()).to_string();
            assert!(text.contains(step) && text.contains("damaged") == is_damage, "{text}");
        }
    }
}
