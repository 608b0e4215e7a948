//! Seccomp filters: the system calls that each kind of thread may make.
//!
//! A filter can only be narrowed. The process installs the widest one while it has a single thread,
//! and each vCPU, device, volume or API thread then adds its own with [`restrict`]. The allow-lists
//! come from traces of running VMMs. An untraced code path or a new C library may make other calls,
//! and that must not kill a guest: by default the kernel logs the call and returns ENOSYS, as an
//! older kernel would. Opening a file from a thread that serves the guest kills the process.
//!
//! `NEVER` lists the calls that are useful only to an attacker who controls the VMM. They kill the
//! process. The kernel logs the call, and the node agent logs why the VMM exited.

use std::collections::BTreeMap;
use std::io;
use std::sync::OnceLock;

use libc::c_long;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

/// The action taken on a system call that is not in the allow-list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Violation {
    /// Log and fail the call; calls that are always forbidden kill the process.
    #[default]
    Refuse,
    /// Log and allow the call; calls that are always forbidden kill the process.
    Log,
    /// Kill the process.
    Kill,
    /// Disable the seccomp filters.
    Off,
}

/// The role of a thread, which selects its filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThreadKind {
    /// Serves the API.
    Api,
    /// Runs the guest and emulates its device register accesses.
    Vcpu,
    /// Serves the queues of a virtio device.
    Device,
    /// Performs volume I/O.
    Volume,
    /// Passes commands to the TPM's emulator, and stores its state.
    Tpm,
}

/// Calls that the Rust and C libraries make on any thread: memory, locks, signals, logging and
/// exit.
const COMMON: &[c_long] = &[
    libc::SYS_brk,
    libc::SYS_clock_getres,
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_close,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_fcntl,
    libc::SYS_futex,
    libc::SYS_getpid,
    libc::SYS_getrandom,
    libc::SYS_gettid,
    libc::SYS_gettimeofday,
    libc::SYS_madvise,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_nanosleep,
    libc::SYS_prctl,
    libc::SYS_read,
    libc::SYS_restart_syscall,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_yield,
    libc::SYS_set_robust_list,
    libc::SYS_sigaltstack,
    libc::SYS_tgkill,
    libc::SYS_write,
    libc::SYS_writev,
    // For per-thread filters, which can only restrict further.
    libc::SYS_seccomp,
];

/// Thread creation. [`allow_only_threads`] restricts both calls for the whole process.
const THREADS: &[c_long] = &[libc::SYS_clone, libc::SYS_clone3];

/// Volume I/O.
const VOLUME: &[c_long] = &[
    libc::SYS_fallocate,
    libc::SYS_fdatasync,
    libc::SYS_fsync,
    libc::SYS_pread64,
    libc::SYS_preadv,
    libc::SYS_preadv2,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
];

/// Queue processing, which a vCPU also does when it resets or waits for a device.
const DEVICE: &[c_long] = &[
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_wait,
    libc::SYS_io_uring_enter,
    libc::SYS_poll,
    libc::SYS_ppoll,
    libc::SYS_readv,
    libc::SYS_timerfd_settime,
    SYS_CACHESTAT,
];
const SYS_CACHESTAT: c_long = 451;

/// The timers that enforce a CPU cap and a lease.
const VCPU_TIMERS: &[c_long] =
    &[libc::SYS_timer_create, libc::SYS_timer_delete, libc::SYS_timer_settime];

/// I/O on sockets that are already open.
const SOCKETS: &[c_long] = &[
    libc::SYS_accept4,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_wait,
    libc::SYS_getpeername,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_sendmsg,
    libc::SYS_sendto,
    libc::SYS_setsockopt,
    libc::SYS_shutdown,
];

