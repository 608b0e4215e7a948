//! The frames (FIS) that a controller and a disk exchange (Serial ATA 2.6, section 10.3).

/// The length of the frames that carry registers.
pub(super) const BYTES: usize = 20;

/// Bits of the status register.
pub(super) mod status {
    pub(crate) const ERROR: u8 = 0x01;
    pub(crate) const DATA_REQUEST: u8 = 0x08;
    /// DRDY, and the obsolete "seek complete" that old drivers expect.
    pub(crate) const READY: u8 = 0x50;
    pub(crate) const BUSY: u8 = 0x80;
}

/// Bits of the error register.
pub(super) mod error {
    pub(crate) const ABORTED: u8 = 0x04;
    pub(crate) const NOT_FOUND: u8 = 0x10;
}

/// The types of frames, which are their first byte.
const TO_DEVICE: u8 = 0x27;
const TO_HOST: u8 = 0x34;
const PIO_SETUP: u8 = 0x5f;
const SET_DEVICE_BITS: u8 = 0xa1;
/// Bits of the second byte.
const IS_COMMAND: u8 = 0x80;
const INTERRUPT: u8 = 0x40;
const IS_INPUT: u8 = 0x20;
/// In the control register.
const SOFTWARE_RESET: u8 = 0x04;

/// The registers that a command and its result have in common.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Registers {
    /// 48 bits.
    pub(super) lba: u64,
    pub(super) device: u8,
    pub(super) count: u16,
}

/// A frame from the driver.
pub(super) enum Frame {
    Command { code: u8, features: u16, registers: Registers },
    Control { is_reset: bool },
}

impl Frame {
    /// Returns `None` for other types of frames.
    pub(super) fn parse(bytes: &[u8; BYTES]) -> Option<Self> {
        let word = |low: usize, high: usize| u16::from_le_bytes([bytes[low], bytes[high]]);
        let [_, flags, code, _, a, b, c, device, d, e, f, .., control, _, _, _, _] = *bytes;
        let lba = u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
        let registers = Registers { lba, device, count: word(12, 13) };
        (bytes[0] == TO_DEVICE).then_some(match flags & IS_COMMAND {
            0 => Self::Control { is_reset: control & SOFTWARE_RESET != 0 },
            _ => Self::Command { code, features: word(3, 11), registers },
        })
    }
}

/// The status that goes with the error register.
pub(super) fn status_of(error: u8) -> u8 {
    if error == 0 { status::READY } else { status::READY | status::ERROR }
}

impl Registers {
    /// The registers of a disk after a reset.
    pub(super) const SIGNATURE: Self = Self { lba: 1, device: 0, count: 1 };

    /// The frame that begins with these four bytes. The NCQ error log has the same layout.
    pub(super) fn frame(self, start: [u8; 4]) -> [u8; BYTES] {
        let (mut frame, lba) = ([0; BYTES], self.lba.to_le_bytes());
        frame[..4].copy_from_slice(&start);
        frame[4..11].copy_from_slice(&[
            lba[0],
            lba[1],
            lba[2],
            self.device,
            lba[3],
            lba[4],
            lba[5],
        ]);
        frame[12..14].copy_from_slice(&self.count.to_le_bytes());
        frame
    }

    /// The frame that ends a command or a reset.
    pub(super) fn result(self, status: u8, error: u8) -> [u8; BYTES] {
        self.frame([TO_HOST, INTERRUPT, status, error])
    }

    /// The frame that announces the last sector of a PIO read, with the status after it.
    pub(super) fn pio_setup(self) -> [u8; BYTES] {
        let before = status::READY | status::DATA_REQUEST;
        let mut frame = self.frame([PIO_SETUP, INTERRUPT | IS_INPUT, before, 0]);
        frame[15] = status::READY;
        frame[16..18].copy_from_slice(&512u16.to_le_bytes());
        frame
    }
}

/// The frame that ends the queued commands with these tags, one bit each.
pub(super) fn set_device_bits(tags: u32, error: u8) -> [u8; 8] {
    let [a, b, c, d] = tags.to_le_bytes();
    [SET_DEVICE_BITS, INTERRUPT, status_of(error), error, a, b, c, d]
}

/// The value that makes the sum of a data structure's bytes 0.
pub(super) fn checksum(bytes: &[u8]) -> u8 {
    bytes.iter().fold(0u8, |sum, byte| sum.wrapping_sub(*byte))
}
