//! A migration's share of its node's bandwidth. The agent sets it four times a second, from what
//! the connections have transferred.

use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_copy::budget::Share;
use parking_lot::Mutex;
use rustix::net::sockopt::{set_tcp_congestion, tcp_congestion};

/// Without an agent, a migration stops waiting for the whole budget after this time.
const SHARE_LIFETIME: Duration = Duration::from_secs(5);

/// On longer paths, which may lose packets, the operator's congestion control stays.
const SAME_SITE_RTT_US: u32 = 1000;

/// Connects a migration with the agent's calls. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Pacing(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    share: Option<(Share, Instant)>,
    sockets: Vec<TcpStream>,
    is_urgent: bool,
}

impl Pacing {
    /// Replaces the share.
    pub fn set_share(&self, share: Share) {
        self.0.lock().share = Some((share, Instant::now()));
    }

    /// The bytes that have crossed the link, in either direction. Data in the sockets' buffers has
    /// not, so this agrees with the interface's counters.
    pub fn transferred_bytes(&self) -> u64 {
        let state = self.0.lock();
        state.sockets.iter().map(TcpCounters::of).map(|it| it.acked + it.received).sum()
    }

    /// Whether the guest will be throttled unless the migration gets the whole budget.
    pub fn is_urgent(&self) -> bool {
        self.0.lock().is_urgent
    }

    pub(super) fn set_urgent(&self) {
        self.0.lock().is_urgent = true;
    }

    pub(super) fn share(&self) -> Share {
        let Some((share, set)) = self.0.lock().share else { return Share::default() };
        Share { is_partial: share.is_partial && set.elapsed() < SHARE_LIFETIME, ..share }
    }

    pub(super) fn add_socket(&self, socket: TcpStream) {
        self.0.lock().sockets.push(socket);
    }

    /// Closes its descriptors, which would keep the connections open.
    pub(super) fn forget_sockets(&self) {
        self.0.lock().sockets.clear();
    }
}

/// The beginning of Linux's `struct tcp_info`, of which the C library has fewer fields.
#[derive(Default)]
#[repr(C)]
pub(super) struct TcpCounters {
    _state: [u32; 17],
    /// The smoothed round-trip time.
    rtt_us: u32,
    _windows: [u64; 6],
    acked: u64,
    received: u64,
    _segments: [u32; 2],
    /// The bytes in the send buffer that wait for the link.
    pub(super) unsent: u32,
}

impl TcpCounters {
    /// All are 0 if the socket has none.
    pub(super) fn of(socket: &TcpStream) -> Self {
        let (mut counters, mut length) = (Self::default(), size_of::<Self>() as libc::socklen_t);
        let (fd, buffer) = (socket.as_raw_fd(), (&raw mut counters).cast());
        // SAFETY: the kernel writes at most `length` bytes, and all values are valid for the fields.
        unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, buffer, &raw mut length) };
        counters
    }
}

/// Replaces BBR on a connection within one site. BBR paces with a timer for each burst, which doubles
/// the CPU time of a fast copy, and it does not yield to customers' streams. An unprivileged process
/// may choose only Reno, unless the operator has allowed more.
pub(super) fn avoid_bbr(socket: &TcpStream) {
    let is_bbr = tcp_congestion(socket).is_ok_and(|name| name.starts_with("bbr"));
    if is_bbr && TcpCounters::of(socket).rtt_us < SAME_SITE_RTT_US {
        let _ = set_tcp_congestion(socket, "cubic").or_else(|_| set_tcp_congestion(socket, "reno"));
    }
}
