//! A connection between source and destination. It carries messages, and each operation has a
//! timeout.

use std::fs::File;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use super::failure_signal::FailureSignal;
use super::wire::{self, HEADER_BYTES, MessageKind};
use super::{IDLE_TIMEOUT, MigrationError};

/// Interval between cancellation checks while connecting.
const CONNECT_POLL: Duration = Duration::from_millis(100);
/// Idle time after which the kernel sends keepalive probes, and the interval between them.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// How long a peer that has not authenticated itself may pause within its first message.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of messages that are searched for the peer's ABORT after an error.
const ABORT_SEARCH_MAX: u32 = 64;

/// A connection to the peer.
pub(super) struct Link {
    stream: TcpStream,
    /// When something was last sent.
    last_sent: Instant,
    pub(super) is_encrypted: bool,
    /// Long runs of pages are sent without a copy.
    pub(super) uses_sendfile: bool,
}

/// A received message. A payload with guest data was not read yet.
#[derive(Debug)]
pub(super) struct IncomingMessage {
    pub(super) kind: MessageKind,
    /// Empty for PAGES, DISK and COMPRESSED.
    pub(super) payload: Vec<u8>,
    /// The payload's length.
    pub(super) length: usize,
    /// See [`wire::header_with`].
    pub(super) argument: u16,
}

impl IncomingMessage {
    /// Fails for another kind, with the peer's reason if it gave one.
    pub(super) fn require(self, wanted: MessageKind) -> Result<Self, MigrationError> {
        match self.kind {
            kind if kind == wanted => Ok(self),
            MessageKind::Refuse => Err(MigrationError::Refused(decode_reason(&self.payload)?)),
            MessageKind::Abort => Err(MigrationError::Aborted(decode_reason(&self.payload)?)),
            kind => {
                Err(MigrationError::Protocol(format!("received {kind:?} instead of {wanted:?}")))
            }
        }
    }
}

impl Link {
    /// Connects to the first of the host's addresses that accepts.
    pub(super) fn connect(
        address: &str,
        timeout: Duration,
        wanted: impl Fn() -> bool,
    ) -> Result<Self, MigrationError> {
        let failed = MigrationError::link("connecting to the destination");
        let addresses = match address.to_socket_addrs() {
            Ok(addresses) => addresses,
            Err(error) => return Err(failed(error)),
        };
        let deadline = Instant::now() + timeout;
        let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
        for address in addresses {
            match connect_one(address, deadline, &wanted) {
                Ok(stream) => return Self::new(stream),
                Err(_) if !wanted() => return Err(MigrationError::Cancelled),
                Err(error) => last = error,
            }
        }
        Err(failed(last))
    }

    /// Configures an established connection.
    pub(super) fn new(stream: TcpStream) -> Result<Self, MigrationError> {
        let configure = || {
            stream.set_nonblocking(false)?;
            stream.set_nodelay(true)?;
            stream.set_write_timeout(Some(IDLE_TIMEOUT))?;
            sockopt::set_socket_keepalive(&stream, true)?;
            sockopt::set_tcp_keepidle(&stream, KEEPALIVE)?;
            sockopt::set_tcp_keepintvl(&stream, KEEPALIVE)?;
            sockopt::set_tcp_user_timeout(&stream, IDLE_TIMEOUT.as_millis() as u32)?;
            Ok(())
        };
        configure().map_err(MigrationError::link("setting up the connection"))?;
        Ok(Self { stream, last_sent: Instant::now(), is_encrypted: false, uses_sendfile: false })
    }

    /// Clones the socket, so that another thread can shut the connection down.
    pub(super) fn handle(&self) -> Result<TcpStream, MigrationError> {
        self.stream.try_clone().map_err(MigrationError::link("setting up the connection"))
    }

    /// Waits until the peer has sent something. Fails as soon as `failure` reports an error.
    pub(super) fn wait_readable(
        &self,
        failure: &FailureSignal,
        timeout: Duration,
    ) -> Result<(), MigrationError> {
        let deadline = Instant::now() + timeout;
        loop {
            failure.check()?;
            let left = deadline.saturating_duration_since(Instant::now());
            let readable = wait_for(&[self.stream.as_fd(), failure.fd()], Some(left))
                .map_err(MigrationError::link("receiving"))?;
            match readable[..] {
                [_, true] => failure.clear_wake(),
                [true, false] => return Ok(()),
                _ if left.is_zero() => {
                    let source = io::ErrorKind::TimedOut.into();
                    return Err(MigrationError::Link { step: "receiving", source });
                }
                _ => {}
            }
        }
    }

    /// Whether the peer has sent something, or the connection has failed.
    pub(super) fn is_readable(&self) -> bool {
        wait_for(&[self.stream.as_fd()], Some(Duration::ZERO)).is_ok_and(|readable| readable[0])
    }

