//! The RocksDB storage engine: one database, with a column family per [`Family`].
//!
//! An existing database is first opened read-only and checked, so that a damaged one keeps all its
//! files.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBRecoveryMode, Direction,
    IteratorMode, Options, WriteBatch, WriteOptions,
};

use super::engine::{Batch, Engine, EngineError, Family, KeyValue, Op, REPLACE_MEMBER, remedy};
use super::files::{DatabaseFiles, SyncMark};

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
/// Tolerates only a shortened last record. The default mode silently stops replay at the first
/// corrupt record, which would lose acknowledged Raft entries.
const STRICT: DBRecoveryMode = DBRecoveryMode::TolerateCorruptedTailRecords;

/// The RocksDB database in a data directory, locked by this process.
pub struct RocksEngine {
    db: DB,
    /// `None` if the database is read-only.
    mark: Option<SyncMark>,
    /// The sequence number of the last synced write. It is marked with the next one, and at the end.
    synced: AtomicU64,
    /// Held for as long as the database is open.
    _lock: Arc<DirectoryLock>,
}

impl Drop for RocksEngine {
    fn drop(&mut self) {
        self.mark_synced();
    }
}

/// A locked file. Closing it does not release the lock while a child process, which another thread
/// is just starting, has a copy of the descriptor.
struct DirectoryLock(File);

impl DirectoryLock {
    fn acquire(data_dir: &Path) -> Result<Arc<Self>, OpenError> {
        let path = data_dir.join("lock");
        // A read-only filesystem must allow a backup.
        let file = File::open(&path)
            .or_else(|_| drover_atomic_file::private::options().open(&path))
            .map_err(io(&path))?;
        file.try_lock().map_err(|e| match e {
            TryLockError::WouldBlock => OpenError::Locked(data_dir.to_owned()),
            TryLockError::Error(source) => OpenError::Io { path, source },
        })?;
        Ok(Arc::new(Self(file)))
    }
}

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
    /// The file that names the manifest is lost.
    #[error(
        "--data-dir: {0}/CURRENT is missing or damaged. No data is lost: run `echo {manifest} > \
         {0}/CURRENT`, and try again",
        path.display()
    )]
    Current {
        /// The database's directory.
        path: PathBuf,
        /// The name of the newest manifest.
        manifest: String,
    },
    /// A file is missing, shortened or outdated.
    #[error(
        "--data-dir {}: the database has lost acknowledged writes, because one of its files is \
         missing, shortened or outdated. {REPLACE_MEMBER}",
        .0.display()
    )]
    LostWrites(PathBuf),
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

fn io(path: &Path) -> impl FnOnce(std::io::Error) -> OpenError + use<> {
    let path = path.to_owned();
    move |source| OpenError::Io { path, source }
}

impl RocksEngine {
    /// Opens the database in `data_dir`, creating both if necessary.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(data_dir: &Path) -> Result<Self, OpenError> {
        Self::open_checked(data_dir, |_| Ok(())).map(|(engine, _)| engine)
    }

    /// Like [`open`](Self::open), but changes no file unless `check` accepts the existing content.
    /// Also returns the result of `check`, which is not called for a new database.
    pub(crate) fn open_checked<T, E: From<OpenError>>(
        data_dir: &Path,
        check: impl FnOnce(&dyn Engine) -> Result<T, E>,
    ) -> Result<(Self, Option<T>), E> {
        drover_atomic_file::private::create_dir(data_dir).map_err(io(data_dir))?;
        let (lock, path) = (DirectoryLock::acquire(data_dir)?, data_dir.join("db"));
        let files = DatabaseFiles::list(&path).map_err(io(&path))?;
        let (mut checked, mut mode) = (None, STRICT);
        if !files.are_blank() || SyncMark::read(data_dir) > 0 {
            let existing;
            (existing, mode) = Self::inspect(data_dir, &files, lock.clone())?;
            if existing.db.latest_sequence_number() > 0 {
                checked = Some(check(&existing)?);
            }
        }
        drover_atomic_file::private::claim_dir(&path).map_err(io(&path))?;
        let db = DB::open_cf_descriptors(&database_options(mode), &path, families())
            .map_err(|source| OpenError::Database { path, source })?;
        // Opening has flushed the log.
        let synced = db.latest_sequence_number().into();
        let mark = Some(SyncMark::open(data_dir).map_err(io(data_dir))?);
        Ok((Self { db, mark, synced, _lock: lock }, checked))
    }

    /// Opens the database of a stopped controller without changing its files. With `allows_loss`, it
    /// ends before the first damage in its log.
    pub(crate) fn open_read_only(data_dir: &Path, allows_loss: bool) -> Result<Self, OpenError> {
        let path = data_dir.join("db");
        std::fs::metadata(&path).map_err(io(&path))?;
        let lock = DirectoryLock::acquire(data_dir)?;
        let files = DatabaseFiles::list(&path).map_err(io(&path))?;
        match Self::inspect(data_dir, &files, lock.clone()) {
            Err(OpenError::LostWrites(_) | OpenError::Database { .. }) if allows_loss => {
                Self::read_only(&path, DBRecoveryMode::PointInTime, lock)
            }
            opened => Ok(opened?.0),
        }
    }

    /// Opens a complete database read-only. Also returns the mode that recovers its log.
    fn inspect(
        data_dir: &Path,
        files: &DatabaseFiles,
        lock: Arc<DirectoryLock>,
    ) -> Result<(Self, DBRecoveryMode), OpenError> {
        let (path, lost) = (data_dir.join("db"), || OpenError::LostWrites(data_dir.to_owned()));
        let manifest = files.newest_manifest.clone().ok_or_else(lost)?;
        if !files.has_current {
            return Err(OpenError::Current { path, manifest });
        }
        let (engine, mode) = match Self::read_only(&path, STRICT, lock.clone()) {
            Err(_) if files.has_torn_log().map_err(io(&path))? => {
                let mode = DBRecoveryMode::PointInTime;
                (Self::read_only(&path, mode, lock)?, mode)
            }
            opened => (opened?, STRICT),
        };
        let least = SyncMark::read(data_dir).max(files.has_tables.into());
        match files.has_log && engine.db.latest_sequence_number() >= least {
            true => Ok((engine, mode)),
            false => Err(lost()),
        }
    }

    fn read_only(
        path: &Path,
        mode: DBRecoveryMode,
        lock: Arc<DirectoryLock>,
    ) -> Result<Self, OpenError> {
        let db =
            DB::open_cf_descriptors_read_only(&database_options(mode), path, families(), false)
                .map_err(|source| OpenError::Database { path: path.to_owned(), source })?;
        Ok(Self { db, mark: None, synced: 0.into(), _lock: lock })
    }

    fn mark_synced(&self) {
        self.mark.iter().for_each(|mark| mark.set(self.synced.load(Ordering::Relaxed)));
    }

    fn family(&self, family: Family) -> Result<&ColumnFamily, EngineError> {
        self.db
            .cf_handle(family.name())
            .ok_or_else(|| EngineError(format!("no column family {}", family.name())))
    }
}

fn families() -> [ColumnFamilyDescriptor; 4] {
    Family::ALL.map(|family| ColumnFamilyDescriptor::new(family.name(), family_options(family)))
}

fn database_options(recovery: DBRecoveryMode) -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_wal_recovery_mode(recovery);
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
        let mut options = WriteOptions::default();
        options.set_sync(sync);
        self.db.write_opt(out, &options).map_err(failed)?;
        if sync {
            self.mark_synced();
            self.synced.store(self.db.latest_sequence_number(), Ordering::Relaxed);
        }
        Ok(())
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