/// The remaining calls needed to create and migrate a machine and to start the API.
const PROCESS: &[c_long] = &[
    libc::SYS_dup3,
    libc::SYS_epoll_create1,
    libc::SYS_eventfd2,
    libc::SYS_fadvise64,
    libc::SYS_flock,
    libc::SYS_fstat,
    libc::SYS_ftruncate,
    libc::SYS_getdents64,
    libc::SYS_getpriority,
    libc::SYS_io_uring_register,
    libc::SYS_io_uring_setup,
    libc::SYS_ioprio_set,
    libc::SYS_listen,
    libc::SYS_lseek,
    libc::SYS_memfd_create,
    libc::SYS_newfstatat,
    libc::SYS_openat,
    libc::SYS_pipe2,
    libc::SYS_readlink,
    libc::SYS_readlinkat,
    libc::SYS_rename,
    libc::SYS_sendfile,
    libc::SYS_setpriority,
    libc::SYS_socketpair,
    libc::SYS_statx,
    libc::SYS_sync_file_range,
    libc::SYS_timerfd_create,
    libc::SYS_uname,
    libc::SYS_unlink,
    libc::SYS_unlinkat,
];

/// For a VMM with network access, which opens its own connections.
const NETWORK: &[c_long] = &[libc::SYS_bind, libc::SYS_connect, libc::SYS_socket];

/// Always forbidden: running programs, accessing other processes, namespaces, mounts and system
/// settings.
const NEVER: &[c_long] = &[
    libc::SYS_acct,
    libc::SYS_add_key,
    libc::SYS_adjtimex,
    libc::SYS_bpf,
    libc::SYS_chroot,
    libc::SYS_clock_settime,
    libc::SYS_delete_module,
    libc::SYS_execve,
    libc::SYS_execveat,
    libc::SYS_finit_module,
    libc::SYS_fork,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fsopen,
    libc::SYS_init_module,
    libc::SYS_ioperm,
    libc::SYS_iopl,
    libc::SYS_kcmp,
    libc::SYS_kexec_file_load,
    libc::SYS_kexec_load,
    libc::SYS_keyctl,
    libc::SYS_mknod,
    libc::SYS_mknodat,
    libc::SYS_mount,
    libc::SYS_mount_setattr,
    libc::SYS_move_mount,
    libc::SYS_open_by_handle_at,
    libc::SYS_open_tree,
    libc::SYS_perf_event_open,
    libc::SYS_pidfd_getfd,
    libc::SYS_pivot_root,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_ptrace,
    libc::SYS_reboot,
    libc::SYS_request_key,
    libc::SYS_setns,
    libc::SYS_settimeofday,
    libc::SYS_swapon,
    libc::SYS_umount2,
    libc::SYS_unshare,
    libc::SYS_userfaultfd,
    libc::SYS_vfork,
];

/// Calls that open files. Threads that serve the guest already have all the descriptors they need.
const OPEN: &[c_long] = &[libc::SYS_creat, libc::SYS_open, libc::SYS_openat, libc::SYS_openat2];

/// Mask for the type and number fields of an `ioctl` request.
const NUMBER: u64 = 0xffff;
/// Mask for the type field only.
const KIND: u64 = 0xff00;
/// The `ioctl` type of all KVM requests.
const KVM: u64 = 0xae00;
/// FIONBIO, by which the standard library makes sockets non-blocking.
const NON_BLOCKING: u64 = 0x5421;
/// TCGETS, by which the standard library finds out whether it writes to a terminal.
const IS_TERMINAL: u64 = 0x5401;
/// TUNSETOFFLOAD, TUNSETVNETHDRSZ, TUNSETQUEUE, and the `ioctl` type of all vhost requests.
const TAP: [(u64, u64); 4] = [(NUMBER, 0x54d0), (NUMBER, 0x54d8), (NUMBER, 0x54d9), (KIND, 0xaf00)];
/// BLKSSZGET, BLKDISCARD and BLKZEROOUT.
const BLOCK_DEVICE: [u64; 3] = [0x1268, 0x1277, 0x127f];

