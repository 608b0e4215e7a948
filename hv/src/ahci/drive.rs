//! The commands of the disk (ATA8-ACS). This is where their untrusted fields are checked.

use std::sync::Arc;

use super::command_list::Regions;
use super::fis::{self, Registers, error};
use super::identify::identify;
use super::port::Ending;
use crate::state::{Decoder, Encoder, StateError};
use crate::virtio::blk::{
    Action, Description, Request, SECTOR_BYTES, Span, Status, Volume, segments,
};

/// Command codes.
pub(super) mod code {
    pub(crate) const DATA_SET_MANAGEMENT: u8 = 0x06;
    pub(crate) const DEVICE_RESET: u8 = 0x08;
    pub(crate) const RECALIBRATE: u8 = 0x10;
    pub(crate) const READ_SECTORS: u8 = 0x20;
    pub(crate) const READ_SECTORS_EXT: u8 = 0x24;
    pub(crate) const READ_DMA_EXT: u8 = 0x25;
    pub(crate) const READ_NATIVE_MAX_ADDRESS_EXT: u8 = 0x27;
    pub(crate) const READ_MULTIPLE_EXT: u8 = 0x29;
    pub(crate) const READ_LOG_EXT: u8 = 0x2f;
    pub(crate) const WRITE_SECTORS: u8 = 0x30;
    pub(crate) const WRITE_SECTORS_EXT: u8 = 0x34;
    pub(crate) const WRITE_DMA_EXT: u8 = 0x35;
    pub(crate) const WRITE_MULTIPLE_EXT: u8 = 0x39;
    pub(crate) const WRITE_DMA_FUA_EXT: u8 = 0x3d;
    pub(crate) const READ_VERIFY: u8 = 0x40;
    pub(crate) const READ_VERIFY_EXT: u8 = 0x42;
    pub(crate) const READ_QUEUED: u8 = 0x60;
    pub(crate) const WRITE_QUEUED: u8 = 0x61;
    pub(crate) const SEEK: u8 = 0x70;
    pub(crate) const EXECUTE_DEVICE_DIAGNOSTIC: u8 = 0x90;
    pub(crate) const INITIALIZE_DEVICE_PARAMETERS: u8 = 0x91;
    pub(crate) const READ_MULTIPLE: u8 = 0xc4;
    pub(crate) const WRITE_MULTIPLE: u8 = 0xc5;
    pub(crate) const SET_MULTIPLE_MODE: u8 = 0xc6;
    pub(crate) const READ_DMA: u8 = 0xc8;
    pub(crate) const WRITE_DMA: u8 = 0xca;
    pub(crate) const WRITE_MULTIPLE_FUA_EXT: u8 = 0xce;
    pub(crate) const STANDBY_IMMEDIATE: u8 = 0xe0;
    pub(crate) const IDLE_IMMEDIATE: u8 = 0xe1;
    pub(crate) const STANDBY: u8 = 0xe2;
    pub(crate) const IDLE: u8 = 0xe3;
    pub(crate) const CHECK_POWER_MODE: u8 = 0xe5;
    pub(crate) const SLEEP: u8 = 0xe6;
    pub(crate) const FLUSH_CACHE: u8 = 0xe7;
    pub(crate) const FLUSH_CACHE_EXT: u8 = 0xea;
    pub(crate) const IDENTIFY_DEVICE: u8 = 0xec;
    pub(crate) const SET_FEATURES: u8 = 0xef;
    pub(crate) const SECURITY_FREEZE_LOCK: u8 = 0xf5;
    pub(crate) const READ_NATIVE_MAX_ADDRESS: u8 = 0xf8;

    /// The current code of a command that also has an obsolete one.
    pub(crate) fn current(code: u8) -> u8 {
        match code {
            // The variants without retries, and WRITE VERIFY.
            0x21 => READ_SECTORS,
            0x31 | 0x3c => WRITE_SECTORS,
            0x41 => READ_VERIFY,
            0xc9 => READ_DMA,
            0xcb => WRITE_DMA,
            // Power management before ATA-4.
            0x94 => STANDBY_IMMEDIATE,
            0x95 => IDLE_IMMEDIATE,
            0x96 => STANDBY,
            0x97 => IDLE,
            0x98 => CHECK_POWER_MODE,
            0x99 => SLEEP,
            _ => code,
        }
    }
}

