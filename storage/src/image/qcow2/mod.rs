//! A minimal qcow2 reader that reads an image once, sequentially.
//!
//! The `imago` crate (0.2.6) is not used: it lacks zstd and is designed to serve a guest (async
//! I/O, caches, allocation, backing chains), none of which an import needs. Input files are
//! untrusted. Unknown features are rejected, and reads, decompression and memory use are bounded.
//!
//! The format: a header ([`Qcow2Header`]); a table (L1) of the offsets of tables (L2) of the
//! offsets of clusters. `docs/interop/qcow2.rst` in QEMU's tree specifies it.

#[cfg(test)]
mod fixture;
#[cfg(test)]
mod tests;
#[cfg(test)]
pub(super) use tests::sample;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use drover_types::{Qcow2Compression, Qcow2Header};
use miniz_oxide::inflate::TINFLStatus;
use miniz_oxide::inflate::core::inflate_flags::TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF;
use miniz_oxide::inflate::core::{DecompressorOxide, decompress};
use zstd::stream::raw::{DParameter, Decoder, InBuffer, Operation, OutBuffer};

use crate::pool::SECTOR_BYTES;
use crate::{PoolError, Result};

/// QEMU's own bound on the L1 table.
const L1_ENTRIES_MAX: u64 = (32 << 20) / 8;
/// Bits 9 to 55 of an entry: an offset in the file.
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
/// Set if a cluster is not shared with a snapshot; irrelevant for reading.
const COPIED: u64 = 1 << 63;
const COMPRESSED: u64 = 1 << 62;
/// The cluster reads as zeros, wherever it points (version 3).
const ZERO: u64 = 1;
/// The largest zstd window, as a power of two. Clusters are at most 2 MiB.
const ZSTD_WINDOW_LOG_MAX: u32 = 24;

/// The reader's input: a file, or bytes in tests.
pub(super) trait Input {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl Input for &File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(*self, buffer, offset)
    }
}

/// An open qcow2 file with a validated header.
#[derive(Debug)]
pub(super) struct Qcow2<I> {
    input: I,
    file_bytes: u64,
    header: Qcow2Header,
    l1: Vec<u64>,
}

impl<I: Input> Qcow2<I> {
    /// Reads header and L1 table. Images with subclusters are left to QEMU.
    pub(super) fn open(input: I, file_bytes: u64) -> Result<Self> {
        let mut head = vec![0; file_bytes.min(Qcow2Header::HEAD_BYTES as u64) as usize];
        read_at(&input, 0, &mut head)?;
        let header = Qcow2Header::parse(&head).map_err(|rejection| rejection.at("file"))?;
        if header.has_subclusters {
            return Err(PoolError::invalid("file", "subclusters", "plain L2 entries"));
        }
        let cluster_bits = header.cluster_bits;
        // An L2 table is one cluster of 8-byte entries.
        let entries = header.size_bytes.div_ceil(1 << (2 * cluster_bits - 3));
        if entries > L1_ENTRIES_MAX {
            let value = format!(
                "a qcow2 image of {} bytes in clusters of {}",
                header.size_bytes,
                1_u64 << cluster_bits
            );
            let accepted = format!(
                "at most {} bytes in such clusters, or larger clusters",
                L1_ENTRIES_MAX << (2 * cluster_bits - 3)
            );
            return Err(PoolError::invalid("file", value, accepted));
        }
        if u64::from(header.l1_entries) < entries {
            return Err(damaged(format!(
                "L1 table has {} of {entries} entries",
                header.l1_entries
            )));
        }
        let l1_offset = header.l1_offset;
        if !l1_offset.is_multiple_of(1 << cluster_bits) || l1_offset == 0 {
            return Err(damaged(format!(
                "L1 table offset {l1_offset} is not the start of a cluster"
            )));
        }
        let mut disk = Self { input, file_bytes, header, l1: Vec::new() };
        let mut table = vec![0; (entries * 8) as usize];
        disk.read("L1 table", l1_offset, &mut table)?;
        disk.l1 = entries_of(&table);
        Ok(disk)
    }

