//! The `swtpm` process that executes a TPM's commands. It has one socket for commands and one for
//! the control protocol of its `tpm_ioctl.h`, whose numbers are big endian.
//!
//! Its files are temporary: the VMM fetches the state, and stores it.

use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use drover_tpm_state::STATE_BYTES_MAX;
use drover_vmm_api::host::SWTPM;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use super::BUFFER_BYTES;

/// Generating a 3,072-bit RSA key takes a few seconds on a slow CPU.
const TIMEOUT: Duration = Duration::from_secs(120);

const INIT: u32 = 2;
const GET_STATE: u32 = 12;
const SET_STATE: u32 = 13;
const STOP: u32 = 14;
const SET_BUFFER_SIZE: u32 = 17;

/// The parts of a TPM's state.
#[derive(Debug, Clone, Copy)]
pub(super) enum Part {
    /// Seeds, persistent keys and NV indices.
    Permanent = 1,
    /// PCRs, sessions and loaded objects, which a reset clears.
    Volatile = 2,
}

/// A running `swtpm`. Dropping it ends the process.
#[derive(Debug)]
pub struct Emulator {
    process: Child,
    control: UnixStream,
    /// Keeps the boundaries of messages, because `swtpm` reads each command with one call.
    commands: UnixStream,
}

impl Emulator {
    /// Starts the process, with its files in `directory`. `confine` runs in the new process before
    /// the program does.
    ///
    /// # Errors
    /// When the program is not installed, or cannot be confined.
    ///
    /// # Safety
    /// `confine` may allocate and lock only if this process has a single thread.
    pub unsafe fn spawn(
        directory: &Path,
        mut confine: impl FnMut() -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let pair = |kind| -> io::Result<(UnixStream, OwnedFd)> {
            let (ours, theirs) = socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None)?;
            let ours = UnixStream::from(ours);
            ours.set_read_timeout(Some(TIMEOUT))?;
            ours.set_write_timeout(Some(TIMEOUT))?;
            Ok((ours, theirs))
        };
        let (control, their_control) = pair(SocketType::STREAM)?;
        let (commands, their_commands) = pair(SocketType::SEQPACKET)?;
        let mut command = Command::new(SWTPM);
        command.args(["chardev", "--tpm2", "--fd", &their_commands.as_raw_fd().to_string()]);
        command.args(["--ctrl", &format!("type=unixio,clientfd={}", their_control.as_raw_fd())]);
        command.args(["--tpmstate", &format!("dir={}", directory.display())]);
        // A guest could fill the VMM's log through it.
        command.env_clear().stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let prepare = move || {
            // SAFETY: the call only sets a flag. KVM's descriptors, for one, lack it.
            unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
            fcntl_setfd(&their_control, FdFlags::empty())?;
            fcntl_setfd(&their_commands, FdFlags::empty())?;
            confine()
        };
        // SAFETY: the closure makes only system calls, apart from what the caller allows.
        let process = unsafe { command.pre_exec(prepare) }.spawn()?;
        Ok(Self { process, control, commands })
    }

    /// Powers the TPM on, with these parts of a state. A TPM without a permanent state is a new one.
    pub(super) fn start(&mut self, state: &[(Part, &[u8])]) -> io::Result<()> {
        self.request(&[STOP], &[])?;
        self.request(&[SET_BUFFER_SIZE, BUFFER_BYTES as u32], &[])?;
        self.control.read_exact(&mut [0; 12])?;
        for (part, bytes) in state {
            self.request(&[SET_STATE, 0, *part as u32, bytes.len() as u32], bytes)?;
        }
        self.request(&[INIT, 0], &[])
    }

    /// Executes a command, and returns its response.
    pub(super) fn execute(&mut self, command: &[u8]) -> io::Result<Vec<u8>> {
        self.commands.write_all(command)?;
        let mut response = vec![0; BUFFER_BYTES];
        match self.commands.read(&mut response)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => response.truncate(length),
        }
        Ok(response)
    }

    /// Fetches a part of the state.
    pub(super) fn state(&mut self, part: Part) -> io::Result<Vec<u8>> {
        self.request(&[GET_STATE, 0, part as u32, 0], &[])?;
        let [_flags, _total, length] = [self.number()?, self.number()?, self.number()?];
        if length as usize > STATE_BYTES_MAX {
            return Err(io::Error::other(format!("its state has {length} bytes")));
        }
        let mut state = vec![0; length as usize];
        self.control.read_exact(&mut state)?;
        Ok(state)
    }

    /// Sends a control request, and reads its result code.
    fn request(&mut self, numbers: &[u32], data: &[u8]) -> io::Result<()> {
        let header = numbers.iter().flat_map(|number| number.to_be_bytes());
        self.control.write_all(&header.chain(data.iter().copied()).collect::<Vec<_>>())?;
        match self.number()? {
            0 => Ok(()),
            code => Err(io::Error::other(format!("request {} failed with {code:#x}", numbers[0]))),
        }
    }

    fn number(&mut self) -> io::Result<u32> {
        let mut bytes = [0; 4];
        self.control.read_exact(&mut bytes)?;
        Ok(u32::from_be_bytes(bytes))
    }
}

impl Drop for Emulator {
    /// `swtpm` exits when its command socket is closed. A jailed VMM may not signal it.
    fn drop(&mut self) {
        let _ = self.commands.shutdown(std::net::Shutdown::Both);
        tracing::debug!(pid = self.process.id(), "disconnected the TPM's emulator");
    }
}
