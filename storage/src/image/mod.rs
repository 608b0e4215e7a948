//! Images: their ids, and how they are imported.
//!
//! ## Ids
//! An image's id ([`ImageId`](crate::pool::ImageId)) is a digest of its content, so that copies on
//! two nodes have the same id, wherever they came from. A plain SHA-256 would have to hash every
//! zero of a disk that is mostly holes. So the content is cut into chunks of 1 MiB
//! ([`CHUNK_BYTES`]; the last one may be shorter), and the id is the SHA-256 of a small text:
//!
//! ```text
//! drover-image-1 SIZE            in bytes, decimal
//! DIGEST                         SHA-256 of each chunk in order, in hexadecimal, one a line
//! …
//! ```
//!
//! The digest of a chunk of zeros is computed once. The id can be checked with a shell:
//!
//! ```sh
//! { echo "drover-image-1 $(stat -c %s disk.raw)"
//!   split -b 1M --filter='sha256sum | cut -c1-64' disk.raw; } | sha256sum
//! ```
//!
//! ## Imports and copies
//! [`import()`] reads a stream in any supported format. [`ImageWriter`] takes the chunks that another
//! node's [`DiskReader`](crate::reader::DiskReader) has read. An image becomes visible when
//! everything has been verified. A raw disk is filled up with zeros to a multiple of 512 bytes.

mod digest;
mod import;
mod qcow2;
#[cfg(test)]
mod tests;
mod writer;

pub use digest::{CHUNK_BYTES, Digester, chunk_digest};
pub use import::{
    Checksums, ImportFormat, ImportGate, ImportOptions, ImportSource, ImportedImage, decoder,
    import,
};
pub use writer::ImageWriter;

/// Size limits of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageLimits {
    /// The disk's size, holes included.
    pub bytes_max: u64,
    /// The amount of data, excluding holes: a qcow2 file of a few kilobytes can expand to
    /// terabytes.
    pub data_bytes_max: u64,
}

impl Default for ImageLimits {
    /// OS images are a few gigabytes; disks of imported servers can be much larger.
    fn default() -> Self {
        Self { bytes_max: 2 << 40, data_bytes_max: 256 << 30 }
    }
}
