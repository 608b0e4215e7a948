//! The size of the ARC, ZFS's cache.
//!
//! By default it may take nearly all memory, and Linux does not count it as available. A node
//! therefore limits it, unless the operator has, and does not allocate that memory to guests.

use std::fs;

use crate::{PoolError, Result};

const PARAMETER: &str = "/sys/module/zfs/parameters/zfs_arc_max";

/// The ARC's limit in bytes once a pool is open.
#[must_use]
pub fn limit_bytes() -> u64 {
    statistic("c_max").filter(|_| is_configured()).unwrap_or_else(|| {
        let system = rustix::system::sysinfo();
        default_limit(system.totalram * u64::from(system.mem_unit))
    })
}

/// The ARC's current size in bytes. `None` unless ZFS is loaded.
#[must_use]
pub fn size_bytes() -> Option<u64> {
    statistic("size")
}

pub(super) fn apply_limit() -> Result<()> {
    if is_configured() {
        return Ok(());
    }
    let written = fs::write(PARAMETER, limit_bytes().to_string());
    written.map_err(PoolError::io("write", PARAMETER.as_ref()))
}

/// ZFS ignores a limit that is not above its minimum, a 32nd of the memory.
pub(super) fn default_limit(memory_bytes: u64) -> u64 {
    (memory_bytes / 10).clamp(128 << 20, 16 << 30).max(memory_bytes / 30).next_multiple_of(1 << 20)
}

fn is_configured() -> bool {
    fs::read_to_string(PARAMETER).is_ok_and(|value| value.trim() != "0")
}

fn statistic(name: &str) -> Option<u64> {
    let table = fs::read_to_string("/proc/spl/kstat/zfs/arcstats").ok()?;
    let row = table.lines().find(|row| row.split_whitespace().next() == Some(name))?;
    row.split_whitespace().last()?.parse().ok()
}
