//! Identifies an imported file by its first bytes, or checks them against its declared format.
//!
//! A declared format is never overridden, because a guest can write any header to the start of a
//! raw disk. The checks only catch mistakes, such as declaring an archive as raw, before data is
//! transferred or stored. A file with a partition table or an ext filesystem is always accepted as
//! raw, whatever its first bytes are.

mod detection;
mod layout;
mod qcow2;

use std::fmt;
use std::str::FromStr;

pub use detection::FileFormat;
pub use layout::Partition;
pub use qcow2::{Qcow2Compression, Qcow2Header};

use crate::{ImageId, Rejection};

/// The formats that an import can declare. Others are detected: see [`FileFormat`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageFormat {
    /// A byte-for-byte copy of the disk.
    Raw,
    /// QEMU's format, version 2 or 3, self-contained and unencrypted.
    Qcow2,
}

impl ImageFormat {
    /// The number of leading bytes needed to identify a file. It includes the first ISO 9660
    /// descriptor.
    pub const HEAD_BYTES: usize = ISO_DESCRIPTOR + 2048;

    /// Checks that a file can be of this format. `head` is its beginning: [`Self::HEAD_BYTES`], or
    /// all of a shorter one.
    ///
    /// # Errors
    /// The file has another format. The error names it and explains how to convert it.
    pub fn check(self, head: &[u8]) -> Result<(), Rejection> {
        let is_qcow2 = head.starts_with(qcow2::MAGIC) && !QCOW1.is_in(head);
        let is_disk = has_partition_table(head) || has_ext_filesystem(head);
        let refuse = |found: &str, accepted: &str| {
            let value = format!("the format is set to {self}, but the file is {found}");
            Err(Rejection::new(value, accepted))
        };
        match self {
            Self::Qcow2 if is_qcow2 => return Qcow2Header::parse(head).map(drop),
            Self::Raw if is_disk => return Ok(()),
            Self::Raw if is_qcow2 => {
                return refuse("a qcow2 image", "--format qcow2 for this file");
            }
            Self::Qcow2 if is_disk => return refuse("a raw disk", "--format raw for this file"),
            _ => {}
        }
        match SIGNATURES.iter().find(|signature| signature.mark.is_in(head)) {
            Some(found) => refuse(found.name, &found.remedy.to_string()),
            None if is_message(head) => refuse(ERROR_PAGE, &ANOTHER_ADDRESS.to_string()),
            None if self == Self::Raw => Ok(()),
            None => refuse(
                "not a qcow2 image",
                "a qcow2 image; --format raw, if the file is a raw disk",
            ),
        }
    }

    /// Checks that a raw disk of `bytes` is as long as its beginning, `head`, requires. A truncated
    /// qcow2 image is detected while it is converted.
    ///
    /// # Errors
    /// The disk is truncated.
    pub fn check_length(self, head: &[u8], bytes: u64) -> Result<(), Rejection> {
        match layout::bytes_min(head) {
            Some((needed, structure)) if self == Self::Raw && bytes < needed => {
                Err(Rejection::new(
                    format!(
                        "a truncated disk: it has {bytes} bytes, and its {structure} needs {needed}"
                    ),
                    format!(
                        "the whole disk: copy or download it again (if it was truncated on purpose: \
                     `truncate -s {needed} FILE`)"
                    ),
                ))
            }
            _ => Ok(()),
        }
    }

    /// A warning for the person who imports the file, although it is accepted.
    #[must_use]
    pub fn note(self, head: &[u8]) -> Option<&'static str> {
        (self == Self::Raw && FileFormat::is_iso(head)).then_some(
            "the file is an ISO 9660 image (a CD or DVD): insert it into a domain's CD drive with \
             `vpsctl domain cdrom`, or with --cdrom when a domain is created",
        )
    }
}

/// Whether the image was uploaded by `vpsctl backup restore`, which names it `restore-` and a UUID
/// without hyphens. Such a disk may begin with any bytes.
#[must_use]
pub fn is_restored_disk(image: &ImageId) -> bool {
    const UUID_DIGITS: usize = 32;
    image.as_str().strip_prefix("restore-").is_some_and(|uuid| {
        uuid.len() == UUID_DIGITS && uuid.bytes().all(|digit| digit.is_ascii_hexdigit())
    })
}

impl FromStr for ImageFormat {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        match text {
            "raw" => Ok(Self::Raw),
            "qcow2" => Ok(Self::Qcow2),
            _ => Err(Rejection::new(text, "raw or qcow2")),
        }
    }
}

impl fmt::Display for ImageFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
        })
    }
}

/// The signature of a format other than raw.
struct Signature {
    mark: Mark,
    name: &'static str,
    remedy: Remedy,
}

