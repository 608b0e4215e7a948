//! Runs the tools of LVM, ZFS and Ceph in the C locale, with bounded output and a timeout.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};

use crate::{PoolError, Result};

/// Grace period between SIGTERM and SIGKILL. LVM defers SIGTERM while it has devices suspended;
/// killing it then would leave them suspended.
const TERM_TIME_MAX: Duration = Duration::from_secs(20);
/// A report row is under 1 KiB, so this allows more than ten thousand volumes.
const STDOUT_BYTES_MAX: usize = 16 << 20;
/// Standard error is truncated to this length.
const STDERR_BYTES_MAX: usize = 2 << 10;
const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

/// A command with a clean environment, whose output goes to pipes.
pub(crate) fn new(program: &str) -> Command {
    let mut command = Command::new(program);
    command
        .env_clear()
        .envs([("PATH", PATH), ("LC_ALL", "C"), ("LVM_SUPPRESS_FD_WARNINGS", "1")])
        .current_dir("/")
        // Use a separate process group, so that Ctrl-C does not interrupt LVM.
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Waits for a killed child in the background: even SIGKILL does not end a process that waits for an
/// unreachable disk.
pub(crate) fn reap(mut child: Child) -> io::Result<()> {
    std::thread::Builder::new().name("reaper".into()).spawn(move || child.wait()).map(drop)
}

/// Runs a program and returns its standard output.
pub(crate) fn run(program: &str, args: &[&str], time_max: Duration) -> Result<Vec<u8>> {
    run_explained(program, args, time_max, |_| String::new())
}

/// As [`run`]. If the program fails without a message, `explain` finds one in its standard output.
pub(crate) fn run_explained(
    program: &str,
    args: &[&str],
    time_max: Duration,
    explain: fn(&[u8]) -> String,
) -> Result<Vec<u8>> {
    let command = format!("{program} {}", args.join(" "));
    let failed = |detail: String| PoolError::Command {
        command: command.clone(),
        status: "no exit status".into(),
        stderr: detail,
    };
    let child = new(program)
        .args(args)
        .spawn()
        .map_err(|error| failed(format!("cannot start {program}: {error}")))?;
    let ended = watch(child, time_max).map_err(|error| failed(error.to_string()))?;
    let mut stderr = String::from_utf8_lossy(&ended.stderr).trim().replace('\n', "; ");
    if ended.late {
        return Err(PoolError::Timeout {
            what: format!("`{command}`"),
            seconds: time_max.as_secs(),
        });
    }
    if ended.overflow {
        let detail = format!("it is longer than {STDOUT_BYTES_MAX} bytes");
        return Err(PoolError::Report { command, detail });
    }
    if !ended.status.success() {
        if stderr.is_empty() {
            stderr = explain(&ended.stdout);
        }
        return Err(PoolError::Command { command, status: ended.status.to_string(), stderr });
    }
    Ok(ended.stdout)
}

struct CommandOutput {
    status: std::process::ExitStatus,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    late: bool,
    overflow: bool,
}

/// Collects the child's output until it exits or times out.
fn watch(mut child: Child, time_max: Duration) -> io::Result<CommandOutput> {
    let result = collect(&mut child, time_max);
    if result.is_err() {
        // Do not leave the child running unsupervised.
        let _ = child.kill();
    }
    let status = if matches!(result, Ok((_, _, true, _))) {
        reap(child)?;
        std::process::ExitStatus::default()
    } else {
        child.wait()?
    };
    result.map(|(stdout, stderr, late, overflow)| CommandOutput {
        status,
        stdout,
        stderr,
        late,
        overflow,
    })
}

type Collected = (Vec<u8>, Vec<u8>, bool, bool);

fn collect(child: &mut Child, time_max: Duration) -> io::Result<Collected> {
    let pid = Pid::from_child(child);
    let pidfd = pidfd_open(pid, PidfdFlags::empty())?;
    let (mut stdout, mut stderr) = (child.stdout.take(), child.stderr.take());
    let pipes = [stdout.as_ref().map(AsFd::as_fd), stderr.as_ref().map(AsFd::as_fd)];
    for pipe in pipes.into_iter().flatten() {
        rustix::io::ioctl_fionbio(pipe, true)?;
    }
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let (mut late, mut overflow) = (false, false);
    let mut deadline = Instant::now() + time_max;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            if late {
                child.kill()?;
                return Ok((out, err, late, overflow));
            }
            late = true;
            deadline = Instant::now() + TERM_TIME_MAX;
            kill_process(pid, Signal::TERM)?;
            continue;
        }
        let mut fds = vec![PollFd::new(&pidfd, PollFlags::IN)];
        fds.extend(stdout.as_ref().map(|fd| PollFd::new(fd, PollFlags::IN)));
        fds.extend(stderr.as_ref().map(|fd| PollFd::new(fd, PollFlags::IN)));
        let timeout =
            Timespec { tv_sec: left.as_secs() as i64, tv_nsec: i64::from(left.subsec_nanos()) };
        match poll(&mut fds, Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let ended = !fds[0].revents().is_empty();
        // Drain the pipes after checking for exit, so that no output is lost.
        overflow |= drain(&mut stdout, &mut out, STDOUT_BYTES_MAX)?;
        drain(&mut stderr, &mut err, STDERR_BYTES_MAX)?;
        if ended {
            return Ok((out, err, late, overflow));
        }
    }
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
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(dropped)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sh(script: &str, time_max: Duration) -> Result<Vec<u8>> {
        run("sh", &["-c", script], time_max)
    }

    #[test]
    fn returns_stdout_and_reports_stderr_on_failure() {
        let minute = Duration::from_secs(60);
        assert_eq!(sh("echo $LC_ALL; echo noise >&2", minute).unwrap(), b"C\n");
        let error = sh("echo one >&2; echo two >&2; exit 5", minute).unwrap_err().to_string();
        assert!(error.contains("exit status: 5") && error.contains("one; two"), "{error}");
        let error = run("no-such-program", &[], minute).unwrap_err().to_string();
        assert!(error.contains("cannot start no-such-program"), "{error}");
    }

    #[test]
    fn large_output_is_read_up_to_the_limit() {
        let minute = Duration::from_secs(60);
        let out = sh("head -c 300000 /dev/zero; head -c 300000 /dev/zero >&2", minute).unwrap();
        assert_eq!(out.len(), 300_000);
        let error = sh("head -c 17000000 /dev/zero", minute).unwrap_err();
        assert!(matches!(error, PoolError::Report { .. }), "{error}");
    }

    #[test]
    fn a_command_ends_by_its_deadline() {
        let started = Instant::now();
        let error = sh("exec sleep 1000", Duration::from_millis(100)).unwrap_err();
        assert!(matches!(error, PoolError::Timeout { .. }), "{error}");
        assert!(started.elapsed() < TERM_TIME_MAX, "SIGTERM is enough for most");
    }
}
