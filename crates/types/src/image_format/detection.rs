//! Detects the format of a file from its first bytes.

use std::fmt;

use super::{
    ANOTHER_ADDRESS, ERROR_PAGE, ISO_DESCRIPTOR, Remedy, SIGNATURES, has_ext_filesystem,
    has_partition_table, is_message,
};
use crate::Rejection;

/// A format that imports recognise by content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileFormat {
    /// A byte-for-byte copy of a disk. A fixed VHD also begins like this.
    Raw,
    /// A CD or DVD: ISO 9660 or UDF, with or without a partition table.
    Iso,
    /// QEMU's disk format.
    Qcow2,
    /// VMware's disk format, in a single file.
    Vmdk,
    /// The disk format of Virtual PC, Hyper-V and XenServer.
    Vhd,
    /// Hyper-V's newer disk format.
    Vhdx,
    /// VirtualBox's disk format.
    Vdi,
    /// A tar archive, which includes OVA.
    Tar,
    /// Compressed with xz.
    Xz,
    /// Compressed with gzip.
    Gzip,
    /// Compressed with zstd.
    Zstd,
    /// Compressed with bzip2.
    Bzip2,
}

impl FileFormat {
    /// Detects the format from `head`, the first [`HEAD_BYTES`](super::ImageFormat::HEAD_BYTES) of
    /// a file. `None` means that there is no known signature, so the file may be a raw disk.
    ///
    /// A partition table or a filesystem takes precedence over all signatures, because a guest can
    /// write any header to the start of its disk.
    ///
    /// # Errors
    /// The file has a format that cannot be imported. The error explains how to convert it.
    pub fn detect(head: &[u8]) -> Result<Option<Self>, Rejection> {
        let refuse = |found: &str, remedy: &Remedy| {
            Err(Rejection::new(format!("the file is {found}"), remedy.to_string()))
        };
        let is_disk = has_partition_table(head) || has_ext_filesystem(head);
        if !is_disk {
            match SIGNATURES.iter().find(|signature| signature.mark.is_in(head)) {
                Some(found) => {
                    return match found.remedy {
                        Remedy::Detect(format) => Ok(Some(format)),
                        _ => refuse(found.name, &found.remedy),
                    };
                }
                None if is_message(head) => return refuse(ERROR_PAGE, &ANOTHER_ADDRESS),
                None => {}
            }
        }
        if Self::is_iso(head) {
            return Ok(Some(Self::Iso));
        }
        // Ends a boot sector, also that of FAT and NTFS.
        let is_signed = head.get(510..512) == Some(&[0x55, 0xaa]);
        Ok((is_disk || is_signed).then_some(Self::Raw))
    }

    /// Whether a disk that begins with `head` is a CD or DVD. `BEA01` opens the descriptors of a
    /// medium that has only UDF (ECMA-167, 2/9.2).
    #[must_use]
    pub fn is_iso(head: &[u8]) -> bool {
        matches!(head.get(ISO_DESCRIPTOR + 1..ISO_DESCRIPTOR + 6), Some(b"CD001" | b"BEA01"))
    }

    /// Whether it is a Windows installation medium. Their primary volume descriptor (ECMA-119, 8.4)
    /// has the publisher by which libosinfo recognises them.
    #[must_use]
    pub fn is_windows_iso(head: &[u8]) -> bool {
        let descriptor = head.get(ISO_DESCRIPTOR..).filter(|it| it.starts_with(b"\x01CD001"));
        let publisher = descriptor.and_then(|descriptor| descriptor.get(318..));
        publisher.is_some_and(|publisher| publisher.starts_with(b"MICROSOFT CORPORATION"))
    }
}

impl fmt::Display for FileFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Raw => "raw",
            Self::Iso => "ISO",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "VMDK",
            Self::Vhd => "VHD",
            Self::Vhdx => "VHDX",
            Self::Vdi => "VDI",
            Self::Tar => "tar",
            Self::Xz => "xz",
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
            Self::Bzip2 => "bzip2",
        })
    }
}
