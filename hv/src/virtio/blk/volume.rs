//! A volume of the host: a raw file or a block device, open and locked.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use drover_vmm_api::config::DiskLimits;
use drover_vmm_api::lease::Lease;
use rustix::fs::{FallocateFlags, FlockOperation};
use rustix::io::Errno;

use super::limits::SharedThrottle;
use super::requests::Span;
use super::tracker::WriteTracker;

mod direct_io;
mod migration;
mod uncached;

pub(crate) use direct_io::DirectIo;
pub(crate) use migration::{ClosedVolume, is_zero};

/// Virtio's unit for disks, whatever the volume's own block size is.
pub(crate) const SECTOR_BYTES: u64 = 512;
/// Timeout for the lock. udev holds it briefly when it probes a new device, and after a guest
/// reboot the previous machine's threads may still hold it.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(500);
const LOCK_RETRY: Duration = Duration::from_millis(20);
/// Buffer size for the fallback that writes zeros explicitly.
const ZEROS_BYTES: usize = 64 << 10;
static ZEROS: [u8; ZEROS_BYTES] = [0; ZEROS_BYTES];

/// From `linux/fs.h`; each takes `[start, length]` in bytes.
const BLKDISCARD: libc::Ioctl = 0x1277;
const BLKZEROOUT: libc::Ioctl = 0x127f;
/// From `linux/fs.h`: the logical block size, into an int.
const BLKSSZGET: libc::Ioctl = 0x1268;

/// The system call `cachestat` (Linux 6.5).
const SYS_CACHESTAT: libc::c_long = 451;
/// The page size in which `cachestat` counts.
const PAGE_BYTES: u64 = 4096;

/// Why a volume could not be used.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// The volume does not exist, or cannot be opened.
    #[error("{path}: {source}")]
    Open {
        /// The path.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The path is a directory, a pipe or the like.
    #[error("{path}: is neither a regular file nor a block device")]
    Kind {
        /// The path.
        path: PathBuf,
    },
    /// The size is 0 or not a multiple of 512 bytes.
    #[error("{path}: has {bytes} bytes")]
    Size {
        /// The path.
        path: PathBuf,
        /// Its length.
        bytes: u64,
    },
    /// The volume shrank while it was open.
    #[error("{path}: has shrunk from {before} to {bytes} bytes")]
    Shrunk {
        /// The path.
        path: PathBuf,
        /// Its length.
        bytes: u64,
        /// The previous length.
        before: u64,
    },
    /// The volume is in use by another process.
    #[error("{path}: is in use: locked by another VMM or disk, or mounted")]
    Busy {
        /// The path.
        path: PathBuf,
    },
}

