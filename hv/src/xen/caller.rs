//! Access to guest memory through the virtual addresses of the vCPU that made a hypercall.

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};

use super::{Errno, Reply};
use crate::memory::{GuestMemory, PAGE_BYTES};

/// Guest memory with the calling vCPU's virtual-to-physical address translation.
pub(crate) struct CallerMemory<'a> {
    pub(crate) memory: &'a GuestMemory,
    pub(crate) translate: &'a dyn Fn(u64) -> Option<GuestAddress>,
}

impl CallerMemory<'_> {
    /// Whether the range is contiguous guest RAM.
    pub(crate) fn is_ram(&self, address: GuestAddress, bytes: u64) -> bool {
        self.memory.get_slice(address, bytes as usize).is_ok()
    }

    /// Calls `each` with the physical address and the range of `0..length` for each page that is
    /// touched.
    fn pages(
        &self,
        address: u64,
        length: usize,
        mut each: impl FnMut(GuestAddress, std::ops::Range<usize>) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let mut done = 0;
        while done < length {
            let at = address.checked_add(done as u64).ok_or(libc::EFAULT)?;
            let here = ((PAGE_BYTES - at % PAGE_BYTES) as usize).min(length - done);
            each((self.translate)(at).ok_or(libc::EFAULT)?, done..done + here)?;
            done += here;
        }
        Ok(())
    }

    pub(super) fn read_into(&self, address: u64, target: &mut [u8]) -> Result<(), Errno> {
        self.pages(address, target.len(), |from, range| {
            self.memory.read_slice(&mut target[range], from).map_err(|_| libc::EFAULT)
        })
    }

    pub(super) fn read<const N: usize>(&self, address: u64) -> Result<[u8; N], Errno> {
        let mut bytes = [0; N];
        self.read_into(address, &mut bytes)?;
        Ok(bytes)
    }

    /// Returns 0, the result of a successful hypercall.
    pub(super) fn write(&self, address: u64, bytes: &[u8]) -> Reply {
        self.pages(address, bytes.len(), |to, range| {
            self.memory.write_slice(&bytes[range], to).map_err(|_| libc::EFAULT)
        })?;
        Ok(0)
    }

    /// Translates the address of a structure that the hypervisor will keep updating. It must be
    /// physically contiguous.
    pub(super) fn physical(&self, address: u64, bytes: u64) -> Result<GuestAddress, Errno> {
        let mut start = None;
        self.pages(address, bytes as usize, |at, range| {
            let first = *start.get_or_insert(at);
            if at.0 == first.0 + range.start as u64 { Ok(()) } else { Err(libc::EINVAL) }
        })?;
        start.filter(|start| self.is_ram(*start, bytes)).ok_or(libc::EINVAL)
    }
}

pub(super) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from(u16_at(bytes, at)) | u32::from(u16_at(bytes, at + 2)) << 16
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}
