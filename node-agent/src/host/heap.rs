//! Keeps the agent's heap close to what is in use, since guests need the host's memory.

use std::time::Duration;

const TRIM_INTERVAL: Duration = Duration::from_secs(60);

/// By default glibc spreads threads over eight arenas per core. Each one could keep many MiB of
/// freed buffers after a backup or restore has run on it. Call this before starting any thread.
pub fn use_one_arena() {
    // SAFETY: mallopt is called with a known parameter, and takes the allocator's lock.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
}

/// Returns free pages to the kernel. On its own, glibc returns only those at the end of the heap,
/// so the agent would stay nearly as large as during its largest backup or restore.
pub async fn keep_trimmed() {
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        // SAFETY: does not touch memory that is in use.
        unsafe { libc::malloc_trim(0) };
    }
}
