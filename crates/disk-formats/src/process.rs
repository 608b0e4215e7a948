//! A child process whose error messages are collected, and which ends with its owner.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use crate::Error;

/// Where programs are looked for. `PATH` is ignored, because the sandbox shows only the system's
/// libraries.
const PROGRAM_DIRS: [&str; 3] = ["/usr/bin", "/usr/local/bin", "/bin"];
const STDERR_BYTES_MAX: u64 = 4 << 10;
const STDOUT_BYTES_MAX: u64 = 1 << 20;
/// Even SIGKILL does not end a process that waits for an unreachable disk.
const EXIT_TIME_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The real path of an installed program.
pub(crate) fn find(program: &str) -> Result<PathBuf, Error> {
    let found =
        PROGRAM_DIRS.iter().find_map(|dir| Path::new(dir).join(program).canonicalize().ok());
    found.ok_or_else(|| {
        Error::Unavailable(format!(
            "{program} is needed to read this format, but is not installed; install the package \
             qemu-utils"
        ))
    })
}

/// A running program. Dropping it kills the program.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
    stderr: Receiver<Vec<u8>>,
}

/// The result of a program that has exited.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: Vec<u8>,
    pub(crate) message: String,
}

impl Process {
    pub(crate) fn start(mut command: Command) -> io::Result<Self> {
        let (started, child) = sync_channel(1);
        let (ended, stderr) = sync_channel(1);
        // The kernel sends a parent-death signal when the spawning thread exits, so this thread
        // lives as long as the child.
        std::thread::Builder::new().name("qemu-tool".into()).spawn(move || {
            let mut child = command.stderr(Stdio::piped()).spawn();
            drop(command);
            let pipe = child.as_mut().ok().and_then(|child| child.stderr.take());
            let _ = started.send(child);
            let _ = ended.send(read_start(pipe, STDERR_BYTES_MAX));
        })?;
        Ok(Self { child: child.recv().map_err(io::Error::other)??, stderr })
    }

    /// Waits for the program to exit. Returns `None` if it is still running after `time_max`.
    pub(crate) fn output(mut self, time_max: Duration) -> io::Result<Option<Output>> {
        let pipe = self.child.stdout.take();
        let (ended, stdout) = sync_channel(1);
        std::thread::Builder::new()
            .spawn(move || ended.send(read_start(pipe, STDOUT_BYTES_MAX)))?;
        let Some(status) = self.wait(time_max)? else { return Ok(None) };
        let stdout = stdout.recv_timeout(EXIT_TIME_MAX).unwrap_or_default();
        Ok(Some(Output {
            status,
            stdout,
            message: self.stop().unwrap_or_else(|| status.to_string()),
        }))
    }

    /// Kills the program, and returns its first error message.
    pub(crate) fn stop(&mut self) -> Option<String> {
        let _ = self.child.kill();
        let stderr = self.stderr.recv_timeout(EXIT_TIME_MAX).ok()?;
        let stderr = String::from_utf8_lossy(&stderr);
        let line = stderr.lines().find(|line| !line.trim().is_empty())?;
        // QEMU repeats the file's name, which is a long JSON object here.
        let line = line.rsplit_once("}': ").map_or(line, |(_, cause)| cause);
        // The text becomes part of a longer sentence.
        let line = line.trim_end().trim_end_matches('.');
        Some(line.chars().filter(|character| !character.is_control()).collect())
    }

    fn wait(&mut self, time_max: Duration) -> io::Result<Option<ExitStatus>> {
        let deadline = Instant::now() + time_max;
        loop {
            let status = self.child.try_wait()?;
            if status.is_some() || Instant::now() >= deadline {
                return Ok(status);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.wait(EXIT_TIME_MAX);
    }
}

/// Reads a pipe to its end, and returns the first `bytes_max` bytes.
fn read_start(pipe: Option<impl Read>, bytes_max: u64) -> Vec<u8> {
    let mut kept = Vec::new();
    if let Some(mut pipe) = pipe {
        let _ = pipe.by_ref().take(bytes_max).read_to_end(&mut kept);
        let _ = io::copy(&mut pipe, &mut io::sink());
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_tool_is_reported_with_its_package() {
        let error = find("qemu-absent").unwrap_err();
        assert!(
            matches!(&error, Error::Unavailable(text) if text.contains("qemu-utils")),
            "{error}"
        );
    }

    #[test]
    fn a_program_is_killed_at_its_deadline() {
        let mut command = Command::new("sleep");
        command.arg("1000");
        let process = Process::start(command).unwrap();
        let entry = format!("/proc/{}", process.child.id());
        assert!(process.output(Duration::from_millis(10)).unwrap().is_none());
        assert!(!Path::new(&entry).exists());
    }
}
