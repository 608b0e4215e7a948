//! Lets guests' disk requests go before a copy's, on disks whose I/O scheduler has priorities (BFQ).

use std::marker::PhantomData;

/// From `linux/ioprio.h`. With the id 0, it selects the calling thread.
const WHO_PROCESS: libc::c_int = 1;
/// The lowest level of the best-effort class. The idle class could starve a copy into its timeouts.
const LOWEST: libc::c_int = 2 << 13 | 7;
/// Derives the priority from the thread's nice value again.
const DEFAULT: libc::c_int = 0;

/// The calling thread has a low I/O priority until this is dropped.
#[derive(Debug)]
pub struct LowIoPriority(PhantomData<*const ()>);

impl LowIoPriority {
    /// Lowers the priority.
    #[must_use]
    pub fn begin() -> Self {
        set(LOWEST);
        Self(PhantomData)
    }
}

impl Drop for LowIoPriority {
    fn drop(&mut self) {
        set(DEFAULT);
    }
}

fn set(priority: libc::c_int) {
    // SAFETY: the call takes no pointers. A failure leaves the priority as it is.
    unsafe { libc::syscall(libc::SYS_ioprio_set, WHO_PROCESS, 0, priority) };
}
