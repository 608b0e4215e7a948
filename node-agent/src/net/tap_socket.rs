//! A packet socket on a tap. It receives the guest's requests before the bridge and its filters do,
//! and sends straight to the guest.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::time::Duration;

use libc::{BPF_JEQ, BPF_JMP, BPF_K};
use parking_lot::Mutex;
use rustix::net::sockopt::set_socket_recv_buffer_size;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, socket_with};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;

use super::packet::{self, check};
use super::read_attribute;
use crate::domain::DomainView;

/// The source of the agent's own frames. It is the same on every node, so that a migration changes
/// nothing.
pub(super) const SERVER_MAC: [u8; 6] = [0x02, 0x64, 0x72, 0x6f, 0x76, 0x72];
const REOPEN_INTERVAL: Duration = Duration::from_millis(500);
/// <linux/if_packet.h>. Without it, the kernel would copy each frame for the guest to run the filter.
const PACKET_IGNORE_OUTGOING: libc::c_int = 23;

pub(super) const fn step(code: u32, k: u32) -> libc::sock_filter {
    libc::sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

/// Skips `then` or `otherwise` instructions.
pub(super) const fn if_equal(k: u32, then: u8, otherwise: u8) -> libc::sock_filter {
    libc::sock_filter { jt: then, jf: otherwise, ..step(BPF_JMP | BPF_JEQ | BPF_K, k) }
}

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

/// Runs a service on a domain's tap whenever the domain has a VMM. A tap can be replaced or brought
/// down at any time, which ends its socket.
pub(super) async fn serve_tap<F: Future<Output = io::Result<!>>>(
    uid: &str,
    tap: &str,
    mut view: watch::Receiver<DomainView>,
    answer_requests: impl Fn() -> F,
) {
    let mut last_failure = None;
    while view.wait_for(|view| view.pid.is_some()).await.is_ok() {
        if read_attribute(tap, "ifalias") == uid {
            let Err(error) = answer_requests().await;
            let is_expected =
                matches!(error.raw_os_error(), Some(libc::ENETDOWN | libc::ENXIO | libc::ENODEV));
            if !is_expected && last_failure.replace(error.kind()) != Some(error.kind()) {
                tracing::warn!(uid, tap, %error, "cannot answer the guest's requests");
            }
        }
        tokio::time::sleep(REOPEN_INTERVAL).await;
    }
}

pub(super) struct TapSocket(AsyncFd<OwnedFd>);

impl Drop for TapSocket {
    fn drop(&mut self) {
        OPEN.lock().remove(&self.0.as_raw_fd());
    }
}

impl TapSocket {
    /// It receives the frames that `filter` accepts, and drops them while `queue_bytes` are waiting.
    pub(super) fn open(
        tap: &str,
        filter: &[libc::sock_filter],
        queue_bytes: usize,
    ) -> io::Result<Self> {
        // It has no protocol, and so receives nothing, until it is bound.
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
        set_socket_recv_buffer_size(&socket, queue_bytes)?;
        let mut filter = filter.to_vec();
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
