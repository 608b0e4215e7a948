//! Imports a stream as an image.
//!
//! ```text
//! source ─▶ checksums ─▶ xz, gzip, zstd, bzip2 ─▶ tar, OVA ─┬─ raw, of known size ─────────▶ pool
//!                                                           └─▶ spool ─▶ raw, qcow2 ───────▶ pool
//!                                                                     └▶ qemu-nbd, sandboxed ▶ pool
//! ```
//!
//! The stream is read once, and each wrapper is detected from the first bytes of the one around it.
//! Formats that need random access are first written to a temporary file ([`spool`]). Nothing is
//! converted or published before the whole stream has been verified.
//!
//! The sender decides how long the stream takes, so receiving it must keep no other import waiting.
//! The caller's [`ImportGate`] limits the work that follows.

mod archive;
mod convert;
mod decompress;
mod source;
mod spool;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::fmt;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use drover_types::StablePhrase::DiskTooLarge;
use drover_types::{FileFormat, ImageFormat, Qcow2Header, Rejection, Sha256Sum, Sha512Sum};

use super::{ImageLimits, ImageWriter};
use crate::pool::{FillThresholds, ImageInfo, Pool, SECTOR_BYTES};
use crate::{PoolError, Result};
pub use decompress::decoder;
pub use source::ImportSource;
use source::{Input, Verified};

/// Enough for a compressed disk in a compressed OVA.
const WRAPPERS_MAX: usize = 3;
/// The allowance for the metadata of a disk file: an eighth of the disk, and this. A VHDX grows in
/// blocks of 32 MiB.
const OVERHEAD_BYTES: u64 = 64 << 20;
/// An archive may be this many times as large as the disk that is selected from it.
const ARCHIVE_DISKS_MAX: u64 = 8;

/// How the format of a file is determined.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ImportFormat {
    /// From its content.
    #[default]
    Detect,
    /// By the caller. A file that is evidently something else is refused.
    Declared(ImageFormat),
    /// It is a guest's raw disk, which may have any content.
    GuestDisk,
}

/// Options of an import.
#[derive(Debug, Clone, Default)]
pub struct ImportOptions {
    /// The file's format.
    pub format: ImportFormat,
    /// The name of the disk to import from an archive.
    pub member: Option<String>,
    /// The file's exact size, if it is known.
    pub file_bytes: Option<u64>,
    /// The file's checksums.
    pub checksums: Checksums,
    /// Size limits of the image.
    pub limits: ImageLimits,
    /// The directory for a temporary file.
    pub spool: PathBuf,
    /// Temporary files leave as much space free as they take, for other imports.
    pub shares_spool: bool,
    /// Limits what the import takes from others.
    pub gate: Option<Arc<dyn ImportGate>>,
}

/// Shares a node's memory, CPU time and pool space among its imports.
pub trait ImportGate: fmt::Debug + Send + Sync {
    /// Whether an archive or a compressed file may be unpacked now. Otherwise it is stored as it is,
    /// and unpacked after [`begin_conversion`](Self::begin_conversion).
    fn may_unpack(&self) -> bool;

    /// Waits until the received file may be converted. Returns at once when it is called again.
    ///
    /// # Errors
    /// The wait has ended, for example because `cancel` is set.
    fn begin_conversion(&self, cancel: &AtomicBool) -> Result<()>;

    /// Counts bytes that are about to be written to the pool or to its filesystem.
    ///
    /// # Errors
    /// [`PoolError::NoRoom`] if the import may not have them.
    fn take_space(&self, bytes: u64) -> Result<()>;
}

/// The published checksums of a file, as opposed to the disk that it contains. Each given checksum
/// is verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Checksums {
    /// SHA-256.
    pub sha256: Option<Sha256Sum>,
    /// SHA-512.
    pub sha512: Option<Sha512Sum>,
}

/// The result of an import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedImage {
    /// The image in the pool.
    pub info: ImageInfo,
    /// Whether it is a CD or DVD.
    pub is_iso: bool,
    /// Whether it installs Windows.
    pub is_windows_iso: bool,
}

