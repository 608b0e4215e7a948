//! Reads ext2, ext3 and ext4 through the crate `ext4-view`, which also applies the journal that a
//! guest leaves when it is switched off.
//!
//! The crate trusts a few fields of the superblock and the length of symbolic links, which a guest
//! can choose so that it panics or allocates gigabytes. Therefore [`check_superblock`] checks
//! these fields first, and [`unix`](super::unix) follows symbolic links.

use ext4_view::{Ext4 as View, Ext4Error, Ext4Read};

use super::filesystem::{FsError, NAMES_MAX};
use super::read::{Fields, Window};
use super::unix::{FileType, Inode, UnixFilesystem};

const SUPERBLOCK_START: u64 = 1024;
const MAGIC_OFFSET: usize = 0x38;
const MAGIC: u16 = 0xef53;
/// Blocks are at most 64 KiB (2^(10+6)).
const LOG_BLOCK_BYTES_MAX: u32 = 6;
/// Maximum number of block groups: 64 TiB in groups of 128 MiB.
const GROUPS_MAX: u64 = 1 << 19;
const INODE_BYTES_MIN: u16 = 128;
const FEATURES_INCOMPATIBLE: usize = 0x60;
const FEATURE_64_BIT: u32 = 0x80;
/// The journal has writes that are not yet in the filesystem.
const FEATURE_RECOVER: u8 = 4;
const FEATURES_READ_ONLY: usize = 0x64;
const FEATURE_CHECKSUMS: u32 = 0x400;
const DESCRIPTOR_BYTES_64_BIT_MIN: u16 = 64;

/// A mounted filesystem.
pub(crate) struct Ext4 {
    view: View,
    bytes: u64,
}

/// Adapts a volume for `ext4-view`.
struct VolumeReader {
    volume: Window,
    /// Hides the needs-recovery flag, so that the journal is not replayed.
    ignore_journal: bool,
}

impl Ext4Read for VolumeReader {
    fn read(
        &mut self,
        start_byte: u64,
        target: &mut [u8],
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync + 'static>> {
        self.volume.read(start_byte, target)?;
        let flags = SUPERBLOCK_START + FEATURES_INCOMPATIBLE as u64;
        let flags = flags.checked_sub(start_byte).and_then(|at| target.get_mut(at as usize));
        if let Some(flags) = flags.filter(|_| self.ignore_journal) {
            *flags &= !FEATURE_RECOVER;
        }
        Ok(())
    }
}

/// Whether the volume has the magic number of an ext superblock.
pub(crate) fn is_ext4(volume: &Window) -> bool {
    let magic = volume.array(SUPERBLOCK_START + MAGIC_OFFSET as u64);
    magic.is_ok_and(|magic: [u8; 2]| u16::from_le_bytes(magic) == MAGIC)
}

impl Ext4 {
    pub(crate) fn open(volume: &Window) -> Result<Self, FsError> {
        let superblock = volume.array(SUPERBLOCK_START)?;
        check_superblock(&superblock)?;
        let load = |ignore_journal: bool| {
            View::load(Box::new(VolumeReader { volume: volume.clone(), ignore_journal }))
        };
        let has_checksums = Fields(&superblock).u32(FEATURES_READ_ONLY) & FEATURE_CHECKSUMS != 0;
        let view = match load(false) {
            // `ext4-view` does not support very old journal formats. Skip the journal, as boot
            // loaders always do.
            Err(Ext4Error::Incompatible(_)) if !has_checksums => load(true)?,
            loaded => loaded?,
        };
        Ok(Self { view, bytes: volume.size() })
    }
}

impl UnixFilesystem for Ext4 {
    fn kind(&self) -> &'static str {
        "ext4"
    }

    fn uuid(&self) -> String {
        self.view.uuid().to_string()
    }

    fn label(&self) -> &str {
        self.view.label().to_str().unwrap_or_default()
    }

    fn size(&self) -> u64 {
        self.bytes
    }

    fn inode(&self, path: &str) -> Result<Inode, FsError> {
        let metadata = self.view.symlink_metadata(path)?;
        let file_type = match metadata.file_type() {
            ext4_view::FileType::Regular => FileType::Regular,
            ext4_view::FileType::Directory => FileType::Directory,
            ext4_view::FileType::Symlink => FileType::Link,
            _ => FileType::Other,
        };
        Ok(Inode { file_type, bytes: metadata.len() })
    }

    fn link_target(&self, path: &str) -> Result<Vec<u8>, FsError> {
        let target = self.view.read_link(path)?;
        Ok(AsRef::<[u8]>::as_ref(&target).to_vec())
    }

    fn names(&self, path: &str) -> Result<Vec<String>, FsError> {
        let mut names = Vec::new();
        for entry in self.view.read_dir(path)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().as_str().map(str::to_owned) else { continue };
            if names.len() == NAMES_MAX {
                return Err(FsError::TooMany);
            }
            names.push(name);
        }
        Ok(names)
    }

    fn read_exact(&self, path: &str, content: &mut [u8]) -> Result<(), FsError> {
        let mut file = self.view.open(path)?;
        let mut done = 0;
        while done < content.len() {
            match file.read_bytes(&mut content[done..])? {
                0 => return Err(FsError::Damaged("a file is truncated".into())),
                read => done += read,
            }
        }
        Ok(())
    }
}

fn check_superblock(superblock: &[u8; 1024]) -> Result<(), FsError> {
    let fields = Fields(superblock);
    let check = |is_valid: bool, what: &str| match is_valid {
        true => Ok(()),
        false => Err(FsError::Damaged(format!("its superblock has an invalid {what}"))),
    };
    let log_block_bytes = fields.u32(0x18);
    check(log_block_bytes <= LOG_BLOCK_BYTES_MAX, "block size")?;
    let block_bytes = 1024u32 << log_block_bytes;
    let group_blocks = fields.u32(0x20);
    check((1..=block_bytes * 8).contains(&group_blocks), "size of block groups")?;
    let is_64_bit = fields.u32(FEATURES_INCOMPATIBLE) & FEATURE_64_BIT != 0;
    // The crate uses the upper 32 bits even when the filesystem does not have the 64-bit feature.
    let blocks = u64::from(fields.u32(0x150)) << 32 | u64::from(fields.u32(4));
    check(blocks.div_ceil(group_blocks.into()) <= GROUPS_MAX, "size")?;
    let inode_bytes = fields.u16(0x58);
    let inode_fits = inode_bytes >= INODE_BYTES_MIN && u32::from(inode_bytes) <= block_bytes;
    check(inode_fits, "size of inodes")?;
    let descriptor_bytes = fields.u16(0xfe);
    let descriptor_fits = !is_64_bit
        || (descriptor_bytes >= DESCRIPTOR_BYTES_64_BIT_MIN
            && u32::from(descriptor_bytes) <= block_bytes);
    check(descriptor_fits, "size of group descriptors")
}

impl From<Ext4Error> for FsError {
    fn from(error: Ext4Error) -> Self {
        match error {
            Ext4Error::NotFound | Ext4Error::NotADirectory => Self::NotFound,
            Ext4Error::IsADirectory | Ext4Error::IsASpecialFile => Self::NoFile,
            Ext4Error::PathTooLong | Ext4Error::TooManySymlinks => Self::TooDeep,
            Ext4Error::Incompatible(features) => Self::Unsupported(features.to_string()),
            Ext4Error::Encrypted => Self::Unsupported("an encrypted directory".into()),
            other => Self::Damaged(other.to_string()),
        }
    }
}
