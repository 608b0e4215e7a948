//! Plays a fuzzer's input as a guest's accesses to a device.
//!
//! No input may cause a panic, or leave a state that does not migrate (I6). A state that a peer has
//! damaged is refused, or works like any other.

use drover_fuzz::{Action, Script, actions};
use vm_memory::{Bytes, GuestAddress};

use crate::memory::GuestMemory;
use crate::state::{MachineState, StateError};

/// The kinds of actions.
pub(crate) const MEMORY: u8 = 0;
pub(crate) const WRITE: u8 = 1;
pub(crate) const READ: u8 = 2;
pub(crate) const CONFIGURE: u8 = 3;
pub(crate) const HOST: u8 = 4;
pub(crate) const MIGRATE: u8 = 5;
pub(crate) const DAMAGE: u8 = 6;
const KINDS: u8 = 7;

/// A device in a test machine.
pub(crate) trait FuzzedDevice {
    fn memory(&self) -> &GuestMemory;
    /// The guest writes to a register.
    fn write(&mut self, address: u32, data: &[u8]);
    /// The guest reads a register.
    fn read(&mut self, address: u32, data: &mut [u8]);
    /// The guest writes within one word of the PCI configuration space.
    fn configure(&mut self, offset: usize, data: &[u8]);
    /// The host gives the device something, such as a frame.
    fn host(&mut self, address: u32, data: &[u8]);
    fn save(&mut self) -> MachineState;
    /// Replaces the device with a new one that has this state.
    fn restore(&mut self, state: &MachineState) -> Result<(), StateError>;
}

pub(crate) fn play(mut device: impl FuzzedDevice, input: &[u8]) {
    let last = Action { kind: MIGRATE, address: 0, data: &[] };
    for Action { kind, address, data } in actions(input).chain([last]) {
        match kind % KINDS {
            MEMORY => write_memory(device.memory(), address, data),
            WRITE => device.write(address, data),
            READ => device.read(address, &mut data.to_vec()),
            CONFIGURE => {
                let offset = address as usize % 256;
                device.configure(offset, &data[..data.len().min(4 - offset % 4)]);
            }
            HOST => device.host(address, data),
            MIGRATE => {
                let state = device.save();
                device.restore(&state).unwrap();
            }
            _ => {
                let mut state = device.save();
                let section = (address >> 16) as usize % state.sections.len();
                let bytes = state.sections[section].data.iter_mut();
                bytes.skip(address as usize & 0xffff).zip(data).for_each(|(old, new)| *old = *new);
                if device.restore(&state).is_err() {
                    return;
                }
            }
        }
    }
}

pub(crate) fn write_memory(memory: &GuestMemory, address: u32, data: &[u8]) {
    // The address may be outside of memory.
    let _ = memory.write(data, GuestAddress(address.into()));
}

/// The writes that `act` makes to the first `bytes` of a guest's memory.
pub(crate) fn record(memory: &GuestMemory, bytes: u64, act: impl FnOnce()) -> Script {
    let content = || {
        let mut content = vec![0; bytes as usize];
        memory.read_slice(&mut content, GuestAddress(0)).unwrap();
        content
    };
    let before = content();
    act();
    Script::default().with_changes(MEMORY, &before, &content())
}

/// Ends a seed with the actions that do not depend on the device.
pub(crate) fn finish(script: Script) -> Vec<u8> {
    script.with(MIGRATE, 0, &[]).with(CONFIGURE, 0x3c, &[1]).with(DAMAGE, 2 << 16 | 8, &[0]).0
}
