//! Typed client for the QEMU guest agent, which the VMM reaches over a virtio port.
//!
//! The guest controls this agent, so its responses are untrusted (I6): malformed responses are
//! errors, text is truncated and sanitised for display ([`printable`]), and every call has a
//! deadline. Commands are JSON objects and programs get an argument list. The only script is a fixed
//! one for PowerShell.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::Code;

use super::client::VmmClient;
use crate::error::Error;

/// Response timeout. A CPU-starved guest needs several seconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for freezing the filesystems, which flushes them first.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for thawing the filesystems.
const THAW_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the agent to receive a shutdown command, to which it does not respond.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum attempts of an idempotent command before the agent counts as unresponsive.
const TRIES_MAX: u32 = 3;
/// Initial interval of polling for a guest program's exit.
const POLL_MIN: Duration = Duration::from_millis(100);
/// Maximum polling interval.
const POLL_MAX: Duration = Duration::from_secs(1);
/// A program counts as lost after this long without a status. The agent rejects status queries
/// while a snapshot keeps the filesystems frozen.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Maximum length of displayed guest text, in characters.
pub(super) const TEXT_CHARS_MAX: usize = 256;
/// The environment of guest programs. Temporary files go to tmpfs, because the disk may be full.
const ENVIRONMENT: [&str; 3] = [
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "LC_ALL=C",
    "TMPDIR=/run",
];
/// env's exit code when there is no such program.
const NOT_FOUND: i32 = 127;

/// The guest agent.
#[derive(Debug, Clone)]
pub(crate) struct GuestAgent {
    vmm: VmmClient,
}

/// The cause of a failed guest agent call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    /// No program in the guest has the agent's port open, or the VMM is busy with another call.
    Absent,
    /// The call timed out. The agent may still execute the command.
    Unresponsive,
    /// The agent rejected the command, or the domain has no guest agent port.
    Refused,
    /// The VMM failed, or the response is malformed.
    Other,
}

/// Classifies the error of a [`GuestAgent`] call.
pub(crate) fn failure(error: &Error) -> Failure {
    match error {
        Error::Vmm { status, .. } => match status.code() {
            Code::Unavailable => Failure::Absent,
            Code::DeadlineExceeded => Failure::Unresponsive,
            Code::FailedPrecondition => Failure::Refused,
            _ => Failure::Other,
        },
        Error::VmmTimeout { .. } => Failure::Unresponsive,
        _ => Failure::Other,
    }
}

/// A mounted filesystem of the guest, as the agent describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Filesystem {
    /// The block device's name, such as `vda1`.
    pub(super) name: String,
    pub(super) mountpoint: String,
    /// `ext4`, `xfs` …
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) total_bytes: u64,
    /// The underlying devices; several with LVM or RAID.
    pub(super) disk: Vec<FilesystemDisk>,
}

/// A block device under a filesystem.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct FilesystemDisk {
    /// The disk's serial number, also for a partition.
    pub(super) serial: String,
    /// `/dev/vda1`, or on Windows `\\.\PhysicalDrive0`.
    pub(super) dev: String,
    pub(super) pci_controller: Option<PciAddress>,
}

/// The address of a disk's controller. Its numbers are -1 if the guest does not know them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct PciAddress {
    pub(super) bus: i64,
    pub(super) slot: i64,
}

/// The exit status and output of a guest program.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Output {
    /// `None`: it was killed by a signal.
    pub(super) exit_code: Option<i32>,
    pub(super) stdout: String,
    pub(super) stderr: String,
}

impl GuestAgent {
    /// The guest agent of this VMM.
    pub(crate) fn new(vmm: VmmClient) -> Self {
        Self { vmm }
    }

    /// Calls one command. Its arguments are never logged.
    pub(super) async fn call<T: DeserializeOwned>(
        &mut self,
        command: &'static str,
        arguments: Option<Value>,
        timeout: Duration,
    ) -> Result<T, Error> {
        let mut request = json!({ "execute": command });
        if let Some(arguments) = arguments {
            request["arguments"] = arguments;
        }
        let answer = self.vmm.guest_agent_call(request.to_string(), timeout).await?;
        serde_json::from_str(&answer).map_err(|_| Error::GuestAnswer { command })
    }

    /// Whether the guest's filesystems are frozen, including by an earlier guest agent process.
    pub(super) async fn is_frozen(&mut self) -> Result<bool, Error> {
        let status: String = self.call("guest-fsfreeze-status", None, ANSWER_TIMEOUT).await?;
        Ok(status == "frozen")
    }

    /// Freezes the guest's filesystems; returns how many.
    pub(super) async fn freeze(&mut self) -> Result<u64, Error> {
        self.call("guest-fsfreeze-freeze", None, FREEZE_TIMEOUT).await
    }

    /// Thaws them; returns how many were still frozen.
    pub(super) async fn thaw(&mut self) -> Result<u64, Error> {
        self.call("guest-fsfreeze-thaw", None, THAW_TIMEOUT).await
    }

    /// Asks the guest to power off. Windows may ignore the power button while nobody is logged on.
    /// Success looks like a hung agent, so the caller still presses the button.
    pub(crate) async fn shut_down(&mut self) {
        if let Err(error) = self.call::<Value>("guest-shutdown", None, SHUTDOWN_TIMEOUT).await
            && failure(&error) != Failure::Unresponsive
        {
            tracing::debug!(%error, "the guest agent did not start a shutdown");
        }
    }