    pub(super) fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Time since the last send.
    pub(super) fn idle_for(&self) -> Duration {
        self.last_sent.elapsed()
    }

    /// Sends a message.
    pub(super) fn send(&mut self, kind: MessageKind, payload: &[u8]) -> Result<(), MigrationError> {
        self.send_framed(wire::header(kind, payload.len()), payload)
    }

    /// Sends a message whose header has an argument.
    pub(super) fn send_with(
        &mut self,
        kind: MessageKind,
        payload: &[u8],
        argument: u16,
    ) -> Result<(), MigrationError> {
        self.send_framed(wire::header_with(kind, payload.len(), argument), payload)
    }

    fn send_framed(
        &mut self,
        header: [u8; HEADER_BYTES],
        payload: &[u8],
    ) -> Result<(), MigrationError> {
        let mut buffers = [iovec(&header), iovec(payload)];
        // SAFETY: both buffers are slices that live during the call.
        unsafe { self.send_buffers(&mut buffers) }
    }

    /// Sends these buffers completely.
    ///
    /// # Safety
    /// They must be readable memory during the call.
    pub(super) unsafe fn send_buffers(
        &mut self,
        buffers: &mut [libc::iovec],
    ) -> Result<(), MigrationError> {
        let fd = self.stream.as_raw_fd();
        let each = |buffers: &[libc::iovec]| {
            // SAFETY: the caller guarantees that the buffers are valid, and the count matches.
            unsafe { libc::writev(fd, buffers.as_ptr(), buffers.len() as libc::c_int) }
        };
        transfer(buffers, each).map_err(MigrationError::link("sending"))?;
        self.last_sent = Instant::now();
        Ok(())
    }

    /// Sends part of a file without a copy. The peer may receive changes that are made to it after
    /// this call has returned.
    pub(super) fn send_file(
        &mut self,
        file: &File,
        range: Range<u64>,
    ) -> Result<(), MigrationError> {
        let mut at = range.start;
        while at < range.end {
            let left = (range.end - at) as usize;
            let source = match rustix::fs::sendfile(&self.stream, file, Some(&mut at), left) {
                Ok(1..) | Err(rustix::io::Errno::INTR) => continue,
                Ok(0) => io::ErrorKind::UnexpectedEof.into(),
                Err(rustix::io::Errno::AGAIN) => io::ErrorKind::TimedOut.into(),
                Err(error) => error.into(),
            };
            return Err(MigrationError::Link { step: "sending", source });
        }
        Ok(())
    }

    /// Fills these buffers completely.
    ///
    /// # Safety
    /// They must be writable memory during the call, to which nothing holds a reference.
    pub(super) unsafe fn receive_buffers(
        &mut self,
        buffers: &mut [libc::iovec],
    ) -> Result<(), MigrationError> {
        let fd = self.stream.as_raw_fd();
        let each = |buffers: &[libc::iovec]| {
            // SAFETY: the caller guarantees that the buffers are valid, and the count matches.
            unsafe { libc::readv(fd, buffers.as_ptr(), buffers.len() as libc::c_int) }
        };
        transfer(buffers, each).map_err(MigrationError::link("receiving"))?;
        Ok(())
    }