/// Imports an image. It becomes visible when everything has been read and verified; an import that
/// fails leaves nothing behind. When the pool has the image already, that one is returned.
///
/// # Errors
/// [`PoolError::Invalid`] with the field of the input, [`PoolError::Truncated`],
/// [`PoolError::Digest`], [`PoolError::NoRoom`], [`PoolError::NoSpoolSpace`],
/// [`PoolError::ToolUnavailable`], [`PoolError::Cancelled`] once `cancel` is set,
/// [`PoolError::Io`].
pub fn import(
    pool: &Arc<dyn Pool>,
    source: &mut dyn ImportSource,
    options: &ImportOptions,
    cancel: &AtomicBool,
) -> Result<ImportedImage> {
    let usage = pool.usage()?;
    let free_bytes = usage.free_bytes(FillThresholds::default());
    let (capacity_bytes, spooled_bytes) = (usage.bytes, Cell::new(0));
    let import = Import { pool, options, cancel, capacity_bytes, free_bytes, spooled_bytes };
    let mut source = Verified::new(source, &import);
    let layer = Layer { bytes: options.file_bytes, depth: 0, is_in_archive: false };
    let staged = import.stage(&mut source, layer)?;
    source.finish()?;
    let writer = match staged {
        Staged::Written(writer) => *writer,
        Staged::Spooled(file, format) => {
            import.begin_conversion()?;
            import.convert(file, format)?
        }
    };
    import.check_cancel()?;
    let (is_iso, is_windows_iso) =
        (FileFormat::is_iso(writer.head()), FileFormat::is_windows_iso(writer.head()));
    Ok(ImportedImage { info: writer.finish(None)?, is_iso, is_windows_iso })
}

/// The context of one import.
struct Import<'a> {
    pool: &'a Arc<dyn Pool>,
    options: &'a ImportOptions,
    cancel: &'a AtomicBool,
    /// The pool's size and free space when the import began.
    capacity_bytes: u64,
    free_bytes: u64,
    /// The data in its temporary files.
    spooled_bytes: Cell<u64>,
}

/// The position of a stream among the wrappers.
#[derive(Clone, Copy)]
struct Layer {
    /// Its size, if known.
    bytes: Option<u64>,
    /// The number of wrappers around it.
    depth: usize,
    is_in_archive: bool,
}

/// A disk that has been received, but not yet verified.
enum Staged {
    Written(Box<ImageWriter>),
    /// A temporary file. Its format is `None` if it has no signature.
    Spooled(File, Option<FileFormat>),
}

