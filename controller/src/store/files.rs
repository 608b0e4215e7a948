//! Examines the files of a database before RocksDB opens it. RocksDB takes a missing file for an
//! empty one, and deletes the files that its manifest does not name.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The unit in which a disk loses unsynced data.
const SECTOR_BYTES: u64 = 512;

/// The files in a database's directory.
#[derive(Debug, Default)]
pub(super) struct DatabaseFiles {
    pub(super) has_tables: bool,
    pub(super) has_log: bool,
    /// The newest write-ahead log that is not empty, and its size.
    newest_log: Option<(PathBuf, u64)>,
    pub(super) newest_manifest: Option<String>,
    /// `CURRENT` names a manifest that exists.
    pub(super) has_current: bool,
    /// RocksDB writes its options last, when it has opened the database with all column families.
    has_options: bool,
}

impl DatabaseFiles {
    /// A missing directory has no files.
    pub(super) fn list(path: &Path) -> io::Result<Self> {
        let mut entries: Vec<_> = match fs::read_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            entries => entries?.collect::<io::Result<_>>()?,
        };
        // The numbers in the names have six digits or more.
        entries.sort_by_key(|entry| (entry.file_name().len(), entry.file_name()));
        let current = match fs::read(path.join("CURRENT")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        let mut files = Self::default();
        for entry in entries {
            let name = entry.file_name().to_string_lossy().into_owned();
            match name.rsplit_once('.').map(|(_, extension)| extension) {
                Some("sst") => files.has_tables = true,
                Some("log") => {
                    let log = (entry.path(), entry.metadata()?.len());
                    files.newest_log = Some(log).filter(|log| log.1 > 0).or(files.newest_log);
                    files.has_log = true;
                }
                None if name.starts_with("MANIFEST-") => {
                    files.has_current |= current == format!("{name}\n").as_bytes();
                    files.newest_manifest = Some(name);
                }
                None if name.starts_with("OPTIONS-") => files.has_options = true,
                _ => {}
            }
        }
        Ok(files)
    }

    /// Whether nothing was ever written, as after a crash during the first start.
    pub(super) fn are_blank(&self) -> bool {
        !self.has_tables && self.newest_log.is_none() && (self.has_log || !self.has_options)
    }

    /// Whether the newest log ends with zeros from a sector's boundary on. A power failure leaves
    /// that when a file's size has reached the disk before its data.
    pub(super) fn has_torn_log(&self) -> io::Result<bool> {
        let Some((path, bytes)) = &self.newest_log else { return Ok(false) };
        let start = (bytes - 1) / SECTOR_BYTES * SECTOR_BYTES;
        let mut tail = vec![0; (bytes - start) as usize];
        File::open(path)?.read_exact_at(&mut tail, start)?;
        Ok(tail.iter().all(|byte| *byte == 0))
    }
}

/// A file beside the database with the sequence number of a synced write, and its complement.
///
/// The file is never synced, so it may name an earlier write. A database that ends before that write
/// has lost acknowledged data, which RocksDB cannot tell from a shorter history.
pub(super) struct SyncMark(File);

impl SyncMark {
    const NAME: &str = "synced";

    /// The recorded number; 0 if the file is missing or damaged.
    pub(super) fn read(data_dir: &Path) -> u64 {
        let bytes = fs::read(data_dir.join(Self::NAME)).unwrap_or_default();
        let sequence = bytes.first_chunk().map_or(0, |first| u64::from_le_bytes(*first));
        if bytes == Self::encode(sequence) { sequence } else { 0 }
    }

    pub(super) fn open(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(Self::NAME);
        drover_atomic_file::private::options().open(path).map(Self)
    }

    pub(super) fn set(&self, sequence: u64) {
        // After a failure, the file names an earlier write or none.
        let _ = self.0.write_all_at(&Self::encode(sequence), 0);
    }

    fn encode(sequence: u64) -> Vec<u8> {
        [sequence, !sequence].map(u64::to_le_bytes).concat()
    }
}
