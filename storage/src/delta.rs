//! Makes a volume equal to a disk on another node, by changing only the blocks that differ.
//!
//! ```text
//! target ── digests() ──▶ patches() ◀── chunks ── source
//! target ◀── apply() ────────┘
//! ```
//!
//! The target is read, not trusted, so it may hold anything. All three streams ascend, and leave out
//! ranges of zeros. Their items may be empty, so that each takes at most one read to produce.

use std::iter::Peekable;

use drover_copy::digest::{BLOCK_BYTES, BlockHasher, Digest, ZERO_DIGEST};

use crate::image::CHUNK_BYTES;
use crate::reader::{AlignedBuffer, Chunk};
use crate::{PoolError, Result, VolumeUpdater, sparse};

/// The number of blocks in a range.
pub const RANGE_BLOCKS: usize = CHUNK_BYTES as usize / BLOCK_BYTES;
/// Stands for a block that cannot be read, which is then replaced.
const UNREADABLE: Digest = [0xff; size_of::<Digest>()];

const KEEP: u8 = 0;
const WRITE: u8 = 1;
const CLEAR: u8 = 2;

/// The content of one range of the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeDigests {
    /// A multiple of [`CHUNK_BYTES`].
    pub offset: u64,
    /// One for each block; none if the range is zeros.
    pub digests: Vec<Digest>,
}

/// The changes to one range of the target.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Patch {
    /// A multiple of [`CHUNK_BYTES`].
    pub offset: u64,
    /// For each block, 0 to keep, 1 to write, or 2 to zero it. Empty if nothing changes.
    pub actions: Vec<u8>,
    /// The blocks to write.
    pub data: Vec<u8>,
    /// The length of the data blocks that the target has already.
    pub reused_bytes: u64,
}

impl Patch {
    /// The CRC-32 that protects it on the way.
    pub fn checksum(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        for part in [&self.offset.to_le_bytes()[..], &self.actions, &self.data] {
            hasher.update(part);
        }
        hasher.finalize()
    }
}

/// Reads the target.
pub fn digests(target: &VolumeUpdater, hasher: &BlockHasher) -> impl Iterator<Item = RangeDigests> {
    let (mut buffer, mut next) = (AlignedBuffer::new(CHUNK_BYTES as usize), 0);
    std::iter::from_fn(move || {
        let start = Some(target.next_data(next)).filter(|start| *start < target.bytes())?;
        let offset = start - start % CHUNK_BYTES;
        next = offset + CHUNK_BYTES;
        let content = &mut buffer[..CHUNK_BYTES.min(target.bytes() - offset) as usize];
        let digests = match target.read(offset, content) {
            Ok(()) if sparse::is_zero(content) => Vec::new(),
            Ok(()) => hasher.digests(content).collect(),
            Err(_) => vec![UNREADABLE; content.len().div_ceil(BLOCK_BYTES)],
        };
        Some(RangeDigests { offset, digests })
    })
}

/// The patches that turn the target into the source, and into zeros beyond the source's end.
pub fn patches<E>(
    hasher: &BlockHasher,
    source: impl Iterator<Item = std::result::Result<Chunk, E>>,
    target: impl Iterator<Item = std::result::Result<RangeDigests, E>>,
) -> impl Iterator<Item = std::result::Result<Patch, E>> {
    let (mut source, mut target) = (source.peekable(), target.peekable());
    std::iter::from_fn(move || {
        // An error goes first.
        let ours = source.peek().map(|next| next.as_ref().map_or(0, |chunk| chunk.offset));
        let theirs = target.peek().map(|next| next.as_ref().map_or(0, |range| range.offset));
        let offset = ours.into_iter().chain(theirs).min()?;
        let mut compare = || {
            let chunk = take(&mut source, ours == Some(offset))?;
            let range = take(&mut target, theirs == Some(offset))?;
            let data = chunk.map(|chunk| chunk.bytes).unwrap_or_default();
            Ok(diff(hasher, offset, data, &range.map(|range| range.digests).unwrap_or_default()))
        };
        Some(compare())
    })
}

fn take<T, E>(
    items: &mut Peekable<impl Iterator<Item = std::result::Result<T, E>>>,
    is_next: bool,
) -> std::result::Result<Option<T>, E> {
    if is_next { items.next().transpose() } else { Ok(None) }
}

