//! Address space layout randomization (KASLR) of a kernel that the host decompresses.
//!
//! Linux can run at any physical address, and at any virtual address of its own gigabyte. Its
//! decompressor chooses both at random. Then it adds the offset of the virtual address to every
//! absolute address in the kernel. This module does the same.
//!
//! The relocation table follows the ELF file (`handle_relocations` in Linux's
//! `arch/x86/boot/compressed/misc.c`). It consists of lists of 32-bit words, each list preceded by
//! a zero. The first list locates 64-bit addresses and the last 32-bit addresses. Up to Linux 6.14,
//! a list in between locates 32-bit values from which the offset is subtracted. Each entry is the
//! lower half of a virtual address.

use super::elf::{ElfError, LoadedElf, change};
use crate::memory::GuestMemory;

/// The low 32 bits of the kernel text mapping's address (`__START_KERNEL_map`).
const KERNEL_MAP: u32 = 0x8000_0000;
/// `KERNEL_IMAGE_SIZE` of kernels with `CONFIG_RANDOMIZE_BASE`.
const KERNEL_MAP_BYTES: u64 = 1 << 30;
/// The smallest alignment of a kernel.
const ALIGNMENT_MIN: u64 = 2 << 20;
/// Kernel options that exclude physical ranges or need contiguous memory.
const MEMORY_OPTIONS: [&str; 3] = ["mem=", "memmap=", "hugepages="];

/// The random values that determine a kernel's addresses for one boot.
#[derive(Debug, Clone, Copy)]
pub(super) struct Randomness {
    physical: u64,
    virtual_: u64,
    /// Upper bound for the kernel's physical end address. 0 disables physical randomization.
    room_end: u64,
}

impl Randomness {
    /// Returns `None` if the command line contains `nokaslr`.
    pub(super) fn new(command_line: &str, room_end: u64, random: u128) -> Option<Self> {
        let has = |option: &&str| command_line.split_whitespace().any(|w| w.starts_with(option));
        if has(&"nokaslr") {
            return None;
        }
        let fixed = MEMORY_OPTIONS.iter().any(has);
        let room_end = if fixed { 0 } else { room_end };
        Some(Self { physical: (random >> 64) as u64, virtual_: random as u64, room_end })
    }

    /// The random physical offset for a kernel linked to end at `end`.
    pub(super) fn physical_offset(&self, end: u64, alignment: u64) -> u64 {
        offset(self.physical, end, self.room_end, alignment)
    }

    /// The random offset of the kernel's virtual address.
    pub(super) fn virtual_offset(&self, end: u64, alignment: u64) -> u64 {
        offset(self.virtual_, end, KERNEL_MAP_BYTES, alignment)
    }
}

fn offset(random: u64, end: u64, room_end: u64, alignment: u64) -> u64 {
    let alignment = alignment.max(ALIGNMENT_MIN);
    random % (room_end.saturating_sub(end) / alignment + 1) * alignment
}

/// Applies the kernel's relocations. Returns false, without changes, if the table is missing or has
/// an unknown format.
pub(super) fn relocate(
    memory: &GuestMemory,
    kernel: &LoadedElf,
    offset: u64,
) -> Result<bool, ElfError> {
    let words: Vec<_> =
        kernel.trailer.as_chunks().0.iter().map(|word| u32::from_le_bytes(*word)).collect();
    let lists: Vec<_> = words.split(|word| *word == 0).collect();
    let (long, inverse, short): (_, &[u32], _) = match lists[..] {
        [[], long, inverse, short] => (long, inverse, short),
        [[], long, short] => (long, &[], short),
        _ => return Ok(false),
    };
    let linked_start = kernel.start - kernel.physical_offset;
    change(memory, kernel.start, kernel.end - kernel.start, |bytes| {
        add(bytes, linked_start, long, 8, offset)?;
        add(bytes, linked_start, inverse, 4, offset.wrapping_neg())?;
        add(bytes, linked_start, short, 4, offset)
    })?;
    Ok(true)
}

/// Adds `offset` to the `width`-byte value at each relocation site. `linked_start` is the kernel's
/// link-time physical address.
fn add(
    kernel: &mut [u8],
    linked_start: u64,
    places: &[u32],
    width: usize,
    offset: u64,
) -> Result<(), ElfError> {
    for place in places {
        let physical = u64::from(place.wrapping_sub(KERNEL_MAP));
        let at = physical.checked_sub(linked_start).map(|at| at as usize);
        let number = at.and_then(|at| kernel.get_mut(at..at + width));
        let number = number.ok_or(ElfError::Relocation(*place))?;
        let mut long = [0; 8];
        long[..width].copy_from_slice(number);
        let sum = u64::from_le_bytes(long).wrapping_add(offset).to_le_bytes();
        number.copy_from_slice(&sum[..width]);
    }
    Ok(())
}
