//! The kernel's RBD devices on this node, found and removed through sysfs. Starts no process.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::cli::COMMAND_TIME_MAX;
use super::names::Name;
use crate::direct_io::DirectIo;
use crate::lock::{LockKind, open_locked, open_locked_within};
use crate::pool::VolumeId;
use crate::{PoolError, Result};

pub(super) const BUS: &str = "/sys/bus/rbd";
/// Holds `<pool uid>/<volume>`, a link to the device. Device numbers are reused, and the agent
/// recognises a disk by the end of its path.
const LINKS: &str = "/run/drover-rbd";
/// udev opens and locks a device for a moment after it was mapped or closed.
const UDEV_WAIT_MAX: Duration = Duration::from_secs(10);
const UDEV_RETRY: Duration = Duration::from_millis(50);
/// Bounds the threads that wait for an unreachable cluster.
const WAITING_THREADS_MAX: usize = 256;

static WAITING_THREADS: AtomicUsize = AtomicUsize::new(0);

/// A mapped image of Drover's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Device {
    number: u32,
    pub(super) pool_uid: String,
    /// The image's name when it was mapped.
    pub(super) name: Name,
    /// The client, as `IP:0/NONCE`.
    pub(super) address: String,
}

/// Identifies a namespace on all nodes, whatever their configuration calls it.
pub(super) fn pool_uid(fsid: &str, pool_id: &str, namespace: &str) -> String {
    format!("{fsid}.{pool_id}.{namespace}")
}

/// The path under which a volume is opened.
pub(super) fn link(pool_uid: &str, volume: VolumeId) -> PathBuf {
    Path::new(LINKS).join(pool_uid).join(volume.to_string())
}

/// All of Drover's devices, in any pool.
pub(super) fn all() -> Result<Vec<Device>> {
    let dir = Path::new(BUS).join("devices");
    let entries = match fs::read_dir(&dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.map_err(PoolError::io("list", &dir))?,
    };
    let numbers = entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    numbers.filter_map(|number| Device::read(number).transpose()).collect()
}

/// Unmaps all of Drover's RBD devices that are not in use, without contacting Ceph's monitors. A
/// host must do this before it stops its network. Their clients stay recorded, and are fenced when
/// the volumes are next activated; prefer [`Pool::deactivate`](crate::Pool::deactivate).
///
/// # Errors
/// The first failure, after all devices were tried.
pub fn unmap_all() -> Result<()> {
    let results: Vec<_> = all()?.iter().map(Device::unmap).collect();
    results.into_iter().collect()
}

impl Device {
    /// `None` if there is no such device, or it is not Drover's.
    pub(super) fn read(number: u32) -> Result<Option<Self>> {
        let dir = PathBuf::from(format!("{BUS}/devices/{number}"));
        let attribute =
            |name| fs::read_to_string(dir.join(name)).map(|text| text.trim().to_owned());
        let read = || -> io::Result<Option<Self>> {
            let Some(name) = Name::parse(&attribute("name")?) else { return Ok(None) };
            let pool_uid = pool_uid(
                &attribute("cluster_fsid")?,
                &attribute("pool_id")?,
                &attribute("pool_ns")?,
            );
            Ok(Some(Self { number, pool_uid, name, address: attribute("client_addr")? }))
        };
        match read() {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => {
                Ok(None)
            }
            other => other.map_err(PoolError::io("read", &dir)),
        }
    }

    pub(super) fn path(&self) -> PathBuf {
        PathBuf::from(format!("/dev/rbd{}", self.number))
    }

    fn what(&self) -> String {
        self.name.volume().map_or_else(|| self.name.to_string(), |id| format!("volume {id}"))
    }

    /// Opens a device that only udev may be using. An exclusive lock allows writing.
    pub(super) fn open(&self, kind: LockKind) -> Result<File> {
        let (path, write) = (self.path(), kind == LockKind::Exclusive);
        let file = open_locked_within(UDEV_WAIT_MAX, &path, write, kind, &self.what())?;
        file.ok_or_else(|| PoolError::io("open", &path)(io::ErrorKind::NotFound.into()))
    }

    /// Waits until udev has examined a new device and its partitions, so that a VMM can lock it.
    pub(super) fn wait_for_udev(&self) -> Result<()> {
        open_locked_within(UDEV_WAIT_MAX, &self.path(), false, LockKind::Exclusive, &self.what())
            .map(drop)
    }

