//! The system calls that a sandboxed program may make. All others fail with ENOSYS, as on an older
//! kernel, so QEMU does without io_uring and the C library without `clone3`.

use std::collections::BTreeMap;

use libc::c_long;
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule,
};

#[rustfmt::skip]
const ALLOWED: &[c_long] = &[
    // Starting and exiting.
    libc::SYS_arch_prctl, libc::SYS_execve, libc::SYS_exit, libc::SYS_exit_group,
    libc::SYS_getegid, libc::SYS_geteuid, libc::SYS_getgid, libc::SYS_getpid, libc::SYS_getppid,
    libc::SYS_getrandom, libc::SYS_gettid, libc::SYS_getuid, libc::SYS_sysinfo, libc::SYS_uname,
    // Memory.
    libc::SYS_brk, libc::SYS_madvise, libc::SYS_mmap, libc::SYS_mprotect, libc::SYS_mremap,
    libc::SYS_munmap,
    // Threads, signals and time.
    libc::SYS_clock_getres, libc::SYS_clock_gettime, libc::SYS_clock_nanosleep, libc::SYS_futex,
    libc::SYS_gettimeofday, libc::SYS_nanosleep, libc::SYS_restart_syscall, libc::SYS_rseq,
    libc::SYS_rt_sigaction, libc::SYS_rt_sigprocmask, libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity, libc::SYS_sched_yield, libc::SYS_set_robust_list,
    libc::SYS_set_tid_address, libc::SYS_sigaltstack, libc::SYS_signalfd4,
    // Files.
    libc::SYS_access, libc::SYS_chdir, libc::SYS_close, libc::SYS_dup, libc::SYS_dup2,
    libc::SYS_fstat, libc::SYS_fstatfs, libc::SYS_getcwd, libc::SYS_lseek, libc::SYS_newfstatat,
    libc::SYS_pread64, libc::SYS_preadv, libc::SYS_read, libc::SYS_readv, libc::SYS_stat,
    libc::SYS_statx, libc::SYS_write, libc::SYS_writev,
    // Event loops.
    libc::SYS_epoll_create1, libc::SYS_epoll_ctl, libc::SYS_epoll_pwait, libc::SYS_epoll_wait,
    libc::SYS_eventfd2, libc::SYS_pipe2, libc::SYS_poll, libc::SYS_ppoll,
    // The Unix socket that `qemu-nbd` inherits.
    libc::SYS_accept, libc::SYS_accept4, libc::SYS_getpeername, libc::SYS_getsockname,
    libc::SYS_getsockopt, libc::SYS_recvmsg, libc::SYS_sendmsg, libc::SYS_setsockopt,
    libc::SYS_shutdown,
];

/// From `linux/fs.h`.
const BLKGETSIZE64: u64 = 0x8008_1272;

pub(super) fn filter() -> Result<BpfProgram, BackendError> {
    use SeccompCmpOp::{Eq, Le, MaskedEq};
    let writing = (libc::O_ACCMODE | libc::O_CREAT | libc::O_TRUNC) as u64;
    let thread = libc::CLONE_THREAD as u64;
    let conditional = [
        (libc::SYS_openat, 2, MaskedEq(writing), 0),
        (libc::SYS_clone, 0, MaskedEq(thread), thread),
        // Duplicating descriptors and setting their flags, but no locks, leases or signals.
        (libc::SYS_fcntl, 1, Le, libc::F_SETFL as u64),
        (libc::SYS_fcntl, 1, Eq, libc::F_DUPFD_CLOEXEC as u64),
        (libc::SYS_ioctl, 1, Eq, BLKGETSIZE64),
        (libc::SYS_ioctl, 1, Eq, libc::BLKSSZGET),
        (libc::SYS_ioctl, 1, Eq, libc::FIONBIO),
        (libc::SYS_prctl, 0, Eq, libc::PR_SET_NAME as u64),
        // Only the process's own limits.
        (libc::SYS_prlimit64, 0, Eq, 0),
    ];
    let mut rules: BTreeMap<c_long, Vec<SeccompRule>> =
        ALLOWED.iter().map(|call| (*call, Vec::new())).collect();
    for (call, argument, operator, value) in conditional {
        let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator, value)?;
        rules.entry(call).or_default().push(SeccompRule::new(vec![condition])?);
    }
    let (others, architecture) =
        (SeccompAction::Errno(libc::ENOSYS as u32), std::env::consts::ARCH.try_into()?);
    SeccompFilter::new(rules, others, SeccompAction::Allow, architecture)?.try_into()
}
