//! Runs the operator's program that has the provider route a subnet to this node.
//!
//! The hook is a flag of the agent, not a field of the network, because an API token must not be
//! able to run a program as root.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use drover_proto::agent::v1::FailoverHookJob;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::time::timeout;

use crate::error::Error;

/// Hetzner documents up to a minute for a switch, and OVH's tasks take a few.
const TIME_MAX: Duration = Duration::from_secs(300);
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The length of the end of the error output that is reported.
const STDERR_BYTES_MAX: usize = 300;
/// A process that the hook has left behind may keep its error output open.
const STDERR_WAIT: Duration = Duration::from_secs(1);

/// The agent's `--failover-hook`.
#[derive(Clone, Debug)]
pub struct FailoverHook {
    program: PathBuf,
    node: String,
    time_max: Duration,
}

/// Kills the hook and its children when the call is cancelled or takes too long.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl FailoverHook {
    /// The hook of the node with this id.
    #[must_use]
    pub fn new(program: PathBuf, node: String) -> Self {
        Self { program, node, time_max: TIME_MAX }
    }

    pub(super) async fn run(&self, job: &FailoverHookJob) -> Result<(), Error> {
        for subnet in &job.subnets {
            let failed = |why| Error::Domain(format!("{} {subnet}: {why}", self.program.display()));
            self.call(job, subnet).await.map_err(failed)?;
        }
        Ok(())
    }

    async fn call(&self, job: &FailoverHookJob, subnet: &str) -> Result<(), String> {
        let mut child = Command::new(&self.program)
            .arg(subnet)
            .env_clear()
            .envs([("PATH", PATH), ("DROVER_SUBNET", subnet), ("DROVER_NODE", &self.node)])
            .env("DROVER_NETWORK", &job.network)
            .env("DROVER_GENERATION", job.generation.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(|error| format!("cannot be run: {error}"))?;
        let mut group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
        let stderr = tokio::spawn(tail(child.stderr.take()));
        let ended = timeout(self.time_max, child.wait()).await;
        let outcome = match ended {
            Ok(Ok(status)) => {
                group.0 = None;
                if status.success() {
                    return Ok(());
                }
                status.to_string()
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("killed after {} s", self.time_max.as_secs()),
        };
        drop(group);
        let stderr =
            timeout(STDERR_WAIT, stderr).await.ok().and_then(Result::ok).unwrap_or_default();
        Err(if stderr.is_empty() { outcome } else { format!("{outcome}: {stderr}") })
    }
}

/// Reads a stream to its end, and returns its last bytes.
async fn tail(stream: Option<impl AsyncRead + Unpin>) -> String {
    let (mut kept, Some(mut stream)) = (Vec::new(), stream) else { return String::new() };
    while stream.read_buf(&mut kept).await.is_ok_and(|length| length > 0) {
        kept.drain(..kept.len().saturating_sub(STDERR_BYTES_MAX));
        kept.reserve(4096);
    }
    String::from_utf8_lossy(&kept).trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a shell script as the hook, and returns the result and what it wrote to `$0.out`.
    async fn run(script: &str, time_max: Duration) -> (Result<(), String>, String) {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("hook");
        // Another test's child could inherit a descriptor that this process has open for writing.
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#;
        Command::new("sh").args(["-c", write]).arg(&program).arg(script).status().await.unwrap();
        let subnets = vec!["192.0.2.8/29".into(), "2001:db8::/56".into()];
        let job = FailoverHookJob { network: "web".into(), subnets, generation: 3 };
        let result = FailoverHook { program, node: "host2".into(), time_max }.run(&job).await;
        let output = std::fs::read_to_string(dir.path().join("hook.out")).unwrap_or_default();
        (result.map_err(|error| error.to_string()), output)
    }

    #[tokio::test]
    async fn each_subnet_gets_a_call() {
        let script =
            "echo $1 $DROVER_SUBNET $DROVER_NETWORK $DROVER_NODE $DROVER_GENERATION $HOME >>$0.out";
        let calls =
            "192.0.2.8/29 192.0.2.8/29 web host2 3\n2001:db8::/56 2001:db8::/56 web host2 3\n";
        assert_eq!(run(script, TIME_MAX).await, (Ok(()), calls.to_owned()));
    }

    #[tokio::test]
    async fn a_failure_is_reported_with_the_end_of_its_output() {
        let error = run("seq 100000 >&2; echo locked >&2; exit 3", TIME_MAX).await.0.unwrap_err();
        assert!(
            error.contains("192.0.2.8/29: exit status: 3: ") && error.ends_with("locked"),
            "{error}"
        );
        assert!(error.len() < 2 * STDERR_BYTES_MAX, "{error}");
    }

    #[tokio::test]
    async fn a_hook_that_hangs_is_killed_with_its_children() {
        let script = "echo waiting >&2; sleep 60 & wait";
        let error = run(script, Duration::from_secs(2)).await.0.unwrap_err();
        // The output ends only when the child has closed it too.
        assert!(error.ends_with("killed after 2 s: waiting"), "{error}");
    }
}