/// The subcommands of SET FEATURES.
pub(super) mod feature {
    pub(crate) const ENABLE_WRITE_CACHE: u8 = 0x02;
    pub(crate) const SET_TRANSFER_MODE: u8 = 0x03;
    pub(crate) const ENABLE_POWER_MANAGEMENT: u8 = 0x05;
    pub(crate) const ENABLE_ACOUSTIC_MANAGEMENT: u8 = 0x42;
    pub(crate) const DISABLE_LOOK_AHEAD: u8 = 0x55;
    pub(crate) const KEEP_SETTINGS: u8 = 0x66;
    pub(crate) const DISABLE_WRITE_CACHE: u8 = 0x82;
    pub(crate) const DISABLE_POWER_MANAGEMENT: u8 = 0x85;
    pub(crate) const ENABLE_LOOK_AHEAD: u8 = 0xaa;
    pub(crate) const DISABLE_ACOUSTIC_MANAGEMENT: u8 = 0xc2;
    pub(crate) const REVERT_SETTINGS: u8 = 0xcc;
    /// CompactFlash's subcommands without an effect, which QEMU accepts for all disks.
    pub(crate) const NO_OPERATION: [u8; 4] = [0x67, 0x69, 0x96, 0x9a];
}

/// Bits of the device register.
const USES_LBA: u8 = 0x40;
const FORCE_UNIT_ACCESS: u8 = 0x80;
/// The transfer modes of SET FEATURES are a kind and, in the lowest three bits, a number.
pub(super) const MULTIWORD_DMA: u8 = 0x20;
pub(super) const ULTRA_DMA: u8 = 0x40;
/// The most sectors in a block of READ MULTIPLE. The controller hides blocks from the driver.
pub(super) const MULTIPLE_MAX: u8 = 16;
const LOG_DIRECTORY: u64 = 0x00;
pub(super) const NCQ_ERROR_LOG: u64 = 0x10;
const TRIM: u16 = 1;
const BLOCK_BYTES: usize = SECTOR_BYTES as usize;

/// The bytes that a valid command transfers and the engine's part, or else the error register.
type Outcome = Result<(u64, Action), u8>;
const DONE: Outcome = Ok((0, Action::Complete(Status::Ok)));
const FLUSH: Outcome = Ok((0, Action::Execute { request: Request::Flush, is_durable: false }));

/// A command from the driver.
pub(super) struct Command<'a> {
    pub(super) code: u8,
    pub(super) features: u16,
    /// They become the registers of the result.
    pub(super) registers: Registers,
    pub(super) slot: u8,
    pub(super) regions: Regions<'a>,
}

/// The format in which a command names its sectors.
#[derive(Clone, Copy)]
enum Addressing {
    Bits28,
    Bits48,
    Queued,
}

impl Command<'_> {
    pub(super) fn ending(&self) -> Ending {
        match self.code {
            code::READ_QUEUED | code::WRITE_QUEUED => Ending::Queued,
            code::IDENTIFY_DEVICE
            | code::READ_LOG_EXT
            | code::READ_SECTORS
            | code::READ_SECTORS_EXT
            | code::READ_MULTIPLE
            | code::READ_MULTIPLE_EXT => Ending::PioRead,
            code::EXECUTE_DEVICE_DIAGNOSTIC => Ending::Diagnostic,
            _ => Ending::Registers,
        }
    }

    /// Returns one block of data.
    fn answer(&self, block: &[u8]) -> Outcome {
        let buffers = self.regions.buffers(SECTOR_BYTES, true).ok_or(error::ABORTED)?;
        Ok((segments::write(self.regions.memory, &buffers, block), Action::Complete(Status::Ok)))
    }

    fn read_log(&self, error_log: &[u8]) -> Outcome {
        let mut block = [0; BLOCK_BYTES];
        match (self.registers.lba, self.registers.count) {
            // The directory's version, and the number of blocks of each log.
            (LOG_DIRECTORY, 1) => (block[0], block[2 * NCQ_ERROR_LOG as usize]) = (1, 1),
            (NCQ_ERROR_LOG, 1) => {
                block[..error_log.len()].copy_from_slice(error_log);
                block[BLOCK_BYTES - 1] = fis::checksum(&block);
            }
            _ => return Err(error::ABORTED),
        }
        self.answer(&block)
    }
}

/// The disk and its settings, which survive resets.
pub(super) struct Drive {
    pub(super) volume: Arc<Volume>,
    pub(super) description: Description,
    /// The size that the guest knows. The volume may have grown since.
    pub(super) sectors: u64,
    pub(super) has_write_cache: bool,
    pub(super) dma_mode: u8,
    pub(super) multiple: u8,
}

