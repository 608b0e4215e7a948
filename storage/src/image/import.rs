//! Imports a file or a stream as an image. Its format is stated by the caller, and never guessed:
//! see [`ImageFormat`].

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use drover_types::{ImageFormat, Sha256Sum, Sha512Sum};
use sha2::Digest;

use super::qcow2::Qcow2;
use super::{ImageLimits, ImageWriter};
use crate::pool::{ImageInfo, Pool, SECTOR_BYTES};
use crate::sparse::{PIECE_BYTES, next_data};
use crate::{PoolError, Result};

/// The source of an import.
pub enum ImportSource<'a> {
    /// A regular file.
    File(&'a Path),
    /// A stream of exactly `bytes` bytes. Raw only, since qcow2 needs random access. A reader that
    /// may stall must time out with an error.
    Stream {
        /// Where to read from.
        reader: &'a mut dyn Read,
        /// The expected length.
        bytes: u64,
    },
}

/// Options of an import.
#[derive(Debug, Clone, Copy)]
pub struct ImportOptions {
    /// The file's format.
    pub format: ImageFormat,
    /// The file's checksums.
    pub checksums: Checksums,
    /// Size limits of the image.
    pub limits: ImageLimits,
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

/// The stage of an import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportStage {
    /// Computing the file's checksums.
    Verifying,
    /// Writing into the pool.
    Writing,
}

/// Import progress: `done` of `total` bytes of the file ([`ImportStage::Verifying`]) or the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImportProgress {
    /// The current stage.
    pub stage: ImportStage,
    /// Bytes processed.
    pub done: u64,
    /// Total bytes.
    pub total: u64,
}

/// The progress callback and cancellation flag of an import.
pub struct ImportWatch<'a> {
    /// Called often, and on the importing thread: it should be quick.
    pub progress: &'a mut dyn FnMut(ImportProgress),
    /// When set, the import ends with [`PoolError::Cancelled`].
    pub cancel: &'a AtomicBool,
}

impl ImportWatch<'_> {
    fn report(&mut self, stage: ImportStage, done: u64, total: u64) -> Result<()> {
        if self.cancel.load(Ordering::Relaxed) {
            return Err(PoolError::Cancelled);
        }
        (self.progress)(ImportProgress { stage, done, total });
        Ok(())
    }
}

/// Imports an image. It becomes visible when everything has been read and verified; an import that
/// fails leaves nothing behind. When the pool has the image already, that one is returned.
///
/// # Errors
/// [`PoolError::Invalid`] with the field of the input, [`PoolError::Truncated`],
/// [`PoolError::Digest`], [`PoolError::NoRoom`], [`PoolError::Cancelled`], [`PoolError::Io`].
pub fn import(
    pool: &Arc<dyn Pool>,
    source: ImportSource<'_>,
    options: &ImportOptions,
    watch: &mut ImportWatch<'_>,
) -> Result<ImageInfo> {
    let path = match source {
        ImportSource::File(path) => path,
        ImportSource::Stream { reader, bytes } if options.format == ImageFormat::Raw => {
            return raw_stream(pool, reader, bytes, options, watch);
        }
        ImportSource::Stream { .. } => {
            let value = format!("a stream of {}", options.format);
            return Err(PoolError::invalid("source", value, "a stream of raw, or a file"));
        }
    };
    let (file, bytes) = open_file(path)?;
    verify_file(&file, path, bytes, options.checksums, watch)?;
    match options.format {
        ImageFormat::Raw => raw_file(pool, &file, path, bytes, options, watch),
        ImageFormat::Qcow2 => qcow2_file(pool, &file, bytes, options, watch),
    }
}

/// Opens a regular file. The type is checked first, since opening a FIFO would block.
fn open_file(path: &Path) -> Result<(File, u64)> {
    let metadata = std::fs::metadata(path).map_err(PoolError::io("stat", path))?;
    if !metadata.is_file() {
        return Err(PoolError::invalid("file", path.display(), "a regular file"));
    }
    let file = File::open(path).map_err(PoolError::io("open", path))?;
    let bytes = file.metadata().map_err(PoolError::io("stat", path))?.len();
    Ok((file, bytes))
}

/// Computes and verifies the expected checksums of a file.
struct Verifier {
    sha256: Option<(Sha256Sum, sha2::Sha256)>,
    sha512: Option<(Sha512Sum, sha2::Sha512)>,
}

