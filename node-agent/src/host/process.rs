//! Finds and watches VMM processes, including those started by an earlier agent process.
//!
//! A VMM can outlive its agent, so a recorded pid may have been reused. Each VMM therefore has its
//! domain's locked lock file as standard input. The lock lasts as long as the process, which
//! prevents a second VMM. A pid is accepted only if that file is its standard input.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::io::unix::AsyncFd;

/// The host's boot id (`/proc/sys/kernel/random/boot_id`).
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Tries to take the lock without blocking. It is released when the last duplicate of the
/// descriptor is closed.
pub fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let file = drover_atomic_file::private::options().read(true).open(path)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
        Err(err) => Err(err.into()),
    }
}

/// Takes the lock, waiting up to `timeout` for it. A lock that this process has just closed can
/// still be held: a child that another thread has forked keeps all descriptors until its exec.
pub fn lock_within(path: &Path, timeout: Duration) -> io::Result<Option<File>> {
    let deadline = Instant::now() + timeout;
    loop {
        match try_lock(path)? {
            None if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(10)),
            lock => return Ok(lock),
        }
    }
}

/// A process tracked by a pidfd, which is immune to pid reuse.
#[derive(Debug)]
pub struct Process {
    pid: u32,
    fd: AsyncFd<OwnedFd>,
}

impl Process {
    /// Opens a pidfd for `pid` if its standard input is `lock`; `None` if it is another process or
    /// has exited. Needs a tokio runtime.
    pub fn follow(pid: u32, lock: &Path) -> io::Result<Option<Self>> {
        let Some(raw) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return Ok(None) };
        let fd = match pidfd_open(raw, PidfdFlags::NONBLOCK) {
            Ok(fd) => fd,
            Err(rustix::io::Errno::SRCH | rustix::io::Errno::INVAL) => return Ok(None),
            Err(err) => return Err(err.into()),
        };
        // Check after opening the pidfd, which pins the process's identity.
        if !has_as_stdin(pid, lock) {
            return Ok(None);
        }
        // SAFETY: the AsyncFd owns the OwnedFd, so the descriptor stays open and unchanged for its
        // lifetime.
        let fd = unsafe { AsyncFd::register(fd) }.map_err(|err| err.into_parts().1)?;
        Ok(Some(Self { pid, fd }))
    }

    /// Looks among all processes of the host for the one that has `lock` as its standard input.
    pub fn find(lock: &Path) -> io::Result<Option<Self>> {
        for entry in fs::read_dir("/proc")? {
            let Ok(entry) = entry else { continue };
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            if pid != std::process::id()
                && has_as_stdin(pid, lock)
                && let Some(found) = Self::follow(pid, lock)?
            {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Waits until the process exits.
    pub async fn ended(&self) {
        // The descriptor becomes readable when the process ends, and stays so. An error means that
        // it cannot be watched, which must not look like the end of the process.
        if self.fd.readable().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Sends SIGKILL. Succeeds if the process has already exited.
    pub fn kill(&self) -> io::Result<()> {
        match pidfd_send_signal(self.fd.get_ref(), Signal::KILL) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(err) => Err(err.into()),
        }
    }
}

/// Whether this process has `lock` as its standard input.
pub(crate) fn has_as_stdin(pid: u32, lock: &Path) -> bool {
    let (Ok(theirs), Ok(ours)) = (fs::metadata(format!("/proc/{pid}/fd/0")), fs::metadata(lock))
    else {
        return false;
    };
    (theirs.dev(), theirs.ino()) == (ours.dev(), ours.ino())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn a_lock_is_taken_once_a_child_has_closed_its_copy() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let lock = try_lock(&path).unwrap().unwrap();
        assert!(lock_within(&path, Duration::from_millis(20)).unwrap().is_none());
        let mut child = Command::new("sleep").arg("0.2").stdin(Stdio::from(lock)).spawn().unwrap();
        assert!(lock_within(&path, Duration::from_secs(60)).unwrap().is_some());
        child.wait().unwrap();
    }

    /// The child inherits the lock and is found through it without its pid. Its exit is detected,
    /// and no other process is mistaken for it.
    #[tokio::test]
    async fn a_process_is_known_by_its_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let lock = try_lock(&path).unwrap().unwrap();
        assert!(try_lock(&path).unwrap().is_none());
        let mut child = Command::new("sleep").arg("600").stdin(Stdio::from(lock)).spawn().unwrap();
        assert!(try_lock(&path).unwrap().is_none(), "the child holds it");

        let found = Process::find(&path).unwrap().unwrap();
        assert_eq!(found.pid(), child.id());
        assert!(Process::follow(1, &path).unwrap().is_none());
        assert!(Process::follow(u32::MAX, &path).unwrap().is_none());

        found.kill().unwrap();
        tokio::time::timeout(std::time::Duration::from_secs(10), found.ended()).await.unwrap();
        child.wait().unwrap();
        assert!(try_lock(&path).unwrap().is_some(), "nobody holds it");
        assert!(Process::find(&path).unwrap().is_none());
        found.kill().unwrap();
    }
}