impl Import<'_> {
    /// Removes the wrappers, and stores the disk within them. Reads `source` to its end.
    fn stage(&self, source: &mut dyn ImportSource, layer: Layer) -> Result<Staged> {
        use FileFormat::{Bzip2, Gzip, Iso, Qcow2, Raw, Tar, Xz, Zstd};
        let mut input = Input::new(source, self)?;
        if self.options.format != ImportFormat::GuestDisk {
            drover_disk_formats::archive::refuse_xva(input.head())?;
        }
        let format = self.format_of(input.head()).map_err(in_file)?;
        if let Some(wrapper @ (Tar | Xz | Gzip | Zstd | Bzip2)) = format {
            if layer.depth == WRAPPERS_MAX || (wrapper == Tar && layer.is_in_archive) {
                let accepted =
                    format!("at most {WRAPPERS_MAX} wrappers, of which one is an archive");
                return Err(PoolError::invalid("file", "too deeply nested", accepted));
            }
            if self.options.gate.as_ref().is_some_and(|gate| !gate.may_unpack()) {
                let mut file = self.spool(&mut input, self.stream_bytes_max())?;
                self.begin_conversion()?;
                return self.stage(&mut file, layer);
            }
            let inner = Layer { bytes: None, depth: layer.depth + 1, ..layer };
            return match wrapper {
                Tar => self.stage_archive(input, inner),
                _ => self.stage(&mut decompress::Decompressed::new(input, wrapper, self)?, inner),
            };
        }
        if let Some(member) = self.options.member.as_ref().filter(|_| !layer.is_in_archive) {
            let accepted = "a member only for a tar or OVA archive whose format is detected";
            return Err(PoolError::invalid("member", member, accepted));
        }
        let bytes_max = self.options.limits.bytes_max;
        let file_bytes_max = match (format, layer.bytes) {
            (None | Some(Raw | Iso), Some(bytes)) if !self.may_be_fixed_vhd(bytes) => {
                let mut writer = self.raw_writer(input.head(), bytes, format)?;
                input.copy(bytes, |offset, data| writer.write(offset, data))?;
                return Ok(Staged::Written(Box::new(writer)));
            }
            (None | Some(Raw | Iso), _) => bytes_max.saturating_add(convert::VHD_FOOTER_BYTES),
            (Some(Qcow2), _) => {
                self.check_size(Qcow2Header::parse(input.head()).map_err(in_file)?.size_bytes)?;
                with_overhead(bytes_max)
            }
            (Some(_), _) => with_overhead(bytes_max),
        };
        if layer.bytes.is_some_and(|bytes| bytes > file_bytes_max) {
            return Err(self.too_large());
        }
        Ok(Staged::Spooled(self.spool(&mut input, file_bytes_max)?, format))
    }

    fn format_of(&self, head: &[u8]) -> std::result::Result<Option<FileFormat>, Rejection> {
        match self.options.format {
            ImportFormat::Detect => FileFormat::detect(head),
            ImportFormat::GuestDisk => Ok(Some(FileFormat::Raw)),
            ImportFormat::Declared(format) => {
                format.check(head)?;
                Ok(Some(match format {
                    ImageFormat::Raw => FileFormat::Raw,
                    ImageFormat::Qcow2 => FileFormat::Qcow2,
                }))
            }
        }
    }

    /// A fixed VHD is a raw disk and a footer of one sector, which is seen only at the end. Its
    /// disk has an even number of sectors, unless it is so small that its geometry has fewer than
    /// 16 heads.
    fn may_be_fixed_vhd(&self, bytes: u64) -> bool {
        self.options.format == ImportFormat::Detect
            && (bytes < 256 << 20 || bytes % (2 * SECTOR_BYTES) == SECTOR_BYTES)
    }

    /// Starts the image of a raw disk of `bytes`, rounded up to whole sectors.
    fn raw_writer(
        &self,
        head: &[u8],
        bytes: u64,
        format: Option<FileFormat>,
    ) -> Result<ImageWriter> {
        if bytes == 0 {
            return Err(PoolError::invalid("file", "empty", "a disk image"));
        }
        self.check_size(bytes)?;
        if format.is_none() && !bytes.is_multiple_of(SECTOR_BYTES) {
            let value = format!("not a disk image: it has no known signature, and {bytes} bytes");
            let accepted = "a disk image; a raw disk consists of whole sectors of 512 bytes";
            return Err(PoolError::invalid("file", value, accepted));
        }
        if self.options.format != ImportFormat::GuestDisk {
            ImageFormat::Raw.check_length(head, bytes).map_err(in_file)?;
        }
        self.writer(bytes)
    }

    fn writer(&self, bytes: u64) -> Result<ImageWriter> {
        self.check_size(bytes)?;
        let bytes = bytes.next_multiple_of(SECTOR_BYTES);
        let mut writer = ImageWriter::new(self.pool, bytes, self.options.limits)?;
        writer.gate.clone_from(&self.options.gate);
        Ok(writer)
    }

    fn begin_conversion(&self) -> Result<()> {
        self.options.gate.iter().try_for_each(|gate| gate.begin_conversion(self.cancel))
    }

    fn check_size(&self, bytes: u64) -> Result<()> {
        match bytes.checked_next_multiple_of(SECTOR_BYTES) {
            Some(bytes) if bytes <= self.options.limits.bytes_max => Ok(()),
            _ => Err(self.too_large()),
        }
    }

    fn too_large(&self) -> PoolError {
        let value = format!("{DiskTooLarge} {} bytes", self.options.limits.bytes_max);
        PoolError::invalid("size_bytes_max", value, "a smaller disk, or a higher limit")
    }

    /// The limit of any stream, which may be an archive with other disks.
    fn stream_bytes_max(&self) -> u64 {
        with_overhead(self.options.limits.bytes_max.saturating_mul(ARCHIVE_DISKS_MAX))
    }

    fn no_room(&self, detail: String) -> PoolError {
        PoolError::NoRoom { pool: self.pool.spec().to_string(), detail }
    }

    fn check_cancel(&self) -> Result<()> {
        if self.cancel.load(Ordering::Relaxed) { Err(PoolError::Cancelled) } else { Ok(()) }
    }
}

fn with_overhead(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 8 + OVERHEAD_BYTES)
}

fn in_file(rejection: Rejection) -> PoolError {
    rejection.at("file").into()
}
