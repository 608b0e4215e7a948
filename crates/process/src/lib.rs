//! Runs a child process with a deadline and bounded output, and never leaves it unsupervised.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// Standard error is truncated to this length.
const STDERR_BYTES_MAX: usize = 4 << 10;

/// The bounds of [`Process::finish`].
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// After this time, the process receives SIGTERM.
    pub time: Duration,
    /// The time between SIGTERM and SIGKILL.
    pub grace: Duration,
    /// Further output is read and discarded.
    pub stdout_bytes: usize,
}

/// The result of a process that has exited in time.
#[derive(Debug)]
pub struct Output {
    /// How it has exited.
    pub status: ExitStatus,
    /// Empty unless standard output is a pipe that has not been taken.
    pub stdout: Vec<u8>,
    /// Whether `stdout` lacks its end.
    pub is_truncated: bool,
    /// The start of standard error, if that is a pipe.
    pub stderr: String,
}

impl Output {
    /// Standard error as one line, for an error message.
    #[must_use]
    pub fn message(&self) -> String {
        self.stderr.trim().replace('\n', "; ")
    }
}

/// A running program. Dropping it kills the program.
#[derive(Debug)]
pub struct Process {
    /// Taken when the process is dropped.
    child: Option<Child>,
    pidfd: Arc<OwnedFd>,
}

/// Kills a [`Process`] that another thread waits for. Dropping it does so too.
#[derive(Debug)]
pub struct Killer(Arc<OwnedFd>);

impl Killer {
    /// Has no effect on a process that has exited.
    pub fn kill(&self) {
        let _ = pidfd_send_signal(&self.0, Signal::KILL);
    }
}

impl Drop for Killer {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Process {
    /// Starts a command from the calling thread, whose namespaces it inherits.
    pub fn start(command: &mut Command) -> io::Result<Self> {
        let child = command.spawn()?;
        match pidfd_open(Pid::from_child(&child), PidfdFlags::empty()) {
            Ok(pidfd) => Ok(Self { child: Some(child), pidfd: Arc::new(pidfd) }),
            Err(error) => {
                kill_and_reap(child);
                Err(error.into())
            }
        }
    }

    /// Takes standard input, to stream into it.
    pub fn take_stdin(&mut self) -> Option<ChildStdin> {
        self.child.as_mut()?.stdin.take()
    }

    /// Takes standard output, to stream from it.
    pub fn take_stdout(&mut self) -> Option<ChildStdout> {
        self.child.as_mut()?.stdout.take()
    }

    /// Returns a handle that can end [`Self::finish`] early.
    #[must_use]
    pub fn killer(&self) -> Killer {
        Killer(Arc::clone(&self.pidfd))
    }

    /// Writes `input` to standard input, and collects the output until the process exits.
    ///
    /// # Errors
    /// [`ErrorKind::TimedOut`] if it has not exited in time.
    pub fn finish(mut self, mut input: &[u8], limits: Limits) -> io::Result<Output> {
        let child = self.child.as_mut().ok_or(ErrorKind::NotFound)?;
        let (mut stdin, mut stdout) = (child.stdin.take(), child.stdout.take());
        let mut stderr = child.stderr.take();
        for pipe in [as_fd(&stdin), as_fd(&stdout), as_fd(&stderr)].into_iter().flatten() {
            rustix::io::ioctl_fionbio(pipe, true)?;
        }
        let (mut out, mut err, mut is_truncated) = (Vec::new(), Vec::new(), false);
        let (start, mut time_max, mut is_late) = (Instant::now(), limits.time, false);
        loop {
            feed(&mut stdin, &mut input);
            let left = time_max.saturating_sub(start.elapsed());
            if left.is_zero() {
                if is_late {
                    return Err(ErrorKind::TimedOut.into());
                }
                (is_late, time_max) = (true, time_max + limits.grace);
                pidfd_send_signal(&self.pidfd, Signal::TERM)?;
                continue;
            }
            let mut fds = vec![PollFd::new(&self.pidfd, PollFlags::IN)];
            fds.extend(stdin.as_ref().map(|fd| PollFd::new(fd, PollFlags::OUT)));
            fds.extend(stdout.as_ref().map(|fd| PollFd::new(fd, PollFlags::IN)));
            fds.extend(stderr.as_ref().map(|fd| PollFd::new(fd, PollFlags::IN)));
            match poll(&mut fds, Timespec::try_from(left).ok().as_ref()) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            let has_exited = !fds[0].revents().is_empty();
            // Drain the pipes after checking for exit, so that no output is lost.
            is_truncated |= drain(&mut stdout, &mut out, limits.stdout_bytes)?;
            drain(&mut stderr, &mut err, STDERR_BYTES_MAX)?;
            if has_exited {
                let (status, stderr) = (child.wait()?, String::from_utf8_lossy(&err).into_owned());
                let output = Output { status, stdout: out, is_truncated, stderr };
                return if is_late { Err(ErrorKind::TimedOut.into()) } else { Ok(output) };
            }
        }
    }

