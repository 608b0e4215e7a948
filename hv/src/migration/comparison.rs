//! COMPARE and COMPARED, by which the first pass over a disk skips the blocks that the destination
//! has already. Both sides read their volume, so the result is right whatever the destination's holds.

use drover_copy::digest::{BLOCK_BYTES, DIGEST_BYTES, Digest, Key};

use super::wire::{self, DATA_BYTES_MAX, EXTENT_BYTES, EXTENTS_MAX, Extent};
use crate::state::{Decoder, Encoder, StateError};

/// Each extent may end with a short block.
const BLOCKS_MAX: usize = DATA_BYTES_MAX / BLOCK_BYTES + EXTENTS_MAX;
pub(super) const REQUEST_BYTES_MAX: usize =
    size_of::<Key>() + 4 + 8 + 4 + EXTENTS_MAX * EXTENT_BYTES + BLOCKS_MAX * DIGEST_BYTES;
pub(super) const REPLY_BYTES_MAX: usize = 8 + BLOCKS_MAX.div_ceil(8);

/// The payload of COMPARE.
#[derive(Debug, PartialEq)]
pub(super) struct Request {
    pub(super) key: Key,
    /// The disk's index in the shape.
    pub(super) disk: u32,
    /// The offset that the pass has reached.
    pub(super) end: u64,
    /// The ranges with data.
    pub(super) extents: Vec<Extent>,
    /// One for each block of each extent.
    pub(super) digests: Vec<Digest>,
}

impl Request {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Encoder::new();
        out.raw(&self.key);
        out.u32(self.disk);
        out.u64(self.end);
        out.raw(&wire::encode_extents(&self.extents));
        out.raw(self.digests.as_flattened());
        out.into_bytes()
    }

    pub(super) fn decode(payload: &[u8]) -> Result<Self, StateError> {
        let mut fields = Decoder::new(payload);
        let (key, disk, end) = (fields.array("key")?, fields.u32("disk")?, fields.u64("end")?);
        let count = fields.u32("extents")? as usize;
        let table = fields.raw("extents", count.saturating_mul(EXTENT_BYTES))?;
        let (extents, data_bytes) = wire::decode_extent_table(table, count)?;
        if data_bytes > DATA_BYTES_MAX as u64 || extents.iter().any(|it| it.zero || it.disk != disk)
        {
            return Err(StateError::value("extents", count, "at most 1 MiB of data on one disk"));
        }
        let blocks = extents.iter().map(|extent| extent.bytes.div_ceil(BLOCK_BYTES as u64));
        let digests = (0..blocks.sum()).map(|_: u64| fields.array("digest"));
        let digests = digests.collect::<Result<_, _>>()?;
        fields.finish("compare")?;
        Ok(Self { key, disk, end, extents, digests })
    }
}

/// The payload of COMPARED.
#[derive(Debug, PartialEq)]
pub(super) struct Reply {
    /// The destination's volume reads as zeros from the request's `end` up to this offset.
    pub(super) blank_until: u64,
    /// For each digest of the request, whether the destination has that block.
    pub(super) equal: Vec<bool>,
}

impl Reply {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Encoder::new();
        out.u64(self.blank_until);
        for bits in self.equal.chunks(8) {
            out.u8(bits.iter().rev().fold(0, |byte, bit| byte << 1 | u8::from(*bit)));
        }
        out.into_bytes()
    }

    /// Reads the reply to a request with this many digests.
    pub(super) fn decode(payload: &[u8], blocks: usize) -> Result<Self, StateError> {
        let mut fields = Decoder::new(payload);
        let blank_until = fields.u64("blank_until")?;
        let bitmap = fields.raw("equal blocks", blocks.div_ceil(8))?;
        fields.finish("compared")?;
        let equal = (0..blocks).map(|index| bitmap[index / 8] >> (index % 8) & 1 == 1).collect();
        Ok(Self { blank_until, equal })
    }
}
