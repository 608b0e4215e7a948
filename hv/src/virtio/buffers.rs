//! Guest memory as `iovec`s for system calls, and the marking of pages that the kernel wrote.

use vm_memory::{GuestMemory as GuestMemoryTrait, Permissions};

use super::Segment;
use crate::memory::{self, GuestMemory};

/// Appends the `iovec`s of a segment's memory; false when part of it lies outside of guest memory.
pub(crate) fn gather(
    memory: &GuestMemory,
    segment: Segment,
    buffers: &mut Vec<libc::iovec>,
) -> bool {
    let access = if segment.writable { Permissions::Write } else { Permissions::Read };
    let slices = GuestMemoryTrait::get_slices(memory, segment.addr, segment.len as usize, access);
    let Ok(slices) = slices else {
        return false;
    };
    let mut length = 0;
    for slice in slices {
        let Ok(slice) = slice else { return false };
        let pointer = slice.ptr_guard_mut().as_ptr();
        buffers.push(libc::iovec { iov_base: pointer.cast(), iov_len: slice.len() });
        length += slice.len();
    }
    length == segment.len as usize
}

/// Marks the first `length` bytes of these segments as written. The kernel wrote them through
/// `iovec`s, which `vm-memory` does not see.
pub(super) fn mark_written<'a>(
    memory: &GuestMemory,
    segments: impl Iterator<Item = &'a Segment>,
    length: usize,
) {
    let mut left = length;
    for segment in segments {
        let bytes = left.min(segment.len as usize);
        left -= bytes;
        memory::mark_written(memory, segment.addr, bytes);
        if left == 0 {
            return;
        }
    }
}
