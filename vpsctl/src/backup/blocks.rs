//! The block store of a backup directory: one compressed file per block, named by the SHA-256 of
//! its uncompressed content.

use std::{
    collections::HashSet,
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use drover_atomic_file::AtomicFile;

use super::{BLOCK_BYTES, Digest, failed, sync_folder};
use crate::error::Error;

/// zstd's default level, a good trade-off between speed and size.
const LEVEL: i32 = 3;
/// A block that does not compress grows a little; a larger file is damaged.
const FILE_BYTES_MAX: u64 = 2 * BLOCK_BYTES as u64;

/// A handle to the `blocks` directory.
#[derive(Clone, Debug)]
pub(crate) struct Blocks {
    root: PathBuf,
    /// Numbers temporary files, because two threads may write the same block at once.
    temporaries: Arc<AtomicU64>,
}

/// The reason a block cannot be read.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum BlockError {
    /// There is no such file.
    #[error("is missing")]
    Missing,
    /// The content does not match the digest in the file name.
    #[error("is damaged: {0}")]
    Damaged(String),
    /// The file could not be read.
    #[error("cannot be read: {0}")]
    Unreadable(String),
}

impl Blocks {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root, temporaries: Arc::default() }
    }

    /// The path of a block's file.
    pub(crate) fn path(&self, digest: &Digest) -> PathBuf {
        let name = digest.to_string();
        self.root.join(&name[..2]).join(name)
    }

    /// Whether the block's file exists.
    pub(crate) fn has(&self, digest: &Digest) -> bool {
        self.path(digest).is_file()
    }

    /// Writes a block of this digest durably, unless it exists; returns whether it was written.
    pub(crate) fn put(&self, digest: &Digest, data: &[u8]) -> Result<bool, Error> {
        assert_eq!(data.len(), BLOCK_BYTES, "a block is whole");
        let path = self.path(digest);
        if path.is_file() {
            return Ok(false);
        }
        let folder = self.root.join(&digest.to_string()[..2]);
        let number = self.temporaries.fetch_add(1, Ordering::Relaxed);
        let temporary = folder.join(format!(".{digest}.{number}.tmp"));
        let write = || {
            // Like manifests, blocks are readable for a group that the operator has let in.
            let group = fs::metadata(&self.root)?.permissions().mode() & 0o050;
            match fs::DirBuilder::new().mode(0o700 | group).create(&folder) {
                Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
                _ => {}
            }
            let packed = zstd::bulk::compress(data, LEVEL)?;
            // `sync` syncs each directory once.
            AtomicFile::new(&path)
                .via(temporary)
                .mode(0o600 | (group & 0o040))
                .volatile()
                .write_with(|file| {
                    io::Write::write_all(file, &packed)?;
                    file.sync_all()
                })
        };
        write().map_err(|e| failed(&path, &e))?;
        Ok(true)
    }

    /// Makes the directory entries of all blocks durable.
    pub(super) fn sync(&self) -> Result<(), Error> {
        for folder in self.folders()? {
            sync_folder(Some(&folder))?;
        }
        sync_folder(Some(&self.root))
    }

    /// Reads a block and verifies its digest.
    pub(crate) fn get(&self, digest: &Digest) -> Result<Vec<u8>, BlockError> {
        let unreadable = |e: io::Error| match e.kind() {
            io::ErrorKind::NotFound => BlockError::Missing,
            _ => BlockError::Unreadable(e.to_string()),
        };
        let mut bytes = Vec::new();
        File::open(self.path(digest))
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
            .map_err(unreadable)?;
        let data = zstd::bulk::decompress(&bytes, BLOCK_BYTES)
            .map_err(|e| BlockError::Damaged(format!("cannot decompress it to 1 MiB ({e})")))?;
        if data.len() != BLOCK_BYTES || Digest::of(&data) != *digest {
            return Err(BlockError::Damaged("checksum mismatch".to_owned()));
        }
        Ok(data)
    }

    /// Deletes a damaged block.
    pub(crate) fn remove(&self, digest: &Digest) -> Result<(), Error> {
        let path = self.path(digest);
        fs::remove_file(&path).map_err(|e| failed(&path, &e))
    }

    /// Deletes temporary files and all blocks not in `named`, and returns the bytes freed. Other
    /// files are kept.
    pub(super) fn keep_only(&self, named: &HashSet<Digest>) -> Result<u64, Error> {
        let mut freed = 0;
        for folder in self.folders()? {
            for entry in fs::read_dir(&folder).map_err(|e| failed(&folder, &e))? {
                let entry = entry.map_err(|e| failed(&folder, &e))?;
                let (name, path) = (entry.file_name(), entry.path());
                let name = name.to_string_lossy();
                let half = name.starts_with('.') && name.ends_with(".tmp");
                let unnamed = Digest::parse(&name).is_some_and(|digest| !named.contains(&digest));
                if half || unnamed {
                    freed += entry.metadata().map_or(0, |metadata| metadata.len());
                    fs::remove_file(&path).map_err(|e| failed(&path, &e))?;
                }
            }
        }
        Ok(freed)
    }

    /// The existing subdirectories, `00` to `ff`.
    fn folders(&self) -> Result<Vec<PathBuf>, Error> {
        let mut folders = Vec::new();
        let entries = match fs::read_dir(&self.root) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(folders),
            entries => entries.map_err(|e| failed(&self.root, &e))?,
        };
        for entry in entries {
            let entry = entry.map_err(|e| failed(&self.root, &e))?;
            if entry.file_name().len() == 2 && entry.path().is_dir() {
                folders.push(entry.path());
            }
        }
        Ok(folders)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks() -> (tempfile::TempDir, Blocks) {
        let folder = tempfile::tempdir().unwrap();
        let blocks = Blocks::new(folder.path().to_owned());
        (folder, blocks)
    }

    /// Blocks are deduplicated and read back unchanged, including incompressible ones.
    #[test]
    fn blocks_round_trip() {
        let (_folder, blocks) = blocks();
        let mut state = 1_u64;
        let noise = std::iter::repeat_with(|| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        });
        for data in [vec![7; BLOCK_BYTES], noise.take(BLOCK_BYTES).collect()] {
            let digest = Digest::of(&data);
            assert_eq!(blocks.get(&digest), Err(BlockError::Missing));
            assert!(blocks.put(&digest, &data).unwrap());
            assert!(!blocks.put(&digest, &data).unwrap());
            assert!(blocks.get(&digest).unwrap() == data);
        }
    }

    /// A corrupt file is never returned as a valid block.
    #[test]
    fn a_corrupt_block_is_rejected() {
        let (_folder, blocks) = blocks();
        let data: Vec<u8> = (0..BLOCK_BYTES).map(|n| (n % 251) as u8).collect();
        let digest = Digest::of(&data);
        blocks.put(&digest, &data).unwrap();
        let path = blocks.path(&digest);
        let packed = fs::read(&path).unwrap();
        let other = zstd::bulk::compress(&vec![1; BLOCK_BYTES], LEVEL).unwrap();
        let short = zstd::bulk::compress(&data[..100], LEVEL).unwrap();
        let bomb = zstd::bulk::compress(&vec![0; 64 << 20], LEVEL).unwrap();
        let cut = packed[..packed.len() - 1].to_vec();
        let mut flipped = packed;
        let middle = flipped.len() / 2;
        flipped[middle] ^= 1;
        for bad in [vec![], cut, flipped, other, short, bomb] {
            fs::write(&path, bad).unwrap();
            let error = blocks.get(&digest).unwrap_err();
            assert!(matches!(error, BlockError::Damaged(_)), "{error}");
        }
    }
}
