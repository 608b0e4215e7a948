//! Writing a saved state: records in large sequential writes, and the header last.

use vm_memory::{Bytes, GuestAddress};

use super::format::{
    CRC_BYTES, Header, RECORD_HEADER_BYTES, RECORDS_START, RecordKind, Stage, record_crc,
    record_header,
};
use super::{ROOM_BYTES, SaveError, StateFile};
use crate::memory::{DirtyPages, GuestMemory};
use crate::migratable::Shape;
use crate::migration::pages::Batches;
use crate::migration::wire;
use crate::state::Encoder;

/// Length and alignment of each write.
pub(super) const CHUNK_BYTES: usize = 1 << 20;
/// Sync interval in bytes. Periodic syncs let the timeout detect a slow disk and keep the final
/// sync short.
const UNSYNCED_BYTES_MAX: u64 = 64 << 20;

/// The parts of a paused guest that are saved.
pub(super) struct PausedGuest<'a> {
    pub(super) shape: &'a Shape,
    pub(super) image: &'a [u8],
    pub(super) memory: &'a GuestMemory,
}

/// Writes the first header, after which an earlier state in this file cannot be restored any more.
pub(super) fn begin(target: &dyn StateFile, header: &Header) -> Result<(), SaveError> {
    assert_eq!(header.stage, Stage::Writing);
    put_header(target, header)
}

/// Writes the records durably; returns the header that completes the state.
pub(super) fn write(
    target: &dyn StateFile,
    header: &Header,
    content: &PausedGuest<'_>,
    may_go_on: &dyn Fn() -> Result<(), SaveError>,
) -> Result<Header, SaveError> {
    let mut writer = Writer {
        target,
        id: header.id,
        may_go_on,
        wanted: header.memory_bytes.saturating_add(ROOM_BYTES),
        buffer: Vec::with_capacity(CHUNK_BYTES),
        at: RECORDS_START,
        unsynced: 0,
        records: 0,
    };
    let mut shape = Encoder::new();
    content.shape.encode(&mut shape);
    writer.record(RecordKind::Shape, &shape.into_bytes())?;
    writer.record(RecordKind::State, content.image)?;
    let mut pages = 0;
    let present = DirtyPages::present(content.memory);
    for batch in Batches::new(content.memory, present.ranges(), true) {
        may_go_on()?;
        if batch.runs.is_empty() {
            continue;
        }
        let mut payload = wire::encode_runs(&batch.runs);
        payload.reserve_exact(batch.data_bytes);
        for run in &batch.runs {
            let start = payload.len();
            payload.resize(start + run.bytes() as usize, 0);
            let read = content.memory.read_slice(&mut payload[start..], GuestAddress(run.start));
            assert!(read.is_ok(), "a page outside of memory");
            pages += u64::from(run.pages);
        }
        writer.record(RecordKind::Pages, &payload)?;
    }
    writer.record(RecordKind::End, &[])?;
    writer.flush()?;
    let record_bytes = writer.at - RECORDS_START;
    sync(target)?;
    Ok(Header { stage: Stage::Complete, record_bytes, pages, ..header.clone() })
}

/// Completes the state durably. On failure the first header is written again.
pub(super) fn commit(target: &dyn StateFile, header: &Header) -> Result<(), SaveError> {
    assert_eq!(header.stage, Stage::Complete);
    let Err(error) = put_header(target, header) else { return Ok(()) };
    if let Err(again) = put_header(target, &Header { stage: Stage::Writing, ..header.clone() }) {
        tracing::error!(%again, "the guest keeps running, but a complete saved state may be on disk: do not restore it");
    }
    Err(error)
}

/// Marks the state as restored, durably.
pub(super) fn mark_restored(target: &dyn StateFile, header: &Header) -> std::io::Result<()> {
    let header = Header { stage: Stage::Restored, ..header.clone() };
    target.write_at(&header.encode(), 0)?;
    target.sync()
}

fn put_header(target: &dyn StateFile, header: &Header) -> Result<(), SaveError> {
    let failed = |source| SaveError::Write { step: "writing the header", source };
    if target.bytes() < RECORDS_START {
        return Err(too_small(target, header.memory_bytes.saturating_add(ROOM_BYTES)));
    }
    target.write_at(&header.encode(), 0).map_err(failed)?;
    sync(target)
}

fn sync(target: &dyn StateFile) -> Result<(), SaveError> {
    target.sync().map_err(|source| SaveError::Write { step: "syncing the saved state", source })
}

fn too_small(target: &dyn StateFile, wanted: u64) -> SaveError {
    SaveError::TooSmall { bytes: target.bytes(), wanted }
}

struct Writer<'a> {
    target: &'a dyn StateFile,
    id: [u8; 16],
    may_go_on: &'a dyn Fn() -> Result<(), SaveError>,
    /// The length that would be enough, for the error.
    wanted: u64,
    /// The bytes for the next write, at offset `at`.
    buffer: Vec<u8>,
    at: u64,
    unsynced: u64,
    records: u64,
}

impl Writer<'_> {
    fn record(&mut self, kind: RecordKind, payload: &[u8]) -> Result<(), SaveError> {
        assert!(payload.len() <= kind.length_max(), "a record is longer than readers accept");
        let header: [u8; RECORD_HEADER_BYTES] = record_header(kind, payload.len());
        let crc: [u8; CRC_BYTES] =
            record_crc(&self.id, self.records, &header, payload).to_le_bytes();
        self.records += 1;
        self.put(&header)?;
        self.put(payload)?;
        self.put(&crc)
    }

    fn put(&mut self, mut bytes: &[u8]) -> Result<(), SaveError> {
        while !bytes.is_empty() {
            let chunk = CHUNK_BYTES - self.at as usize % CHUNK_BYTES;
            let (now, rest) = bytes.split_at(bytes.len().min(chunk - self.buffer.len()));
            self.buffer.extend_from_slice(now);
            bytes = rest;
            if self.buffer.len() == chunk {
                self.flush()?;
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), SaveError> {
        (self.may_go_on)()?;
        let bytes = self.buffer.len() as u64;
        if self.target.bytes().saturating_sub(self.at) < bytes {
            return Err(too_small(self.target, self.wanted));
        }
        self.target
            .write_at(&self.buffer, self.at)
            .map_err(|source| SaveError::Write { step: "writing the records", source })?;
        self.buffer.clear();
        self.at += bytes;
        self.unsynced += bytes;
        if self.unsynced >= UNSYNCED_BYTES_MAX {
            sync(self.target)?;
            self.unsynced = 0;
        }
        Ok(())
    }
}
