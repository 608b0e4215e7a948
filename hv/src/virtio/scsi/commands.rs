//! The commands of a disk (SPC-3 and SBC-3). This is where their untrusted fields are checked.

use std::sync::atomic::Ordering::SeqCst;

use super::{Unit, pages};
use crate::memory::GuestMemory;
use crate::virtio::Segment;
use crate::virtio::blk::{
    Action, DISCARD_SECTORS_MAX, RANGES_MAX, REQUEST_BYTES_MAX, Request, SECTOR_BYTES, Span,
    Status, ZERO_SECTORS_MAX, is_zero, segments,
};

/// Operation codes.
pub(super) mod op {
    pub(crate) const TEST_UNIT_READY: u8 = 0x00;
    pub(crate) const REQUEST_SENSE: u8 = 0x03;
    pub(crate) const READ_6: u8 = 0x08;
    pub(crate) const WRITE_6: u8 = 0x0a;
    pub(crate) const INQUIRY: u8 = 0x12;
    pub(crate) const MODE_SENSE_6: u8 = 0x1a;
    pub(crate) const START_STOP_UNIT: u8 = 0x1b;
    pub(crate) const PREVENT_ALLOW_REMOVAL: u8 = 0x1e;
    pub(crate) const READ_CAPACITY_10: u8 = 0x25;
    pub(crate) const READ_10: u8 = 0x28;
    pub(crate) const WRITE_10: u8 = 0x2a;
    pub(crate) const VERIFY_10: u8 = 0x2f;
    pub(crate) const SYNCHRONIZE_CACHE_10: u8 = 0x35;
    pub(crate) const WRITE_SAME_10: u8 = 0x41;
    pub(crate) const UNMAP: u8 = 0x42;
    pub(crate) const MODE_SENSE_10: u8 = 0x5a;
    pub(crate) const READ_16: u8 = 0x88;
    pub(crate) const WRITE_16: u8 = 0x8a;
    pub(crate) const VERIFY_16: u8 = 0x8f;
    pub(crate) const SYNCHRONIZE_CACHE_16: u8 = 0x91;
    pub(crate) const WRITE_SAME_16: u8 = 0x93;
    pub(crate) const SERVICE_ACTION_IN: u8 = 0x9e;
    pub(crate) const REPORT_LUNS: u8 = 0xa0;
    pub(crate) const READ_12: u8 = 0xa8;
    pub(crate) const WRITE_12: u8 = 0xaa;
    pub(crate) const VERIFY_12: u8 = 0xaf;
}

/// Bits of a CDB's second byte.
mod flag {
    /// In reads, writes and verifications: protection information, which the disk does not have.
    pub(super) const PROTECT: u8 = 0xe0;
    pub(super) const FORCE_UNIT_ACCESS: u8 = 0x08;
    /// In VERIFY: compare with data from the driver.
    pub(super) const BYTE_CHECK: u8 = 0x06;
    /// In WRITE SAME: the blocks may be deallocated.
    pub(super) const UNMAP: u8 = 0x08;
    /// In WRITE SAME (16): the block is zeros, and is not transferred.
    pub(super) const NO_DATA: u8 = 0x01;
    pub(super) const SERVICE_ACTION: u8 = 0x1f;
}
const READ_CAPACITY_16: u8 = 0x10;
/// The parameters of UNMAP are a header, and descriptors of a block's address u64 and a count u32.
const UNMAP_HEADER_BYTES: usize = 8;
const UNMAP_DESCRIPTOR_BYTES: usize = 16;

/// Sense key, additional sense code and qualifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sense(pub(super) [u8; 3]);

impl Sense {
    const NONE: Self = Self([0, 0, 0]);
    pub(super) const PARAMETER_LENGTH: Self = Self([0x05, 0x1a, 0x00]);
    pub(super) const INVALID_OPERATION: Self = Self([0x05, 0x20, 0x00]);
    pub(super) const OUT_OF_RANGE: Self = Self([0x05, 0x21, 0x00]);
    pub(super) const INVALID_FIELD: Self = Self([0x05, 0x24, 0x00]);
    pub(super) const NO_SUCH_LUN: Self = Self([0x05, 0x25, 0x00]);
    pub(super) const INVALID_PARAMETER: Self = Self([0x05, 0x26, 0x00]);
    pub(super) const SAVING_UNSUPPORTED: Self = Self([0x05, 0x39, 0x00]);
    pub(super) const CAPACITY_CHANGED: Self = Self([0x06, 0x2a, 0x09]);
    pub(super) const WRITE_PROTECTED: Self = Self([0x07, 0x27, 0x00]);
    /// An aborted command, which drivers retry a few times.
    pub(super) const IO_ERROR: Self = Self([0x0b, 0x00, 0x06]);

    /// The sense data in the fixed format.
    pub(super) fn data(self) -> [u8; 18] {
        let Self([key, code, qualifier]) = self;
        [0x70, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, code, qualifier, 0, 0, 0, 0]
    }
}

