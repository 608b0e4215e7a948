//! The agent's side of the VMM jail ([`drover_vmm_api::jail`]). It starts the VMM in a new PID
//! namespace, and later passes in hot-plugged volumes and migration sockets.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::net::{TcpListener, TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use drover_vmm_api::host::has_landlock;
use drover_vmm_api::jail::{root, user_of, volumes};
use drover_vmm_api::sockets::{self, CONNECT_TIMEOUT, connections};
use parking_lot::Mutex;
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::Domain;
use crate::error::{Error, blocking};
use crate::host::process::has_as_stdin;

/// The length of a UUID.
const UID_BYTES: usize = 36;
/// The environment variable that selects the action on a seccomp violation: `refuse` (default),
/// `log`, `kill` or `off`.
pub(super) const VIOLATION: &str = "DROVER_VMM_VIOLATION";

/// The UID for a domain's VMM; `None` if the agent is not root and therefore cannot create jails.
pub(super) fn user(domain_uid: &str) -> Option<u32> {
    rustix::process::geteuid().is_root().then(|| user_of(domain_uid))
}

/// Spawns a process as PID 1 of a new PID namespace, or in the current namespace if that is not
/// permitted.
pub(super) fn spawn(command: &mut Command) -> io::Result<Child> {
    // `unshare` affects all later children of the calling thread, so use a dedicated thread.
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            // SAFETY: the file descriptor table is not unshared.
            if let Err(error) = unsafe { unshare_unsafe(UnshareFlags::NEWPID) } {
                tracing::debug!(%error, "no PID namespace for the VMM");
            }
            command.spawn()
        });
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
    })
}

/// The path of an empty network namespace shared by all VMMs, valid while this process lives.
/// `None` if the namespace cannot be created.
pub(super) fn empty_network() -> Option<PathBuf> {
    static EMPTY: OnceLock<Option<File>> = OnceLock::new();
    let make = || {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                // SAFETY: the file descriptor table is not unshared.
                unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
                File::open("/proc/thread-self/ns/net")
            });
            thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
        })
    };
    let namespace = EMPTY.get_or_init(|| match make() {
        Ok(namespace) => Some(namespace),
        Err(error) => {
            tracing::debug!(%error, "no network namespace for VMMs");
            None
        }
    });
    let descriptor = namespace.as_ref()?.as_raw_fd();
    Some(format!("/proc/{}/fd/{descriptor}", std::process::id()).into())
}

impl Domain {
    /// Passes the VMM the socket on which it receives a migration.
    pub(super) async fn pass_listener(&self, migration_id: &str) -> Result<(), Error> {
        let address = self.context.migration_listen.clone();
        self.pass_sockets(migration_id, move || match TcpListener::bind(&address) {
            Ok(listener) => Ok(vec![listener.into()]),
            Err(source) => Err(Error::Process { action: "listen for the migration", source }),
        })
        .await
    }

    /// Passes the VMM its connections to the destination of a migration.
    pub(super) async fn pass_connections(
        &self,
        migration_id: &str,
        address: &str,
    ) -> Result<(), Error> {
        let address = address.to_owned();
        self.pass_sockets(migration_id, move || {
            let deadline = Instant::now() + CONNECT_TIMEOUT;
            let connect = |_| connect(&address, deadline);
            let sockets: io::Result<Vec<_>> = (0..connections()).map(connect).collect();
            sockets.map_err(|source| Error::Unreachable { address, source })
        })
        .await
    }

    async fn pass_sockets(
        &self,
        migration_id: &str,
        make: impl FnOnce() -> Result<Vec<OwnedFd>, Error> + Send + 'static,
    ) -> Result<(), Error> {
        let (receiver, id) = (self.files.socket_receiver.clone(), migration_id.to_owned());
        blocking(move || {
            if !receiver.exists() {
                // An unjailed VMM from an older agent uses the host's network directly.
                return Ok(());
            }
            let sockets = make()?;
            let sockets: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
            sockets::pass(&receiver, &id, &sockets)
                .map_err(|source| Error::Process { action: "pass migration sockets", source })
        })
        .await
    }

