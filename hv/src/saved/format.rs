//! The encoding of the file, as specified in `docs/saved-state-format.md`.

use crate::memory::PAGE_BYTES;
use crate::migration::wire::{DATA_BYTES_MAX, RUN_BYTES, RUNS_MAX};
use crate::state::{Decoder, Encoder, STATE_BYTES_MAX, StateError};

const MAGIC: [u8; 8] = *b"DROVSAVE";
/// The format's version. Others are refused.
pub(super) const VERSION: u16 = 1;
/// Length of the header: one sector, which a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// Offset of the header's checksum.
const CRC_OFFSET: usize = SECTOR_BYTES - 4;
/// Offset of the first record.
pub(super) const RECORDS_START: u64 = PAGE_BYTES;
const UID_BYTES_MAX: usize = 64;
/// Length of a record's header: kind, length.
pub(super) const RECORD_HEADER_BYTES: usize = 8;
pub(super) const CRC_BYTES: usize = 4;
const SHAPE_BYTES_MAX: usize = 8192;

/// The stage of a saved state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The save is in progress or was interrupted.
    Writing = 1,
    /// The state can be restored.
    Complete = 2,
    /// The state has been restored and must not be restored again.
    Restored = 3,
}

/// The header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) stage: Stage,
    /// Random ID of this save. It is part of each record's checksum, so that stale records from an
    /// earlier save are detected.
    pub(super) id: [u8; 16],
    /// The domain's uid.
    pub(super) uid: String,
    pub(super) memory_bytes: u64,
    /// Length of all records together.
    pub(super) record_bytes: u64,
    /// The number of pages in the records. The others are zero.
    pub(super) pages: u64,
}

/// Why a header cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HeaderError {
    /// It does not begin with the magic.
    Magic,
    /// Its version is not supported.
    Version(u16),
    /// Its checksum or a field is wrong.
    Damaged(String),
}

impl Header {
    /// All bytes up to the first record.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Encoder::new();
        out.raw(&MAGIC);
        out.u16(VERSION);
        out.u16(self.stage as u16);
        out.raw(&self.id);
        out.bytes(self.uid.as_bytes());
        out.u64(self.memory_bytes);
        out.u64(self.record_bytes);
        out.u64(self.pages);
        let mut sector = out.into_bytes();
        sector.resize(CRC_OFFSET, 0);
        let crc = crc32fast::hash(&sector);
        sector.extend(crc.to_le_bytes());
        sector.resize(RECORDS_START as usize, 0);
        sector
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let damaged = |error: StateError| HeaderError::Damaged(error.to_string());
        let mut fields = Decoder::new(bytes);
        if fields.array("magic") != Ok(MAGIC) {
            return Err(HeaderError::Magic);
        }
        let version = fields.u16("version").map_err(damaged)?;
        if version != VERSION {
            return Err(HeaderError::Version(version));
        }
        let mut sector = Decoder::new(bytes);
        let covered = sector.raw("header", CRC_OFFSET).map_err(damaged)?;
        if sector.u32("header crc").map_err(damaged)? != crc32fast::hash(covered) {
            return Err(HeaderError::Damaged("the checksum of its header is wrong".into()));
        }
        Self::fields(&mut fields).map_err(damaged)
    }

    fn fields(fields: &mut Decoder<'_>) -> Result<Self, StateError> {
        let stage = match fields.u16("stage")? {
            1 => Stage::Writing,
            2 => Stage::Complete,
            3 => Stage::Restored,
            other => return Err(StateError::value("stage", other, "1 to 3")),
        };
        let id = fields.array("id")?;
        let uid = String::from_utf8_lossy(fields.bytes("uid", UID_BYTES_MAX)?).into_owned();
        Ok(Self {
            stage,
            id,
            uid,
            memory_bytes: fields.u64("memory_bytes")?,
            record_bytes: fields.u64("record_bytes")?,
            pages: fields.u64("pages")?,
        })
    }
}

/// The type of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub(super) enum RecordKind {
    /// The properties that the restoring machine must match.
    Shape = 1,
    /// A state image.
    State = 2,
    /// Guest pages, encoded like a migration's PAGES message.
    Pages = 3,
    /// Empty end marker.
    End = 4,
}

impl RecordKind {
    pub(super) fn from_number(number: u32) -> Option<Self> {
        [Self::Shape, Self::State, Self::Pages, Self::End]
            .into_iter()
            .find(|kind| *kind as u32 == number)
    }

    pub(super) fn length_max(self) -> usize {
        match self {
            Self::Shape => SHAPE_BYTES_MAX,
            Self::State => STATE_BYTES_MAX,
            Self::Pages => 4 + RUNS_MAX * RUN_BYTES + DATA_BYTES_MAX,
            Self::End => 0,
        }
    }
}

/// Encodes the header that precedes a record's payload.
pub(super) fn record_header(kind: RecordKind, length: usize) -> [u8; RECORD_HEADER_BYTES] {
    let mut header = [0; RECORD_HEADER_BYTES];
    header[..4].copy_from_slice(&(kind as u32).to_le_bytes());
    header[4..].copy_from_slice(&(length as u32).to_le_bytes());
    header
}

/// The checksum of a record, which includes the save's id and the record's number.
pub(super) fn record_crc(id: &[u8; 16], number: u64, header: &[u8], payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(id);
    crc.update(&number.to_le_bytes());
    crc.update(header);
    crc.update(payload);
    crc.finalize()
}
