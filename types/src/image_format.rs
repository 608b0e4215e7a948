//! What a file is that somebody imports as a disk image, told by its first bytes.
//!
//! An import states the file's format, which is never guessed: a raw disk's content is its guest's,
//! who can write any header to its beginning. What is found here only refuses mistakes, before
//! anything is sent or kept: a file that cannot be the disk that was meant. Whatever a boot loader
//! could start from (a partition table, an ext filesystem) is a raw disk, however it begins.

mod layout;
mod qcow2;

use std::fmt;
use std::str::FromStr;

pub use layout::Partition;
pub use qcow2::{Qcow2Compression, Qcow2Header};

use crate::{ImageId, Rejection};

/// The formats that images are imported from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageFormat {
    /// The disk's bytes, one after the other.
    Raw,
    /// QEMU's, versions 2 and 3: one file that needs no other, and is not encrypted.
    Qcow2,
}

impl ImageFormat {
    /// So much of a file's beginning tells what it is: up to the first descriptor of an ISO 9660
    /// image.
    pub const HEAD_BYTES: usize = ISO_DESCRIPTOR + 2048;

    /// Checks that a file can be of this format. `head` is its beginning: [`Self::HEAD_BYTES`], or
    /// all of a shorter one.
    ///
    /// # Errors
    /// It is of another format: which one, and what makes an image of it.
    pub fn check(self, head: &[u8]) -> Result<(), Rejection> {
        let is_qcow2 = head.starts_with(qcow2::MAGIC) && !QCOW1.is_in(head);
        let is_disk = has_partition_table(head) || has_ext_filesystem(head);
        let refuse = |found: &str, accepted: &str| {
            let value = format!("{self} is stated, and the file is {found}");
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
            None if is_message(head) => {
                refuse("text, such as a server's error page", &ANOTHER_ADDRESS.to_string())
            }
            None if self == Self::Raw => Ok(()),
            None => refuse("none", "a qcow2 image; --format raw, if the file is a raw disk"),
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
                        "the whole disk: copy or download it again (if it was cut on purpose: \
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
        let is_iso = head.get(ISO_DESCRIPTOR + 1..).is_some_and(|rest| rest.starts_with(b"CD001"));
        (self == Self::Raw && is_iso).then_some(
            "the file is an ISO 9660 image (a CD or DVD): `vpsctl domain create --cdrom` gives it to a \
             domain as its installation medium",
        )
    }
}

/// Whether the image holds a disk that `vpsctl backup restore` sends, which names it `restore-` and
/// a UUID without hyphens. Whatever the guest had written to its disk's beginning is right there.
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

/// A format that is not imported.
struct Signature {
    mark: Mark,
    name: &'static str,
    remedy: Remedy,
}

/// What makes something of a file that is imported.
enum Remedy {
    /// `qemu-img`, which knows the format by this name.
    Convert(&'static str),
    /// A command that takes out the disk that is in the file.
    Unpack(&'static str),
    /// What is to be imported instead.
    Other(&'static str),
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Convert(format) => write!(
                f,
                "a qcow2 image of it, which `qemu-img convert -f {format} -O qcow2 FILE NEW.qcow2` \
                 makes"
            ),
            Self::Unpack(command) => write!(f, "the disk in it, which `{command}` takes out"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

enum Mark {
    /// These bytes at this offset.
    Bytes(usize, &'static [u8]),
    /// A text that begins so, in either case, behind blanks and a byte-order mark.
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

/// Where the first volume descriptor lies (ECMA-119, 6.2.1): behind 16 sectors of 2048 bytes.
const ISO_DESCRIPTOR: usize = 16 * 2048;
const QCOW1: Mark = Mark::Bytes(0, b"QFI\xfb\0\0\0\x01");
const WEB_PAGE: &str = "a web page";
const ANOTHER_ADDRESS: Remedy =
    Remedy::Other("a disk: the server may want a login, or have the file at another address");

/// The marks are those by which QEMU's block drivers and the formats' specifications know them.
const SIGNATURES: &[Signature] = &[
    signature(QCOW1, "a qcow image of version 1", Remedy::Convert("qcow")),
    signature(Mark::Bytes(0, b"KDMV"), "a VMDK disk (VMware)", Remedy::Convert("vmdk")),
    signature(Mark::Bytes(0, b"COWD"), "a VMDK disk (VMware ESX)", Remedy::Convert("vmdk")),
    signature(
        Mark::Bytes(0, b"\xbe\xba\xfe\xca\0\0\0\0"),
        "the data of a VMDK disk (VMware ESXi)",
        Remedy::Other(
            "a qcow2 image of the small .vmdk file that belongs to it, which \
             `qemu-img convert -f vmdk -O qcow2 FILE NEW.qcow2` makes",
        ),
    ),
    signature(
        Mark::Text("# disk descriptorfile"),
        "the description of a VMDK disk (VMware), whose data lies in the files that it names",
        Remedy::Convert("vmdk"),
    ),
    signature(Mark::Bytes(0, b"conectix"), "a VHD disk (Hyper-V, Xen)", Remedy::Convert("vpc")),
    signature(Mark::Bytes(0, b"vhdxfile"), "a VHDX disk (Hyper-V)", Remedy::Convert("vhdx")),
    signature(
        Mark::Bytes(64, b"\x7f\x10\xda\xbe"),
        "a VDI disk (VirtualBox)",
        Remedy::Convert("vdi"),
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
        "a backup of Proxmox VE",
        Remedy::Unpack("vma extract FILE FOLDER"),
    ),
    signature(
        Mark::Bytes(257, b"ustar"),
        "an archive (tar; an OVA is one)",
        Remedy::Unpack("tar xf FILE"),
    ),
    signature(Mark::Bytes(0, b"PK\x03\x04"), "an archive (zip)", Remedy::Unpack("unzip FILE")),
    signature(
        Mark::Bytes(0, b"7z\xbc\xaf\x27\x1c"),
        "an archive (7z)",
        Remedy::Unpack("7z x FILE"),
    ),
    signature(Mark::Bytes(0, b"\x1f\x8b\x08"), "compressed (gzip)", Remedy::Unpack("gzip -d FILE")),
    signature(Mark::Bytes(0, b"\xfd7zXZ\0"), "compressed (xz)", Remedy::Unpack("xz -d FILE")),
    signature(
        Mark::Bytes(0, b"\x28\xb5\x2f\xfd"),
        "compressed (zstd)",
        Remedy::Unpack("zstd -d FILE"),
    ),
    // Behind `BZh` and the block size.
    signature(Mark::Bytes(4, b"1AY&SY"), "compressed (bzip2)", Remedy::Unpack("bzip2 -d FILE")),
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
        "an XML text",
        Remedy::Other(
            "a disk: an .ovf file only describes a machine, whose disk is the .vmdk file beside it",
        ),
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
    // Behind one sector of 512 or 4096 bytes.
    let has_gpt = [512, 4096]
        .into_iter()
        .any(|at| head.get(at..).is_some_and(|rest| rest.starts_with(b"EFI PART")));
    let has_mbr = || {
        let entries = head.get(MBR_TABLE)?.chunks_exact(ENTRY_BYTES);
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