/// The violation policy; set when the process-wide filter is installed.
static VIOLATION: OnceLock<Violation> = OnceLock::new();

/// Installs the process-wide filter on the calling thread and its future children.
pub(super) fn restrict_process(violation: Violation, has_network: bool) -> io::Result<()> {
    if violation == Violation::Off {
        return Ok(());
    }
    let network = if has_network { NETWORK } else { &[] };
    let calls = [COMMON, THREADS, VOLUME, DEVICE, VCPU_TIMERS, SOCKETS, PROCESS, network];
    let requests = [(KIND, KVM), (NUMBER, NON_BLOCKING), (NUMBER, IS_TERMINAL)];
    let requests: Vec<_> = requests
        .into_iter()
        .chain(TAP)
        .chain(BLOCK_DEVICE.map(|request| (NUMBER, request)))
        .collect();
    install(violation, &calls, &requests)?;
    let network = if has_network { &[] } else { NETWORK };
    enforce(&forbid(&[NEVER, network]).map_err(io::Error::other)?)?;
    allow_only_threads()?;
    let _ = VIOLATION.set(violation);
    Ok(())
}

/// Installs the filter for a program that is about to be executed, and that forbids further
/// executions itself.
pub(super) fn restrict_helper() -> io::Result<()> {
    let never: Vec<_> = NEVER.iter().copied().filter(|call| *call != libc::SYS_execve).collect();
    let ring = [libc::SYS_io_uring_setup];
    enforce(&forbid(&[&never, NETWORK, &ring]).map_err(io::Error::other)?)?;
    allow_only_threads()
}

/// Keeps `clone` from creating a process, and with it a user namespace, which the kernel denies to
/// a new thread.
///
/// A filter cannot read the flags of `clone3`, so that call fails with ENOSYS and glibc falls back
/// to `clone`. This happens for ordinary threads, and is therefore not logged.
fn allow_only_threads() -> io::Result<()> {
    let filters = || -> Result<[BpfProgram; 2], seccompiler::BackendError> {
        let architecture = std::env::consts::ARCH.try_into()?;
        let filter = |call, rules, action| {
            SeccompFilter::new([(call, rules)].into(), SeccompAction::Allow, action, architecture)
                .and_then(BpfProgram::try_from)
        };
        let thread_flag = SeccompCmpOp::MaskedEq(libc::CLONE_THREAD as u64);
        let is_process = SeccompCondition::new(0, SeccompCmpArgLen::Dword, thread_flag, 0)?;
        let is_process = SeccompRule::new(vec![is_process])?;
        Ok([
            filter(libc::SYS_clone, vec![is_process], SeccompAction::KillProcess)?,
            filter(libc::SYS_clone3, vec![], SeccompAction::Errno(libc::ENOSYS as u32))?,
        ])
    };
    let [clone, clone3] = filters().map_err(io::Error::other)?;
    enforce(&clone)?;
    load(&clone3, 0)
}

/// Restricts the calling thread further, when the process is in a jail.
pub fn restrict(kind: ThreadKind) {
    let Some(violation) = VIOLATION.get().copied() else { return };
    let block_device = BLOCK_DEVICE.map(|request| (NUMBER, request));
    let device = [(KIND, KVM), (NUMBER, IS_TERMINAL)];
    let device: Vec<_> = device.into_iter().chain(TAP).chain(block_device).collect();
    let api = [(KIND, KVM), (NUMBER, NON_BLOCKING), (NUMBER, IS_TERMINAL)];
    let result = match kind {
        ThreadKind::Api => {
            // Also allow setting up signal handlers, reading usage figures, and removing the socket
            // at exit.
            let own = [
                libc::SYS_fstat,
                libc::SYS_newfstatat,
                libc::SYS_pread64,
                libc::SYS_epoll_create1,
                libc::SYS_eventfd2,
                libc::SYS_socketpair,
                libc::SYS_unlink,
            ];
            install(violation, &[COMMON, THREADS, SOCKETS, &own], &api)
        }
        ThreadKind::Vcpu => {
            install(violation, &[COMMON, THREADS, VOLUME, DEVICE, VCPU_TIMERS], &device)
        }
        ThreadKind::Device => install(violation, &[COMMON, THREADS, VOLUME, DEVICE], &device),
        ThreadKind::Tpm => install(violation, &[COMMON, VOLUME, SOCKETS], &block_device),
        ThreadKind::Volume => install(violation, &[COMMON, VOLUME], &block_device),
    };
    let result = result.and_then(|()| match (violation, kind) {
        (
            Violation::Refuse,
            ThreadKind::Vcpu | ThreadKind::Device | ThreadKind::Volume | ThreadKind::Tpm,
        ) => enforce(&forbid(&[OPEN]).map_err(io::Error::other)?),
        _ => Ok(()),
    });
    if let Err(error) = result {
        tracing::warn!(?kind, %error, "cannot install the thread's seccomp filter: only the process-wide filter applies");
    }
}