    /// The disk's size, rounded up to whole sectors.
    pub(super) fn bytes(&self) -> u64 {
        self.header.size_bytes.next_multiple_of(SECTOR_BYTES)
    }

    /// Calls `visit` with each data cluster in order. The rest of the disk is zeros.
    ///
    /// # Errors
    /// The visitor fails, the file is corrupt, or its data exceeds `data_bytes_max`.
    pub(super) fn read_data(
        &self,
        data_bytes_max: u64,
        mut visit: impl FnMut(u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let cluster_bytes = 1_u64 << self.header.cluster_bits;
        let table_bytes = cluster_bytes / 8 * cluster_bytes;
        let mut table = vec![0; cluster_bytes as usize];
        let mut unpacker = Unpacker::new(self.header.compression, cluster_bytes)?;
        let mut budget = Budget { plain: self.file_bytes, all: data_bytes_max, data_bytes_max };
        for (index, entry) in self.l1.iter().enumerate() {
            let offset = self.table_offset("L1 entry", *entry)?;
            if offset == 0 {
                continue;
            }
            self.read("L2 table", offset, &mut table)?;
            let start = index as u64 * table_bytes;
            for (index, entry) in entries_of(&table).into_iter().enumerate() {
                let guest = start + index as u64 * cluster_bytes;
                if guest >= self.header.size_bytes {
                    break;
                }
                let length = cluster_bytes.min(self.header.size_bytes - guest) as usize;
                if let Some(data) = self.cluster(entry, length, &mut unpacker, &mut budget)? {
                    visit(guest, data)?;
                }
            }
        }
        Ok(())
    }

    /// The content of one cluster; `None` for zeros.
    fn cluster<'a>(
        &self,
        entry: u64,
        length: usize,
        unpacker: &'a mut Unpacker,
        budget: &mut Budget,
    ) -> Result<Option<&'a [u8]>> {
        if entry & COMPRESSED != 0 {
            budget.take(length as u64, false)?;
            self.read_compressed(entry, unpacker)?;
            return Ok(Some(&unpacker.cluster[..length]));
        }
        if self.header.version >= 3 && entry & ZERO != 0 {
            return Ok(None);
        }
        let offset = self.table_offset("L2 entry", entry)?;
        if offset == 0 {
            return Ok(None);
        }
        budget.take(length as u64, true)?;
        let cluster = &mut unpacker.cluster[..length];
        self.read("cluster", offset, cluster)?;
        Ok(Some(cluster))
    }

    fn read_compressed(&self, entry: u64, unpacker: &mut Unpacker) -> Result<()> {
        let offset_bits = 62 - (self.header.cluster_bits - 8);
        let offset = entry & ((1 << offset_bits) - 1);
        let sectors = (entry & !(COMPRESSED | COPIED)) >> offset_bits;
        // The count excludes the first sector. The last one may extend past the end of the file.
        let end = (offset - offset % SECTOR_BYTES) + (sectors + 1) * SECTOR_BYTES;
        let end = end.min(self.file_bytes);
        if offset >= end {
            return Err(self.truncated("compressed cluster", offset + 1));
        }
        // The width of the sector count field limits this to twice the cluster size.
        let mut packed = std::mem::take(&mut unpacker.packed);
        packed.resize((end - offset) as usize, 0);
        self.read("compressed cluster", offset, &mut packed)?;
        let unpacked = unpacker.unpack(&packed);
        unpacker.packed = packed;
        unpacked.map_err(|reason| damaged(format!("cluster at {offset} is not readable: {reason}")))
    }

    /// The offset in an entry that points to a table or a cluster.
    fn table_offset(&self, field: &'static str, entry: u64) -> Result<u64> {
        let offset = entry & OFFSET_MASK;
        let rest = entry & !(OFFSET_MASK | COPIED);
        if rest != 0 || !offset.is_multiple_of(1 << self.header.cluster_bits) {
            return Err(damaged(format!("{field} {entry:#x} points to no cluster")));
        }
        Ok(offset)
    }

    fn read(&self, part: &'static str, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let end = offset.saturating_add(buffer.len() as u64);
        if end > self.file_bytes {
            return Err(self.truncated(part, end));
        }
        read_at(&self.input, offset, buffer)
    }

    fn truncated(&self, part: &'static str, want: u64) -> PoolError {
        PoolError::Truncated { part, have: self.file_bytes, want }
    }
}

