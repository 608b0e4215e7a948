//! A packet socket on a tap. It receives the guest's requests before the bridge and its filters do,
//! and sends straight to the guest.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use libc::{
    BPF_ABS, BPF_B, BPF_H, BPF_IND, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_LDX, BPF_MSH, BPF_RET,
};
use parking_lot::Mutex;
use rustix::net::sockopt::set_socket_recv_buffer_size;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, socket_with};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::FRAME_BYTES_MAX;
use crate::net::packet::{self, check};

/// Holds about ten requests. The kernel drops further ones.
const QUEUE_BYTES: usize = 8 << 10;
/// <linux/if_packet.h>. Without it, the kernel would copy each frame for the guest to run the filter.
const PACKET_IGNORE_OUTGOING: libc::c_int = 23;

const fn step(code: u32, k: u32) -> libc::sock_filter {
    libc::sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

/// Skips `then` or `otherwise` instructions.
const fn if_equal(k: u32, then: u8, otherwise: u8) -> libc::sock_filter {
    libc::sock_filter { jt: then, jf: otherwise, ..step(BPF_JMP | BPF_JEQ | BPF_K, k) }
}

/// Accepts UDP to the ports of DHCP servers, and router solicitations.
const FILTER: [libc::sock_filter; 17] = [
    step(BPF_LD | BPF_H | BPF_ABS, 12),
    if_equal(0x0800, 0, 5),
    // IPv4: the protocol, the header's length and the port.
    step(BPF_LD | BPF_B | BPF_ABS, 23),
    if_equal(17, 0, 12),
    step(BPF_LDX | BPF_B | BPF_MSH, 14),
    step(BPF_LD | BPF_H | BPF_IND, 16),
    if_equal(67, 8, 9),
    // IPv6: the next header, and the port or the ICMPv6 type.
    if_equal(0x86dd, 0, 8),
    step(BPF_LD | BPF_B | BPF_ABS, 20),
    if_equal(17, 0, 2),
    step(BPF_LD | BPF_H | BPF_ABS, 56),
    if_equal(547, 3, 4),
    if_equal(58, 0, 3),
    step(BPF_LD | BPF_B | BPF_ABS, 54),
    if_equal(133, 0, 1),
    step(BPF_RET | BPF_K, FRAME_BYTES_MAX as u32),
    step(BPF_RET | BPF_K, 0),
];

/// The descriptors of all open sockets.
static OPEN: Mutex<BTreeSet<RawFd>> = Mutex::new(BTreeSet::new());
const CLOSING_THREADS: usize = 64;

/// Closes all sockets in parallel, just before the agent exits. Each close waits about 13 ms for an RCU
/// grace period, and an exiting process would wait for them in turn.
pub fn close_all() {
    let (open, Ok(null)) = (OPEN.lock(), File::open("/dev/null")) else { return };
    let all = Vec::from_iter(open.iter().copied());
    std::thread::scope(|scope| {
        for part in all.chunks(all.len().div_ceil(CLOSING_THREADS).max(1)) {
            let null = &null;
            let close = move || {
                for fd in part {
                    // SAFETY: the lock keeps the descriptors open, and dup3 leaves them valid for their owners.
                    unsafe { libc::dup3(null.as_raw_fd(), *fd, libc::O_CLOEXEC) };
                }
            };
            // Without a thread, the exit closes them.
            let _ = std::thread::Builder::new().spawn_scoped(scope, close);
        }
    });
}

pub(super) struct TapSocket(AsyncFd<OwnedFd>);

impl Drop for TapSocket {
    fn drop(&mut self) {
        OPEN.lock().remove(&self.0.as_raw_fd());
    }
}

impl TapSocket {
    pub(super) fn open(tap: &str) -> io::Result<Self> {
        // It has no protocol, and so receives nothing, until it is bound.
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
        set_socket_recv_buffer_size(&socket, QUEUE_BYTES)?;
        let mut filter = FILTER;
        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
        set_option(&socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;
        set_option(&socket, libc::SOL_PACKET, PACKET_IGNORE_OUTGOING, &1_i32)?;
        packet::bind(&socket, tap, libc::ETH_P_ALL as u16)?;
        // SAFETY: the `AsyncFd` owns the descriptor, which stays open until it is dropped.
        let socket = unsafe { AsyncFd::register(socket) }.map_err(|error| error.into_parts().1)?;
        OPEN.lock().insert(socket.as_raw_fd());
        Ok(Self(socket))
    }

    /// Fails when the tap goes down or is deleted. Cancel safe.
    pub(super) async fn receive(&self, frame: &mut [u8]) -> io::Result<usize> {
        let read = |socket: &OwnedFd| Ok(rustix::io::read(socket, &mut *frame)?);
        self.0.async_io(Interest::READABLE | Interest::ERROR, read).await
    }

    /// Like any other frame, this one is lost if the guest's queue is full.
    pub(super) fn send(&self, frame: &[u8]) {
        let _ = rustix::net::send(&self.0, frame, SendFlags::empty());
    }
}

fn set_option<T>(
    socket: &OwnedFd,
    level: libc::c_int,
    name: libc::c_int,
    value: &T,
) -> io::Result<()> {
    let length = size_of::<T>() as libc::socklen_t;
    // SAFETY: `value` is valid for `length` bytes, and the kernel only reads it and what it points to.
    check(unsafe {
        libc::setsockopt(socket.as_raw_fd(), level, name, std::ptr::from_ref(value).cast(), length)
    })
}