    /// Lets the domain's VMM open a volume that it was not started with.
    pub(super) async fn show_volume(&self, path: &Path) -> Result<(), Error> {
        let Some(pid) = self.vmm.pid() else {
            return Err(Error::Domain("the VMM's process has not been found yet".into()));
        };
        let (lock, path) = (self.files.lock.clone(), path.to_owned());
        blocking(move || {
            let failed = |source| Error::Process { action: "inspect its jail", source };
            let Some(namespace) = jail_of(pid, &lock).map_err(failed)? else { return Ok(()) };
            let user = fs::read_to_string(format!("/proc/{pid}/status")).map_err(failed)?;
            let user = effective_user(&user).ok_or_else(|| {
                failed(io::Error::new(io::ErrorKind::InvalidData, "no UID in the process status"))
            })?;
            volumes::give(&path, user)
                .and_then(|()| root::show_to(&namespace, &path))
                .map_err(|error| Error::Domain(error.to_string()))
        })
        .await
    }

    /// Whether the VMM's jail shows this volume. It must then not be mapped afresh, which could
    /// change its device number.
    pub(super) async fn sees_volume(&self, volume: &str) -> Result<bool, Error> {
        let (Some(pid), lock) = (self.vmm.pid(), self.files.lock.clone()) else { return Ok(false) };
        Ok(blocking(move || limit_volumes(pid, &lock, None)).await?.contains(volume))
    }

    /// Removes detached volumes from the VMM's jail, and then lets the node unmap them. Device
    /// numbers are reused, so a stale device node could give access to another domain's volume.
    pub(super) async fn hide_volumes(&mut self) {
        if self.vmm.is_gone() {
            self.visible_volumes = None;
            return self.storage.claims.set(&self.uid, BTreeSet::new());
        }
        // The jail of an exiting VMM cannot be inspected, and its claims end with it.
        let is_exiting = self.history.killed || self.history.quit_ms.is_some();
        let Some(pid) = self.vmm.pid().filter(|_| !is_exiting) else { return };
        let volumes = self.desired.assigned().map(|assigned| {
            assigned.disks.iter().chain(&assigned.memory).map(|disk| disk.volume.clone()).collect()
        });
        let plugged = self.vmm.status().map_or(&[][..], |status| &status.disks);
        // The VMM identifies a disk by its serial number, a prefix of the volume's UUID.
        let plugged = plugged.iter().map(|disk| disk.serial.clone());
        let kept = VisibleVolumes { pid, volumes, serials: plugged.collect() };
        if self.visible_volumes.as_ref() == Some(&kept) {
            return;
        }
        let (lock, now) = (self.files.lock.clone(), kept.clone());
        match blocking(move || limit_volumes(pid, &lock, Some(&now))).await {
            Ok(mut claimed) => {
                // A VMM that is starting has not built its jail yet.
                claimed.extend(kept.volumes.iter().flatten().cloned());
                self.storage.claims.set(&self.uid, claimed);
                self.visible_volumes = Some(kept);
            }
            Err(error) => {
                tracing::warn!(uid = self.uid, %error, "cannot remove a detached volume from the VMM's jail");
            }
        }
    }
}

