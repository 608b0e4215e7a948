//! The boot structures that a kernel's PVH entry point expects in memory, as defined in Xen's
//! public `arch-x86/hvm/start_info.h`.

use vm_memory::{Bytes, GuestAddress, GuestMemoryError};

use super::{BootProtocol, COMMAND_LINE_START, MemoryRange};
use crate::memory::GuestMemory;

const START_INFO: GuestAddress = GuestAddress(0x6000);
const MODULES: GuestAddress = GuestAddress(0x6100);
const MEMORY_MAP: GuestAddress = GuestAddress(0x6200);

const START_INFO_MAGIC: u32 = 0x336e_c578;
const START_INFO_VERSION: u32 = 1;

/// Writes memory map and start info.
pub(super) fn write(
    memory: &GuestMemory,
    map: &[MemoryRange],
    initramfs: Option<(GuestAddress, u64)>,
    rsdp: GuestAddress,
) -> Result<BootProtocol, GuestMemoryError> {
    let mut bytes = Vec::new();
    for range in map {
        bytes.extend(range.start.to_le_bytes());
        bytes.extend(range.bytes.to_le_bytes());
        bytes.extend(range.kind.to_le_bytes());
        bytes.extend(0u32.to_le_bytes());
    }
    memory.write_slice(&bytes, MEMORY_MAP)?;

    if let Some((start, length)) = initramfs {
        // Address, size, command line's address, reserved.
        let module = [start.0, length, 0, 0];
        let bytes: Vec<u8> = module.iter().flat_map(|field| field.to_le_bytes()).collect();
        memory.write_slice(&bytes, MODULES)?;
    }

    let mut info = Vec::new();
    info.extend(START_INFO_MAGIC.to_le_bytes());
    info.extend(START_INFO_VERSION.to_le_bytes());
    // Flags: not the initial domain.
    info.extend(0u32.to_le_bytes());
    info.extend(u32::from(initramfs.is_some()).to_le_bytes());
    let modules = if initramfs.is_some() { MODULES.0 } else { 0 };
    for address in [modules, COMMAND_LINE_START.0, rsdp.0, MEMORY_MAP.0] {
        info.extend(address.to_le_bytes());
    }
    info.extend((map.len() as u32).to_le_bytes());
    info.extend(0u32.to_le_bytes());
    memory.write_slice(&info, START_INFO)?;
    Ok(BootProtocol::Pvh { start_info: START_INFO })
}
