//! A read-only NBD client for `qemu-nbd`, which it does not trust.
//!
//! `doc/proto.md` of the NBD project specifies the protocol. The `nbd` crate lacks the structured
//! replies that report a disk's holes.

use std::io::{self, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// The time limit for each answer of the server.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(120);
const READ_BYTES_MAX: usize = 4 << 20;
const EXTENT_BYTES_MAX: u64 = 256 << 20;
/// The limit of all messages other than data.
const MESSAGE_BYTES_MAX: u32 = 8 << 10;
const OPTION_REPLIES_MAX: usize = 16;

const GREETING: &[u8; 16] = b"NBDMAGICIHAVEOPT";
const FIXED_NEWSTYLE: u32 = 1;
const OPT_GO: u32 = 7;
const OPT_STRUCTURED_REPLY: u32 = 8;
const OPT_SET_META_CONTEXT: u32 = 10;
const REP_ACK: u32 = 1;
const REP_ERROR: u32 = 1 << 31;
const INFO_EXPORT: [u8; 2] = [0, 0];
const REQUEST_MAGIC: u32 = 0x2560_9513;
const CMD_READ: u16 = 0;
const CMD_BLOCK_STATUS: u16 = 7;
/// Requests a read's data in one chunk.
const CMD_FLAG_DF: u16 = 1 << 2;
const CMD_FLAG_REQ_ONE: u16 = 1 << 3;
const REPLY_MAGIC: u32 = 0x668e_33ef;
const REPLY_FLAG_DONE: u16 = 1;
const REPLY_OFFSET_DATA: u16 = 1;
const REPLY_BLOCK_STATUS: u16 = 5;
const REPLY_ERROR: u16 = 1 << 15;
const STATE_ZERO: u32 = 1 << 1;

/// A part of a disk that is either known to be zeros, or must be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Its length, at least 1.
    pub bytes: u64,
    /// Whether it reads as zeros.
    pub is_zero: bool,
}

/// A connection to the default export. After an error of kind `InvalidData` the server could not
/// read the disk, and the connection is still usable.
#[derive(Debug)]
pub(crate) struct Client {
    socket: BufReader<UnixStream>,
    pub(crate) bytes: u64,
}

impl Client {
    pub(crate) fn connect(socket: UnixStream) -> io::Result<Self> {
        socket.set_read_timeout(Some(ANSWER_TIME_MAX))?;
        socket.set_write_timeout(Some(ANSWER_TIME_MAX))?;
        let mut client = Self { socket: BufReader::new(socket), bytes: 0 };
        let (greeting, _flags) = (client.field::<16>()?, client.field::<2>()?);
        require(greeting == *GREETING)?;
        client.send(&[&FIXED_NEWSTYLE.to_be_bytes()])?;
        client.option(OPT_STRUCTURED_REPLY, &[])?;
        // An empty export name, and one query of 15 bytes.
        client.option(OPT_SET_META_CONTEXT, b"\0\0\0\0\0\0\0\x01\0\0\0\x0fbase:allocation")?;
        // An empty export name, and no requests for further information.
        let replies = client.option(OPT_GO, &[0; 6])?;
        let size = replies.iter().find_map(|reply| reply.strip_prefix(&INFO_EXPORT)?.first_chunk());
        client.bytes = u64::from_be_bytes(*size.ok_or_else(unexpected)?);
        Ok(client)
    }

    pub(crate) fn read_at(&mut self, buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        for part in buffer.chunks_mut(READ_BYTES_MAX) {
            let reply = self.request(CMD_READ, CMD_FLAG_DF, offset, part.len() as u32)?;
            require(reply == (REPLY_OFFSET_DATA, 8 + part.len() as u32))?;
            require(self.field()? == offset.to_be_bytes())?;
            self.socket.read_exact(part)?;
            offset += part.len() as u64;
        }
        Ok(())
    }

    pub(crate) fn extent(&mut self, offset: u64) -> io::Result<Extent> {
        let wanted = self.bytes.saturating_sub(offset).min(EXTENT_BYTES_MAX) as u32;
        let reply = self.request(CMD_BLOCK_STATUS, CMD_FLAG_REQ_ONE, offset, wanted)?;
        require(reply == (REPLY_BLOCK_STATUS, 12))?;
        let (_context, bytes, state) = (self.u32()?, self.u32()?, self.u32()?);
        require(bytes > 0)?;
        Ok(Extent { bytes: bytes.min(wanted).into(), is_zero: state & STATE_ZERO != 0 })
    }

    /// Negotiates an option, and returns the replies before the acknowledgement.
    fn option(&mut self, option: u32, data: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let length = data.len() as u32;
        self.send(&[b"IHAVEOPT", &option.to_be_bytes(), &length.to_be_bytes(), data])?;
        let mut replies = Vec::new();
        while replies.len() < OPTION_REPLIES_MAX {
            let (_magic_and_option, kind, length) = (self.field::<12>()?, self.u32()?, self.u32()?);
            require(kind & REP_ERROR == 0)?;
            replies.push(self.message(length)?);
            if kind == REP_ACK {
                return Ok(replies);
            }
        }
        Err(unexpected())
    }

    /// Sends a command, and returns the type and length of the only chunk of its reply.
    fn request(
        &mut self,
        command: u16,
        flags: u16,
        offset: u64,
        bytes: u32,
    ) -> io::Result<(u16, u32)> {
        let cookie = [0; 8];
        self.send(&[
            &REQUEST_MAGIC.to_be_bytes(),
            &flags.to_be_bytes(),
            &command.to_be_bytes(),
            &cookie,
            &offset.to_be_bytes(),
            &bytes.to_be_bytes(),
        ])?;
        require(self.u32()? == REPLY_MAGIC)?;
        let (flags, kind) = (u16::from_be_bytes(self.field()?), u16::from_be_bytes(self.field()?));
        require(flags & REPLY_FLAG_DONE != 0 && self.field()? == cookie)?;
        let length = self.u32()?;
        if kind & REPLY_ERROR != 0 {
            self.message(length)?;
            let text = format!("the disk cannot be read at offset {offset}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok((kind, length))
    }

    fn send(&mut self, fields: &[&[u8]]) -> io::Result<()> {
        self.socket.get_mut().write_all(&fields.concat())
    }

    fn message(&mut self, length: u32) -> io::Result<Vec<u8>> {
        require(length <= MESSAGE_BYTES_MAX)?;
        let mut message = vec![0; length as usize];
        self.socket.read_exact(&mut message)?;
        Ok(message)
    }

    fn u32(&mut self) -> io::Result<u32> {
        self.field().map(u32::from_be_bytes)
    }

    fn field<const BYTES: usize>(&mut self) -> io::Result<[u8; BYTES]> {
        let mut field = [0; BYTES];
        self.socket.read_exact(&mut field)?;
        Ok(field)
    }
}

fn require(condition: bool) -> io::Result<()> {
    if condition { Ok(()) } else { Err(unexpected()) }
}

fn unexpected() -> io::Error {
    io::Error::other("unexpected NBD reply")
}