    /// Runs [`Self::finish`] on a thread that may block. Dropping the future kills the process.
    pub async fn finish_async(self, input: Vec<u8>, limits: Limits) -> io::Result<Output> {
        let _killer = self.killer();
        tokio::task::spawn_blocking(move || self.finish(&input, limits)).await?
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.take().into_iter().for_each(kill_and_reap);
    }
}

/// Waits in the background: even SIGKILL does not end a process that waits for an unreachable disk.
fn kill_and_reap(mut child: Child) {
    let _ = child.kill();
    if matches!(child.try_wait(), Ok(None)) {
        let _ = std::thread::Builder::new().name("reaper".into()).spawn(move || child.wait());
    }
}

fn as_fd(pipe: &Option<impl AsFd>) -> Option<std::os::fd::BorrowedFd<'_>> {
    pipe.as_ref().map(AsFd::as_fd)
}

/// Writes as much as the pipe takes, and closes it at the end of the input.
fn feed(pipe: &mut Option<ChildStdin>, input: &mut &[u8]) {
    while let Some(open) = pipe.as_mut().filter(|_| !input.is_empty()) {
        match open.write(input) {
            Ok(count) => *input = &input[count..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => return,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            // If the program exits early, its standard error has the reason.
            Err(_) => break,
        }
    }
    *pipe = None;
}

/// Reads all available data, keeps the first `bytes_max` bytes, and closes the pipe at EOF. Returns
/// true if data was dropped.
fn drain(pipe: &mut Option<impl Read>, kept: &mut Vec<u8>, bytes_max: usize) -> io::Result<bool> {
    let mut dropped = false;
    let mut piece = [0; 16 << 10];
    while let Some(open) = pipe {
        match open.read(&mut piece) {
            Ok(0) => *pipe = None,
            Ok(count) => {
                let copy_bytes = (bytes_max - kept.len()).min(count);
                kept.extend_from_slice(&piece[..copy_bytes]);
                dropped |= copy_bytes < count;
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(dropped)
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    const LIMITS: Limits = Limits { time: MINUTE, grace: MINUTE, stdout_bytes: 1 << 20 };

    fn sh(script: &str) -> Process {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Process::start(&mut command).unwrap()
    }

    /// Starts a script once it has printed a line. The pipe reaches its end when the process does.
    fn started(script: &str) -> (Process, ChildStdout) {
        let mut process = sh(script);
        let mut stdout = process.take_stdout().unwrap();
        stdout.read_exact(&mut [0]).unwrap();
        (process, stdout)
    }

    #[test]
    fn input_and_output_can_exceed_a_pipe() {
        let output =
            sh("cat; echo one >&2; echo two >&2").finish(&vec![7; 300_000], LIMITS).unwrap();
        assert_eq!((output.stdout.len(), output.is_truncated), (300_000, false));
        assert_eq!(output.message(), "one; two");
        let output = sh("head -c 2M /dev/zero; exit 5").finish(&vec![7; 300_000], LIMITS).unwrap();
        assert_eq!((output.stdout.len(), output.is_truncated), (1 << 20, true));
        assert_eq!(output.status.code(), Some(5));
    }

    #[test]
    fn a_late_process_is_terminated_and_then_killed() {
        let time = Duration::from_millis(10);
        for (script, grace) in [("echo", MINUTE), ("trap '' TERM; echo", time)] {
            let (process, mut stdout) = started(&format!("{script}; exec sleep 1000"));
            let start = Instant::now();
            let error = process.finish(b"", Limits { time, grace, ..LIMITS }).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::TimedOut);
            assert_eq!(stdout.read(&mut [0]).unwrap(), 0);
            assert!(start.elapsed() < MINUTE);
        }
    }

    #[tokio::test]
    async fn dropping_the_future_kills_the_process() {
        let (process, mut stdout) = started("echo; exec sleep 1000");
        let (finished, start) = (process.finish_async(Vec::new(), LIMITS), Instant::now());
        tokio::time::timeout(Duration::from_millis(10), finished).await.unwrap_err();
        assert_eq!(stdout.read(&mut [0]).unwrap(), 0);
        assert!(start.elapsed() < MINUTE);
    }
}
