//! The TPM's permanent state in the volume of the UEFI variables, behind those variables.
//!
//! Two slots are written in turn, so that a crash leaves the previous state. Each has, in little
//! endian: a CRC-32 of the rest, the length of the state (4 bytes), a sequence number (8), the TPM's
//! identity (16), and the state as `swtpm` exports it.
//!
//! The VMM reads and writes the slots. An import fills the first one from the files of another
//! platform's [`swtpm`].

pub mod swtpm;

use uuid::Uuid;

/// The offsets of the slots, which end at 1 MiB. OVMF's variables take the first 528 KiB.
pub const SLOTS: [u64; 2] = [640 << 10, 832 << 10];
/// The size of a slot.
pub const SLOT_BYTES: usize = 192 << 10;
const HEADER_BYTES: usize = 32;
/// The NV memory of `libtpms` has 173 KiB.
pub const STATE_BYTES_MAX: usize = SLOT_BYTES - HEADER_BYTES;

/// The content of a slot.
pub struct Slot {
    /// The slot with the higher number has the latest state.
    pub sequence: u64,
    /// At most [`STATE_BYTES_MAX`] bytes.
    pub state: Vec<u8>,
}

impl Slot {
    /// `None` if the slot is blank or torn, or belongs to another TPM than `id`.
    pub fn parse(bytes: &[u8], id: Uuid) -> Option<Self> {
        let (crc, covered) = bytes.split_first_chunk()?;
        let (length, rest) = covered.split_first_chunk()?;
        let (sequence, rest) = rest.split_first_chunk()?;
        let (owner, rest) = rest.split_first_chunk()?;
        let (state, unused) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        let is_whole =
            crc32fast::hash(&covered[..covered.len() - unused.len()]) == u32::from_le_bytes(*crc);
        (is_whole && owner == id.as_bytes())
            .then(|| Self { sequence: u64::from_le_bytes(*sequence), state: state.to_vec() })
    }

    /// The used part of the slot, for the TPM `id`.
    pub fn to_bytes(&self, id: Uuid) -> Vec<u8> {
        let length = (self.state.len() as u32).to_le_bytes();
        let covered =
            [&length[..], &self.sequence.to_le_bytes(), id.as_bytes(), &self.state].concat();
        [&crc32fast::hash(&covered).to_le_bytes()[..], &covered].concat()
    }
}

/// The beginning of a new volume: these UEFI variables, which may be empty, and the TPM's state.
pub fn new_volume(mut variables: Vec<u8>, id: Uuid, state: Vec<u8>) -> Vec<u8> {
    variables.resize(SLOTS[0] as usize, 0);
    variables.extend(Slot { sequence: 0, state }.to_bytes(id));
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The checksum is that of Python's `zlib.crc32`.
    #[test]
    fn the_released_format_is_kept() {
        let id = Uuid::from_bytes(*b"0123456789abcdef");
        let stored = b"\x4b\xfb\x48\x10\x02\0\0\0\x07\0\0\0\0\0\0\x000123456789abcdefab";
        assert_eq!(Slot { sequence: 7, state: b"ab".into() }.to_bytes(id), stored);
        let slot = Slot::parse(&[&stored[..], &[0xff; 9]].concat(), id).unwrap();
        assert_eq!((slot.sequence, &slot.state[..]), (7, &b"ab"[..]));
        assert!(Slot::parse(stored, Uuid::nil()).is_none());
    }
}