/// Why a command has failed.
#[derive(Debug, Clone, Copy)]
pub(super) enum Failure {
    /// The disk reports CHECK CONDITION.
    Sense(Sense),
    /// The command transfers more than its buffers hold.
    Overrun,
    /// The controller reports this response.
    Response(u32),
}

impl From<Sense> for Failure {
    fn from(sense: Sense) -> Self {
        Self::Sense(sense)
    }
}

/// A valid command.
pub(super) struct Outcome {
    /// The bytes that it transfers, which its buffers hold.
    pub(super) bytes: u64,
    pub(super) action: Action,
}

impl Outcome {
    fn done(bytes: u64) -> Self {
        Self { bytes, action: Action::Complete(Status::Ok) }
    }

    fn execute(bytes: u64, request: Request) -> Self {
        Self { bytes, action: Action::Execute { request, is_durable: false } }
    }
}

/// A command with its buffers.
pub(super) struct Command<'a> {
    pub(super) unit: &'a Unit,
    pub(super) memory: &'a GuestMemory,
    /// At least 16 bytes.
    pub(super) cdb: &'a [u8],
    /// Data for the disk.
    pub(super) output: Vec<Segment>,
    /// Space for data from the disk.
    pub(super) input: Vec<Segment>,
}

/// A big-endian number.
fn number(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |value, byte| value << 8 | u64::from(*byte))
}

