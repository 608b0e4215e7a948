//! Reads XFS, versions 4 and 5, through the crate `lamxfs`.
//!
//! A guest that was switched off leaves metadata changes in the log. The crate replays the log of
//! version 5 in memory. Any log that it cannot replay is ignored, as GRUB and pygrub always do.
//!
//! The crate's own limits on directories and extent trees allow gigabytes of memory. What it
//! allocates is proportional to what it reads, so each call gets a read budget.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;

use lamxfs::{BlockRead, Error, Path, SuperblockReason};

use super::filesystem::{FsError, NAMES_MAX};
use super::read::Window;
use super::unix::{FileType, Inode, UnixFilesystem};

/// Maximum number of bytes that are read to replay a log. A larger log is ignored.
const LOG_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of bytes of inodes, directories and extent trees that are read for one path.
const METADATA_BYTES_MAX: u64 = 8 << 20;

/// How the log of a filesystem is treated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Log {
    Replay,
    Ignore,
}

/// A mounted filesystem.
pub(crate) struct Xfs {
    view: RefCell<View>,
    reader: Rc<VolumeReader>,
    label: String,
}

type View = lamxfs::Xfs<SharedReader>;

struct VolumeReader {
    volume: Window,
    bytes_left: Cell<u64>,
    /// Everything but the superblock reads as zeros. While mounting, that is an empty log.
    hides_log: Cell<bool>,
}

/// Adapts a volume for `lamxfs`, which takes ownership of its reader.
struct SharedReader(Rc<VolumeReader>);

impl BlockRead for SharedReader {
    type Error = io::Error;

    fn read_at(&mut self, offset: u64, target: &mut [u8]) -> io::Result<()> {
        let reader = &self.0;
        let left = reader.bytes_left.get().checked_sub(target.len() as u64);
        reader.bytes_left.set(left.ok_or(io::ErrorKind::QuotaExceeded)?);
        if reader.hides_log.get() && offset != 0 {
            target.fill(0);
            return Ok(());
        }
        reader.volume.read(offset, target)
    }
}

/// Whether the volume has the magic number of an XFS superblock.
pub(crate) fn is_xfs(volume: &Window) -> bool {
    volume.array(0).is_ok_and(|magic| magic == *b"XFSB")
}

impl Xfs {
    pub(crate) fn open(volume: &Window, log: Log) -> Result<Self, FsError> {
        let reader = Rc::new(VolumeReader {
            volume: volume.clone(),
            bytes_left: Cell::new(LOG_BYTES_MAX),
            hides_log: Cell::new(log == Log::Ignore),
        });
        let view = match View::open(SharedReader(Rc::clone(&reader)), volume.size()) {
            Err(error) if log == Log::Replay => {
                let xfs = Self::open(volume, Log::Ignore)?;
                tracing::info!(reason = error.token(), "reading XFS without replaying its log");
                return Ok(xfs);
            }
            opened => opened?,
        };
        reader.hides_log.set(false);
        let label = view.label().unwrap_or_default().to_owned();
        Ok(Self { view: RefCell::new(view), reader, label })
    }

    /// Calls the crate, which may read metadata and this many bytes of a file.
    fn with_budget<T>(
        &self,
        data_bytes: u64,
        call: impl FnOnce(&mut View) -> Result<T, Error>,
    ) -> Result<T, FsError> {
        self.reader.bytes_left.set(METADATA_BYTES_MAX + data_bytes);
        Ok(call(&mut self.view.borrow_mut())?)
    }
}

impl UnixFilesystem for Xfs {
    fn kind(&self) -> &'static str {
        "XFS"
    }

    fn uuid(&self) -> String {
        uuid::Uuid::from_bytes(self.view.borrow().uuid()).to_string()
    }

    fn label(&self) -> &str {
        &self.label
    }

    fn size(&self) -> u64 {
        self.reader.volume.size()
    }

    fn inode(&self, path: &str) -> Result<Inode, FsError> {
        let metadata = self.with_budget(0, |view| {
            let inode = view.resolve(Path::new(path.as_bytes()))?;
            view.metadata(&inode)
        })?;
        let file_type = match metadata {
            found if found.is_file() => FileType::Regular,
            found if found.is_dir() => FileType::Directory,
            found if found.is_symlink() => FileType::Link,
            _ => FileType::Other,
        };
        Ok(Inode { file_type, bytes: metadata.size() })
    }

    fn link_target(&self, path: &str) -> Result<Vec<u8>, FsError> {
        self.with_budget(0, |view| view.read_link(Path::new(path.as_bytes())))
    }

    fn names(&self, path: &str) -> Result<Vec<String>, FsError> {
        let entries = self.with_budget(0, |view| view.read_dir(Path::new(path.as_bytes())))?;
        if entries.len() > NAMES_MAX {
            return Err(FsError::TooMany);
        }
        Ok(entries.into_iter().filter_map(|entry| String::from_utf8(entry.name).ok()).collect())
    }

    fn read_exact(&self, path: &str, content: &mut [u8]) -> Result<(), FsError> {
        let read = self.with_budget(content.len() as u64, |view| {
            let inode = view.resolve(Path::new(path.as_bytes()))?;
            view.read_file_at(&inode, 0, content)
        })?;
        if read < content.len() {
            return Err(FsError::Damaged("a file is truncated".into()));
        }
        Ok(())
    }
}

impl From<Error> for FsError {
    fn from(error: Error) -> Self {
        match error {
            Error::NotFound { .. } => Self::NotFound,
            Error::NotARegularFile => Self::NoFile,
            Error::UnsupportedFeature(_)
            | Error::BadSuperblock(
                SuperblockReason::UnsupportedVersion
                | SuperblockReason::ExternalLog
                | SuperblockReason::RealtimeDevice,
            ) => Self::Unsupported(format!("XFS: {}", error.token())),
            Error::Io { offset, .. } => Self::Damaged(format!(
                "XFS: byte {offset} is unreadable, on another disk, or beyond the read limit"
            )),
            other => Self::Damaged(format!("XFS: {}", other.token())),
        }
    }
}