/// The remaining amount of data that the file may produce.
struct Budget {
    /// Budget for uncompressed clusters. Guest clusters never share one, so their total cannot
    /// exceed the file's size.
    plain: u64,
    all: u64,
    data_bytes_max: u64,
}

impl Budget {
    fn take(&mut self, bytes: u64, is_plain: bool) -> Result<()> {
        if is_plain {
            self.plain = self
                .plain
                .checked_sub(bytes)
                .ok_or_else(|| damaged("L2 tables use clusters of the file more than once"))?;
        }
        self.all = self.all.checked_sub(bytes).ok_or_else(|| {
            let value = format!("more than {} bytes", self.data_bytes_max);
            PoolError::invalid("image data", value, "an image whose data is within that limit")
        })?;
        Ok(())
    }
}

/// A buffer for one cluster, and the decoders.
struct Unpacker {
    cluster: Vec<u8>,
    packed: Vec<u8>,
    decoder: Unpack,
}

enum Unpack {
    Zlib(Box<DecompressorOxide>),
    Zstd(Box<Decoder<'static>>),
}

impl Unpacker {
    fn new(compression: Qcow2Compression, cluster_bytes: u64) -> Result<Self> {
        let decoder = match compression {
            Qcow2Compression::Zlib => Unpack::Zlib(Box::default()),
            Qcow2Compression::Zstd => {
                let made = Decoder::new().and_then(|mut decoder| {
                    decoder.set_parameter(DParameter::WindowLogMax(ZSTD_WINDOW_LOG_MAX))?;
                    Ok(decoder)
                });
                let failed = PoolError::io("initialise zstd", Path::new("the qcow2 file"));
                Unpack::Zstd(Box::new(made.map_err(failed)?))
            }
        };
        Ok(Self { cluster: vec![0; cluster_bytes as usize], packed: Vec::new(), decoder })
    }

    /// Decompresses `packed` into `cluster`. Trailing bytes are ignored.
    fn unpack(&mut self, packed: &[u8]) -> std::result::Result<(), String> {
        let filled = match &mut self.decoder {
            Unpack::Zlib(inflate) => {
                inflate.init();
                // Raw deflate without a zlib header, although the qcow2 specification calls it
                // zlib.
                let flags = TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF;
                let (status, _, filled) = decompress(inflate, packed, &mut self.cluster, 0, flags);
                if !matches!(status, TINFLStatus::Done | TINFLStatus::HasMoreOutput) {
                    return Err(format!("deflate: {status:?}"));
                }
                filled
            }
            Unpack::Zstd(decoder) => unpack_zstd(decoder, packed, &mut self.cluster)
                .map_err(|error| format!("zstd: {error}"))?,
        };
        match filled == self.cluster.len() {
            true => Ok(()),
            false => {
                Err(format!("it decompresses to {filled} bytes instead of {}", self.cluster.len()))
            }
        }
    }
}

fn unpack_zstd(decoder: &mut Decoder<'_>, packed: &[u8], target: &mut [u8]) -> io::Result<usize> {
    decoder.reinit()?;
    let capacity = target.len();
    let mut input = InBuffer::around(packed);
    let mut output = OutBuffer::around(target);
    loop {
        let before = (input.pos(), output.pos());
        decoder.run(&mut input, &mut output)?;
        // Stop when the cluster is full or the decoder makes no progress. There may be several
        // frames.
        if output.pos() == capacity || (input.pos(), output.pos()) == before {
            return Ok(output.pos());
        }
    }
}

/// The error for a corrupt file.
fn damaged(detail: impl std::fmt::Display) -> PoolError {
    Qcow2Header::damaged(detail).at("file").into()
}

fn read_at(input: &impl Input, offset: u64, buffer: &mut [u8]) -> Result<()> {
    let failed = PoolError::io("read", Path::new("the qcow2 file"));
    input.read_exact_at(buffer, offset).map_err(failed)
}

/// A table's big-endian entries.
fn entries_of(table: &[u8]) -> Vec<u64> {
    table.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect()
}
