//! The hypercalls of the balloon driver (`struct xen_memory_reservation` in Xen's `memory.h`).
//!
//! A domain's memory is fixed, so released pages stay mapped. The calls must succeed all the same:
//! Linux without `CONFIG_XEN_UNPOPULATED_ALLOC` releases pages at boot to place its grant table
//! there, and panics if that fails.

use vm_memory::GuestAddress;

use super::caller::{CallerMemory, u16_at, u32_at, u64_at};
use super::{Errno, Reply, is_self};
use crate::memory::PAGE_BYTES;

/// Extents that one call populates; a partial result is valid. Linux asks for no more than this.
const EXTENTS_MAX: u64 = 512;
/// The largest extent has 1 GiB.
const ORDER_MAX: u32 = 18;

struct Reservation {
    /// The virtual address of an array with each extent's first page number.
    frames: u64,
    extents: u64,
    extent_bytes: u64,
}

impl Reservation {
    fn read(memory: &CallerMemory<'_>, pointer: u64) -> Result<Self, Errno> {
        let request: [u8; 32] = memory.read(pointer)?;
        is_self(u16_at(&request, 24))?;
        let order = u32_at(&request, 16);
        if order > ORDER_MAX {
            return Err(libc::EINVAL);
        }
        let (frames, extents) = (u64_at(&request, 0), u64_at(&request, 8));
        Ok(Self { frames, extents, extent_bytes: PAGE_BYTES << order })
    }
}

/// `XENMEM_decrease_reservation`: reports all extents as released.
pub(super) fn decrease_reservation(memory: &CallerMemory<'_>, pointer: u64) -> Reply {
    Reservation::read(memory, pointer)?.extents.try_into().map_err(|_| libc::EINVAL)
}

/// `XENMEM_populate_physmap`: returns how many leading extents are RAM.
///
/// Linux replaces released pages by hot-plugging a range outside its RAM. That must fail, as it
/// does at Xen's `maxmem`: the guest would store data where no memory exists.
pub(super) fn populate_physmap(memory: &CallerMemory<'_>, pointer: u64) -> Reply {
    let request = Reservation::read(memory, pointer)?;
    let mut frames = vec![0; request.extents.min(EXTENTS_MAX) as usize * 8];
    memory.read_into(request.frames, &mut frames)?;
    let is_ram = |frame: &&[u8; 8]| {
        let address = u64::from_le_bytes(**frame).checked_mul(PAGE_BYTES);
        address.is_some_and(|address| memory.is_ram(GuestAddress(address), request.extent_bytes))
    };
    Ok(frames.as_chunks::<8>().0.iter().take_while(is_ram).count() as i64)
}
