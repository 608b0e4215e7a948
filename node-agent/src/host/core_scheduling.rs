//! Linux core scheduling, which runs threads on the SMT siblings of a core only if they have the
//! same cookie. Each VMM gets its own, so two guests never share a core's buffers at the same time.

use libc::c_ulong;

/// The process id that selects the caller.
const CALLER: c_ulong = 0;

/// Whether the kernel has `CONFIG_SCHED_CORE` and the CPU has SMT.
pub(crate) fn is_available() -> bool {
    let mut cookie = 0u64;
    let (command, scope) =
        (libc::PR_SCHED_CORE_GET as c_ulong, libc::PR_SCHED_CORE_SCOPE_THREAD as c_ulong);
    // SAFETY: the call writes one u64, which lives until it returns.
    unsafe { libc::prctl(libc::PR_SCHED_CORE, command, CALLER, scope, &raw mut cookie) == 0 }
}

/// Gives the calling thread a new cookie. It survives `exec`, and new threads inherit it.
/// Async-signal-safe.
pub(crate) fn isolate_caller() -> std::io::Result<()> {
    create_cookie(CALLER, libc::PR_SCHED_CORE_SCOPE_THREAD)
}

/// Gives all threads of a running process one new cookie.
pub(crate) fn isolate_process(pid: u32) -> std::io::Result<()> {
    create_cookie(pid.into(), libc::PR_SCHED_CORE_SCOPE_THREAD_GROUP)
}

fn create_cookie(pid: c_ulong, scope: libc::c_int) -> std::io::Result<()> {
    let (command, unused) = (libc::PR_SCHED_CORE_CREATE as c_ulong, std::ptr::null::<u64>());
    // SAFETY: this command accesses no memory.
    match unsafe { libc::prctl(libc::PR_SCHED_CORE, command, pid, scope as c_ulong, unused) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}