    pub(super) fn receive_exact(&mut self, bytes: &mut [u8]) -> Result<(), MigrationError> {
        let buffer = libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() };
        // SAFETY: the buffer is `bytes`, borrowed mutably.
        unsafe { self.receive_buffers(&mut [buffer]) }
    }

    /// Receives a message. Fails when the peer sends nothing for `timeout`.
    pub(super) fn receive(&mut self, timeout: Duration) -> Result<IncomingMessage, MigrationError> {
        self.receive_if(|_| true, timeout)
    }

    /// Receives a message, but fails after the header if it is not `wanted`.
    fn receive_if(
        &mut self,
        wanted: impl Fn(MessageKind) -> bool,
        timeout: Duration,
    ) -> Result<IncomingMessage, MigrationError> {
        self.stream.set_read_timeout(Some(timeout)).map_err(MigrationError::link("receiving"))?;
        let mut header = [0; HEADER_BYTES];
        self.receive_exact(&mut header)?;
        let (kind, length) = wire::parse_header(header).map_err(protocol_error)?;
        if !wanted(kind) {
            return Err(MigrationError::Protocol(format!("unexpected {kind:?}")));
        }
        let argument = wire::argument(&header);
        let mut payload = Vec::new();
        if !kind.has_data() {
            payload.resize(length, 0);
            self.receive_exact(&mut payload)?;
        }
        Ok(IncomingMessage { kind, payload, length, argument })
    }

    /// Receives a new peer's SEAL, HELLO or JOIN. Any other kind than `wanted` is rejected before
    /// its payload is read.
    pub(super) fn receive_first(
        &mut self,
        wanted: MessageKind,
    ) -> Result<IncomingMessage, MigrationError> {
        // A peer that has completed the key exchange knows the token.
        let timeout = if self.is_encrypted { IDLE_TIMEOUT } else { UNAUTHENTICATED_TIMEOUT };
        self.receive_if(|kind| kind == wanted, timeout)
    }

    /// Receives the message that must come next; returns its payload.
    pub(super) fn expect(
        &mut self,
        wanted: MessageKind,
        timeout: Duration,
    ) -> Result<Vec<u8>, MigrationError> {
        Ok(self.expect_message(wanted, timeout)?.payload)
    }

    /// Like `expect`, but also returns the header fields.
    pub(super) fn expect_message(
        &mut self,
        wanted: MessageKind,
        timeout: Duration,
    ) -> Result<IncomingMessage, MigrationError> {
        self.receive(timeout)?.require(wanted)
    }

    /// After an error: the reason that the peer sent in ABORT, which explains more than a broken
    /// pipe.
    pub(super) fn abort_reason(&mut self) -> Option<MigrationError> {
        const TIMEOUT: Duration = Duration::from_millis(200);
        for _ in 0..ABORT_SEARCH_MAX {
            let message = self.receive(TIMEOUT).ok()?;
            match message.kind {
                MessageKind::Abort => {
                    return decode_reason(&message.payload).ok().map(MigrationError::Aborted);
                }
                kind if kind.has_data() => self.receive_exact(&mut vec![0; message.length]).ok()?,
                _ => {}
            }
        }
        None
    }

    pub(super) fn close(&self) {
        // Fails when the connection is broken.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

pub(super) fn decode_reason(payload: &[u8]) -> Result<String, MigrationError> {
    wire::decode_reason(payload).map_err(protocol_error)
}

pub(super) fn protocol_error(error: crate::state::StateError) -> MigrationError {
    MigrationError::Protocol(error.to_string())
}

pub(super) fn iovec(bytes: &[u8]) -> libc::iovec {
    libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() }
}

/// Repeats a vectored system call until all buffers are transferred.
fn transfer(
    mut buffers: &mut [libc::iovec],
    call: impl Fn(&[libc::iovec]) -> libc::ssize_t,
) -> io::Result<u64> {
    let mut total = 0;
    loop {
        while buffers.first().is_some_and(|buffer| buffer.iov_len == 0) {
            buffers = &mut buffers[1..];
        }
        if buffers.is_empty() {
            return Ok(total);
        }
        let mut done = match call(buffers) {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            done @ 1.. => done.unsigned_abs(),
            _ => match io::Error::last_os_error() {
                error if error.kind() == io::ErrorKind::Interrupted => continue,
                error if error.kind() == io::ErrorKind::WouldBlock => {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                error => return Err(error),
            },
        };
        total += done as u64;
        for buffer in buffers.iter_mut() {
            let here = done.min(buffer.iov_len);
            buffer.iov_base = buffer.iov_base.wrapping_byte_add(here);
            buffer.iov_len -= here;
            done -= here;
            if done == 0 {
                break;
            }
        }
    }
}

/// Waits up to `timeout` for a descriptor to become readable or fail. Returns the readiness of
/// each.
pub(super) fn wait_for(fds: &[BorrowedFd<'_>], timeout: Option<Duration>) -> io::Result<Vec<bool>> {
    let mut polled: Vec<_> = fds.iter().map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
    let timeout = timeout.map(Timespec::try_from).transpose().map_err(io::Error::other)?;
    match poll(&mut polled, timeout.as_ref()) {
        Ok(_) | Err(rustix::io::Errno::INTR) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(polled.iter().map(|fd| !fd.revents().is_empty()).collect())
}

fn connect_one(
    address: SocketAddr,
    deadline: Instant,
    wanted: &impl Fn() -> bool,
) -> io::Result<TcpStream> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket: OwnedFd = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
    match rustix::net::connect(&socket, &address) {
        Ok(()) => return Ok(socket.into()),
        Err(rustix::io::Errno::INPROGRESS) => {}
        Err(error) => return Err(error.into()),
    }
    loop {
        let now = Instant::now();
        if now >= deadline || !wanted() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let wait = CONNECT_POLL.min(deadline - now);
        let mut fds = [PollFd::new(&socket, PollFlags::OUT)];
        let timeout = Timespec::try_from(wait).map_err(io::Error::other)?;
        if poll(&mut fds, Some(&timeout))? > 0 {
            sockopt::socket_error(&socket)??;
            return Ok(socket.into());
        }
    }
}
