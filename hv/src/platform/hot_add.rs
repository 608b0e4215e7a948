//! The registers from which a guest's ACPI methods learn of added vCPUs and memory.
//!
//! A machine never changes its size. The guest moves to a larger one in the same way as for an
//! in-place upgrade, and this device announces the difference when it is restored.
//!
//! | offset | value when read, four bytes each |
//! | --- | --- |
//! | 0 | the number of vCPUs |
//! | 4 | the number of vCPUs at the previous read of this register |
//! | 8 | the number of memory blocks at the previous read of this register |
//! | 12 and up | the start of the first block, then the end of each block or 0, in MiB |

use drover_types::hot_add::MEMORY_BLOCKS_MAX;
use parking_lot::Mutex;
use vmm_sys_util::eventfd::EventFd;

use crate::state::{self, MachineState, StateError, StateSection, kind};

/// Length of all registers.
pub const REGISTER_BYTES: u16 = 16 + 4 * MEMORY_BLOCKS_MAX as u16;

/// The registers and their edge-triggered interrupt.
#[derive(Debug)]
pub struct HotAdd {
    event: EventFd,
    vcpus: u32,
    memory_end_mib: u32,
    registers: Mutex<Registers>,
}

#[derive(Debug)]
struct Registers {
    known_vcpus: u32,
    known_blocks: u32,
    /// UEFI may still be running. It wakes all vCPUs, but has tables only for those it booted with.
    is_in_uefi: bool,
    /// The boundaries of the blocks. Memory below the first is in the guest's boot-time memory map.
    boundaries_mib: Vec<u32>,
}

impl Registers {
    fn blocks(&self) -> u32 {
        self.boundaries_mib.len() as u32 - 1
    }
}

impl HotAdd {
    /// `memory_end` is the address at which the next added memory would begin.
    pub fn new(event: EventFd, vcpus: u32, memory_end: u64, is_in_uefi: bool) -> Self {
        let memory_end_mib = (memory_end >> 20) as u32;
        let registers = Registers {
            known_vcpus: vcpus,
            known_blocks: 0,
            is_in_uefi,
            boundaries_mib: vec![memory_end_mib],
        };
        Self { event, vcpus, memory_end_mib, registers: Mutex::new(registers) }
    }

    /// Whether the guest has yet to learn of a vCPU or a memory block.
    pub fn has_unread_events(&self) -> bool {
        let registers = self.registers.lock();
        (registers.known_vcpus, registers.known_blocks) != (self.vcpus, registers.blocks())
    }

    /// Raises the interrupt if there are unread events.
    pub fn notify(&self) {
        if self.has_unread_events() {
            // Fails only when the counter is full, and then the interrupt is on its way anyway.
            let _ = self.event.write(1);
        }
    }

    /// Handles a read by the guest. Only whole registers can be read.
    pub fn read(&self, offset: u16, data: &mut [u8]) {
        if data.len() != 4 || !offset.is_multiple_of(4) {
            return data.fill(0);
        }
        let mut registers = self.registers.lock();
        // Only an operating system runs ACPI methods.
        registers.is_in_uefi = false;
        let blocks = registers.blocks();
        let value = match usize::from(offset / 4) {
            0 => self.vcpus,
            1 => std::mem::replace(&mut registers.known_vcpus, self.vcpus),
            2 => std::mem::replace(&mut registers.known_blocks, blocks),
            index => registers.boundaries_mib.get(index - 3).copied().unwrap_or(0),
        };
        data.copy_from_slice(&value.to_le_bytes());
    }

    /// Saves the state.
    pub fn save(&self) -> StateSection {
        let registers = self.registers.lock();
        state::section(kind::HOT_ADD, 0, 1, |out| {
            out.u32(registers.known_vcpus);
            out.u32(registers.known_blocks);
            out.bool(registers.is_in_uefi);
            out.u8(registers.blocks() as u8);
            registers.boundaries_mib.iter().for_each(|boundary| out.u32(*boundary));
        })
    }

    /// Restores a state. Memory that its machine lacked becomes a new block.
    ///
    /// # Errors
    /// Fails if the state has more memory than this machine, no block is left, or UEFI would gain a
    /// vCPU.
    pub fn restore(&self, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::HOT_ADD, 0)?, 1)?;
        let mut restored = Registers {
            known_vcpus: fields.u32("hot-add vcpus")?,
            known_blocks: fields.u32("hot-add known blocks")?,
            is_in_uefi: fields.bool("hot-add UEFI flag")?,
            boundaries_mib: (0..=fields.u8("hot-add blocks")?)
                .map(|_| fields.u32("hot-add boundary"))
                .collect::<Result<_, _>>()?,
        };
        fields.finish("hot-add")?;
        if restored.is_in_uefi && restored.known_vcpus != self.vcpus {
            let accepted =
                format!("{} until the operating system has booted", restored.known_vcpus);
            return Err(StateError::value("vcpus", self.vcpus, accepted));
        }
        restored.boundaries_mib.push(self.memory_end_mib);
        restored.boundaries_mib.dedup();
        if !restored.boundaries_mib.is_sorted() || restored.blocks() > MEMORY_BLOCKS_MAX {
            let value = format!("{:?}", restored.boundaries_mib);
            let accepted = format!("at most {MEMORY_BLOCKS_MAX} blocks in ascending order");
            return Err(StateError::value("hot-add boundaries", value, accepted));
        }
        *self.registers.lock() = restored;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(vcpus: u32, end_mib: u64) -> HotAdd {
        HotAdd::new(EventFd::new(0).unwrap(), vcpus, end_mib << 20, false)
    }

    #[test]
    fn a_uefi_guest_gains_vcpus_only_after_it_has_booted() {
        let booting = HotAdd::new(EventFd::new(0).unwrap(), 1, 4096 << 20, true);
        let migrated = grown(&booting, 1, 4096).unwrap();
        grown(&migrated, 2, 4096).unwrap_err();
        migrated.read(0, &mut [0; 4]);
        grown(&migrated, 2, 4096).unwrap();
    }

    fn grown(from: &HotAdd, vcpus: u32, end_mib: u64) -> Result<HotAdd, StateError> {
        let to = device(vcpus, end_mib);
        to.restore(&MachineState { sections: vec![from.save()] }).map(|()| to)
    }

    #[test]
    fn unread_additions_accumulate_and_survive_a_migration() {
        let steps = [(2, 4224), (3, 5120), (3, 5120)].into_iter();
        let last = steps.fold(device(1, 4096), |from, to| grown(&from, to.0, to.1).unwrap());
        assert!(last.has_unread_events());
        let read = [0, 4, 8, 12, 16, 20, 24].map(|offset| {
            let mut data = [0; 4];
            last.read(offset, &mut data);
            u32::from_le_bytes(data)
        });
        assert_eq!(read, [3, 1, 0, 4096, 4224, 5120, 0]);
        assert!(!grown(&last, 3, 5120).unwrap().has_unread_events());
    }

    #[test]
    fn memory_neither_shrinks_nor_exceeds_the_blocks() {
        let full =
            (1..=8).fold(device(1, 4096), |from, i| grown(&from, 1, 4096 + 128 * i).unwrap());
        assert!(grown(&full, 1, 8192).is_err() && grown(&device(1, 4224), 1, 4096).is_err());
    }
}
