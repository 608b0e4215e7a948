//! Starts, finds and waits for processes, including those that outlive this program.
//!
//! A process is identified by its PID and start time, so that a reused PID is never signalled.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};

use crate::{Error, Result};

/// Identifies a process, which may have exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// The process ID.
    pub pid: u32,
    /// Field 22 of `/proc/PID/stat`.
    pub start_ticks: u64,
}

impl Process {
    /// Looks up the process that currently has this PID.
    pub fn of(pid: u32) -> Result<Self> {
        let (_, start_ticks) = stat(pid).ok_or_else(|| {
            Error::other(format!("process {pid} is gone before it was looked at"))
        })?;
        Ok(Self { pid, start_ticks })
    }

    /// Whether it still runs (a zombie does not).
    pub fn is_alive(&self) -> bool {
        if let Some(pid) = Pid::from_raw(self.pid.cast_signed()) {
            // Reap the process if it is our child. Otherwise this fails harmlessly.
            let _ = rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::NOHANG);
        }
        stat(self.pid).is_some_and(|(state, ticks)| {
            ticks == self.start_ticks && !matches!(state, 'Z' | 'X' | 'x')
        })
    }

    /// Sends a signal if the process is alive, and returns whether it was sent.
    pub fn signal(&self, signal: Signal) -> bool {
        let Some(pid) = Pid::from_raw(self.pid.cast_signed()) else { return false };
        self.is_alive() && rustix::process::kill_process(pid, signal).is_ok()
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&self) -> Result<()> {
        self.signal(Signal::KILL);
        self.wait_gone(Duration::from_secs(20))
    }

    /// SIGTERM, then SIGKILL after `grace`.
    pub fn stop(&self, grace: Duration) -> Result<()> {
        self.signal(Signal::TERM);
        if self.wait_gone(grace).is_ok() { Ok(()) } else { self.kill() }
    }

    /// Waits for the process to exit.
    pub fn wait_gone(&self, timeout: Duration) -> Result<()> {
        wait_for(&format!("the end of process {}", self.pid), timeout, || {
            Ok((!self.is_alive()).then_some(()))
        })
    }
}

/// State letter and start time.
fn stat(pid: u32) -> Option<(char, u64)> {
    let stat = procfs::process::Process::new(pid.cast_signed()).ok()?.stat().ok()?;
    Some((stat.state, stat.starttime))
}

/// Starts a program in its own session, so that it outlives this one, with its output in `log`.
pub fn start_detached(mut command: Command, log: &std::path::Path) -> Result<Process> {
    use std::os::unix::process::CommandExt as _;
    let name = command.get_program().to_string_lossy().into_owned();
    let open = || {
        std::fs::File::options()
            .create(true)
            .append(true)
            .open(log)
            .map_err(Error::io("cannot write", log))
    };
    command.stdin(Stdio::null()).stdout(open()?).stderr(open()?);
    // SAFETY: setsid is async-signal-safe and allocates nothing.
    unsafe {
        command.pre_exec(|| Ok(rustix::process::setsid().map(|_| ())?));
    }
    let child = command
        .spawn()
        .map_err(|e| Error::Program { program: name, reason: format!("cannot start: {e}") })?;
    Process::of(child.id())
}

/// Runs a program to its end and returns its standard output, or an error with all of its output.
pub fn run(command: &mut Command) -> Result<String> {
    let name = format!("{command:?}");
    let fail = |reason: String| Error::Program { program: name.clone(), reason };
    // Standard input is empty unless the command sets it.
    let output = command.output().map_err(|e| fail(format!("cannot start: {e}")))?;
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(out);
    }
    let err = String::from_utf8_lossy(&output.stderr);
    Err(fail(format!("{}: {}{}", output.status, out, err.trim_end())))
}

/// Polls until there is a result, or until the timeout, [scaled](crate::speed) for this machine,
/// has passed. Slow polls are repeated less often: one that starts a program would otherwise take
/// a whole core from the hosts.
pub fn wait_for<T>(
    what: &str,
    timeout: Duration,
    mut ask: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let (timeout, start) = (crate::speed::scaled(timeout), Instant::now());
    loop {
        let asked = Instant::now();
        if let Some(answer) = ask()? {
            return Ok(answer);
        }
        if start.elapsed() > timeout {
            return Err(Error::Timeout { what: what.to_owned(), seconds: timeout.as_secs() });
        }
        let rest = asked.elapsed() * 4;
        std::thread::sleep(rest.clamp(Duration::from_millis(20), Duration::from_millis(500)));
    }
}
