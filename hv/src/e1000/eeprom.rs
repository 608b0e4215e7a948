//! The read-only EEPROM of 64 words. Drivers read it through EERD, or bit by bit with the Microwire
//! protocol through EECD.

use drover_types::MacAddress;

use super::IDENTITY;
use crate::state::{Decoder, Encoder, StateError};

pub(super) const WORDS: usize = 64;
/// The last word makes this the sum of all.
const CHECKSUM: u16 = 0xbaba;
/// The control word, which the PCI ids follow.
const INIT_CONTROL_1: usize = 0x0a;
/// The content is valid, and has the PCI ids.
const VALID_WITH_IDS: u16 = 0x4003;

/// Bits of EECD: clock, chip select, data in and out, request, grant, and presence.
pub(super) const SK: u32 = 1;
pub(super) const CS: u32 = 1 << 1;
pub(super) const DI: u32 = 1 << 2;
pub(super) const DO: u32 = 1 << 3;
const FLASH_WRITE_CONTROL: u32 = 3 << 4;
pub(super) const REQ: u32 = 1 << 6;
pub(super) const GNT: u32 = 1 << 7;
const PRES: u32 = 1 << 8;

/// Fields of EERD.
pub(super) const START: u32 = 1;
pub(super) const DONE: u32 = 1 << 4;
const ADDRESS: u32 = 0xff << 8;

/// A command is a start bit, two bits of operation, and an address.
const ADDRESS_BITS: u32 = 6;
const COMMAND_START: u16 = 1 << (ADDRESS_BITS + 2);
const READ: u16 = 0b110;

pub(super) struct Eeprom {
    words: [u16; WORDS],
    /// The bits of EECD that the driver sets.
    inputs: u32,
    /// The bits of the command so far, from its start bit.
    command: u16,
    /// The number of clock pulses after the command.
    pulses: u16,
}

impl Eeprom {
    pub(super) fn new(mac: MacAddress) -> Self {
        let mut words = [0; WORDS];
        for (word, bytes) in words.iter_mut().zip(mac.bytes().as_chunks().0) {
            *word = u16::from_le_bytes(*bytes);
        }
        let (subsystem_vendor, subsystem) = IDENTITY.subsystem;
        let ids = [VALID_WITH_IDS, subsystem, subsystem_vendor, IDENTITY.device, IDENTITY.vendor];
        words[INIT_CONTROL_1..][..ids.len()].copy_from_slice(&ids);
        words[WORDS - 1] = words.iter().fold(CHECKSUM, |rest, word| rest.wrapping_sub(*word));
        Self { words, inputs: 0, command: 0, pulses: 0 }
    }

    /// The value of EERD after the driver has written `request` to it.
    pub(super) fn read_word(&self, request: u32) -> u32 {
        let address = request & ADDRESS;
        let word = self.words[(address >> 8) as usize % WORDS];
        if request & START == 0 { address } else { u32::from(word) << 16 | address | DONE }
    }

    /// The value of EECD. The driver always has the grant.
    pub(super) fn pins(&self) -> u32 {
        // A read continues with the following words. Any other command is complete at once.
        let output = self.command >> ADDRESS_BITS != READ
            || self.pulses.checked_sub(1).map(usize::from).is_some_and(|bit| {
                let word = self.words[(usize::from(self.command) + bit / 16) % WORDS];
                word << (bit % 16) & 0x8000 != 0
            });
        self.inputs | PRES | GNT | if output { DO } else { 0 }
    }

    /// Handles a write to EECD.
    pub(super) fn set_pins(&mut self, value: u32) {
        let clock_rises = value & !self.inputs & SK != 0;
        self.inputs = value & (SK | CS | DI | FLASH_WRITE_CONTROL | REQ);
        if value & CS == 0 {
            (self.command, self.pulses) = (0, 0);
        } else if clock_rises && self.command < COMMAND_START {
            self.command = self.command << 1 | u16::from(value & DI != 0);
        } else if clock_rises {
            self.pulses = self.pulses.wrapping_add(1);
        }
    }

    pub(super) fn save(&self, out: &mut Encoder) {
        out.u8(self.inputs as u8);
        out.u16(self.command);
        out.u16(self.pulses);
    }

    pub(super) fn restore(&mut self, fields: &mut Decoder<'_>) -> Result<(), StateError> {
        self.inputs = fields.u8("e1000 eeprom inputs")?.into();
        self.command = fields.u16("e1000 eeprom command")?;
        self.pulses = fields.u16("e1000 eeprom pulses")?;
        Ok(())
    }
}
