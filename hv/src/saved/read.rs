//! Reading a saved state. Each record's checksum is verified before the record is used.

use vm_memory::{Bytes, GuestAddress};

use super::format::{
    CRC_BYTES, Header, HeaderError, RECORD_HEADER_BYTES, RECORDS_START, RecordKind, Stage, VERSION,
    record_crc,
};
use super::write::CHUNK_BYTES;
use super::{RestoreError, StateFile};
use crate::memory::GuestMemory;
use crate::migratable::Shape;
use crate::migration::wire;
use crate::state::{self, Decoder, MachineState, StateError};

/// Reads the header of a complete state of this domain; `None` when the state was restored before.
pub(super) fn open(target: &dyn StateFile, uid: &str) -> Result<Option<Header>, RestoreError> {
    if target.bytes() < RECORDS_START {
        return Err(RestoreError::NoState);
    }
    let mut bytes = vec![0; RECORDS_START as usize];
    read_at(target, &mut bytes, 0)?;
    let header = Header::decode(&bytes).map_err(|error| match error {
        HeaderError::Magic => RestoreError::NoState,
        HeaderError::Version(found) => RestoreError::Version { found, accepted: VERSION },
        HeaderError::Damaged(what) => RestoreError::Damaged(what),
    })?;
    if header.uid != uid {
        let (found, accepted) = (header.uid, uid.to_owned());
        return Err(RestoreError::OtherDomain { found, accepted });
    }
    match header.stage {
        Stage::Complete => Ok(Some(header)),
        Stage::Restored => Ok(None),
        Stage::Writing => Err(RestoreError::Incomplete),
    }
}

/// Reads all records: the pages into `memory`, which has to be zero, and the machine's state, which
/// has to fit this shape. After an error the memory cannot be used.
pub(super) fn read(
    target: &dyn StateFile,
    header: &Header,
    shape: &Shape,
    memory: &GuestMemory,
    may_go_on: &dyn Fn() -> Result<(), RestoreError>,
) -> Result<MachineState, RestoreError> {
    let end = RECORDS_START.checked_add(header.record_bytes);
    let Some(end) = end.filter(|end| *end <= target.bytes()) else {
        let (has, needs) = (target.bytes(), header.record_bytes);
        let what = format!("its records need {needs} bytes, but the volume has {has}");
        return Err(RestoreError::Damaged(what));
    };
    let id = header.id;
    let buffer = Vec::with_capacity(CHUNK_BYTES);
    let mut reader = RecordReader {
        target,
        id,
        may_go_on,
        buffer,
        taken: 0,
        at: RECORDS_START,
        end,
        records: 0,
    };
    let mut payload = Vec::new();

    reader.expect(RecordKind::Shape, &mut payload)?;
    let mut fields = Decoder::new(&payload);
    let theirs = Shape::decode(&mut fields)?;
    fields.finish("shape")?;
    shape.clone().with_sharing_of(&theirs).accepts(&theirs).map_err(RestoreError::Mismatch)?;

    reader.expect(RecordKind::State, &mut payload)?;
    let state = state::decode(&payload)?;

    // Runs are in ascending order.
    let (mut pages, mut next) = (0, 0);
    loop {
        match reader.next(&mut payload)? {
            RecordKind::Pages => pages += fill(memory, &payload, &mut next)?,
            RecordKind::End => break,
            kind => return Err(reader.damaged(&format!("is {kind:?}; accepted: Pages or End"))),
        }
    }
    if !reader.is_at_end() || pages != header.pages {
        let wanted = header.pages;
        let what = format!("{pages} pages; accepted: {wanted}, with no trailing data");
        return Err(RestoreError::Damaged(what));
    }
    Ok(state)
}