fn install(violation: Violation, calls: &[&[c_long]], requests: &[(u64, u64)]) -> io::Result<()> {
    enforce(&compile(violation, calls, requests).map_err(io::Error::other)?)
}

/// Installs a filter whose denials the kernel logs.
fn enforce(filter: &BpfProgram) -> io::Result<()> {
    load(filter, libc::SECCOMP_FILTER_FLAG_LOG)
}

fn load(filter: &BpfProgram, flags: libc::c_ulong) -> io::Result<()> {
    let program =
        libc::sock_fprog { len: filter.len() as u16, filter: filter.as_ptr().cast_mut().cast() };
    // Without SPEC_ALLOW, older kernels enable speculation mitigations that also slow the vCPUs.
    let flags = flags | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    let operation = libc::SECCOMP_SET_MODE_FILTER;
    // SAFETY: the kernel reads the program, which lives until the call returns.
    match unsafe { libc::syscall(libc::SYS_seccomp, operation, flags, &raw const program) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Compiles a filter that kills the process on these system calls and allows all others.
fn forbid(calls: &[&[c_long]]) -> Result<BpfProgram, seccompiler::BackendError> {
    let rules = calls.iter().copied().flatten().map(|call| (*call, vec![])).collect();
    let architecture = std::env::consts::ARCH.try_into()?;
    let (other, these) = (SeccompAction::Allow, SeccompAction::KillProcess);
    SeccompFilter::new(rules, other, these, architecture)?.try_into()
}

/// Compiles a filter that allows these system calls, and `ioctl` requests that match one of the
/// (mask, value) pairs.
fn compile(
    violation: Violation,
    calls: &[&[c_long]],
    requests: &[(u64, u64)],
) -> Result<BpfProgram, seccompiler::BackendError> {
    let when = |argument, operator, value| {
        let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator, value)?;
        SeccompRule::new(vec![condition])
    };
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> =
        calls.iter().copied().flatten().map(|call| (*call, vec![])).collect();
    let requests =
        requests.iter().map(|(mask, value)| when(1, SeccompCmpOp::MaskedEq(*mask), *value));
    rules.insert(libc::SYS_ioctl, requests.collect::<Result<_, _>>()?);
    // No new code: memory is never made executable.
    for call in [libc::SYS_mmap, libc::SYS_mprotect] {
        let executable = SeccompCmpOp::MaskedEq(libc::PROT_EXEC as u64);
        rules.insert(call, vec![when(2, executable, 0)?]);
    }
    let action = match violation {
        Violation::Refuse => SeccompAction::Errno(libc::ENOSYS as u32),
        Violation::Kill => SeccompAction::KillProcess,
        Violation::Log | Violation::Off => SeccompAction::Log,
    };
    let architecture = std::env::consts::ARCH.try_into()?;
    SeccompFilter::new(rules, action, SeccompAction::Allow, architecture)?.try_into()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;

    const CHILD: &str = "DROVER_TEST_SECCOMP";

    /// Simulates a compromised VMM. Each attempt re-runs this test in a child process.
    #[test]
    fn a_forbidden_call_ends_the_process() {
        if let Ok(attempt) = std::env::var(CHILD) {
            return attempt_in_thread(&attempt);
        }
        // `always`: the call is fatal even when other violations are only logged.
        for (attempt, signal, always) in [
            ("nothing", None, false),
            ("exec", Some(libc::SIGSYS), true),
            ("connect", Some(libc::SIGSYS), true),
            ("code", Some(libc::SIGSYS), false),
            ("open", None, false),
            ("fork", Some(libc::SIGSYS), true),
            ("clone3", None, false),
            ("thread as vCPU", None, false),
            ("open as vCPU", Some(libc::SIGSYS), false),
            ("ring as vCPU", Some(libc::SIGSYS), false),
            ("terminal as vCPU", Some(libc::SIGSYS), false),
        ] {
            let by_default = signal.filter(|_| always || attempt == "open as vCPU");
            for (mode, signal) in
                [("kill", signal), ("refuse", by_default), ("log", signal.filter(|_| always))]
            {
                let name = "jail::seccomp::tests::a_forbidden_call_ends_the_process";
                let mut child = Command::new(std::env::current_exe().unwrap());
                let attempt = format!("{mode}: {attempt}");
                let ended = child.args(["--exact", name]).env(CHILD, &attempt).output().unwrap();
                assert_eq!(ended.status.signal(), signal, "{attempt}: {ended:?}");
                assert_eq!(ended.status.success(), signal.is_none(), "{attempt}: {ended:?}");
            }
        }
    }

    fn attempt_in_thread(attempt: &str) {
        rustix::thread::set_no_new_privs(true).unwrap();
        // As in a VMM: with several arenas, a new thread may open a file to count the CPUs.
        // SAFETY: a known parameter.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
        let (mode, attempt) = attempt.split_once(": ").unwrap();
        let violation = <Violation as clap::ValueEnum>::from_str(mode, false).unwrap();
        restrict_process(violation, false).unwrap();
        if attempt.ends_with("as vCPU") {
            restrict(ThreadKind::Vcpu);
        }
        let path = c"/dev/null".as_ptr();
        // SAFETY: the calls either use static paths or are blocked by the filter.
        unsafe {
            match attempt {
                "exec" => drop(libc::execve(path, std::ptr::null(), std::ptr::null())),
                "connect" => drop(libc::socket(libc::AF_INET, libc::SOCK_STREAM, 0)),
                "fork" => {
                    let child = libc::syscall(libc::SYS_clone, libc::SIGCHLD, 0, 0, 0, 0);
                    if child == 0 {
                        libc::_exit(0);
                    }
                }
                // Without the filter, these arguments give EINVAL.
                "clone3" => drop(libc::syscall(libc::SYS_clone3, 0, 0)),
                "thread as vCPU" => {
                    std::thread::spawn(|| {}).join().unwrap();
                    libc::_exit(0);
                }
                "code" => {
                    let (access, flags) = (
                        libc::PROT_READ | libc::PROT_EXEC,
                        libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
                    );
                    libc::mmap(std::ptr::null_mut(), 4096, access, flags, -1, 0);
                }
                "open" | "open as vCPU" => drop(libc::open(path, libc::O_RDONLY)),
                "ring as vCPU" => drop(libc::syscall(libc::SYS_io_uring_setup, 1, 0)),
                // TIOCSTI injects input into the caller's terminal.
                "terminal as vCPU" => drop(libc::ioctl(0, libc::TIOCSTI, path)),
                _ => {}
            }
        }
        if violation == Violation::Refuse && !["nothing", "open"].contains(&attempt) {
            assert_eq!(io::Error::last_os_error().raw_os_error(), Some(libc::ENOSYS));
        }
    }
}