impl Drive {
    pub(super) fn new(volume: Arc<Volume>, description: Description) -> Self {
        Self {
            sectors: volume.sectors(),
            volume,
            description,
            has_write_cache: true,
            dma_mode: ULTRA_DMA | 5,
            multiple: MULTIPLE_MAX,
        }
    }

    /// Answers the command, or translates it into a request for the volume.
    pub(super) fn run(&mut self, command: &mut Command<'_>, error_log: &[u8]) -> Outcome {
        use Addressing::{Bits28, Bits48, Queued};
        let Registers { device, count, .. } = command.registers;
        match command.code {
            code::READ_QUEUED => self.read(command, Queued),
            code::WRITE_QUEUED => self.write(command, Queued, device & FORCE_UNIT_ACCESS != 0),
            code::READ_SECTORS | code::READ_MULTIPLE | code::READ_DMA => self.read(command, Bits28),
            code::READ_SECTORS_EXT | code::READ_MULTIPLE_EXT | code::READ_DMA_EXT => {
                self.read(command, Bits48)
            }
            code::WRITE_SECTORS | code::WRITE_MULTIPLE | code::WRITE_DMA => {
                self.write(command, Bits28, false)
            }
            code::WRITE_SECTORS_EXT | code::WRITE_MULTIPLE_EXT | code::WRITE_DMA_EXT => {
                self.write(command, Bits48, false)
            }
            code::WRITE_MULTIPLE_FUA_EXT | code::WRITE_DMA_FUA_EXT => {
                self.write(command, Bits48, true)
            }
            code::READ_VERIFY => self.sectors_of(command, Bits28).and(DONE),
            code::READ_VERIFY_EXT => self.sectors_of(command, Bits48).and(DONE),
            code::DATA_SET_MANAGEMENT => self.trim(command),
            code::FLUSH_CACHE | code::FLUSH_CACHE_EXT => FLUSH,
            code::STANDBY_IMMEDIATE | code::STANDBY | code::SLEEP => FLUSH,
            // Only CD drives have DEVICE RESET, but GRUB cannot recover from an error without it.
            code::IDLE_IMMEDIATE | code::IDLE | code::DEVICE_RESET => DONE,
            // The disk has no heads to move and no password to protect. Windows sends SECURITY
            // FREEZE LOCK to every disk, and Windows 8 can crash if it fails.
            code::RECALIBRATE
            | code::SEEK
            | code::EXECUTE_DEVICE_DIAGNOSTIC
            | code::INITIALIZE_DEVICE_PARAMETERS
            | code::SECURITY_FREEZE_LOCK => DONE,
            code::READ_NATIVE_MAX_ADDRESS => {
                let last = self.sectors.saturating_sub(1).min(0x0fff_ffff);
                command.registers.lba = last & 0xff_ffff;
                command.registers.device = device & 0xf0 | (last >> 24) as u8;
                DONE
            }
            code::READ_NATIVE_MAX_ADDRESS_EXT => {
                command.registers.lba = self.sectors.saturating_sub(1);
                DONE
            }
            code::CHECK_POWER_MODE => {
                const ACTIVE: u16 = 0xff;
                command.registers.count = ACTIVE;
                DONE
            }
            code::IDENTIFY_DEVICE => command.answer(&identify(self)),
            code::READ_LOG_EXT => command.read_log(error_log),
            code::SET_FEATURES => self.set_feature(command.features as u8, count as u8),
            code::SET_MULTIPLE_MODE if matches!(count as u8, 0 | 1 | 2 | 4 | 8 | MULTIPLE_MAX) => {
                self.multiple = count as u8;
                DONE
            }
            _ => Err(error::ABORTED),
        }
    }

    fn span(&self, first: u64, count: u64) -> Result<Span, u8> {
        Span::within(first, count, self.sectors).ok_or(error::NOT_FOUND)
    }

