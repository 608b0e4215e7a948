//! Keeps space for the agent's records, so that a node with a full system disk can still stop and
//! migrate its domains.

use std::path::Path;

use drover_atomic_file::AtomicFile;

use super::state_entry::StateEntry;

/// A block for each record of 1,000 domains.
const RESERVE_BYTES: u64 = 4 << 20;

/// Whether to hold the reserve; `None` leaves it as it is. The gap between the limits prevents flapping.
fn should_hold(free_bytes: u64) -> Option<bool> {
    (!(RESERVE_BYTES / 4..3 * RESERVE_BYTES).contains(&free_bytes))
        .then_some(free_bytes > RESERVE_BYTES)
}

/// Creates the reserve, or releases it if the disk is full. Returns whether it is held. Blocks.
pub(crate) fn maintain(state_dir: &Path) -> bool {
    let path = StateEntry::Reserve.path(state_dir);
    let Ok(space) = rustix::fs::statvfs(state_dir) else { return true };
    // A failed write or removal shows in the result.
    let _ = match should_hold(space.f_bavail.saturating_mul(space.f_frsize)) {
        Some(true) if !path.exists() => {
            AtomicFile::new(&path).volatile().write(vec![0; RESERVE_BYTES as usize])
        }
        Some(false) => std::fs::remove_file(&path),
        _ => Ok(()),
    };
    path.exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_reserve_is_not_taken_back_at_once() {
        assert_eq!([0, RESERVE_BYTES, 1 << 30].map(should_hold), [Some(false), None, Some(true)]);
    }
}
