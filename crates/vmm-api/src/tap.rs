//! Opens the queues of taps, and probes the kernel's support for their offloads.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

/// Opens a non-blocking queue of the tap with this name, whose frames have a virtio header. The
/// kernel creates the tap if it does not exist, and removes such a tap when the queue is closed.
///
/// # Errors
/// The step that failed, and its error.
pub fn open_queue(name: &str, is_multi_queue: bool) -> Result<File, (&'static str, io::Error)> {
    let queue = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC)
        .open("/dev/net/tun")
        .map_err(|error| ("opening /dev/net/tun", error))?;
    // SAFETY: an `ifreq` of zeros is a valid one.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    let queues = if is_multi_queue { libc::IFF_MULTI_QUEUE } else { 0 };
    request.ifr_ifru.ifru_flags =
        (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | queues) as libc::c_short;
    // SAFETY: TUNSETIFF reads and writes the `ifreq`, which lives during the call.
    if unsafe { libc::ioctl(queue.as_raw_fd(), libc::TUNSETIFF as _, &raw mut request) } < 0 {
        let step = "TUNSETIFF (check that it is a tap device and not in use)";
        return Err((step, io::Error::last_os_error()));
    }
    Ok(queue)
}

/// Sets the offloads (`TUN_F_…`) that the frames read from the queue's tap may need.
///
/// # Errors
/// The kernel does not know one of them. It then keeps the previous ones.
pub fn set_offloads(queue: &File, flags: libc::c_uint) -> io::Result<()> {
    let flags = libc::c_ulong::from(flags);
    // SAFETY: TUNSETOFFLOAD takes a number, and accesses no memory.
    match unsafe { libc::ioctl(queue.as_raw_fd(), libc::TUNSETOFFLOAD as _, flags) } {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Whether taps support UDP segmentation offload, as in Linux 6.2 and kernels with a backport.
///
/// The probe leaves the tap without offloads. Without a `queue` it uses a temporary tap, which takes
/// longer and needs `CAP_NET_ADMIN`.
///
/// # Errors
/// The temporary tap cannot be created.
pub fn has_udp_segmentation(queue: Option<&File>) -> io::Result<bool> {
    let Some(queue) = queue else {
        let temporary = open_queue("uso-probe%d", false).map_err(|(_, error)| error)?;
        return has_udp_segmentation(Some(&temporary));
    };
    let accepted = set_offloads(queue, libc::TUN_F_CSUM | libc::TUN_F_USO4 | libc::TUN_F_USO6);
    set_offloads(queue, 0).map(|()| accepted.is_ok())
}
