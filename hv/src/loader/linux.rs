//! The Linux 64-bit boot protocol (`Documentation/arch/x86/boot.rst` and `zero-page.rst`).
//!
//! The kernel gets a page of parameters (`struct boot_params`): the setup header of its own file,
//! in which the loader fills in some fields, and the memory map. It is entered in 64-bit mode with
//! identical virtual and physical addresses, and RSI at the parameters. This holds for the
//! decompressor, which follows the real-mode stub in a bzImage, and for the kernel itself, which
//! the decompressor enters likewise.

use vm_memory::{Bytes, GuestAddress, GuestMemoryError};

use super::image::ImageError;
use super::{BootProtocol, COMMAND_LINE_START, MemoryRange};
use crate::memory::GuestMemory;

/// Address of `boot_params` (the zero page).
const PARAMETERS_START: GuestAddress = GuestAddress(0x6000);
const PARAMETERS_BYTES: usize = 4096;
/// Address of the page tables: one PML4, one PDPT, and four page directories that map 1 GiB each.
const PAGE_TABLES_START: GuestAddress = GuestAddress(0x8000);
const PAGE_TABLE_BYTES: u64 = 4096;
const MAPPED_GIB: u64 = 4;

/// Offset of the 64-bit entry point in the decompressor.
const ENTRY_OFFSET: u64 = 0x200;

// Offsets in `boot_params`. Setup header fields have the same offsets in a bzImage.
const RSDP: usize = 0x70;
const INITRAMFS_START_HIGH: usize = 0xc0;
const INITRAMFS_BYTES_HIGH: usize = 0xc4;
const MEMORY_RANGES: usize = 0x1e8;
const HEADER: usize = 0x1f1;
const ROOT_FLAGS: usize = 0x1f2;
const HEADER_BYTES_BEHIND_MAGIC: usize = 0x201;
const MAGIC: usize = 0x202;
const VERSION: usize = 0x206;
const LOADER_TYPE: usize = 0x210;
const LOAD_FLAGS: usize = 0x211;
const INITRAMFS_START: usize = 0x218;
const INITRAMFS_BYTES: usize = 0x21c;
const COMMAND_LINE: usize = 0x228;
const ALIGNMENT: usize = 0x230;
const RELOCATABLE: usize = 0x234;
const EXTENDED_LOAD_FLAGS: usize = 0x236;
const PREFERRED_START: usize = 0x258;
const INIT_BYTES: usize = 0x260;
const HEADER_END_MIN: usize = 0x264;
const HEADER_END_MAX: usize = 0x290;
const MEMORY_MAP: usize = 0x2d0;

/// The first version of the protocol with a 64-bit entry point (Linux 3.8).
const VERSION_MIN: u16 = 0x20c;
/// An extended load flag: the kernel has a 64-bit entry point.
const HAS_64_BIT_ENTRY: u8 = 1;
/// A load flag by which the decompressor tells the kernel to randomize its memory areas, too.
const KASLR: u8 = 1 << 1;
/// The `type_of_loader` value for a loader without an assigned ID.
const OTHER_LOADER: u8 = 0xff;

/// The parameters for the kernel in a bzImage.
#[derive(Debug)]
pub(super) struct BootParameters(Vec<u8>);

impl BootParameters {
    /// Reads the setup header of a bzImage.
    pub(super) fn read(file: &[u8]) -> Result<Self, ImageError> {
        let truncated = ImageError::Truncated { end: HEADER_END_MIN, length: file.len() };
        let Some(behind_magic) = file.get(HEADER_BYTES_BEHIND_MAGIC) else { return Err(truncated) };
        let end = (MAGIC + usize::from(*behind_magic)).clamp(HEADER_END_MIN, HEADER_END_MAX);
        let Some(header) = file.get(HEADER..end) else { return Err(truncated) };
        let mut bytes = vec![0; PARAMETERS_BYTES];
        bytes[HEADER..end].copy_from_slice(header);
        let version = u16::from_le_bytes([bytes[VERSION], bytes[VERSION + 1]]);
        if version < VERSION_MIN {
            return Err(ImageError::TooOld(version));
        }
        if bytes[EXTENDED_LOAD_FLAGS] & HAS_64_BIT_ENTRY == 0 {
            return Err(ImageError::Not64Bit);
        }
        Ok(Self(bytes))
    }

