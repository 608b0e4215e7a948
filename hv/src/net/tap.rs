//! The backend of a network device: a tap interface of the host.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::path::Path;
use std::sync::Arc;

use drover_vmm_api::tap;

use super::frame::HEADER_BYTES;

/// Offloads that a tap may use towards the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Offloads {
    /// The guest accepts frames without a checksum.
    pub checksum: bool,
    /// The guest accepts TCP segments over IPv4 that are larger than a frame.
    pub tso4: bool,
    /// TCP segmentation offload for IPv6.
    pub tso6: bool,
    /// TCP segmentation offload for segments with ECN bits.
    pub ecn: bool,
    /// UDP segmentation offload, for IPv4 and IPv6.
    pub uso: bool,
}

/// The host side of a network device. A virtio header precedes each frame in both
/// directions.
pub trait Backend: Send + Sync {
    /// A descriptor that is readable when a frame can be read.
    fn fd(&self) -> RawFd;

    /// Reads one frame and returns its length. The buffers must be large enough for any frame.
    ///
    /// # Safety
    /// The buffers must be valid for writes for the duration of the call.
    unsafe fn read(&self, buffers: &[libc::iovec]) -> io::Result<usize>;

    /// Writes one frame.
    ///
    /// # Safety
    /// The buffers must be readable memory that lives during the call.
    unsafe fn write(&self, buffers: &[libc::iovec]) -> io::Result<usize>;

    /// Sets the offloads that the guest accepts from now on, and the length of the header.
    fn configure(&self, offloads: Offloads, header_bytes: usize) -> io::Result<()>;

    /// Reads one frame, which is truncated if it is longer than the buffer.
    fn read_bytes(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let buffer = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
        // SAFETY: the buffer is borrowed during the call.
        unsafe { self.read(&[buffer]) }
    }

    /// Writes one frame.
    fn write_bytes(&self, packet: &[u8]) -> io::Result<usize> {
        // SAFETY: the buffer is borrowed during the call.
        unsafe { self.write(&[iovec(packet)]) }
    }
}

/// A buffer for [`Backend::write`].
pub(crate) fn iovec(bytes: &[u8]) -> libc::iovec {
    libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() }
}

/// Why a tap could not be used.
#[derive(Debug, thiserror::Error)]
pub enum TapError {
    /// There is no such interface.
    #[error("tap: {name}: no such network interface; accepted: an existing tap device")]
    Missing {
        /// The name.
        name: String,
    },
    /// The interface could not be opened or is not a tap.
    #[error("tap: {name}: {step}: {source}")]
    Open {
        /// The name.
        name: String,
        /// The failed operation.
        step: &'static str,
        /// The OS error.
        source: io::Error,
    },
}

/// One queue of a tap device. Clones share it.
#[derive(Debug, Clone)]
pub struct Tap {
    file: Arc<File>,
}

impl From<OwnedFd> for Tap {
    fn from(queue: OwnedFd) -> Self {
        Self { file: Arc::new(queue.into()) }
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Tap {
    /// Opens `count` queues of an existing tap, which must be a multi-queue tap for more than one.
    /// Only the first is attached.
    ///
    /// # Errors
    /// Fails if the interface does not exist, is not a tap, or is in use by another process.
    pub fn open(name: &str, count: usize) -> Result<Vec<Self>, TapError> {
        let queues: Vec<_> =
            (0..count).map(|_| Self::open_queue(name, count > 1)).collect::<Result<_, _>>()?;
        queues.iter().skip(1).try_for_each(|queue| queue.set_attached(false)).map_err(
            |source| TapError::Open { name: name.to_owned(), step: "TUNSETQUEUE", source },
        )?;
        Ok(queues)
    }

    fn open_queue(name: &str, is_multi_queue: bool) -> Result<Self, TapError> {
        let known = name.len() < libc::IFNAMSIZ
            && !name.contains('/')
            && Path::new("/sys/class/net").join(name).exists();
        if name.is_empty() || !known {
            // TUNSETIFF would create a new interface, which belongs to no bridge.
            return Err(TapError::Missing { name: name.to_owned() });
        }
        let open = |step, source| TapError::Open { name: name.to_owned(), step, source };
        let file =
            tap::open_queue(name, is_multi_queue).map_err(|(step, error)| open(step, error))?;
        let tap = Self { file: Arc::new(file) };
        tap.set_header_bytes(HEADER_BYTES).map_err(|source| open("TUNSETVNETHDRSZ", source))?;
        Ok(tap)
    }

    /// The queue's file.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    fn set_header_bytes(&self, bytes: usize) -> io::Result<()> {
        let mut bytes = bytes as libc::c_int;
        self.ioctl(libc::TUNSETVNETHDRSZ as _, (&raw mut bytes).cast())
    }

    /// Attaches or detaches this queue. The kernel spreads flows over the attached ones.
    pub(crate) fn set_attached(&self, is_attached: bool) -> io::Result<()> {
        // SAFETY: an `ifreq` of zeros is a valid one.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        let flag = if is_attached { libc::IFF_ATTACH_QUEUE } else { libc::IFF_DETACH_QUEUE };
        request.ifr_ifru.ifru_flags = flag as libc::c_short;
        self.ioctl(libc::TUNSETQUEUE as _, (&raw mut request).cast())
    }

    fn ioctl(&self, request: libc::Ioctl, argument: *mut libc::c_void) -> io::Result<()> {
        // SAFETY: the callers pass the argument that each request reads or writes, alive for the
        // call.
        match unsafe { libc::ioctl(self.file.as_raw_fd(), request, argument) } {
            0.. => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

impl Backend for Tap {
    fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    unsafe fn read(&self, buffers: &[libc::iovec]) -> io::Result<usize> {
        // SAFETY: the caller guarantees that the buffers are valid.
        unsafe { vectored(libc::readv, self.fd(), buffers) }
    }

    unsafe fn write(&self, buffers: &[libc::iovec]) -> io::Result<usize> {
        // SAFETY: the caller guarantees that the buffers are valid.
        unsafe { vectored(libc::writev, self.fd(), buffers) }
    }

    fn configure(&self, offloads: Offloads, header_bytes: usize) -> io::Result<()> {
        self.set_header_bytes(header_bytes)?;
        let mut flags = 0;
        for (on, flag) in [
            (offloads.checksum, libc::TUN_F_CSUM),
            (offloads.tso4, libc::TUN_F_TSO4),
            (offloads.tso6, libc::TUN_F_TSO6),
            (offloads.ecn && (offloads.tso4 || offloads.tso6), libc::TUN_F_TSO_ECN),
            (offloads.uso, libc::TUN_F_USO4 | libc::TUN_F_USO6),
        ] {
            // The kernel rejects segmentation without checksums, and would keep the old settings.
            flags |= if on && offloads.checksum { flag } else { 0 };
        }
        tap::set_offloads(&self.file, flags)
    }
}

/// One vectored read or write.
///
/// # Safety
/// The buffers must be memory that `call` may use, alive for the call.
pub(super) unsafe fn vectored(
    call: unsafe extern "C" fn(libc::c_int, *const libc::iovec, libc::c_int) -> libc::ssize_t,
    fd: RawFd,
    buffers: &[libc::iovec],
) -> io::Result<usize> {
    // SAFETY: the caller guarantees that the buffers are valid, and the count matches.
    let done = unsafe { call(fd, buffers.as_ptr(), buffers.len() as libc::c_int) };
    usize::try_from(done).map_err(|_| io::Error::last_os_error())
}
