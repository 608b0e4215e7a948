//! Named objects in a bucket or a directory. Every call has a deadline.

mod directory;
mod http;
mod s3;
mod socket;

use std::fmt::Debug;
use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
pub(crate) use directory::DirectoryStore;
pub(crate) use s3::{S3Store, Timeouts};

use crate::Result;

/// The object that marks an initialised target.
pub(crate) const MARKER: &str = "drover-backup.json";
/// Covers all of a marker, probe or wrapped key.
pub(crate) const SMALL_OBJECT: Range<u64> = 0..4096;

/// Names are relative to the target, with `/` between folders.
#[async_trait]
pub(crate) trait Store: Debug + Send + Sync {
    /// Writes the concatenated `parts` atomically and durably.
    async fn put(&self, name: &str, parts: Vec<Bytes>) -> Result<()>;

    /// Reads a non-empty range, or as much of it as the object has.
    async fn get(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>>;

    /// Lists a folder. A missing folder is empty.
    async fn list(&self, folder: &str) -> Result<Folder>;

    /// Deletes an object durably. A missing object is not an error.
    async fn delete(&self, name: &str) -> Result<()>;
}

/// The direct contents of a folder, by the last part of their names.
#[derive(Debug, Default)]
pub(crate) struct Folder {
    /// Names and sizes. In a directory, an incomplete `NAME` appears as `NAME.RANDOM.tmp`.
    pub(crate) objects: Vec<(String, u64)>,
    pub(crate) folders: Vec<String>,
}
