//! A child process that is killed when dropped.

use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use crate::process::wait_for;
use crate::{Error, Result};

const END_TIMEOUT: Duration = Duration::from_secs(30);

/// A child process; killed when dropped.
pub struct ChildProcess {
    child: Child,
    name: String,
    log: std::path::PathBuf,
}

impl ChildProcess {
    /// Starts the process with empty standard input, and standard error in `log`.
    pub fn start(command: Command, log: &Path) -> Result<Self> {
        Self::with_input(command, Stdio::null(), log)
    }

    /// As [`start`](Self::start), with this standard input.
    pub fn with_input(mut command: Command, input: Stdio, log: &Path) -> Result<Self> {
        let name = command.get_program().to_string_lossy().into_owned();
        let file = std::fs::File::create(log).map_err(Error::io("cannot write", log))?;
        let child = command
            .stdin(input)
            .stderr(file)
            .spawn()
            .map_err(|e| Error::other(format!("cannot run {name}: {e}")))?;
        Ok(Self { child, name, log: log.to_owned() })
    }

    /// The process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Takes the standard output pipe. Fails if there is none or it was already taken.
    pub fn stdout(&mut self) -> Result<ChildStdout> {
        let name = &self.name;
        self.child
            .stdout
            .take()
            .ok_or_else(|| Error::other(format!("{name} has no pipe as its output")))
    }

    /// Returns an error with the last log lines if the process has exited.
    pub fn still_runs(&mut self) -> Result<()> {
        match self.child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => Err(self.failure(&format!("ended: {status}"))),
            Err(error) => Err(self.failure(&error.to_string())),
        }
    }

    /// Waits for the process to exit.
    pub fn wait_end(&mut self) -> Result<()> {
        let what = format!("the end of {}", self.name);
        let child = &mut self.child;
        wait_for(&what, END_TIMEOUT, || {
            child.try_wait().map_err(|e| Error::other(e.to_string())).map(|s| s.map(|_| ()))
        })
    }

    fn failure(&self, what: &str) -> Error {
        let printed = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = printed.lines().collect();
        let last = &lines[lines.len().saturating_sub(10)..];
        Error::Program {
            program: self.name.clone(),
            reason: format!("{what}; {}", last.join("\n")),
        }
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