    /// The filesystems that are on block devices.
    pub(super) async fn filesystems(&mut self) -> Result<Vec<Filesystem>, Error> {
        self.call_with_retries("guest-get-fsinfo", None).await
    }

    /// Calls a command, retrying on timeout.
    async fn call_with_retries<T: DeserializeOwned>(
        &mut self,
        command: &'static str,
        arguments: Option<Value>,
    ) -> Result<T, Error> {
        let mut tries = 1;
        loop {
            match self.call(command, arguments.clone(), ANSWER_TIMEOUT).await {
                Err(error) if failure(&error) == Failure::Unresponsive && tries < TRIES_MAX => {
                    tries += 1
                }
                answer => return answer,
            }
        }
    }

    /// Runs a program in the guest as root, without a shell, and waits for it to exit. The program
    /// is not killed at the deadline. It must be idempotent, because an unconfirmed start is
    /// retried.
    pub(super) async fn run(
        &mut self,
        program: &'static str,
        arguments: &[&str],
        deadline: Instant,
    ) -> Result<Output, Error> {
        // `env` resolves the program through PATH.
        let line: Vec<&str> = [program].into_iter().chain(arguments.iter().copied()).collect();
        let request = json!({
            "path": "/usr/bin/env", "arg": line, "env": ENVIRONMENT, "capture-output": true,
        });
        self.execute(program, request, deadline).await
    }

    /// Like [`Self::run`], for a script in a Windows guest.
    pub(super) async fn run_powershell(
        &mut self,
        script: &str,
        deadline: Instant,
    ) -> Result<Output, Error> {
        let request = json!({
            "path": "powershell.exe",
            "arg": ["-NoProfile", "-NonInteractive", "-Command", script],
            "capture-output": true,
        });
        self.execute("PowerShell", request, deadline).await
    }

    async fn execute(
        &mut self,
        program: &'static str,
        request: Value,
        deadline: Instant,
    ) -> Result<Output, Error> {
        #[derive(Deserialize)]
        struct Started {
            pid: i64,
        }
        let Started { pid } = self.call_with_retries("guest-exec", Some(request)).await?;
        let (mut answered, mut pause) = (Instant::now(), POLL_MIN);
        while Instant::now() < deadline {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(POLL_MAX);
            let request = Some(json!({ "pid": pid }));
            match self.call::<ExecStatus>("guest-exec-status", request, ANSWER_TIMEOUT).await {
                Ok(status) if status.exited => match status.exitcode {
                    Some(NOT_FOUND) => return Err(Error::GuestProgramMissing { program }),
                    _ => return Ok(status.output()),
                },
                Ok(_) => answered = Instant::now(),
                Err(error) if answered.elapsed() >= SILENCE_MAX => return Err(error),
                Err(_) => {}
            }
        }
        Err(Error::GuestProgramTimeout { program })
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct ExecStatus {
    exited: bool,
    exitcode: Option<i32>,
    out_data: String,
    err_data: String,
}

impl ExecStatus {
    fn output(self) -> Output {
        let text = |data: &str| {
            let bytes = BASE64.decode(data).unwrap_or_default();
            String::from_utf8_lossy(&bytes).into_owned()
        };
        Output {
            exit_code: self.exitcode,
            stdout: text(&self.out_data),
            stderr: text(&self.err_data),
        }
    }
}

/// Sanitises guest text for display: one line of bounded length without control characters.
pub(super) fn printable(text: &str) -> String {
    let clean = |c: char| if c.is_control() { ' ' } else { c };
    let text: String = text.trim().chars().take(TEXT_CHARS_MAX).map(clean).collect();
    text.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guests_text_is_one_short_line() {
        assert_eq!(printable(" web\u{1b}[31m\n1 "), "web [31m 1");
        assert_eq!(printable(&"ü".repeat(1000)).chars().count(), TEXT_CHARS_MAX);
    }

    /// Response format of qemu-guest-agent 7.2 (Debian 12).
    #[test]
    fn qemu_guest_agent_responses_are_parsed() {
        let said = r#"[{"name":"vda1","total-bytes":1019789312,"mountpoint":"/","used-bytes":1,
            "disk":[{"serial":"0193f2a57e3c70008000","bus-type":"virtio","bus":0,"unit":0,
            "pci-controller":{"bus":0,"slot":16,"domain":0,"function":0},"dev":"/dev/vda1",
            "target":0}],"type":"ext4"},{"name":"vda15","mountpoint":"/boot/efi","disk":[],
            "type":"vfat"}]"#;
        let filesystems: Vec<Filesystem> = serde_json::from_str(said).unwrap();
        assert_eq!(
            (filesystems[0].kind.as_str(), filesystems[0].total_bytes),
            ("ext4", 1019789312)
        );
        assert_eq!(filesystems[0].disk[0].serial, "0193f2a57e3c70008000");
        assert_eq!(
            filesystems[1],
            Filesystem {
                name: "vda15".into(),
                mountpoint: "/boot/efi".into(),
                kind: "vfat".into(),
                ..Filesystem::default()
            }
        );
        let ended = r#"{"exitcode":0,"out-data":"MTIzCg==","out-truncated":false,"exited":true}"#;
        let output = serde_json::from_str::<ExecStatus>(ended).unwrap().output();
        assert_eq!((output.exit_code, output.stdout.as_str()), (Some(0), "123\n"));
        let killed = r#"{"signal":9,"exited":true}"#;
        assert_eq!(serde_json::from_str::<ExecStatus>(killed).unwrap().output(), Output::default());
    }
}
