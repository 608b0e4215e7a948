//! Runs the tools of LVM, ZFS and Ceph in the C locale, with bounded output and a timeout.

use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use drover_process::{Limits, Process};

use crate::{PoolError, Result};

/// Grace period between SIGTERM and SIGKILL. LVM defers SIGTERM while it has devices suspended;
/// killing it then would leave them suspended.
const TERM_TIME_MAX: Duration = Duration::from_secs(20);
/// A report row is under 1 KiB, so this allows more than ten thousand volumes.
const STDOUT_BYTES_MAX: usize = 16 << 20;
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
    let process = Process::start(new(program).args(args))
        .map_err(|error| failed(format!("cannot start {program}: {error}")))?;
    let limits = Limits { time: time_max, grace: TERM_TIME_MAX, stdout_bytes: STDOUT_BYTES_MAX };
    let output = process.finish(&[], limits).map_err(|error| match error.kind() {
        ErrorKind::TimedOut => {
            PoolError::Timeout { what: format!("`{command}`"), seconds: time_max.as_secs() }
        }
        _ => failed(error.to_string()),
    })?;
    if output.is_truncated {
        let detail = format!("it is longer than {STDOUT_BYTES_MAX} bytes");
        return Err(PoolError::Report { command, detail });
    }
    if !output.status.success() {
        let message = Some(output.message()).filter(|message| !message.is_empty());
        let stderr = message.unwrap_or_else(|| explain(&output.stdout));
        return Err(PoolError::Command { command, status: output.status.to_string(), stderr });
    }
    Ok(output.stdout)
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
        let started = std::time::Instant::now();
        let error = sh("exec sleep 1000", Duration::from_millis(100)).unwrap_err();
        assert!(matches!(error, PoolError::Timeout { .. }), "{error}");
        assert!(started.elapsed() < TERM_TIME_MAX, "SIGTERM is enough for most");
    }
}