impl Verifier {
    fn new(expected: Checksums) -> Self {
        Self {
            sha256: expected.sha256.map(|sum| (sum, sha2::Sha256::new())),
            sha512: expected.sha512.map(|sum| (sum, sha2::Sha512::new())),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        if let Some((_, hash)) = &mut self.sha256 {
            hash.update(bytes);
        }
        if let Some((_, hash)) = &mut self.sha512 {
            hash.update(bytes);
        }
    }

    fn finish(self) -> Result<()> {
        if let Some((expected, hash)) = self.sha256 {
            check_sum("sha256", expected, Sha256Sum::from(<[u8; 32]>::from(hash.finalize())))?;
        }
        if let Some((expected, hash)) = self.sha512 {
            check_sum("sha512", expected, Sha512Sum::from(<[u8; 64]>::from(hash.finalize())))?;
        }
        Ok(())
    }
}

fn check_sum<T: PartialEq + ToString>(field: &'static str, expected: T, found: T) -> Result<()> {
    if found == expected {
        return Ok(());
    }
    let (expected, found) = (expected.to_string(), found.to_string());
    Err(PoolError::Digest { field, expected, found })
}

/// Reads the whole file once before anything is written, when there is a checksum to check.
fn verify_file(
    file: &File,
    path: &Path,
    bytes: u64,
    expected: Checksums,
    watch: &mut ImportWatch<'_>,
) -> Result<()> {
    if expected == Checksums::default() {
        return Ok(());
    }
    let mut verifier = Verifier::new(expected);
    let mut piece = vec![0; PIECE_BYTES];
    let mut at = 0;
    while at < bytes {
        watch.report(ImportStage::Verifying, at, bytes)?;
        let piece = &mut piece[..(bytes - at).min(PIECE_BYTES as u64) as usize];
        file.read_exact_at(piece, at).map_err(PoolError::io("read", path))?;
        verifier.update(piece);
        at += piece.len() as u64;
    }
    verifier.finish()
}

fn qcow2_file(
    pool: &Arc<dyn Pool>,
    file: &File,
    bytes: u64,
    options: &ImportOptions,
    watch: &mut ImportWatch<'_>,
) -> Result<ImageInfo> {
    let disk = Qcow2::open(file, bytes)?;
    let total = disk.bytes();
    let mut writer = ImageWriter::new(pool, total, options.limits)?;
    disk.read_data(options.limits.data_bytes_max, |offset, content| {
        watch.report(ImportStage::Writing, offset, total)?;
        writer.write(offset, content)
    })?;
    watch.report(ImportStage::Writing, total, total)?;
    writer.finish(None)
}

/// Creates an image writer for `bytes` of raw content, rounded up to whole sectors.
fn raw_writer(pool: &Arc<dyn Pool>, bytes: u64, options: &ImportOptions) -> Result<ImageWriter> {
    let rounded = bytes.checked_next_multiple_of(SECTOR_BYTES).filter(|_| bytes > 0);
    let Some(rounded) = rounded else {
        let accepted = format!("1 to {} bytes of raw content", options.limits.bytes_max);
        return Err(PoolError::invalid("image size", bytes, accepted));
    };
    ImageWriter::new(pool, rounded, options.limits)
}

fn raw_file(
    pool: &Arc<dyn Pool>,
    file: &File,
    path: &Path,
    bytes: u64,
    options: &ImportOptions,
    watch: &mut ImportWatch<'_>,
) -> Result<ImageInfo> {
    let mut writer = raw_writer(pool, bytes, options)?;
    let mut piece = vec![0; PIECE_BYTES];
    let mut at = 0;
    while let Some(data) = next_data(file, at, bytes).map_err(PoolError::io("read", path))? {
        at = data.start;
        while at < data.end {
            watch.report(ImportStage::Writing, at, bytes)?;
            let piece = &mut piece[..(data.end - at).min(PIECE_BYTES as u64) as usize];
            file.read_exact_at(piece, at).map_err(PoolError::io("read", path))?;
            writer.write(at, piece)?;
            at += piece.len() as u64;
        }
    }
    watch.report(ImportStage::Writing, bytes, bytes)?;
    writer.finish(None)
}

fn raw_stream(
    pool: &Arc<dyn Pool>,
    reader: &mut dyn Read,
    bytes: u64,
    options: &ImportOptions,
    watch: &mut ImportWatch<'_>,
) -> Result<ImageInfo> {
    let mut writer = raw_writer(pool, bytes, options)?;
    let mut verifier = Verifier::new(options.checksums);
    let mut piece = vec![0; PIECE_BYTES];
    let mut at = 0;
    while at < bytes {
        watch.report(ImportStage::Writing, at, bytes)?;
        let wanted = (bytes - at).min(PIECE_BYTES as u64) as usize;
        let got = fill(reader, &mut piece[..wanted])?;
        verifier.update(&piece[..got]);
        writer.write(at, &piece[..got])?;
        at += got as u64;
        if got < wanted {
            return Err(PoolError::Truncated { part: "announced size", have: at, want: bytes });
        }
    }
    if fill(reader, &mut piece[..1])? != 0 {
        let value = format!("more than {bytes} bytes");
        return Err(PoolError::invalid("stream", value, "exactly the announced size"));
    }
    watch.report(ImportStage::Writing, bytes, bytes)?;
    verifier.finish()?;
    writer.finish(None)
}

/// Reads until the piece is full or the stream ends.
fn fill(reader: &mut dyn Read, piece: &mut [u8]) -> Result<usize> {
    let mut filled = 0;
    while filled < piece.len() {
        match reader.read(&mut piece[filled..]) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(PoolError::io("read", Path::new("the stream"))(error)),
        }
    }
    Ok(filled)
}
