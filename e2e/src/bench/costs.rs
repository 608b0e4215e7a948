//! Counts VM exits, guest interrupts and a VMM's system calls. Emulation distorts these counts less
//! than it distorts times.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::stats::rounded;
use crate::process::run;
use crate::{Error, Result};

const DEBUG_FS: &str = "/sys/kernel/debug";
/// A trace buffer of our own.
const TRACE: &str = "/sys/kernel/debug/tracing/instances/drover-bench";
const NAMES: [&str; 3] = ["exits", "interrupts", "system_calls"];

/// The counts, in the order of [`NAMES`].
#[derive(Clone, Copy, Default)]
pub(super) struct Costs([f64; NAMES.len()]);

impl Costs {
    /// Counts during `work`. No other guest may run. Tracing slows the VMM down, so `work` must not
    /// be a timed run.
    pub(super) fn of<T>(pid: u32, work: impl FnOnce() -> Result<T>) -> Result<(Self, T)> {
        if !Path::new(DEBUG_FS).join("kvm").exists() {
            run(Command::new("mount").args(["-t", "debugfs", "none", DEBUG_FS]))?;
        }
        let trace = SyscallTrace::start(pid)?;
        let read = || -> Result<_> {
            Ok(Self([kvm_count("exits")?, kvm_count("irq_injections")?, trace.count()?]))
        };
        let (before, result) = (read()?, work()?);
        Ok((read()?.less(before), result))
    }

    pub(super) fn less(self, other: Self) -> Self {
        Self(std::array::from_fn(|index| self.0[index] - other.0[index]))
    }

    /// The counts per request or frame, as a JSON object.
    pub(super) fn per(self, units: f64) -> Value {
        NAMES.into_iter().zip(self.0.map(|count| rounded(count / units))).collect()
    }
}

fn read(path: &str) -> Result<String> {
    fs::read_to_string(path).map_err(Error::io("cannot read", path))
}

pub(super) fn read_number(path: &str) -> Result<f64> {
    read(path)?.trim().parse().map_err(|_| Error::other(format!("{path}: not a number")))
}

/// The sum over all guests.
fn kvm_count(name: &str) -> Result<f64> {
    read_number(&format!("{DEBUG_FS}/kvm/{name}"))
}

fn list(dir: &str) -> Result<Vec<String>> {
    let entries = fs::read_dir(dir).map_err(Error::io("cannot list", dir))?;
    Ok(entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

/// Traces the system calls of one process until it is dropped.
struct SyscallTrace;

impl SyscallTrace {
    fn start(pid: u32) -> Result<Self> {
        fs::create_dir_all(TRACE).map_err(Error::io("cannot create", TRACE))?;
        let (trace, threads) = (Self, list(&format!("/proc/{pid}/task"))?.join(" "));
        for (file, value) in [
            ("set_event_pid", threads.as_str()),
            ("options/event-fork", "1"),
            ("events/raw_syscalls/sys_enter/enable", "1"),
        ] {
            let path = Path::new(TRACE).join(file);
            fs::write(&path, value).map_err(Error::io("cannot write", &path))?;
        }
        Ok(trace)
    }

    /// The events in the buffers, and those that were overwritten.
    fn count(&self) -> Result<f64> {
        let mut count = 0.0;
        for cpu in list(&format!("{TRACE}/per_cpu"))? {
            for line in read(&format!("{TRACE}/per_cpu/{cpu}/stats"))?.lines() {
                if let Some(("entries" | "overrun", events)) = line.split_once(": ") {
                    count += events.parse().unwrap_or(f64::NAN);
                }
            }
        }
        Ok(count)
    }
}

impl Drop for SyscallTrace {
    fn drop(&mut self) {
        // If this fails, the next run reuses the buffer.
        let _ = fs::remove_dir(TRACE);
    }
}
