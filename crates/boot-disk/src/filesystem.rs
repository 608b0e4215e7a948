//! A common interface to the supported boot filesystems, which are detected by magic number.

use std::io;

use super::ext4::{self, Ext4};
use super::fat::Fat;
use super::read::Window;
use super::unix::UnixFilesystem;
use super::xfs::{self, Log, Xfs};

/// Maximum number of names in a directory that is listed or searched.
pub(crate) const NAMES_MAX: usize = 4096;
/// Maximum number of components of a path, including those of the symbolic links in it.
pub(crate) const PATH_STEPS_MAX: usize = 64;
/// Longest path or symbolic link, bytes.
pub(crate) const PATH_BYTES_MAX: usize = 4096;
/// Maximum number of symbolic links that one path may lead through.
pub(crate) const LINKS_MAX: usize = 16;

/// Filesystems and other formats that Drover names in messages but cannot read: offset of the
/// magic number, magic number, name.
const UNREADABLE: &[(u64, &[u8], &str)] = &[
    (0x1_0040, b"_BHRfS_M", "Btrfs"),
    (0, b"LUKS\xba\xbe", "LUKS (encrypted)"),
    (3, b"NTFS    ", "NTFS"),
    (0, b"hsqs", "SquashFS"),
    (4086, b"SWAPSPACE2", "swap"),
];

/// Why a file was not read.
#[derive(Debug, thiserror::Error)]
pub enum FsError {
    /// The path leads nowhere.
    #[error("does not exist")]
    NotFound,
    /// The path leads to a directory or a device.
    #[error("is not a regular file")]
    NoFile,
    /// The file exceeds the caller's limit.
    #[error("has {bytes} bytes, more than {bytes_max}")]
    TooLarge {
        /// The file's size.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// The path exceeds a limit.
    #[error("has too many directories or symbolic links in its path")]
    TooDeep,
    /// A directory exceeds the limit.
    #[error("is in a directory with more than {NAMES_MAX} entries")]
    TooMany,
    /// A structure is invalid, or cannot be read.
    #[error("the filesystem is damaged: {0}")]
    Damaged(String),
    /// The filesystem has these unknown features.
    #[error("the filesystem has features that Drover cannot read: {0}")]
    Unsupported(String),
}

impl From<io::Error> for FsError {
    fn from(error: io::Error) -> Self {
        Self::Damaged(error.to_string())
    }
}

/// A mounted filesystem, read-only.
pub struct Filesystem(Reader);

enum Reader {
    Unix(Box<dyn UnixFilesystem>),
    Fat(Fat),
}

/// The detected content of a partition.
pub(crate) enum Content {
    Readable(Filesystem),
    /// A physical volume of LVM.
    Lvm,
    /// A recognized but unsupported format.
    Unreadable(&'static str),
    Unknown,
}

impl Filesystem {
    /// Mounts the volume's filesystem. XFS is only read if `xfs_log` is given.
    ///
    /// # Errors
    /// When the magic number is that of a supported filesystem, and the rest is damaged.
    pub(crate) fn open(volume: &Window, xfs_log: Option<Log>) -> Result<Content, FsError> {
        if ext4::is_ext4(volume) {
            return Ok(Content::Readable(Self(Reader::Unix(Box::new(Ext4::open(volume)?)))));
        }
        if xfs::is_xfs(volume) {
            let Some(log) = xfs_log else { return Ok(Content::Unreadable("XFS")) };
            return Ok(Content::Readable(Self(Reader::Unix(Box::new(Xfs::open(volume, log)?)))));
        }
        if volume.array(512).is_ok_and(|magic| magic == *b"LABELONE") {
            return Ok(Content::Lvm);
        }
        for (offset, magic, name) in UNREADABLE {
            let mut bytes = vec![0; magic.len()];
            if volume.read(*offset, &mut bytes).is_ok() && bytes == *magic {
                return Ok(Content::Unreadable(name));
            }
        }
        match Fat::open(volume)? {
            Some(fat) => Ok(Content::Readable(Self(Reader::Fat(fat)))),
            None => Ok(Content::Unknown),
        }
    }

    /// `ext4`, `XFS` or `vfat`.
    pub fn kind(&self) -> &'static str {
        match &self.0 {
            Reader::Unix(unix) => unix.kind(),
            Reader::Fat(_) => "vfat",
        }
    }

    /// The filesystem's UUID, formatted like `blkid`.
    pub(crate) fn uuid(&self) -> String {
        match &self.0 {
            Reader::Unix(unix) => unix.uuid(),
            Reader::Fat(fat) => fat.uuid(),
        }
    }

    pub(crate) fn label(&self) -> &str {
        match &self.0 {
            Reader::Unix(unix) => unix.label(),
            Reader::Fat(fat) => fat.label(),
        }
    }

    /// The names in a directory; empty when the directory does not exist.
    pub fn list(&self, path: &str) -> Result<Vec<String>, FsError> {
        let components = components(path)?;
        let names = match &self.0 {
            Reader::Unix(unix) => unix.list(&components),
            Reader::Fat(fat) => {
                fat.list(&components).map(|e| e.into_iter().map(|e| e.name).collect())
            }
        };
        match names {
            Err(FsError::NotFound) => Ok(Vec::new()),
            names => names,
        }
    }

    /// A file's bytes.
    pub fn read(&self, path: &str, bytes_max: u64) -> Result<Vec<u8>, FsError> {
        let components = components(path)?;
        match &self.0 {
            Reader::Unix(unix) => unix.read(&components, bytes_max),
            Reader::Fat(fat) => fat.read(&components, bytes_max),
        }
    }

    /// A file's bytes; `None` when it does not exist or is not a regular file.
    pub(crate) fn read_if_exists(
        &self,
        path: &str,
        bytes_max: u64,
    ) -> Result<Option<Vec<u8>>, FsError> {
        match self.read(path, bytes_max) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(FsError::NotFound | FsError::NoFile) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether the path leads to a file or directory.
    pub fn exists(&self, path: &str) -> Result<bool, FsError> {
        let components = components(path)?;
        match &self.0 {
            Reader::Unix(unix) => unix.exists(&components),
            Reader::Fat(fat) => fat.exists(&components),
        }
    }
}

/// Splits an absolute path into components, resolving `..` lexically.
fn components(path: &str) -> Result<Vec<&str>, FsError> {
    if path.len() > PATH_BYTES_MAX || path.contains('\0') {
        return Err(FsError::TooDeep);
    }
    let mut components = Vec::new();
    for name in path.split('/').filter(|name| !name.is_empty() && *name != ".") {
        if name == ".." {
            components.pop();
        } else if components.len() == PATH_STEPS_MAX || name.len() > 255 {
            return Err(FsError::TooDeep);
        } else {
            components.push(name);
        }
    }
    Ok(components)
}