impl Command<'_> {
    /// Answers the command, or translates it into a request for the volume.
    pub(super) fn run(self, lun: u16) -> Result<Outcome, Failure> {
        let (unit, cdb) = (self.unit, self.cdb);
        match cdb[0] {
            op::INQUIRY => return Ok(self.answer(&pages::inquiry(unit, cdb, lun)?, &cdb[3..5])),
            op::REPORT_LUNS => return Ok(self.answer(&pages::LUN_LIST, &cdb[6..10])),
            op::REQUEST_SENSE => {
                let sense = self.take_condition(lun).unwrap_or(Sense::NONE);
                return Ok(self.answer(&sense.data(), &cdb[4..5]));
            }
            _ => {}
        }
        if let Some(sense) = self.take_condition(lun) {
            return Err(sense.into());
        }
        match cdb[0] {
            op::READ_6 | op::READ_10 | op::READ_12 | op::READ_16 => self.transfer(false),
            op::WRITE_6 | op::WRITE_10 | op::WRITE_12 | op::WRITE_16 => self.transfer(true),
            op::SYNCHRONIZE_CACHE_10 | op::SYNCHRONIZE_CACHE_16 => {
                Ok(Outcome::execute(0, Request::Flush))
            }
            op::UNMAP => self.unmap(),
            op::WRITE_SAME_10 | op::WRITE_SAME_16 => self.write_same(),
            op::VERIFY_10 | op::VERIFY_12 | op::VERIFY_16 => {
                self.reject_flags(flag::PROTECT | flag::BYTE_CHECK)?;
                Ok(self.blocks().map(|_| Outcome::done(0))?)
            }
            op::TEST_UNIT_READY | op::START_STOP_UNIT | op::PREVENT_ALLOW_REMOVAL => {
                Ok(Outcome::done(0))
            }
            op::READ_CAPACITY_10 => Ok(self.answer(&pages::short_capacity(unit), &[u8::MAX])),
            op::SERVICE_ACTION_IN if cdb[1] & flag::SERVICE_ACTION == READ_CAPACITY_16 => {
                Ok(self.answer(&pages::capacity(unit), &cdb[10..14]))
            }
            op::SERVICE_ACTION_IN => Err(Sense::INVALID_FIELD.into()),
            op::MODE_SENSE_6 => Ok(self.answer(&pages::mode_sense(unit, cdb)?, &cdb[4..5])),
            op::MODE_SENSE_10 => Ok(self.answer(&pages::mode_sense(unit, cdb)?, &cdb[7..9])),
            _ => Err(Sense::INVALID_OPERATION.into()),
        }
    }

    /// The condition that is reported in place of an ordinary command.
    fn take_condition(&self, lun: u16) -> Option<Sense> {
        if lun != 0 {
            return Some(Sense::NO_SUCH_LUN);
        }
        // Reading first keeps the queues' workers from writing to a common cache line.
        let attention = &self.unit.has_attention;
        (attention.load(SeqCst) && attention.swap(false, SeqCst)).then_some(Sense::CAPACITY_CHANGED)
    }

    /// Returns as much of the data as the CDB's allocation length and the buffers allow.
    fn answer(&self, data: &[u8], allocation_length: &[u8]) -> Outcome {
        let data = &data[..data.len().min(number(allocation_length) as usize)];
        Outcome::done(segments::write(self.memory, &self.input, data))
    }

    fn reject_flags(&self, flags: u8) -> Result<(), Sense> {
        if self.cdb[1] & flags == 0 { Ok(()) } else { Err(Sense::INVALID_FIELD) }
    }

    fn require_writable(&self) -> Result<(), Sense> {
        if self.unit.volume.is_read_only() { Err(Sense::WRITE_PROTECTED) } else { Ok(()) }
    }

    fn span(&self, first: u64, count: u64) -> Result<Span, Sense> {
        Span::within(first, count, self.unit.volume.sectors()).ok_or(Sense::OUT_OF_RANGE)
    }

    /// The blocks that the CDB names. The group of its operation code determines the format.
    fn blocks(&self) -> Result<Span, Sense> {
        let cdb = self.cdb;
        let (first, count) = match cdb[0] >> 5 {
            0 => (number(&cdb[1..4]) & 0x1f_ffff, if cdb[4] == 0 { 256 } else { cdb[4].into() }),
            1 | 2 => (number(&cdb[2..6]), number(&cdb[7..9])),
            5 => (number(&cdb[2..6]), number(&cdb[6..10])),
            _ => (number(&cdb[2..10]), number(&cdb[10..14])),
        };
        self.span(first, count)
    }

    fn transfer(self, is_write: bool) -> Result<Outcome, Failure> {
        let has_flags = !matches!(self.cdb[0], op::READ_6 | op::WRITE_6);
        if has_flags {
            self.reject_flags(flag::PROTECT)?;
        }
        if is_write {
            self.require_writable()?;
        }
        let Span { offset, bytes, .. } = self.blocks()?;
        if bytes > REQUEST_BYTES_MAX {
            return Err(Sense::INVALID_FIELD.into());
        }
        let mut data = if is_write { self.output } else { self.input };
        segments::split_off(&mut data, bytes);
        if segments::length(&data) < bytes {
            return Err(Failure::Overrun);
        }
        let request =
            if is_write { Request::Write { offset, data } } else { Request::Read { offset, data } };
        let is_durable = has_flags && self.cdb[1] & flag::FORCE_UNIT_ACCESS != 0;
        Ok(Outcome { bytes, action: Action::Execute { request, is_durable } })
    }

    fn take_output<const N: usize>(&mut self) -> Result<[u8; N], Failure> {
        let mut bytes = [0; N];
        let is_complete = segments::take_front(self.memory, &mut self.output, &mut bytes);
        is_complete.then_some(bytes).ok_or(Failure::Overrun)
    }

    fn unmap(mut self) -> Result<Outcome, Failure> {
        self.reject_flags(u8::MAX)?;
        self.require_writable()?;
        let bytes = number(&self.cdb[7..9]);
        if bytes == 0 {
            return Ok(Outcome::done(0));
        }
        if bytes > segments::length(&self.output) {
            return Err(Failure::Overrun);
        }
        let space = bytes.checked_sub(UNMAP_HEADER_BYTES as u64).ok_or(Sense::PARAMETER_LENGTH)?;
        let header = self.take_output::<UNMAP_HEADER_BYTES>()?;
        let count = number(&header[2..4]).min(space) as usize / UNMAP_DESCRIPTOR_BYTES;
        if count > RANGES_MAX {
            return Err(Sense::INVALID_PARAMETER.into());
        }
        let mut spans = Vec::new();
        for _ in 0..count {
            let descriptor = self.take_output::<UNMAP_DESCRIPTOR_BYTES>()?;
            let sectors = number(&descriptor[8..12]);
            let span = self.span(number(&descriptor[..8]), sectors)?;
            if sectors > DISCARD_SECTORS_MAX.into() {
                return Err(Sense::INVALID_PARAMETER.into());
            }
            spans.extend((sectors > 0).then_some(span));
        }
        Ok(Outcome::execute(bytes, Request::Discard(spans)))
    }

    /// Only a block of zeros can be repeated, which is all that operating systems use.
    fn write_same(mut self) -> Result<Outcome, Failure> {
        let no_data = if self.cdb[0] == op::WRITE_SAME_16 { flag::NO_DATA } else { 0 };
        self.reject_flags(!(flag::UNMAP | no_data))?;
        self.require_writable()?;
        let span = Span { unmap: self.cdb[1] & flag::UNMAP != 0, ..self.blocks()? };
        if !(1..=ZERO_SECTORS_MAX.into()).contains(&(span.bytes / SECTOR_BYTES)) {
            return Err(Sense::INVALID_FIELD.into());
        }
        let has_data = self.cdb[1] & no_data == 0;
        if has_data && !is_zero(&self.take_output::<{ SECTOR_BYTES as usize }>()?) {
            return Err(Sense::INVALID_PARAMETER.into());
        }
        let bytes = if has_data { SECTOR_BYTES } else { 0 };
        Ok(Outcome::execute(bytes, Request::WriteZeroes(vec![span])))
    }
}
