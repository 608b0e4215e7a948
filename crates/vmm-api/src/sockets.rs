//! Passing the sockets of a live migration from the agent to a jailed VMM, which has no network.
//!
//! The agent connects to the destination (or, on the destination, opens the listening socket) and
//! sends one message over a Unix socket: the migration id, with the descriptors as `SCM_RIGHTS`.
//! The VMM replies with [`ACK`]. The connections keep working if the agent exits.
//!
//! The socket for a handoff and the files of a disk copy are passed in the same way.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// Maximum number of descriptors in one message. A disk copy needs two for each disk.
const SOCKETS_MAX: usize = 64;
/// Maximum length of a migration id in bytes.
const ID_BYTES_MAX: usize = 256;
/// The VMM's acknowledgement that it has received the sockets.
pub const ACK: u8 = b'\n';
/// Timeout for sending a message and for receiving its acknowledgement.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for establishing a connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections by default.
const CONNECTIONS_DEFAULT_MAX: u16 = 8;

/// The number of migration connections for this host: one per CPU, at most 8. Encryption
/// limits each connection to the speed of one core.
pub fn connections() -> u16 {
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    u16::try_from(processors).unwrap_or(u16::MAX).min(CONNECTIONS_DEFAULT_MAX)
}

/// Reads one message: a migration's id, and its sockets.
pub fn read(stream: BorrowedFd<'_>) -> io::Result<(String, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut id = [0; ID_BYTES_MAX];
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    let length = recvmsg(stream, &mut [IoSliceMut::new(&mut id)], &mut control, flags)?.bytes;
    let mut sockets = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(passed) = message {
            sockets.extend(passed);
        }
    }
    Ok((String::from_utf8_lossy(&id[..length]).into_owned(), sockets))
}

/// Passes sockets for a migration to the VMM that listens at `path`, and waits until it has them.
///
/// # Errors
/// When the VMM does not take them in time.
pub fn pass(path: &Path, migration_id: &str, sockets: &[BorrowedFd<'_>]) -> io::Result<()> {
    use std::io::Read;
    let mut stream = UnixStream::connect(path)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if migration_id.len() > ID_BYTES_MAX || !control.push(SendAncillaryMessage::ScmRights(sockets))
    {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    sendmsg(&stream, &[IoSlice::new(migration_id.as_bytes())], &mut control, SendFlags::NOSIGNAL)?;
    let mut answer = [0];
    stream.read_exact(&mut answer)
}
