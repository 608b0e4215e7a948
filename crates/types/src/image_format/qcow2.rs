//! The header of a qcow2 file (`docs/interop/qcow2.rst` in QEMU's tree).

use crate::{DiskBytes, Rejection};

pub(super) const MAGIC: &[u8] = b"QFI\xfb";
/// The header length in version 2.
const HEADER_BYTES_MIN: usize = 72;
/// The header length up to the last version 3 field that is read here.
const HEADER_BYTES: usize = 112;
const COMPRESSION_TYPE: usize = 104;
/// An incompatible-feature bit.
const EXTENDED_L2: u64 = 1 << 4;

/// The header of a self-contained, unencrypted qcow2 file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Qcow2Header {
    /// 2 or 3.
    pub version: u32,
    /// Log2 of the cluster size: 9 to 21.
    pub cluster_bits: u32,
    /// The disk's size, up to [`DiskBytes::MAX`].
    pub size_bytes: u64,
    /// Entries of the L1 table.
    pub l1_entries: u32,
    /// The file offset of the L1 table.
    pub l1_offset: u64,
    /// The algorithm used for compressed clusters.
    pub compression: Qcow2Compression,
    /// Whether the L2 entries are extended, and divide each cluster into subclusters.
    pub has_subclusters: bool,
}

/// The algorithm used for compressed clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Qcow2Compression {
    /// Raw deflate.
    Zlib,
    /// zstd frames.
    Zstd,
}

impl Qcow2Header {
    /// The number of leading bytes that covers the header and the backing file's name.
    pub const HEAD_BYTES: usize = 4096;

    /// Reads the header from a file's beginning.
    ///
    /// # Errors
    /// The file is not qcow2 or uses an unsupported feature. The error explains how to convert it.
    pub fn parse(head: &[u8]) -> Result<Self, Rejection> {
        if !head.starts_with(MAGIC) {
            return Err(Rejection::new("the file is not a qcow2 image", "a qcow2 image"));
        }
        if head.len() < HEADER_BYTES_MIN {
            let value = format!("a truncated qcow2 file of {} bytes", head.len());
            return Err(Rejection::new(value, "the whole file: copy or download it again"));
        }
        // Missing bytes read as zeros, the defaults of the newer fields.
        let mut bytes = [0; HEADER_BYTES];
        let present = head.len().min(HEADER_BYTES);
        bytes[..present].copy_from_slice(&head[..present]);
        let header = Fields(&bytes);
        let version = header.u32(4);
        let (features, header_bytes) = match version {
            2 => (0, 0),
            3 => (header.u64(72), header.u32(100) as usize),
            _ => {
                return Err(Rejection::new(
                    format!("a qcow2 file of version {version}"),
                    CONVERTED,
                ));
            }
        };
        if header.u64(8) != 0 {
            return Err(backing_file_error(head, header.u64(8), header.u32(16)));
        }
        if header.u32(32) != 0 {
            return Err(Rejection::new("an encrypted qcow2 image", CONVERTED));
        }
        let compression_type =
            if header_bytes > COMPRESSION_TYPE { bytes[COMPRESSION_TYPE] } else { 0 };
        let compression = match compression_type {
            0 => Qcow2Compression::Zlib,
            1 => Qcow2Compression::Zstd,
            other => {
                let value = format!("a qcow2 image with compression type {other}");
                return Err(Rejection::new(value, CONVERTED));
            }
        };
        check_features(features & !EXTENDED_L2, compression)?;
        let parsed = Self {
            version,
            cluster_bits: header.u32(20),
            size_bytes: header.u64(24),
            l1_entries: header.u32(36),
            l1_offset: header.u64(40),
            compression,
            has_subclusters: features & EXTENDED_L2 != 0,
        };
        if !(9..=21).contains(&parsed.cluster_bits) {
            let detail = format!("cluster_bits is {} (expected 9 to 21)", parsed.cluster_bits);
            return Err(Self::damaged(detail));
        }
        if !(1..=DiskBytes::MAX).contains(&parsed.size_bytes) {
            let value = format!("a qcow2 image of a disk of {} bytes", parsed.size_bytes);
            return Err(Rejection::new(value, "a disk of up to 16 TiB"));
        }
        Ok(parsed)
    }

    /// Rejects a malformed file. `detail` completes a clause that begins with "whose".
    pub fn damaged(detail: impl std::fmt::Display) -> Rejection {
        Rejection::new(format!("a damaged qcow2 image, whose {detail}"), REPAIRED)
    }
}

const CONVERTED: &str =
    "a plain qcow2 image: convert it with `qemu-img convert -O qcow2 FILE NEW.qcow2`";
const REPAIRED: &str =
    "an intact image: copy or download it again, or repair it with `qemu-img check -r all FILE`";

/// Rejects an image that has a backing file.
fn backing_file_error(head: &[u8], name_offset: u64, name_bytes: u32) -> Rejection {
    let name = || {
        let rest = head.get(usize::try_from(name_offset).ok()?..)?;
        std::str::from_utf8(rest.get(..name_bytes as usize)?).ok()
    };
    let value = match name().filter(|name| !name.is_empty()) {
        Some(name) => format!("a qcow2 image with the backing file {name:?}"),
        None => "a qcow2 image with a backing file".into(),
    };
    Rejection::new(
        value,
        "a standalone image: with the backing file in place, run \
         `qemu-img convert -O qcow2 FILE NEW.qcow2`",
    )
}

/// Rejects unsupported incompatible-feature bits.
fn check_features(features: u64, compression: Qcow2Compression) -> Result<(), Rejection> {
    const DIRTY: u64 = 1;
    const CORRUPT: u64 = 1 << 1;
    const EXTERNAL_DATA: u64 = 1 << 2;
    const COMPRESSION_TYPE: u64 = 1 << 3;
    let (value, accepted) = match features & !COMPRESSION_TYPE {
        0 if (features != 0) == (compression != Qcow2Compression::Zlib) => return Ok(()),
        0 => return Err(Qcow2Header::damaged("header has inconsistent compression fields")),
        other if other & DIRTY != 0 => {
            ("a qcow2 image that was not closed cleanly, or was copied while in use", REPAIRED)
        }
        other if other & CORRUPT != 0 => ("a qcow2 image that is marked as corrupt", REPAIRED),
        other if other & EXTERNAL_DATA != 0 => {
            ("a qcow2 image with an external data file", CONVERTED)
        }
        _ => ("a qcow2 image with unsupported features", CONVERTED),
    };
    Err(Rejection::new(value, accepted))
}

/// Big-endian fields.
struct Fields<'a>(&'a [u8; HEADER_BYTES]);

impl Fields<'_> {
    fn u32(&self, at: usize) -> u32 {
        u32::from_be_bytes([self.0[at], self.0[at + 1], self.0[at + 2], self.0[at + 3]])
    }

    fn u64(&self, at: usize) -> u64 {
        u64::from(self.u32(at)) << 32 | u64::from(self.u32(at + 4))
    }
}
