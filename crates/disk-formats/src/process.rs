//! Finds and supervises QEMU's tools.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use drover_process::{Killer, Limits};

use crate::Error;

/// Where programs are looked for. `PATH` is ignored, because the sandbox shows only the system's
/// libraries.
const PROGRAM_DIRS: [&str; 3] = ["/usr/bin", "/usr/local/bin", "/bin"];
/// A server runs as long as it is needed, so the owner of the process sets any deadline.
const LIMITS: Limits = Limits { time: Duration::MAX, grace: Duration::ZERO, stdout_bytes: 1 << 20 };
/// Even SIGKILL does not end a process that waits for an unreachable disk.
const EXIT_TIME_MAX: Duration = Duration::from_secs(5);

/// The real path of an installed program.
pub(crate) fn find(program: &str) -> Result<PathBuf, Error> {
    let found =
        PROGRAM_DIRS.iter().find_map(|dir| Path::new(dir).join(program).canonicalize().ok());
    found.ok_or_else(|| {
        Error::Unavailable(format!(
            "{program} is needed to read this format, but is not installed: {}",
            drover_distribution::Distribution::of_host().install(&["qemu-utils"])
        ))
    })
}

/// A running program. Dropping it kills the program.
#[derive(Debug)]
pub(crate) struct Process {
    killer: Killer,
    output: Receiver<io::Result<drover_process::Output>>,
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
        let (started, killer) = sync_channel(1);
        let (ended, output) = sync_channel(1);
        // The kernel sends a parent-death signal when the spawning thread exits, so this thread
        // lives as long as the child.
        std::thread::Builder::new().name("qemu-tool".into()).spawn(move || {
            let process = drover_process::Process::start(command.stderr(Stdio::piped()));
            drop(command);
            match process {
                Ok(process) => {
                    let _ = started.send(Ok(process.killer()));
                    let _ = ended.send(process.finish(&[], LIMITS));
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        Ok(Self { killer: killer.recv().map_err(io::Error::other)??, output })
    }

    /// Waits for the program to exit. Returns `None` if it is still running after `time_max`.
    pub(crate) fn output(self, time_max: Duration) -> io::Result<Option<Output>> {
        let output = self.output.recv_timeout(time_max).ok().transpose()?;
        Ok(output.map(|drover_process::Output { status, stdout, stderr, .. }| {
            let message = first_message(&stderr).unwrap_or_else(|| status.to_string());
            Output { status, stdout, message }
        }))
    }

    /// Kills the program, and returns its first error message.
    pub(crate) fn stop(&mut self) -> Option<String> {
        self.killer.kill();
        first_message(&self.output.recv_timeout(EXIT_TIME_MAX).ok()?.ok()?.stderr)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.stop();
    }
}

fn first_message(stderr: &str) -> Option<String> {
    let line = stderr.lines().find(|line| !line.trim().is_empty())?;
    // QEMU repeats the file's name, which is a long JSON object here.
    let line = line.rsplit_once("}': ").map_or(line, |(_, cause)| cause);
    // The text becomes part of a longer sentence.
    let line = line.trim_end().trim_end_matches('.');
    Some(line.chars().filter(|character| !character.is_control()).collect())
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
        let (mut pipe, held) = io::pipe().unwrap();
        let mut command = Command::new("sleep");
        command.arg("1000").stdout(held);
        let process = Process::start(command).unwrap();
        assert!(process.output(Duration::from_millis(10)).unwrap().is_none());
        assert_eq!(io::Read::read(&mut pipe, &mut [0]).unwrap(), 0);
    }
}
