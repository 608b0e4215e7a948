//! Reads disk files that other platforms made, without trusting them.
//!
//! QEMU's tools parse the formats. They run in a sandbox (`sandbox`) that receives open files, so a
//! name inside a file is never followed.
//!
//! | item | purpose |
//! | --- | --- |
//! | [`inspect`], [`check`] | a file's size, backing file and integrity, from `qemu-img` |
//! | [`QemuDisk`] | the disk's content, from `qemu-nbd` |
//! | [`archive`] | the disks in a tar or OVA archive |
//!
//! [`FileFormat::detect`](drover_types::FileFormat::detect) identifies a file. All calls block.
//!
//! QEMU's tools get an explicit format and no write access, so one writer of ours enforces the
//! limits and computes the digest.

pub mod archive;
mod disk_file;
mod nbd;
mod process;
mod qemu_disk;
mod sandbox;

pub use disk_file::{DiskFile, DiskInfo, check, inspect, is_fixed_vhd};
pub use nbd::Extent;
pub use qemu_disk::{QemuDisk, probe};

use drover_types::{FileFormat, Rejection};

/// The reason why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file is damaged, or uses an unsupported feature.
    #[error("{}; accepted: {}", .0.value, .0.accepted)]
    Invalid(Rejection),
    /// This machine lacks QEMU's tools, or cannot sandbox them.
    #[error("{0}")]
    Unavailable(String),
    /// A system call failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

impl Error {
    /// The error for a truncated or corrupt file.
    pub fn damaged(format: FileFormat, cause: impl std::fmt::Display) -> Self {
        let value = format!("a damaged {format} file: {cause}");
        Self::invalid(value, "an intact file: copy or download it again")
    }

    fn invalid(value: impl std::fmt::Display, accepted: impl Into<String>) -> Self {
        Self::Invalid(Rejection::new(value, accepted))
    }
}