/// Advice for a file that cannot be imported as declared.
enum Remedy {
    /// Import it without a declared format.
    Detect(FileFormat),
    /// Convert it with `qemu-img`, using this format name.
    Convert(&'static str),
    /// Extract the disk with this command.
    Unpack(&'static str),
    /// Import the file described here instead.
    Other(&'static str),
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Detect(_) => f.write_str("an import without --format, which detects the format"),
            Self::Convert(format) => write!(
                f,
                "raw or qcow2: convert it with `qemu-img convert -f {format} -O qcow2 FILE NEW.qcow2`"
            ),
            Self::Unpack(command) => write!(f, "a disk image: extract it with `{command}`"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

enum Mark {
    /// These bytes at this offset.
    Bytes(usize, &'static [u8]),
    /// A case-insensitive text prefix, after any whitespace and byte-order mark.
    Text(&'static str),
}

impl Mark {
    fn is_in(&self, head: &[u8]) -> bool {
        match self {
            Self::Bytes(offset, bytes) => {
                head.get(*offset..).is_some_and(|rest| rest.starts_with(bytes))
            }
            Self::Text(start) => {
                let text = head.strip_prefix(b"\xef\xbb\xbf").unwrap_or(head).trim_ascii_start();
                let text = text.get(..start.len());
                text.is_some_and(|text| text.eq_ignore_ascii_case(start.as_bytes()))
            }
        }
    }
}

const fn signature(mark: Mark, name: &'static str, remedy: Remedy) -> Signature {
    Signature { mark, name, remedy }
}

/// The offset of the first volume descriptor (ECMA-119, 6.2.1).
const ISO_DESCRIPTOR: usize = 16 * 2048;
const QCOW1: Mark = Mark::Bytes(0, b"QFI\xfb\0\0\0\x01");
const ERROR_PAGE: &str = "text, such as a server's error page";
const WEB_PAGE: &str = "a web page";
const ANOTHER_ADDRESS: Remedy =
    Remedy::Other("a disk image: check the URL, and whether the server requires a login");

/// Magic numbers from QEMU's block drivers and the formats' specifications.
const SIGNATURES: &[Signature] = &[
    signature(QCOW1, "a qcow image of version 1", Remedy::Convert("qcow")),
    signature(Mark::Bytes(0, qcow2::MAGIC), "a qcow2 image", Remedy::Detect(FileFormat::Qcow2)),
    signature(Mark::Bytes(0, b"KDMV"), "a VMDK disk (VMware)", Remedy::Detect(FileFormat::Vmdk)),
    signature(Mark::Bytes(0, b"COWD"), "a VMDK disk (VMware ESX)", Remedy::Convert("vmdk")),
    signature(
        Mark::Bytes(0, b"\xbe\xba\xfe\xca\0\0\0\0"),
        "the data of a VMDK disk (VMware ESXi)",
        Remedy::Other(
            "raw or qcow2: convert the small .vmdk file that describes it with \
             `qemu-img convert -f vmdk -O qcow2 FILE NEW.qcow2`",
        ),
    ),
    signature(
        Mark::Text("# disk descriptorfile"),
        "the descriptor of a VMDK disk (VMware), whose data is in separate files",
        Remedy::Other(
            "the data: import the -flat.vmdk file, or convert the disk with \
             `qemu-img convert -f vmdk -O qcow2 FILE NEW.qcow2`",
        ),
    ),
    signature(
        Mark::Bytes(0, b"conectix"),
        "a VHD disk (Hyper-V, Xen)",
        Remedy::Detect(FileFormat::Vhd),
    ),
    signature(
        Mark::Bytes(0, b"vhdxfile"),
        "a VHDX disk (Hyper-V)",
        Remedy::Detect(FileFormat::Vhdx),
    ),
    signature(
        Mark::Bytes(64, b"\x7f\x10\xda\xbe"),
        "a VDI disk (VirtualBox)",
        Remedy::Detect(FileFormat::Vdi),
    ),
    signature(
        Mark::Bytes(0, b"WithoutFreeSpace"),
        "a Parallels disk (Virtuozzo)",
        Remedy::Convert("parallels"),
    ),
    signature(
        Mark::Bytes(0, b"WithouFreSpacExt"),
        "a Parallels disk (Virtuozzo)",
        Remedy::Convert("parallels"),
    ),
    signature(Mark::Bytes(0, b"QED\0"), "a QED image", Remedy::Convert("qed")),
    signature(
        Mark::Bytes(0, b"VMA\0"),
        "a Proxmox VE backup",
        Remedy::Unpack("vma extract FILE FOLDER"),
    ),
    signature(
        Mark::Bytes(257, b"ustar"),
        "an archive (tar or OVA)",
        Remedy::Detect(FileFormat::Tar),
    ),
    signature(Mark::Bytes(0, b"PK\x03\x04"), "an archive (zip)", Remedy::Unpack("unzip FILE")),
    signature(
        Mark::Bytes(0, b"7z\xbc\xaf\x27\x1c"),
        "an archive (7z)",
        Remedy::Unpack("7z x FILE"),
    ),
    signature(
        Mark::Bytes(0, b"\x1f\x8b\x08"),
        "compressed (gzip)",
        Remedy::Detect(FileFormat::Gzip),
    ),
    signature(Mark::Bytes(0, b"\xfd7zXZ\0"), "compressed (xz)", Remedy::Detect(FileFormat::Xz)),
    signature(
        Mark::Bytes(0, b"\x28\xb5\x2f\xfd"),
        "compressed (zstd)",
        Remedy::Detect(FileFormat::Zstd),
    ),
    // pzstd begins with a skippable frame.
    signature(
        Mark::Bytes(0, b"\x50\x2a\x4d\x18"),
        "compressed (zstd)",
        Remedy::Detect(FileFormat::Zstd),
    ),
    // Follows `BZh` and the block size.
    signature(Mark::Bytes(4, b"1AY&SY"), "compressed (bzip2)", Remedy::Detect(FileFormat::Bzip2)),
    signature(
        Mark::Bytes(0, b"\x04\x22\x4d\x18"),
        "compressed (lz4)",
        Remedy::Unpack("lz4 -d FILE"),
    ),
    signature(
        Mark::Bytes(0, b"\x89LZO\0\r\n\x1a\n"),
        "compressed (lzop)",
        Remedy::Unpack("lzop -d FILE"),
    ),
    signature(Mark::Text("<!doctype html"), WEB_PAGE, ANOTHER_ADDRESS),
    signature(Mark::Text("<html"), WEB_PAGE, ANOTHER_ADDRESS),
    signature(
        Mark::Text("<?xml"),
        "an XML document",
        Remedy::Other("a disk image: for an .ovf file, import the accompanying .vmdk file"),
    ),
];

/// Whether the file is markup, JSON, or a short text that does not fill whole sectors.
fn is_message(head: &[u8]) -> bool {
    let text = head.strip_prefix(b"\xef\xbb\xbf").unwrap_or(head).trim_ascii();
    let is_text = text.iter().all(|byte| !byte.is_ascii_control() || byte.is_ascii_whitespace());
    let is_short = head.len() < ImageFormat::HEAD_BYTES && !head.len().is_multiple_of(512);
    is_text && text.first().is_some_and(|first| b"<{".contains(first) || is_short)
}

/// Whether there is a GPT, or an MBR with a partition.
fn has_partition_table(head: &[u8]) -> bool {
    const MBR_TABLE: std::ops::Range<usize> = 446..510;
    const ENTRY_BYTES: usize = 16;
    // The GPT header follows one sector of 512 or 4096 bytes.
    let has_gpt = [512, 4096]
        .into_iter()
        .any(|at| head.get(at..).is_some_and(|rest| rest.starts_with(b"EFI PART")));
    let has_mbr = || {
        let entries = head.get(MBR_TABLE)?.as_chunks::<ENTRY_BYTES>().0.iter();
        let is_signed = head.get(510..512)? == [0x55, 0xaa];
        let is_table = entries.clone().all(|entry| entry[0] & 0x7f == 0);
        let has_one = entries.into_iter().any(|entry| entry[4] != 0 && entry[12..] != [0; 4]);
        Some(is_signed && is_table && has_one)
    };
    has_gpt || has_mbr().unwrap_or_default()
}

/// Whether there is an ext2, ext3 or ext4, which leaves the first KiB to a boot loader.
fn has_ext_filesystem(head: &[u8]) -> bool {
    const SUPERBLOCK: usize = 1024;
    const LOG_BLOCK_SIZE_MAX: u32 = 6;
    const REVISION_MAX: u32 = 1;
    let field = |at: usize| {
        let bytes = head.get(SUPERBLOCK + at..)?.first_chunk::<4>()?;
        Some(u32::from_le_bytes(*bytes))
    };
    let has_magic = head.get(SUPERBLOCK + 56..).is_some_and(|rest| rest.starts_with(b"\x53\xef"));
    // Compressed data has the magic by chance once in 65536 files.
    has_magic
        && field(24).is_some_and(|size| size <= LOG_BLOCK_SIZE_MAX)
        && field(76).is_some_and(|revision| revision <= REVISION_MAX)
}

#[cfg(test)]
mod tests;
