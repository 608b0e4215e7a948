//! A directory pool that several nodes mount (NFS 4 or a cluster filesystem). In addition to the
//! files of a local pool it contains:
//!
//! ```text
//! drover-pool         the pool's identity, a UUID, which is the same on each node
//! new/<node>/<random> that node's drafts, which only its own clean_up removes
//! new/<image>         locked by the node that brings the image into the pool
//! ```
//!
//! The operator creates the identity file; an agent never does. An empty directory may be an unused
//! mount point, and an agent that treated it as a new pool would report all volumes as lost. For
//! the same reason the identity is read again before any object is reported missing.
//!
//! `flock` works across nodes. Network filesystem clients cache names and attributes, so every
//! lookup revalidates with the server first ([`stat`]).

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FlockOperation, Statx, StatxFlags};
use rustix::io::Errno;
use uuid::Uuid;

use crate::pool::{ImageClaim, ImageId};
use crate::{PoolError, Result};

/// The file with the identity.
const FILE: &str = "drover-pool";
/// Read limit, enough for a UUID and a line ending.
const FILE_BYTES_MAX: u64 = 64;
/// The prefix that NFS clients give to files unlinked while open (silly rename).
const NFS_RENAMED: &str = ".nfs";

/// A shared pool's identity and the local node's name.
#[derive(Debug)]
pub(super) struct SharedPool {
    pub(super) uid: String,
    /// This node's name, also used for its drafts directory.
    pub(super) node: String,
}

impl SharedPool {
    /// Reads the identity of the pool in `root`.
    pub(super) fn read(root: &Path, node: &str) -> std::result::Result<Self, String> {
        let path = root.join(FILE);
        let file = File::open(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => format!(
                "{} does not exist: mount the filesystem, or create a new pool with: cp \
                 /proc/sys/kernel/random/uuid {}",
                path.display(),
                path.display()
            ),
            _ => format!("{}: {error}", path.display()),
        })?;
        let mut text = String::new();
        let read = file.take(FILE_BYTES_MAX).read_to_string(&mut text);
        read.map_err(|error| format!("{}: {error}", path.display()))?;
        match Uuid::try_parse(text.trim()) {
            Ok(uuid) if !uuid.is_nil() => {
                Ok(Self { uid: uuid.as_hyphenated().to_string(), node: node.to_owned() })
            }
            _ => Err(format!("{}: {:?} is not a UUID", path.display(), text.trim())),
        }
    }

    /// Checks that the directory still holds this pool.
    pub(super) fn check(&self, root: &Path) -> std::result::Result<(), String> {
        let found = Self::read(root, &self.node)?;
        if found.uid == self.uid {
            return Ok(());
        }
        Err(format!(
            "the directory now contains pool {} instead of {}: mount the correct filesystem",
            found.uid, self.uid
        ))
    }

    /// The directory of this node's drafts.
    pub(super) fn drafts(&self, root: &Path) -> PathBuf {
        root.join("new").join(&self.node)
    }

    /// See [`crate::pool::Pool::claim_image`].
    pub(super) fn claim(&self, root: &Path, image: ImageId) -> Result<ImageClaim> {
        let path = root.join("new").join(image.to_string());
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(&path).map_err(PoolError::io("create", &path))?;
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(ImageClaim::new(LockFile { _file: file, path })),
            Err(Errno::WOULDBLOCK) => Err(PoolError::Claimed { image: image.to_string() }),
            Err(error) => Err(PoolError::io("lock", &path)(error.into())),
        }
    }
}

/// A locked file, which is removed on drop.
#[derive(Debug)]
struct LockFile {
    _file: File,
    path: PathBuf,
}

impl Drop for LockFile {
    fn drop(&mut self) {
        // A leftover lock file is harmless: it is empty, and the next claim reuses it.
        let _ = fs::remove_file(&self.path);
    }
}

/// Whether an NFS client has given this name to a file that was removed while it was open.
pub(super) fn is_nfs_renamed(name: &str) -> bool {
    name.starts_with(NFS_RENAMED)
}

/// Reads a file's attributes from the server, bypassing the client's cache. The parent directory is
/// revalidated first, so that the client notices added and removed entries. On a local filesystem
/// this is a plain `stat`.
pub(super) fn stat(path: &Path) -> io::Result<Statx> {
    if let Some(parent) = path.parent() {
        revalidate(parent)?;
    }
    Ok(rustix::fs::statx(
        CWD,
        path,
        AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_FORCE_SYNC,
        StatxFlags::BASIC_STATS,
    )?)
}

/// Reads a directory's attributes from the server; see [`stat`].
pub(super) fn revalidate(dir: &Path) -> io::Result<()> {
    rustix::fs::statx(CWD, dir, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS)?;
    Ok(())
}

/// Creates the directory of this node's drafts.
pub(super) fn create_drafts_dir(path: &Path) -> Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other.map_err(PoolError::io("create directory", path)),
    }
}