/// Removes the volumes that `kept` excludes from a VMM's jail. Returns the uids of the others.
fn limit_volumes(
    pid: u32,
    lock: &Path,
    kept: Option<&VisibleVolumes>,
) -> Result<BTreeSet<String>, Error> {
    let failed = |source| Error::Process { action: "inspect its jail", source };
    let mut visible = BTreeSet::new();
    let Some(namespace) = jail_of(pid, lock).map_err(failed)? else { return Ok(visible) };
    let shown = fs::read_to_string(format!("/proc/{pid}/mountinfo")).map_err(failed)?;
    for path in mounts(&shown) {
        if kept.is_some_and(|kept| kept.excludes(&path)) {
            tracing::debug!(pid, path = %path.display(), "removing a volume from the VMM's jail");
            root::hide_from(&namespace, &path).map_err(|error| Error::Domain(error.to_string()))?;
        } else {
            visible.extend(volume_at(&path).map(str::to_owned));
        }
    }
    Ok(visible)
}

/// Inspects a newly started VMM and logs each missing protection once per agent process.
pub(super) fn log_missing_protections(pid: u32) {
    static LOGGED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) else { return };
    let is_hosts = |namespace: &str| {
        let of = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/{namespace}")).ok();
        of(&pid.to_string()) == of("self")
    };
    let mut logged = LOGGED.lock();
    for protection in
        missing_protections(&status, is_hosts).filter(|protection| logged.insert(protection))
    {
        tracing::warn!(
            missing = protection,
            "a jail protection is unavailable for VMMs on this node; see vmm.log for the cause"
        );
    }
}

/// The jail protections that a process lacks, according to `/proc/PID/status` and its namespaces.
fn missing_protections(
    status: &str,
    is_hosts: impl Fn(&str) -> bool,
) -> impl Iterator<Item = &'static str> {
    let has = |name: &str, value: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.is_some_and(|line| line.trim() == value)
    };
    [
        (effective_user(status) == Some(0), "a dedicated user"),
        (!has("CapBnd:", "0000000000000000"), "dropped capabilities"),
        (is_hosts("mnt"), "a private root directory"),
        (is_hosts("pid"), "a PID namespace"),
        (is_hosts("net"), "a network namespace"),
        (!has("Seccomp:", "2"), "a seccomp filter"),
        (!has_landlock(), "Landlock"),
    ]
    .into_iter()
    .filter_map(|(is_missing, protection)| is_missing.then_some(protection))
}

/// The volumes that a VMM may see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VisibleVolumes {
    pid: u32,
    /// `None` without an assignment, which leaves the jail unchanged.
    volumes: Option<Vec<String>>,
    serials: Vec<String>,
}

impl VisibleVolumes {
    /// Whether `path` is a volume outside this set.
    fn excludes(&self, path: &Path) -> bool {
        let (Some(uid), Some(volumes)) = (volume_at(path), &self.volumes) else { return false };
        let digits = uid.replace('-', "");
        let is_plugged = |serial: &String| !serial.is_empty() && digits.starts_with(serial);
        !volumes.iter().any(|volume| volume == uid) && !self.serials.iter().any(is_plugged)
    }
}

/// The mount namespace of a VMM's jail; `None` for an unjailed VMM started by an older agent.
fn jail_of(pid: u32, lock: &Path) -> io::Result<Option<File>> {
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    // Check after opening, since the pid may have been reused.
    if !has_as_stdin(pid, lock) {
        return Err(io::Error::other("the VMM has exited"));
    }
    let is_hosts = same_file(&namespace, Path::new("/proc/self/ns/mnt"))?;
    Ok((!is_hosts).then_some(namespace))
}

