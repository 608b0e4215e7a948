//! Copies the disk of a guest on another platform into a volume, also while that guest runs.
//!
//! Each call of [`copy`] is one pass: the node sends a digest of every block that the volume has,
//! and the blocks that differ from the source are sent back. Both ends read at the same time. No
//! state is kept, so the same call makes the first copy, resumes an interrupted one, and sends the
//! last changes after the guest has stopped.
//!
//! - `source`: describes a disk, and finds its format and backing files
//! - `container`: an archive with disks, decompressed if necessary
//! - `reader`, `raw_file`, `blocks`: read a disk, without locks and never from a stale page cache
//! - `disk`: small random reads, to inspect a guest
//! - `scanner`: reads and hashes ahead on several threads
//! - `differences`: turns two lists of digests into requests
//! - `call`: the WriteVolume call
//!
//! The digests cover 4 KiB each and are keyed, so a guest cannot prepare collisions. The source
//! needs no change tracking, but the final pass must read all data.

mod blocks;
mod call;
mod container;
mod differences;
mod disk;
mod raw_file;
mod reader;
mod scanner;
mod source;
#[cfg(test)]
mod tests;

use drover_storage::block_digests::DigestKey;
use drover_types::format_size;

use crate::{client::Cluster, error::Error};
pub(crate) use blocks::Block;
use call::Call;
pub(crate) use container::Container;
pub(crate) use disk::Disk;
use scanner::Scanner;
pub(crate) use source::{Location, Source, format_named};

/// The kind of a pass.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Pass {
    /// The guest runs, so the file's metadata may be inconsistent. Ranges that cannot be read are
    /// left for a later pass.
    Live,
    /// Nothing writes to the source. Any error fails the pass.
    Final,
}

/// The progress or the result of a pass.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Report {
    /// The size of the source.
    pub(crate) size_bytes: u64,
    /// The part of the source that has been compared.
    pub(crate) done_bytes: u64,
    /// Read from the source, which excludes its holes.
    pub(crate) read_bytes: u64,
    /// The blocks that differed.
    pub(crate) changed_bytes: u64,
    /// The size of all requests.
    pub(crate) sent_bytes: u64,
    /// The size of all responses, mostly digests.
    pub(crate) received_bytes: u64,
    /// The part of the source that a live pass could not read.
    pub(crate) skipped_bytes: u64,
}

/// Makes `volume` equal to `source`, followed by zeros, and returns when that is durable. Dropping
/// the future cancels the pass.
pub(crate) async fn copy(
    cluster: &Cluster,
    source: &Source,
    volume: &str,
    pass: Pass,
    progress: impl FnMut(&Report),
) -> Result<Report, Error> {
    let key = random_key();
    let (reader, call) =
        tokio::try_join!(scanner::open(source, pass), Call::start(cluster, volume, &key))?;
    if call.volume_bytes() < reader.size() {
        return Err(Error::Conflict(format!(
            "{source} has {}, but {volume} only {}: resize the volume, or delete the domain and \
             import it again",
            format_size(reader.size()),
            format_size(call.volume_bytes())
        )));
    }
    let scanner = Scanner::new(source.to_string(), reader, pass, key, call.volume_bytes());
    call.run(scanner, progress).await
}

/// Two version 4 UUIDs have 244 bits from the system's random generator.
fn random_key() -> DigestKey {
    let mut key = DigestKey::default();
    for half in key.as_chunks_mut::<16>().0 {
        half.copy_from_slice(uuid::Uuid::new_v4().as_bytes());
    }
    key
}