    /// Points the volume's link at this device.
    pub(super) fn link(&self, volume: VolumeId) -> Result<PathBuf> {
        use std::os::unix::fs::{DirBuilderExt, symlink};
        let link = link(&self.pool_uid, volume);
        if fs::read_link(&link).is_ok_and(|target| target == self.path()) {
            return Ok(link);
        }
        let _ = fs::remove_file(&link);
        let dir = Path::new(LINKS).join(&self.pool_uid);
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created
            .and_then(|()| symlink(self.path(), &link))
            .map_err(PoolError::io("create", &link))?;
        Ok(link)
    }

    /// Whether Ceph answers a read. It rejects all requests of a blocklisted client.
    pub(super) fn is_readable(&self) -> Result<bool> {
        let path = self.path();
        with_deadline(format!("reading {} from Ceph", self.what()), move || {
            let file = File::open(&path).map_err(PoolError::io("open", &path))?;
            Ok(DirectIo::new(&file).read(&file, 0, 4096).is_ok())
        })
    }

    /// Removes the device and its link.
    ///
    /// # Errors
    /// [`PoolError::Busy`] while a VMM or a reader has it open. Other programs, such as a scanner,
    /// keep only a working device mapped.
    pub(super) fn unmap(&self) -> Result<()> {
        let device = self.clone();
        with_deadline(format!("unmapping {}", self.what()), move || device.unmap_blocking())
    }

    fn unmap_blocking(&self) -> Result<()> {
        // No VMM uses any other device than a volume's, so the kernel's own check is enough for them.
        if self.name.volume().is_some() {
            drop(open_locked(&self.path(), false, LockKind::Exclusive, &self.what())?);
        }
        let link = self.name.volume().map(|id| link(&self.pool_uid, id));
        // The link goes first, because the number may be reused at once.
        if let Some(link) =
            link.filter(|link| fs::read_link(link).is_ok_and(|to| to == self.path()))
        {
            fs::remove_file(&link).map_err(PoolError::io("remove", &link))?;
        }
        let deadline = Instant::now() + UDEV_WAIT_MAX;
        while !self.remove("")? {
            if Instant::now() < deadline {
                std::thread::sleep(UDEV_RETRY);
            } else if self.is_readable()? || !self.remove(" force")? {
                self.name.volume().map(|id| self.link(id)).transpose()?;
                return Err(PoolError::Busy { what: self.what() });
            }
        }
        Ok(())
    }

    /// Returns false if the device is open.
    fn remove(&self, option: &str) -> Result<bool> {
        if Self::read(self.number)?.as_ref() != Some(self) {
            return Ok(true);
        }
        // The first file exists unless the module was loaded with `single_major=N`.
        let [usual, other] =
            ["remove_single_major", "remove"].map(|name| Path::new(BUS).join(name));
        let control = if usual.exists() { usual } else { other };
        match fs::write(control, format!("{}{option}", self.number)) {
            Ok(()) => Ok(true),
            Err(error) => match error.raw_os_error() {
                Some(libc::EBUSY | libc::EINPROGRESS) => Ok(false),
                Some(libc::ENOENT) => Ok(true),
                _ => Err(PoolError::io("unmap", &self.path())(error)),
            },
        }
    }
}

/// Runs `work` on a thread of its own, because nothing interrupts I/O to an unreachable cluster.
fn with_deadline<T: Send + 'static>(
    what: String,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let late = || PoolError::Timeout { what, seconds: COMMAND_TIME_MAX.as_secs() };
    let count = |waiting| (waiting < WAITING_THREADS_MAX).then_some(waiting + 1);
    if WAITING_THREADS.try_update(Ordering::Relaxed, Ordering::Relaxed, count).is_err() {
        return Err(late());
    }
    let (sender, receiver) = mpsc::sync_channel(1);
    let spawned = std::thread::Builder::new().name("rbd".into()).spawn(move || {
        let _ = sender.send(work());
        WAITING_THREADS.fetch_sub(1, Ordering::Relaxed);
    });
    if let Err(error) = spawned {
        WAITING_THREADS.fetch_sub(1, Ordering::Relaxed);
        return Err(PoolError::io("start a thread", Path::new(BUS))(error));
    }
    receiver.recv_timeout(COMMAND_TIME_MAX).unwrap_or_else(|_| Err(late()))
}