/// Copies the pages of a record into memory; returns their number.
fn fill(memory: &GuestMemory, payload: &[u8], next: &mut u64) -> Result<u64, RestoreError> {
    let mut fields = Decoder::new(payload);
    let count = fields.u32("runs")? as usize;
    let table = fields.raw("runs", count.saturating_mul(wire::RUN_BYTES))?;
    let mut data = fields.raw("page data", fields.left())?;
    let mut pages = 0;
    for run in wire::decode_runs(table, count, data.len())? {
        if run.zero || run.start < *next {
            let what = StateError::value("run", format!("{run:?}"), "pages in order, not zero");
            return Err(what.into());
        }
        let (bytes, rest) = data.split_at(run.bytes() as usize);
        data = rest;
        let Ok(()) = memory.write_slice(bytes, GuestAddress(run.start)) else {
            return Err(RestoreError::Damaged(format!("{run:?} is outside of memory")));
        };
        *next = run.start + run.bytes();
        pages += u64::from(run.pages);
    }
    Ok(pages)
}

fn read_at(target: &dyn StateFile, buffer: &mut [u8], offset: u64) -> Result<(), RestoreError> {
    target.read_at(buffer, offset).map_err(RestoreError::Read)
}

struct RecordReader<'a> {
    target: &'a dyn StateFile,
    id: [u8; 16],
    may_go_on: &'a dyn Fn() -> Result<(), RestoreError>,
    buffer: Vec<u8>,
    /// How much of the buffer was used.
    taken: usize,
    /// The offset of the next read, and the end of the records.
    at: u64,
    end: u64,
    records: u64,
}

impl RecordReader<'_> {
    fn is_at_end(&self) -> bool {
        self.taken == self.buffer.len() && self.at == self.end
    }

    fn damaged(&self, what: &str) -> RestoreError {
        RestoreError::Damaged(format!("record {} {what}", self.records))
    }

    fn expect(&mut self, wanted: RecordKind, payload: &mut Vec<u8>) -> Result<(), RestoreError> {
        match self.next(payload)? {
            kind if kind == wanted => Ok(()),
            kind => Err(self.damaged(&format!("is {kind:?}; accepted: {wanted:?}"))),
        }
    }

    fn next(&mut self, payload: &mut Vec<u8>) -> Result<RecordKind, RestoreError> {
        self.records += 1;
        self.take(RECORD_HEADER_BYTES, payload)?;
        let mut header = [0; RECORD_HEADER_BYTES];
        header.copy_from_slice(payload);
        let mut fields = Decoder::new(&header);
        let (number, length) = (fields.u32("record kind")?, fields.u32("record length")? as usize);
        let kind = RecordKind::from_number(number).filter(|kind| length <= kind.length_max());
        let kind =
            kind.ok_or_else(|| self.damaged(&format!("has kind {number} and {length} bytes")))?;
        self.take(length + CRC_BYTES, payload)?;
        let crc = payload.split_off(length);
        let expected = record_crc(&self.id, self.records - 1, &header, payload);
        if crc != expected.to_le_bytes() {
            return Err(self.damaged("has the wrong checksum"));
        }
        Ok(kind)
    }

    /// Replaces the content of `out` by the next bytes.
    fn take(&mut self, mut length: usize, out: &mut Vec<u8>) -> Result<(), RestoreError> {
        let ahead = (self.buffer.len() - self.taken) as u64 + (self.end - self.at);
        if (length as u64) > ahead {
            return Err(self.damaged("is truncated"));
        }
        out.clear();
        while length > 0 {
            if self.taken == self.buffer.len() {
                self.refill()?;
            }
            let now = length.min(self.buffer.len() - self.taken);
            out.extend_from_slice(&self.buffer[self.taken..self.taken + now]);
            self.taken += now;
            length -= now;
        }
        Ok(())
    }

    fn refill(&mut self) -> Result<(), RestoreError> {
        (self.may_go_on)()?;
        let chunk = (CHUNK_BYTES - self.at as usize % CHUNK_BYTES) as u64;
        self.buffer.resize(chunk.min(self.end - self.at) as usize, 0);
        read_at(self.target, &mut self.buffer, self.at)?;
        self.at += self.buffer.len() as u64;
        self.taken = 0;
        Ok(())
    }
}
