//! Reads and writes the TPM's permanent state in the volume of the UEFI variables.
//! [`drover_tpm_state`] has the format.

use std::io;

use drover_tpm_state::{SLOT_BYTES, SLOTS, Slot};
use uuid::Uuid;

use crate::virtio::blk::Volume;

/// Reads a slot; `None` if it is blank, torn, or belongs to another TPM.
fn read(volume: &Volume, offset: u64, id: Uuid) -> io::Result<Option<Slot>> {
    let mut bytes = vec![0; SLOT_BYTES];
    volume.read_at(&mut bytes, offset)?;
    Ok(Slot::parse(&bytes, id))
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
    volume.commit(&Slot { sequence, state: state.to_vec() }.to_bytes(id), SLOTS[index])
}