/// Connects to the first of the host's addresses that accepts.
fn connect(address: &str, deadline: Instant) -> io::Result<OwnedFd> {
    let mut last =
        io::Error::new(io::ErrorKind::NotFound, "the host name does not resolve to an address");
    for address in address.to_socket_addrs()? {
        let left = deadline.saturating_duration_since(Instant::now());
        match TcpStream::connect_timeout(&address, left.max(Duration::from_millis(1))) {
            Ok(stream) => return Ok(stream.into()),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// The mount points in `/proc/PID/mountinfo`. The `procfs` crate does not unescape them.
fn mounts(mountinfo: &str) -> impl Iterator<Item = PathBuf> {
    mountinfo.lines().filter_map(|line| {
        let mut place = line.split(' ').nth(4)?.as_bytes();
        let mut path = Vec::new();
        // Spaces and similar characters are escaped as a backslash and three octal digits.
        while let Some((first, rest)) = place.split_first() {
            let escaped = rest.get(..3).filter(|_| *first == b'\\');
            let code = escaped.and_then(|digits| std::str::from_utf8(digits).ok());
            match code.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
                Some(byte) => (path.push(byte), place = &rest[3..]).1,
                None => (path.push(*first), place = rest).1,
            }
        }
        Some(PathBuf::from(OsString::from_vec(path)))
    })
}

/// Extracts a volume's UUID from its path. In every pool type, the file name ends with it.
fn volume_at(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?;
    let uid = name.get(name.len().checked_sub(UID_BYTES)?..)?;
    crate::desired::is_uid(uid).then_some(uid)
}

fn same_file(one: &File, other: &Path) -> io::Result<bool> {
    let (one, other) = (one.metadata()?, fs::metadata(other)?);
    Ok((one.dev(), one.ino()) == (other.dev(), other.ino()))
}

/// The effective UID: the second number after `Uid:` in `/proc/PID/status`.
fn effective_user(status: &str) -> Option<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only volumes that are neither assigned nor attached are removed from the jail.
    #[test]
    fn a_vmm_keeps_the_volumes_of_its_domain() {
        let [here, plugged, gone] =
            ["1", "2", "3"].map(|digit| format!("{digit}d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11"));
        let serials = vec![String::new(), "2d8e0f0e6c6f4d3b8f1e".to_owned()];
        let kept = VisibleVolumes { pid: 1, volumes: Some(vec![here.clone()]), serials };
        let info = format!(
            "78 82 0:6 /dm-4 /dev/vg/drover_volume_{here} rw - devtmpfs devtmpfs rw\n\
             79 82 0:6 /dm-5//deleted /dev/vg/drover_volume_{gone} rw - devtmpfs devtmpfs rw\n\
             80 82 8:1 /x /srv/my\\040pool/volumes/{plugged} rw - ext4 /dev/sda rw\n\
             81 82 8:1 /x /srv/my\\040pool/volumes/{gone} rw - ext4 /dev/sda rw\n\
             82 82 8:1 /x /var/lib/drover/domains/{gone}/out rw - ext4 /dev/sda rw\n\
             83 39 0:35 / / rw - tmpfs drover-vmm rw\n"
        );
        let hidden: Vec<_> = mounts(&info).filter(|path| kept.excludes(path)).collect();
        let expected = ["/dev/vg/drover_volume_", "/srv/my pool/volumes/"];
        assert_eq!(hidden, expected.map(|path| PathBuf::from(format!("{path}{gone}"))));
    }

    #[test]
    fn a_missing_protection_is_named() {
        let whole = "Uid:\t5\t5\t5\t5\nCapBnd:\t0000000000000000\nSeccomp:\t2\n";
        let without = |protection: &&str| *protection != "Landlock";
        assert_eq!(missing_protections(whole, |_| false).filter(without).count(), 0);
        let broken = whole.replace("Seccomp:\t2", "Seccomp:\t0");
        let missing = missing_protections(&broken, |space| space == "net").filter(without);
        let missing: Vec<_> = missing.collect();
        assert_eq!(missing, ["a network namespace", "a seccomp filter"]);
        assert_eq!(missing_protections("Uid:\t0\t0\t0\t0\n", |_| true).filter(without).count(), 6);
    }

    #[test]
    fn the_effective_uid_is_parsed() {
        let status = "Name:\tdrover-vmm\nUid:\t0\t1879048193\t0\t0\nGid:\t5\t5\t5\t5\n";
        assert_eq!(effective_user(status), Some(1_879_048_193));
        assert_eq!(effective_user("Name:\tx\n"), None);
    }
}
