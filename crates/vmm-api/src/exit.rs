//! The exit record, `exit.json`, from which the agent learns why a VMM exited.

use std::io;
use std::path::Path;

use drover_atomic_file::AtomicFile;
use drover_proto::v1::Consumed;
use serde::{Deserialize, Serialize};

/// Name of the exit record in the domain's state directory.
const EXIT_FILE: &str = "exit.json";

/// The reason a VMM exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ExitReason {
    /// The guest powered off.
    Shutdown,
    /// The guest rebooted, and the VMM is configured to exit on reboot.
    Reboot,
    /// The guest panicked or triple-faulted.
    Crash,
    /// An API call or a signal stopped the VMM.
    Killed,
    /// The guest was saved to disk, and can be restored from there.
    Saved,
    /// The machine could not be started, or failed.
    Error,
}

/// The exit record: `{"reason": "crash", "detail": "…"}`. When the process has ended without one,
/// it was killed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// The reason the VMM exited.
    pub reason: ExitReason,
    /// The details for operators.
    pub detail: String,
    /// Absent where the machine was never built.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<Box<FinalUsage>>,
    /// As in `VmmStatus`. Absent if the machine does not keep the offset of its hardware clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_offset_seconds: Option<i64>,
}

/// The VMM's usage counters at exit, as in `VmmStatus`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalUsage {
    /// The start of counting, in microseconds since the Unix epoch.
    pub started_us: u64,
    /// Resources consumed since `started_us`.
    pub consumed: Consumed,
}

impl ExitRecord {
    /// Creates a record without usage counters.
    pub fn new(reason: ExitReason, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into(), usage: None, clock_offset_seconds: None }
    }

    /// Writes the record durably: it survives a crash of the host.
    pub fn write(&self, state_dir: &Path) -> io::Result<()> {
        let json = serde_json::to_vec(self).map_err(io::Error::other)?;
        AtomicFile::new(&state_dir.join(EXIT_FILE)).write(json)
    }
}

/// Removes the record of an earlier run, durably; does nothing when there is none.
pub fn remove(state_dir: &Path) -> io::Result<()> {
    match std::fs::remove_file(state_dir.join(EXIT_FILE)) {
        Ok(()) => std::fs::File::open(state_dir)?.sync_all(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The agent parses this format, so it must not change.
    #[test]
    fn record_is_written_whole() {
        let directory = tempfile::tempdir().unwrap();
        ExitRecord::new(ExitReason::Crash, "triple fault").write(directory.path()).unwrap();
        ExitRecord::new(ExitReason::Shutdown, "the guest powered off")
            .write(directory.path())
            .unwrap();
        let text = std::fs::read_to_string(directory.path().join(EXIT_FILE)).unwrap();
        assert_eq!(text, r#"{"reason":"shutdown","detail":"the guest powered off"}"#);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
        let saved = serde_json::to_string(&ExitReason::Saved).unwrap();
        assert_eq!(saved, r#""saved""#);
        remove(directory.path()).unwrap();
        remove(directory.path()).unwrap();
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
