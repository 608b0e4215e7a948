//! The sandbox in which QEMU's tools parse untrusted files.
//!
//! | layer | remaining access |
//! | --- | --- |
//! | [`files`] | the system's libraries, the program and its input files |
//! | [`seccomp`] | reading files, threads and inherited sockets; no network, signals or processes |
//! | user | an unused one; root with only `CAP_DAC_READ_SEARCH` if an input file is private |
//! | resource limits | 1 GiB of address space; no file can grow |
//!
//! The sandbox fails closed: a program that cannot enter all layers does not start. It is killed
//! when its parent dies. Callers limit its time and output.

mod files;
mod seccomp;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use rustix::fs::{Mode, OFlags};
use rustix::io::FdFlags;
use rustix::process::{Gid, Resource, Rlimit, Signal, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use crate::Error;
use crate::process::Process;
use files::FileAccess;

/// Enough to check a qcow2 image of 16 TiB. OpenStack gives `qemu-img` the same limit.
const MEMORY_BYTES_MAX: u64 = 1 << 30;
/// Just below the users of VMMs.
const USER: u32 = 0x6fff_ffff;
/// Lower descriptors are left to the shell and to socket activation.
const INPUT_FD_MIN: i32 = 10;

/// The input files of one sandboxed program.
#[derive(Debug, Default)]
pub(crate) struct Sandbox {
    /// Opened with `O_PATH`, so that the program does not inherit write access.
    inputs: Vec<OwnedFd>,
    has_private_input: bool,
}

impl Sandbox {
    /// Lets the program read `file`, and returns the path under which it can open it.
    pub(crate) fn admit(&mut self, file: &File) -> io::Result<String> {
        let path = |fd: i32| format!("/proc/self/fd/{fd}");
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let input = rustix::fs::open(path(file.as_raw_fd()), flags, Mode::empty())?;
        let input = rustix::io::fcntl_dupfd_cloexec(input, INPUT_FD_MIN)?;
        let name = path(input.as_raw_fd());
        self.inputs.push(input);
        self.has_private_input |= file.metadata()?.mode() & libc::S_IROTH == 0;
        Ok(name)
    }

    /// Starts `command`, which may execute only `programs`.
    pub(crate) fn start(self, command: Command, programs: &[&Path]) -> Result<Process, Error> {
        let files = FileAccess::best(programs, &self.inputs)?;
        self.start_with(command, files)
    }

    fn start_with(self, mut command: Command, files: FileAccess) -> Result<Process, Error> {
        let program = Path::new(command.get_program()).display().to_string();
        let failed = |error: io::Error| {
            Error::Unavailable(format!("cannot start {program} in a sandbox: {error}"))
        };
        let filter = seccomp::filter().map_err(|error| failed(io::Error::other(error)))?;
        // Each malloc arena would reserve 64 MiB of the address space.
        command.env_clear().envs([("LC_ALL", "C"), ("MALLOC_ARENA_MAX", "1")]).current_dir("/");
        // Ctrl-C is for the parent.
        command.process_group(0);
        let enter = move || {
            self.limit()?;
            thread::set_no_new_privs(true)?;
            files.restrict()?;
            self.drop_privileges()?;
            // A change of user clears this signal.
            rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
            seccompiler::apply_filter(&filter).map_err(|_| io::Error::last_os_error())
        };
        // SAFETY: the closure only makes system calls: it neither allocates nor takes locks.
        unsafe { command.pre_exec(enter) };
        Process::start(command).map_err(failed)
    }

    /// Sets the resource limits, and selects the descriptors that the program inherits.
    fn limit(&self) -> io::Result<()> {
        let limits = [(Resource::As, MEMORY_BYTES_MAX), (Resource::Fsize, 0), (Resource::Core, 0)];
        for (resource, limit) in limits {
            let limit =
                Some(limit.min(rustix::process::getrlimit(resource).maximum.unwrap_or(limit)));
            rustix::process::setrlimit(resource, Rlimit { current: limit, maximum: limit })?;
        }
        // Rust opens all files with this flag. The call (Linux 5.11) covers inherited ones too.
        // SAFETY: it reads no memory and closes nothing before `exec`.
        unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
        for input in &self.inputs {
            rustix::io::fcntl_setfd(input, FdFlags::empty())?;
        }
        Ok(())
    }

    fn drop_privileges(&self) -> io::Result<()> {
        let mut kept = CapabilitySet::empty();
        if rustix::process::geteuid().is_root() {
            if self.has_private_input {
                kept = thread::capabilities(None)?.permitted & CapabilitySet::DAC_READ_SEARCH;
            } else {
                let (uid, gid) = (Uid::from_raw(USER), Gid::from_raw(USER));
                thread::set_thread_groups(&[])?;
                thread::set_thread_res_gid(gid, gid, gid)?;
                thread::set_thread_res_uid(uid, uid, uid)?;
            }
        }
        let inheritable = CapabilitySet::empty();
        let sets = CapabilitySets { effective: kept, permitted: kept, inheritable };
        Ok(thread::set_capabilities(None, sets)?)
    }
}