fn diff(hasher: &BlockHasher, offset: u64, mut data: Vec<u8>, target: &[Digest]) -> Patch {
    let blocks = data.len().div_ceil(BLOCK_BYTES).max(target.len());
    data.resize(blocks * BLOCK_BYTES, 0);
    let (mut patch, mut kept) = (Patch { offset, ..Patch::default() }, 0);
    for index in 0..blocks {
        let range = index * BLOCK_BYTES..(index + 1) * BLOCK_BYTES;
        let theirs = target.get(index).filter(|digest| **digest != ZERO_DIGEST);
        let action = match (sparse::is_zero(&data[range.clone()]), theirs) {
            (true, None) => KEEP,
            (true, Some(_)) => CLEAR,
            (false, Some(theirs)) if hasher.digests(&data[range.clone()]).eq([*theirs]) => {
                patch.reused_bytes += BLOCK_BYTES as u64;
                KEEP
            }
            (false, _) => {
                if range.start != kept {
                    data.copy_within(range, kept);
                }
                kept += BLOCK_BYTES;
                WRITE
            }
        };
        patch.actions.push(action);
    }
    if patch.actions.iter().all(|action| *action == KEEP) {
        patch.actions.clear();
    }
    data.truncate(kept);
    Patch { data, ..patch }
}

/// Changes the target.
///
/// # Errors
/// [`PoolError::Invalid`] for a malformed patch; [`PoolError::NoRoom`] before the pool is full.
pub fn apply(target: &VolumeUpdater, patch: &Patch) -> Result<()> {
    let writes = patch.actions.iter().filter(|action| **action == WRITE).count();
    if writes * BLOCK_BYTES != patch.data.len() || patch.actions.iter().any(|it| *it > CLEAR) {
        let value = format!("{writes} blocks with {} bytes", patch.data.len());
        return Err(PoolError::invalid("patch", value, "4096 bytes for each block to write"));
    }
    let (mut offset, mut data) = (patch.offset, &patch.data[..]);
    for run in patch.actions.chunk_by(|one, next| one == next) {
        let length = run.len() * BLOCK_BYTES;
        match run[0] {
            WRITE => target.write(offset, data.split_off(..length).unwrap_or_default())?,
            CLEAR => target.clear(offset, length as u64)?,
            _ => {}
        }
        offset = offset.saturating_add(length as u64);
    }
    Ok(())
}

/// Makes the target equal to a source whose chunks arrive here in full.
///
/// # Errors
/// Those of the source and of [`apply`].
pub fn replace<E: From<PoolError>>(
    target: &VolumeUpdater,
    hasher: &BlockHasher,
    source: impl Iterator<Item = std::result::Result<Chunk, E>>,
) -> std::result::Result<(), E> {
    patches(hasher, source, digests(target, hasher).map(Ok))
        .try_for_each(|patch| Ok(apply(target, &patch?)?))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use proptest::prelude::*;

    use super::*;
    use crate::pool::{PoolSpec, VolumeId};

    fn blocks() -> impl Strategy<Value = Vec<(u64, u8)>> {
        prop::collection::vec(
            ((0u64..8, 250u64..262).prop_map(|(a, b)| a * 256 + b), 0u8..3),
            0..40,
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn any_base_becomes_the_source_and_only_differing_blocks_are_sent(
            contents in [blocks(), blocks()],
        ) {
            let dir = tempfile::tempdir().unwrap();
            let pool = crate::pool::open(&PoolSpec::Dir { path: dir.path().into() }, "a").unwrap();
            let source = VolumeId::from(uuid::Uuid::nil());
            // The base is longer than the source.
            let [mut new, old] = [(source, 8 << 20, 0), (source.base(), 12 << 20, 1)].map(|(id, bytes, index)| {
                let path = pool.create_volume(id, bytes).unwrap().path;
                let file = std::fs::File::options().write(true).open(&path).unwrap();
                for (block, value) in contents[index].iter().filter(|it| it.0 * 4096 < bytes) {
                    file.write_all_at(&[*value; 4096], block * 4096).unwrap();
                }
                std::fs::read(path).unwrap()
            });
            new.resize(old.len(), 0);
            let (reader, hasher) = (pool.open_volume(source).unwrap(), BlockHasher::new(&[1; 32]));
            let (target, mut sent) = (VolumeUpdater::open(&pool, source.base()).unwrap(), 0);
            for patch in patches(&hasher, reader.steps(), digests(&target, &hasher).map(Ok)) {
                let patch = patch.unwrap();
                sent += patch.data.len();
                apply(&target, &patch).unwrap();
            }
            let differing = new.chunks(4096).zip(old.chunks(4096)).filter(|(new, old)| new != old && new[0] != 0);
            prop_assert_eq!(sent, differing.count() * 4096);
            prop_assert!(std::fs::read(pool.activate(source.base()).unwrap()).unwrap() == new);
        }
    }
}