impl VolumeError {
    /// A description of the accepted values.
    pub fn accepted(&self) -> &'static str {
        match self {
            Self::Open { .. } => "a file or block device that this process may open and lock",
            Self::Kind { .. } => "a regular file (raw) or a block device",
            Self::Size { .. } => "a multiple of 512 bytes, at least 512",
            Self::Shrunk { .. } => "a volume of the same length or longer",
            Self::Busy { .. } => "a volume that no other process uses",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VolumeKind {
    File,
    Device,
}

/// A volume, locked while it is open.
#[derive(Debug)]
pub struct Volume {
    /// While the volume is closed ([`Volume::close`]) this descriptor allows no I/O.
    file: File,
    path: PathBuf,
    tracker: WriteTracker,
    /// Held by whatever may change a part of a host block, so that no read-modify-write undoes it.
    partial_write: parking_lot::Mutex<()>,
    kind: VolumeKind,
    /// Its length, which can grow.
    bytes: AtomicU64,
    block_bytes: u32,
    /// The alignment that direct I/O requires.
    direct_alignment: u64,
    read_only: bool,
    /// The descriptor has `O_DIRECT`, if the filesystem supports it. See [`uncached`].
    is_uncached: bool,
    lease: Lease,
    pub(super) limits: SharedThrottle,
}

impl Volume {
    /// Opens and locks a volume. The lock is an exclusive `flock`, even for readers. A block device
    /// is also claimed with O_EXCL, as mounted filesystems, LVM and MD do.
    ///
    /// # Errors
    /// Fails if the volume is missing, is not a file or block device, has an invalid size, or is in
    /// use.
    pub fn open(path: &Path, read_only: bool) -> Result<Self, VolumeError> {
        let open = |source| VolumeError::Open { path: path.to_owned(), source };
        // Checked before opening, as opening a pipe would wait for its other end.
        let kind = kind(path, &std::fs::metadata(path).map_err(open)?)?;
        let file = open_locked(path, read_only, kind)?;
        // The path may have changed since.
        if self::kind(path, &file.metadata().map_err(open)?)? != kind {
            return Err(VolumeError::Kind { path: path.to_owned() });
        }
        Self::from_locked(file, path, read_only)
    }

    /// Uses a file that is already open and locked, and keeps its cache mode.
    pub(crate) fn from_locked(
        file: File,
        path: &Path,
        read_only: bool,
    ) -> Result<Self, VolumeError> {
        let open = |source| VolumeError::Open { path: path.to_owned(), source };
        let kind = kind(path, &file.metadata().map_err(open)?)?;
        let flags = rustix::fs::fcntl_getfl(&file).map_err(|error| open(error.into()))?;
        let is_uncached = flags.contains(rustix::fs::OFlags::DIRECT);
        let sizes = measure(&file, kind).map_err(open)?;
        Ok(Self { is_uncached, ..Self::new(file, path, kind, sizes, read_only)? })
    }

    /// A volume that uses the page cache. Fails unless it consists of whole sectors.
    fn new(
        file: File,
        path: &Path,
        kind: VolumeKind,
        (bytes, block_bytes): (u64, u32),
        read_only: bool,
    ) -> Result<Self, VolumeError> {
        let path = path.to_owned();
        if bytes == 0 || !bytes.is_multiple_of(SECTOR_BYTES) {
            return Err(VolumeError::Size { path, bytes });
        }
        let (bytes, tracker) = (AtomicU64::new(bytes), WriteTracker::default());
        Ok(Self {
            direct_alignment: match kind {
                VolumeKind::File => uncached::file_alignment(&file),
                VolumeKind::Device => block_bytes.into(),
            },
            file,
            path,
            tracker,
            partial_write: Default::default(),
            kind,
            bytes,
            block_bytes,
            read_only,
            is_uncached: false,
            lease: Lease::default(),
            limits: SharedThrottle::default(),
        })
    }

    /// Submits the guest's requests only while this lease is valid.
    #[must_use]
    pub fn with_lease(self, lease: Lease) -> Self {
        Self { lease, ..self }
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Sets the rate limits of the guest's requests. Queues that wait must be woken afterwards.
    pub fn set_limits(&self, limits: DiskLimits, now: Instant) {
        self.limits.set(limits, now);
    }

    /// Re-reads the size. Returns the old and new size in bytes.
    ///
    /// # Errors
    /// Fails, keeping the old size, if the volume has shrunk or is not a whole number of sectors.
    pub(crate) fn measure_again(&self) -> Result<(u64, u64), VolumeError> {
        let path = || self.path.clone();
        let (bytes, _) = measure(&self.file, self.kind)
            .map_err(|source| VolumeError::Open { path: path(), source })?;
        let before = self.bytes.load(Ordering::SeqCst);
        if bytes < before {
            return Err(VolumeError::Shrunk { path: path(), bytes, before });
        }
        if !bytes.is_multiple_of(self.alignment().max(SECTOR_BYTES)) {
            return Err(VolumeError::Size { path: path(), bytes });
        }
        self.bytes.store(bytes, Ordering::SeqCst);
        Ok((before, bytes))
    }

    /// Its path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Its length in sectors.
    pub(crate) fn sectors(&self) -> u64 {
        self.bytes.load(Ordering::SeqCst) / SECTOR_BYTES
    }

    /// Its logical block size, bytes.
    pub(super) fn block_bytes(&self) -> u32 {
        self.block_bytes
    }

    /// Whether the volume is read-only for the guest.
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Records written blocks for live migration.
    pub fn tracker(&self) -> &WriteTracker {
        &self.tracker
    }

    /// Whether write-zeroes requests may deallocate the range.
    pub(super) fn zeroes_may_unmap(&self) -> bool {
        self.kind == VolumeKind::File
    }

    pub(super) fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    /// Whether the volume supports non-blocking reads (`RWF_NOWAIT`). Files mostly do, thin volumes
    /// of LVM do not.
    pub(super) fn supports_nowait(&self) -> bool {
        let mut byte = 0u8;
        let buffer = libc::iovec { iov_base: (&raw mut byte).cast(), iov_len: 1 };
        // SAFETY: one buffer of one byte, which both live until the call returns.
        let read = unsafe { libc::preadv2(self.fd(), &raw const buffer, 1, 0, libc::RWF_NOWAIT) };
        // Only this error means that they are not supported.
        read >= 0 || io::Error::last_os_error().raw_os_error() != Some(libc::EOPNOTSUPP)
    }

    /// Whether a range lies in the page cache. That is a snapshot: the kernel may evict it at any
    /// time.
    pub(super) fn is_cached(&self, offset: u64, bytes: u64) -> bool {
        let range = [offset, bytes];
        // `struct cachestat`: cached, dirty, writeback, evicted and recently evicted pages.
        let mut pages = [0u64; 5];
        let (from, to) = (range.as_ptr(), pages.as_mut_ptr());
        // SAFETY: the call reads two words and writes five, which live until it returns.
        let answer = unsafe { libc::syscall(SYS_CACHESTAT, self.fd(), from, to, 0) };
        let wanted = (offset + bytes).div_ceil(PAGE_BYTES) - offset / PAGE_BYTES;
        answer == 0 && bytes > 0 && pages[0] >= wanted
    }

    /// Makes all finished writes durable.
    pub(super) fn flush(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Deallocates a range, whose content does not matter any more.
    pub(super) fn discard(&self, span: Span) -> io::Result<()> {
        match self.kind {
            VolumeKind::File => self.punch(span),
            VolumeKind::Device => self.ioctl_span(BLKDISCARD, self.split(span)[1]),
        }
    }

    /// Splits a range into a head, the whole blocks in it, and a tail. A device's ioctls accept
    /// only whole blocks, which may be larger than the guest's sectors.
    fn split(&self, span: Span) -> [Span; 3] {
        let (block, end) = (u64::from(self.block_bytes), span.offset + span.bytes);
        let first = span.offset.next_multiple_of(block).min(end);
        let last = (end / block * block).max(first);
        [(span.offset, first), (first, last), (last, end)].map(|(offset, end)| Span {
            offset,
            bytes: end - offset,
            ..span
        })
    }

    /// Fills a range with zeros, by the fastest way that the volume supports.
    pub(super) fn zero(&self, span: Span) -> io::Result<()> {
        let fast = match self.kind {
            VolumeKind::File if span.unmap => self.punch(span).or_else(|_| self.zero_range(span)),
            VolumeKind::File => self.zero_range(span),
            VolumeKind::Device => {
                let [head, blocks, tail] = self.split(span);
                self.write_zeros(head)?;
                self.write_zeros(tail)?;
                self.ioctl_span(BLKZEROOUT, blocks)
            }
        };
        match fast {
            Err(error) if is_unsupported(&error) => self.write_zeros(span),
            other => other,
        }
    }

    /// Fills a range with zeros by writing them.
    pub(super) fn write_zeros(&self, span: Span) -> io::Result<()> {
        let mut at = span.offset;
        let end = span.offset + span.bytes;
        while at < end {
            let here = (end - at).min(ZEROS_BYTES as u64);
            self.write_at(&ZEROS[..here as usize], at)?;
            at += here;
        }
        Ok(())
    }

    fn punch(&self, span: Span) -> io::Result<()> {
        let _lock = self.partial_write.lock();
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(rustix::fs::fallocate(&self.file, flags, span.offset, span.bytes)?)
    }

    fn zero_range(&self, span: Span) -> io::Result<()> {
        let _lock = self.partial_write.lock();
        let flags = FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE;
        Ok(rustix::fs::fallocate(&self.file, flags, span.offset, span.bytes)?)
    }

    fn ioctl_span(&self, request: libc::Ioctl, span: Span) -> io::Result<()> {
        if span.bytes == 0 {
            return Ok(());
        }
        let range = [span.offset, span.bytes];
        // SAFETY: both requests read two 64-bit words, which live until the call returns.
        match unsafe { libc::ioctl(self.fd(), request, range.as_ptr()) } {
            0.. => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

impl AsFd for Volume {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Opens and locks a volume, retrying briefly while it is busy.
fn open_locked(path: &Path, read_only: bool, kind: VolumeKind) -> Result<File, VolumeError> {
    let exclusive = if kind == VolumeKind::Device { libc::O_EXCL } else { 0 };
    let deadline = Instant::now() + LOCK_WAIT_MAX;
    let mut write = !read_only;
    loop {
        let opened = OpenOptions::new()
            .read(true)
            .write(write)
            .custom_flags(exclusive | libc::O_CLOEXEC)
            .open(path);
        let locked = opened.and_then(|file| {
            rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
            Ok(file)
        });
        match locked {
            Ok(file) => return Ok(file),
            // NFS grants an exclusive lock only for descriptors that are open for writing.
            Err(error) if !write && error.raw_os_error() == Some(libc::EBADF) => write = true,
            Err(error) if !is_busy(&error) => {
                return Err(VolumeError::Open { path: path.to_owned(), source: error });
            }
            Err(_) if Instant::now() >= deadline => {
                return Err(VolumeError::Busy { path: path.to_owned() });
            }
            Err(_) => std::thread::sleep(LOCK_RETRY),
        }
    }
}

fn kind(path: &Path, metadata: &std::fs::Metadata) -> Result<VolumeKind, VolumeError> {
    let file_type = metadata.file_type();
    if file_type.is_file() {
        Ok(VolumeKind::File)
    } else if file_type.is_block_device() {
        Ok(VolumeKind::Device)
    } else {
        Err(VolumeError::Kind { path: path.to_owned() })
    }
}

/// Length and block size.
fn measure(file: &File, kind: VolumeKind) -> io::Result<(u64, u32)> {
    if kind == VolumeKind::File {
        return Ok((file.metadata()?.len(), SECTOR_BYTES as u32));
    }
    let mut block_bytes: libc::c_int = 0;
    // SAFETY: the request writes one int, which is borrowed mutably.
    if unsafe { libc::ioctl(file.as_raw_fd(), BLKSSZGET, &raw mut block_bytes) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let block_bytes = u32::try_from(block_bytes).map_err(io::Error::other)?;
    // Seek to the end to get the device's size. The file position is otherwise unused.
    let bytes = rustix::fs::seek(file, rustix::fs::SeekFrom::End(0))?;
    Ok((bytes, block_bytes.max(SECTOR_BYTES as u32)))
}

fn is_busy(error: &io::Error) -> bool {
    let busy = [Errno::WOULDBLOCK, Errno::BUSY];
    error.raw_os_error().is_some_and(|code| busy.iter().any(|errno| errno.raw_os_error() == code))
}

/// Whether the filesystem or device does not support the call, or not for this alignment.
fn is_unsupported(error: &io::Error) -> bool {
    let codes = [libc::EOPNOTSUPP, libc::ENOSYS, libc::ENOTTY, libc::EINVAL];
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}
