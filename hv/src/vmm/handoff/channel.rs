//! Messages and file descriptors over the Unix socket between the two VMM processes.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use crate::state::STATE_BYTES_MAX;

const DESCRIPTORS_MAX: usize = 64;
const PAYLOAD_BYTES_MAX: usize = STATE_BYTES_MAX + (1 << 20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageKind {
    Offer = 1,
    Prepared = 2,
    State = 3,
    Ready = 4,
    Commit = 5,
    Running = 6,
    /// The successor has not run the guest and never will. The payload is the reason.
    Failed = 7,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ChannelError {
    #[error("the new VMM failed: {0}")]
    Failed(String),
    #[error("the other VMM process has exited")]
    Closed,
    #[error("the other VMM process did not respond in time")]
    Timeout,
    #[error("the other VMM process sent an invalid message")]
    Invalid,
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for ChannelError {
    fn from(error: io::Error) -> Self {
        use io::ErrorKind as Kind;
        match error.kind() {
            Kind::UnexpectedEof | Kind::BrokenPipe | Kind::ConnectionReset => Self::Closed,
            Kind::WouldBlock => Self::Timeout,
            _ => Self::Io(error),
        }
    }
}

#[derive(Debug)]
pub(super) struct Channel(pub(super) UnixStream);

impl Channel {
    /// Limits each later read and write.
    pub(super) fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.0.set_read_timeout(Some(timeout))?;
        self.0.set_write_timeout(Some(timeout))
    }

    pub(super) fn send(&mut self, kind: MessageKind, payload: &[u8]) -> Result<(), ChannelError> {
        let length = (payload.len() as u32).to_le_bytes();
        Ok(self.0.write_all(&[&[kind as u8][..], &length, payload].concat())?)
    }

    /// Receives the payload of a message of this kind.
    pub(super) fn expect(&mut self, kind: MessageKind) -> Result<Vec<u8>, ChannelError> {
        let mut header = [0; 5];
        self.0.read_exact(&mut header)?;
        let [received, length @ ..] = header;
        let (length, is_failure) =
            (u32::from_le_bytes(length) as usize, received == MessageKind::Failed as u8);
        if length > PAYLOAD_BYTES_MAX || received != kind as u8 && !is_failure {
            return Err(ChannelError::Invalid);
        }
        let mut payload = vec![0; length];
        self.0.read_exact(&mut payload)?;
        match is_failure {
            true => Err(ChannelError::Failed(String::from_utf8_lossy(&payload).into_owned())),
            false => Ok(payload),
        }
    }

    /// Sends a group of descriptors, attached to one byte that holds their number.
    pub(super) fn send_descriptors(&self, group: &[BorrowedFd<'_>]) -> Result<(), ChannelError> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        // If they do not fit, the receiver notices that they are missing.
        control.push(SendAncillaryMessage::ScmRights(group));
        let count = [group.len() as u8];
        let sent = sendmsg(&self.0, &[IoSlice::new(&count)], &mut control, SendFlags::NOSIGNAL);
        Ok(sent.map(drop).map_err(io::Error::from)?)
    }

    pub(super) fn receive_descriptors(&self) -> Result<Vec<OwnedFd>, ChannelError> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let (mut control, mut count) = (RecvAncillaryBuffer::new(&mut space), [0]);
        let flags = RecvFlags::CMSG_CLOEXEC;
        let received = recvmsg(&self.0, &mut [IoSliceMut::new(&mut count)], &mut control, flags);
        if received.map_err(io::Error::from)?.bytes == 0 {
            return Err(ChannelError::Closed);
        }
        let mut group = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(passed) = message {
                group.extend(passed);
            }
        }
        if group.len() == usize::from(count[0]) { Ok(group) } else { Err(ChannelError::Invalid) }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn groups_stay_apart_and_each_failure_is_distinguished() {
        let [mut old, mut new] = <[_; 2]>::from(UnixStream::pair().unwrap()).map(Channel);
        let file = tempfile::tempfile().unwrap();
        for count in [3, 0, 16] {
            old.send_descriptors(&vec![file.as_fd(); count]).unwrap();
        }
        old.send(MessageKind::Offer, b"offer").unwrap();
        assert_eq!([(); 3].map(|()| new.receive_descriptors().unwrap().len()), [3, 0, 16]);
        assert_eq!(new.expect(MessageKind::Offer).unwrap(), b"offer");

        old.set_timeout(Duration::from_millis(1)).unwrap();
        let mut error = || old.expect(MessageKind::Running).unwrap_err();
        std::assert_matches!(error(), ChannelError::Timeout);
        new.send(MessageKind::Failed, b"why").unwrap();
        std::assert_matches!(error(), ChannelError::Failed(reason) if reason == "why");
        new.0.write_all(&[MessageKind::Running as u8, 255, 255, 255, 255]).unwrap();
        std::assert_matches!(error(), ChannelError::Invalid);
        drop(new);
        std::assert_matches!(error(), ChannelError::Closed);
    }
}