    fn word(&self, at: usize) -> u32 {
        u32::from_le_bytes([self.0[at], self.0[at + 1], self.0[at + 2], self.0[at + 3]])
    }

    fn set(&mut self, at: usize, bytes: &[u8]) {
        self.0[at..at + bytes.len()].copy_from_slice(bytes);
    }

    /// The alignment of the kernel's physical and virtual address.
    pub(super) fn alignment(&self) -> u64 {
        self.word(ALIGNMENT).into()
    }

    /// Whether the kernel can run at a physical address other than its link address.
    pub(super) fn is_relocatable(&self) -> bool {
        self.0[RELOCATABLE] != 0
    }

    /// The start and end of the memory that the decompressor needs. It is loaded at the start.
    pub(super) fn decompressor_range(&self) -> (u64, u64) {
        let start =
            u64::from(self.word(PREFERRED_START)) | u64::from(self.word(PREFERRED_START + 4)) << 32;
        (start, start.saturating_add(self.word(INIT_BYTES).into()))
    }

    /// The 64-bit entry point of a decompressor that was loaded to `start`.
    pub(super) fn decompressor_entry(start: u64) -> GuestAddress {
        GuestAddress(start + ENTRY_OFFSET)
    }

    /// Tells the kernel that its address is random.
    pub(super) fn set_randomized(&mut self) {
        self.0[LOAD_FLAGS] |= KASLR;
    }

    /// Writes the parameters and the page tables.
    pub(super) fn write(
        mut self,
        memory: &GuestMemory,
        map: &[MemoryRange],
        initramfs: Option<(GuestAddress, u64)>,
        rsdp: GuestAddress,
    ) -> Result<BootProtocol, GuestMemoryError> {
        self.0[LOADER_TYPE] = OTHER_LOADER;
        // The root filesystem is writable unless the command line says otherwise, as after a boot
        // by PVH.
        self.set(ROOT_FLAGS, &[0; 2]);
        self.set(COMMAND_LINE, &(COMMAND_LINE_START.0 as u32).to_le_bytes());
        self.set(RSDP, &rsdp.0.to_le_bytes());
        let (start, length) = initramfs.unwrap_or_default();
        for (value, low, high) in [
            (start.0, INITRAMFS_START, INITRAMFS_START_HIGH),
            (length, INITRAMFS_BYTES, INITRAMFS_BYTES_HIGH),
        ] {
            self.set(low, &(value as u32).to_le_bytes());
            self.set(high, &((value >> 32) as u32).to_le_bytes());
        }
        self.0[MEMORY_RANGES] = map.len() as u8;
        for (range, at) in map.iter().zip((MEMORY_MAP..).step_by(20)) {
            self.set(at, &range.start.to_le_bytes());
            self.set(at + 8, &range.bytes.to_le_bytes());
            self.set(at + 16, &range.kind.to_le_bytes());
        }
        memory.write_slice(&self.0, PARAMETERS_START)?;
        memory.write_slice(&page_tables(), PAGE_TABLES_START)?;
        Ok(BootProtocol::Linux { parameters: PARAMETERS_START, page_tables: PAGE_TABLES_START })
    }
}

/// Builds page tables that identity-map the first 4 GiB with 2 MiB pages.
fn page_tables() -> Vec<u8> {
    const PRESENT_WRITABLE: u64 = 3;
    const LARGE: u64 = 1 << 7;
    const ENTRIES: usize = 512;
    let table = |index: u64| (PAGE_TABLES_START.0 + index * PAGE_TABLE_BYTES) | PRESENT_WRITABLE;
    let mut entries = vec![0; 2 * ENTRIES];
    entries[0] = table(1);
    for gib in 0..MAPPED_GIB {
        entries[ENTRIES + gib as usize] = table(2 + gib);
    }
    entries.extend((0..MAPPED_GIB * 512).map(|page| page << 21 | LARGE | PRESENT_WRITABLE));
    entries.iter().flat_map(|entry| entry.to_le_bytes()).collect()
}
