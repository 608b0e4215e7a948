//! The limits on adding vCPUs and memory to a running guest, which controller and VMM both apply.

use crate::{Vcpus, format_size};

/// How often a guest can get more memory before it is stopped and started.
pub const MEMORY_BLOCKS_MAX: u32 = 8;
/// Linux allocates the descriptors of new memory from the old, at 1.6 % of the new size.
const MEMORY_FACTOR_MAX: u64 = 8;
/// Linux adds memory in sections of 128 MiB, or of up to 2 GiB if its RAM ended above 64 GiB at
/// boot (`probe_memory_block_size`). Holes in the address space count towards that.
const SMALL_SECTION_BYTES: u64 = 128 << 20;
/// The largest section size, and so the alignment of added memory.
pub const LARGE_SECTION_BYTES: u64 = 2 << 30;
const LARGE_GUEST_BYTES: u64 = 56 << 30;

/// The most vCPUs for a guest that was started with this many. A guest reserves memory for each
/// possible vCPU, so the limit is not simply the largest size.
#[must_use]
pub fn vcpus_max(at_start: u32) -> u32 {
    at_start.saturating_mul(4).min(Vcpus::MAX)
}

/// Checks that a guest with `current` bytes of memory can grow to `wanted`.
///
/// # Errors
/// States the limit that applies.
pub fn check_memory(current: u64, wanted: u64) -> Result<(), String> {
    let step = if current < LARGE_GUEST_BYTES { SMALL_SECTION_BYTES } else { LARGE_SECTION_BYTES };
    match wanted.checked_sub(current) {
        None => Err("memory cannot be removed from a running guest".into()),
        Some(added) if !added.is_multiple_of(step) => {
            Err(format!("a running guest gains memory in multiples of {}", format_size(step)))
        }
        Some(_) if wanted > current * MEMORY_FACTOR_MAX => {
            Err(format!("a running guest's memory grows at most {MEMORY_FACTOR_MAX}-fold at once"))
        }
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_grows_in_whole_sections_and_by_a_bounded_factor() {
        let grows = |(from, to): (u64, u64)| check_memory(from << 20, to << 20).is_ok();
        assert!([(500, 628), (512, 4096), (65536, 67584)].into_iter().all(grows));
        assert!(![(512, 384), (512, 600), (512, 4224), (65536, 66560)].into_iter().any(grows));
    }
}
