//! The RocksDB storage engine: one database, with a column family per [`Family`].

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBRecoveryMode, Direction,
    IteratorMode, Options, WriteBatch, WriteOptions,
};

use super::engine::{Batch, Engine, EngineError, Family, KeyValue, Op, remedy};

/// Memtable size per column family. Records are small, so this is below RocksDB's default of 64
/// MiB.
const WRITE_BUFFER_BYTES: usize = 8 << 20;
/// Level-0 files that trigger a compaction. The default, 4, favours reads, but we read everything
/// only once, at startup, and want less write amplification.
const L0_COMPACTION_TRIGGER: i32 = 16;
/// Maximum number of memtables. With RocksDB's default of 2, a slow flush would stall writes.
const WRITE_BUFFERS_MAX: i32 = 6;
/// Flushes are synced in steps of this size. Syncing a whole file would delay the next log write.
const FLUSH_STEP_BYTES: u64 = 1 << 20;
/// Rate limit for flushes and compactions. All members flush at the same entry, so at full disk
/// speed they would stall commits together.
const BACKGROUND_BYTES_PER_SECOND: i64 = 40 << 20;
const BACKGROUND_STEP_US: i64 = 10_000;
/// Compactions get one in this many steps while a flush waits: RocksDB's default.
const COMPACTION_FAIRNESS: i32 = 10;
/// Limits the write-ahead log, which a rarely written column family would otherwise keep from being
/// deleted.
const WAL_BYTES_MAX: u64 = 128 << 20;
/// RocksDB's text log.
const INFO_LOG_BYTES_MAX: usize = 8 << 20;
const INFO_LOG_FILES_MAX: usize = 4;

/// The RocksDB database in a data directory, locked by this process.
pub struct RocksEngine {
    db: DB,
    synced: WriteOptions,
    unsynced: WriteOptions,
    /// Held for as long as the database is open.
    _lock: DirectoryLock,
}

/// A locked file. Closing it does not release the lock while a child process, which another thread
/// is just starting, has a copy of the descriptor.
struct DirectoryLock(File);

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// Why a data directory could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process holds the lock.
    #[error(
        "--data-dir {}: in use by another process; stop that process or use another directory", .0.display()
    )]
    Locked(PathBuf),
    /// The directory cannot be created, read or written.
    #[error("--data-dir {}: {source}", path.display())]
    Io {
        /// The path that failed.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// RocksDB cannot open the database.
    #[error(
        "--data-dir {}: cannot open the database: {source}. {}",
        path.display(),
        remedy(.source)
    )]
    Database {
        /// The database's directory.
        path: PathBuf,
        /// The cause.
        source: rocksdb::Error,
    },
}

impl RocksEngine {
    /// Opens the database in `data_dir`, creating both if necessary.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(data_dir: &Path) -> Result<Self, OpenError> {
        Self::open_with(data_dir, |path, families| {
            DB::open_cf_descriptors(&database_options(), path, families)
        })
    }

    /// Opens the database of a stopped controller without changing its files.
    pub(crate) fn open_read_only(data_dir: &Path) -> Result<Self, OpenError> {
        let path = data_dir.join("db");
        std::fs::metadata(&path).map_err(|source| OpenError::Io { path, source })?;
        Self::open_with(data_dir, |path, families| {
            DB::open_cf_descriptors_read_only(&database_options(), path, families, false)
        })
    }

    fn open_with(
        data_dir: &Path,
        open: impl FnOnce(&Path, Vec<ColumnFamilyDescriptor>) -> Result<DB, rocksdb::Error>,
    ) -> Result<Self, OpenError> {
        let io = |path: &Path| {
            let path = path.to_owned();
            move |source| OpenError::Io { path, source }
        };
        std::fs::create_dir_all(data_dir).map_err(io(data_dir))?;
        let lock_path = data_dir.join("lock");
        let lock = File::create(&lock_path).map_err(io(&lock_path))?;
        lock.try_lock().map_err(|e| match e {
            TryLockError::WouldBlock => OpenError::Locked(data_dir.to_owned()),
            TryLockError::Error(source) => OpenError::Io { path: lock_path, source },
        })?;
        let lock = DirectoryLock(lock);
        let path = data_dir.join("db");
        let families = Family::ALL
            .map(|family| ColumnFamilyDescriptor::new(family.name(), family_options(family)));
        let db =
            open(&path, families.into()).map_err(|source| OpenError::Database { path, source })?;
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        let mut unsynced = WriteOptions::default();
        unsynced.set_sync(false);
        Ok(Self { db, synced, unsynced, _lock: lock })
    }

    fn family(&self, family: Family) -> Result<&ColumnFamily, EngineError> {
        self.db
            .cf_handle(family.name())
            .ok_or_else(|| EngineError(format!("no column family {}", family.name())))
    }
}

fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // The default mode silently stops replay at the first corrupt record, which would lose
    // acknowledged Raft entries. This mode tolerates only the torn tail that a crash leaves, and
    // otherwise fails to open.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    // Batches span column families, so all of them must be flushed at the same point.
    options.set_atomic_flush(true);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    options.set_bytes_per_sync(FLUSH_STEP_BYTES);
    options.set_ratelimiter(BACKGROUND_BYTES_PER_SECOND, BACKGROUND_STEP_US, COMPACTION_FAIRNESS);
    options.set_max_log_file_size(INFO_LOG_BYTES_MAX);
    options.set_keep_log_file_num(INFO_LOG_FILES_MAX);
    options
}

fn family_options(_family: Family) -> Options {
    let mut options = Options::default();
    // The default depends on how the library was built, and the packages' has no compression.
    options.set_compression_type(DBCompressionType::None);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
    options.set_level_zero_file_num_compaction_trigger(L0_COMPACTION_TRIGGER);
    options.set_level_zero_slowdown_writes_trigger(3 * L0_COMPACTION_TRIGGER);
    options.set_level_zero_stop_writes_trigger(4 * L0_COMPACTION_TRIGGER);
    options
}

impl Engine for RocksEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.db.get_cf(self.family(family)?, key).map_err(failed)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<KeyValue>, EngineError> {
        let mode = IteratorMode::From(from, Direction::Forward);
        self.db
            .iterator_cf(self.family(family)?, mode)
            .take(limit)
            .map(|item| item.map(|(key, value)| (key.into_vec(), value.into_vec())).map_err(failed))
            .collect()
    }

    fn write(&self, batch: Batch, sync: bool) -> Result<(), EngineError> {
        let mut out = WriteBatch::default();
        for op in batch.ops {
            match op {
                Op::Put { family, key, value } => out.put_cf(self.family(family)?, key, value),
                Op::Delete { family, key } => out.delete_cf(self.family(family)?, key),
                Op::DeleteRange { family, from, to } => {
                    out.delete_range_cf(self.family(family)?, from, to);
                }
            }
        }
        let options = if sync { &self.synced } else { &self.unsynced };
        self.db.write_opt(out, options).map_err(failed)
    }
}

fn failed(error: rocksdb::Error) -> EngineError {
    EngineError(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_reopens_while_a_copy_of_the_locks_descriptor_exists() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path()).unwrap();
        let _inherited = engine._lock.0.try_clone().unwrap();
        assert!(matches!(RocksEngine::open(dir.path()), Err(OpenError::Locked(_))));
        drop(engine);
        RocksEngine::open(dir.path()).unwrap();
    }
}