    /// The sectors that a command names. A count of 0 is one more than its field can hold.
    fn sectors_of(&self, command: &Command<'_>, addressing: Addressing) -> Result<Span, u8> {
        let Registers { lba, device, count } = command.registers;
        let sectors = |count: u16, most: u64| (u64::from(count) + most - 1) % most + 1;
        match addressing {
            Addressing::Bits28 if device & USES_LBA != 0 => {
                self.span(lba & 0xff_ffff | u64::from(device & 0xf) << 24, sectors(count, 1 << 8))
            }
            Addressing::Bits48 => self.span(lba, sectors(count, 1 << 16)),
            // The count's place has the tag.
            Addressing::Queued if count as u8 >> 3 == command.slot => {
                self.span(lba, sectors(command.features, 1 << 16))
            }
            _ => Err(error::ABORTED),
        }
    }

    fn read(&self, command: &Command<'_>, addressing: Addressing) -> Outcome {
        let Span { offset, bytes, .. } = self.sectors_of(command, addressing)?;
        let data = command.regions.buffers(bytes, true).ok_or(error::ABORTED)?;
        Ok((bytes, Action::Execute { request: Request::Read { offset, data }, is_durable: false }))
    }

    fn write(&self, command: &Command<'_>, addressing: Addressing, is_forced: bool) -> Outcome {
        let Span { offset, bytes, .. } = self.sectors_of(command, addressing)?;
        let data = command.regions.buffers(bytes, false).ok_or(error::ABORTED)?;
        self.change(bytes, Request::Write { offset, data }, is_forced)
    }

    /// ATA has no write protection that a driver could see beforehand.
    fn change(&self, bytes: u64, request: Request, is_forced: bool) -> Outcome {
        if self.volume.is_read_only() {
            return Err(error::ABORTED);
        }
        Ok((bytes, Action::Execute { request, is_durable: is_forced || !self.has_write_cache }))
    }

    /// The data are one block of ranges, each with 48 bits of address and 16 bits of length.
    fn trim(&self, command: &Command<'_>) -> Outcome {
        let mut buffers = command.regions.buffers(SECTOR_BYTES, false).ok_or(error::ABORTED)?;
        let mut block = [0; BLOCK_BYTES];
        if (command.features, command.registers.count) != (TRIM, 1)
            || !segments::take_front(command.regions.memory, &mut buffers, &mut block)
        {
            return Err(error::ABORTED);
        }
        let mut spans: Vec<Span> = Vec::new();
        let ranges = block.as_chunks().0.iter().map(|range| u64::from_le_bytes(*range));
        for range in ranges.filter(|range| range >> 48 != 0) {
            let span = self.span(range & 0xffff_ffff_ffff, range >> 48)?;
            // A driver splits a long range, and the rate limits would count each part.
            match spans.last_mut() {
                Some(last) if last.offset + last.bytes == span.offset => last.bytes += span.bytes,
                _ => spans.push(span),
            }
        }
        self.change(SECTOR_BYTES, Request::Discard(spans), false)
    }

    fn set_feature(&mut self, subcommand: u8, value: u8) -> Outcome {
        match subcommand {
            feature::ENABLE_WRITE_CACHE => self.has_write_cache = true,
            feature::DISABLE_WRITE_CACHE => {
                self.has_write_cache = false;
                return FLUSH;
            }
            feature::SET_TRANSFER_MODE if value >= MULTIWORD_DMA => self.dma_mode = value,
            feature::SET_TRANSFER_MODE
            | feature::DISABLE_LOOK_AHEAD
            | feature::ENABLE_LOOK_AHEAD
            | feature::ENABLE_POWER_MANAGEMENT
            | feature::DISABLE_POWER_MANAGEMENT
            | feature::ENABLE_ACOUSTIC_MANAGEMENT
            | feature::DISABLE_ACOUSTIC_MANAGEMENT
            | feature::KEEP_SETTINGS
            | feature::REVERT_SETTINGS => {}
            _ if feature::NO_OPERATION.contains(&subcommand) => {}
            _ => return Err(error::ABORTED),
        }
        DONE
    }

    pub(super) fn save(&self, out: &mut Encoder) {
        out.u64(self.sectors);
        out.bool(self.has_write_cache);
        out.raw(&[self.dma_mode, self.multiple]);
    }

    pub(super) fn restore(&mut self, fields: &mut Decoder<'_>) -> Result<(), StateError> {
        let (sectors, most) = (fields.u64("ahci sectors")?, self.volume.sectors());
        if sectors > most {
            return Err(StateError::value("ahci sectors", sectors, format!("at most {most}")));
        }
        self.sectors = sectors;
        self.has_write_cache = fields.bool("ahci write cache")?;
        [self.dma_mode, self.multiple] = fields.array("ahci modes")?;
        Ok(())
    }
}
