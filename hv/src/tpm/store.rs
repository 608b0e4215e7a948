//! The TPM's permanent state in the volume of the UEFI variables, behind those variables.
//!
//! Two slots are written in turn, so that a crash leaves the previous state. Each has, in little
//! endian: a CRC-32 of the rest, the length of the state (4 bytes), a sequence number (8), the TPM's
//! identity (16), and the state as `swtpm` exports it.

use std::io;

use uuid::Uuid;

use crate::state::{Decoder, Encoder};
use crate::virtio::blk::Volume;

/// The offsets of the slots, which end at 1 MiB. OVMF's variables take the first 528 KiB.
pub(super) const SLOTS: [u64; 2] = [640 << 10, 832 << 10];
const SLOT_BYTES: usize = 192 << 10;
const HEADER_BYTES: usize = 32;
/// The NV memory of `libtpms` has 173 KiB.
pub(super) const STATE_BYTES_MAX: usize = SLOT_BYTES - HEADER_BYTES;

struct Slot {
    sequence: u64,
    state: Vec<u8>,
}

/// Reads a slot; `None` if it is blank, torn, or belongs to another TPM.
fn read(volume: &Volume, offset: u64, id: Uuid) -> io::Result<Option<Slot>> {
    let mut bytes = vec![0; SLOT_BYTES];
    volume.read_at(&mut bytes, offset)?;
    let mut fields = Decoder::new(&bytes);
    let mut parse = || {
        let (crc, length) = (fields.u32("crc").ok()?, fields.u32("length").ok()? as usize);
        let (sequence, owner) = (fields.u64("sequence").ok()?, fields.array("id").ok()?);
        let state = fields.raw("state", length).ok()?;
        let is_whole = crc32fast::hash(&bytes[4..HEADER_BYTES + length]) == crc;
        (is_whole && owner == *id.as_bytes()).then(|| Slot { sequence, state: state.to_vec() })
    };
    Ok(parse())
}

/// The index of the slot with the latest state, and that slot.
fn latest(volume: &Volume, id: Uuid) -> io::Result<Option<(usize, Slot)>> {
    let slots = [read(volume, SLOTS[0], id)?, read(volume, SLOTS[1], id)?];
    let written = slots.into_iter().enumerate().filter_map(|(index, slot)| Some((index, slot?)));
    Ok(written.max_by_key(|(_, slot)| slot.sequence))
}

/// The stored state of the TPM with this identity, if there is one.
pub(super) fn load(volume: &Volume, id: Uuid) -> io::Result<Option<Vec<u8>>> {
    Ok(latest(volume, id)?.map(|(_, slot)| slot.state))
}

/// Stores a state durably. The first one also erases any state of the domain that this one was
/// copied from.
pub(super) fn save(volume: &Volume, id: Uuid, state: &[u8]) -> io::Result<()> {
    let (index, sequence) = match latest(volume, id)? {
        Some((index, slot)) => (1 - index, slot.sequence.wrapping_add(1)),
        None => (volume.commit(&vec![0; 2 * SLOT_BYTES], SLOTS[0]).map(|()| 0)?, 0),
    };
    let mut out = Encoder::new();
    out.u32(state.len() as u32);
    out.u64(sequence);
    out.raw(id.as_bytes());
    out.raw(state);
    let rest = out.into_bytes();
    volume.commit(&[&crc32fast::hash(&rest).to_le_bytes()[..], &rest].concat(), SLOTS[index])
}
