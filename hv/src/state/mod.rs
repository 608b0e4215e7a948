//! The state image of a machine: a container of sections with versions, checksums and bounded
//! lengths. `docs/migration-format.md` specifies it.
//!
//! Each part of a machine saves its state as a [`section`]. [`encode`] combines them into an image,
//! and [`decode`] checks a whole image before anything is restored from it. These functions do no
//! I/O, and do not panic on invalid input. [`Encoder`] and [`Decoder`] write and read the
//! little-endian fields of all payloads.

mod codec;
mod image;
pub mod kind;
#[cfg(test)]
mod tests;

pub use codec::{Decoder, Encoder};
pub use image::{
    FORMAT_MAJOR, FORMAT_MINOR, MachineState, StateSection, decode, encode, fields, find, section,
};
pub use kind::SectionKind;

/// Maximum image size in bytes. Eight vCPUs and a dozen devices need less than 200 KiB.
pub const STATE_BYTES_MAX: usize = 16 << 20;
/// Maximum section payload in bytes.
pub const SECTION_BYTES_MAX: usize = 4 << 20;
/// Maximum number of sections in an image.
pub const SECTIONS_MAX: usize = 1024;

/// Why a state image, or a section of it, was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// The image ends within a field.
    #[error("state: {field} needs {needed} bytes, {left} are left")]
    Truncated {
        /// The field.
        field: &'static str,
        /// The field's length.
        needed: usize,
        /// The bytes that are left.
        left: usize,
    },
    /// The image does not begin with the magic.
    #[error("state: magic is {found:02x?}; accepted: \"DROVSTAT\"")]
    Magic {
        /// The first eight bytes.
        found: [u8; 8],
    },
    /// The format's major version is not supported.
    #[error("state: format {major}.{minor}; accepted: {accepted}.x")]
    Format {
        /// The image's major version.
        major: u16,
        /// The image's minor version.
        minor: u16,
        /// The supported major version.
        accepted: u16,
    },
    /// A length or a count exceeds its limit.
    #[error("state: {field} is {value}; accepted: at most {limit}")]
    TooLarge {
        /// The field.
        field: &'static str,
        /// Its value.
        value: usize,
        /// The limit.
        limit: usize,
    },
    /// A section's checksum is wrong.
    #[error("state: crc of section {kind}/{instance} is {found:#010x}; accepted: {expected:#010x}")]
    Crc {
        /// The section's kind.
        kind: u16,
        /// The section's instance.
        instance: u32,
        /// The checksum of the received bytes.
        expected: u32,
        /// The checksum in the section.
        found: u32,
    },
    /// A mandatory section has an unknown kind.
    #[error(
        "state: section kind {kind} (instance {instance}) is mandatory and unknown to this VMM"
    )]
    UnknownMandatory {
        /// Its kind.
        kind: u16,
        /// Its instance.
        instance: u32,
    },
    /// A section occurs twice.
    #[error("state: section {kind}/{instance} appears twice")]
    Duplicate {
        /// Its kind.
        kind: &'static str,
        /// Its instance.
        instance: u32,
    },
    /// A required section is missing.
    #[error("state: section {kind}/{instance} is missing")]
    Missing {
        /// Its kind.
        kind: &'static str,
        /// Its instance.
        instance: u32,
    },
    /// A section's version is not supported.
    #[error("state: section {kind}/{instance} has version {version}; accepted: 1 to {newest}")]
    SectionVersion {
        /// Its kind.
        kind: String,
        /// Its instance.
        instance: u32,
        /// Its version.
        version: u32,
        /// The newest supported version.
        newest: u32,
    },
    /// There are trailing bytes after the last field.
    #[error("state: {left} bytes after the last field of {field}")]
    Trailing {
        /// The structure being decoded.
        field: &'static str,
        /// The number of trailing bytes.
        left: usize,
    },
    /// A field has an invalid value.
    #[error("state: {field} is {value}; accepted: {accepted}")]
    Value {
        /// The field.
        field: &'static str,
        /// Its value.
        value: String,
        /// The accepted values.
        accepted: String,
    },
}

impl StateError {
    /// Creates an invalid-value error.
    pub fn value(
        field: &'static str,
        value: impl std::fmt::Display,
        accepted: impl Into<String>,
    ) -> Self {
        Self::Value { field, value: value.to_string(), accepted: accepted.into() }
    }
}
