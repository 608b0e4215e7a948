//! The requests that all controllers pass to the engine, and their format in virtio-blk. Each
//! controller's parser checks the untrusted fields: a [`Request`] lies within the volume and its limits.
//!
//! A chain consists of a header of 16 bytes and data for the device, then space for data from the
//! device and one status byte. Descriptors may split these anywhere. A chain without a status byte
//! violates the specification, and stops the device; every other error is returned to the driver as
//! a status.

use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_ID_BYTES, VIRTIO_BLK_S_IOERR, VIRTIO_BLK_S_OK, VIRTIO_BLK_S_UNSUPP,
    VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_FLUSH, VIRTIO_BLK_T_GET_ID, VIRTIO_BLK_T_IN,
    VIRTIO_BLK_T_OUT, VIRTIO_BLK_T_WRITE_ZEROES, VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP,
};
use vm_memory::GuestAddress;

use super::segments::{by_direction, length, take_front};
use super::volume::SECTOR_BYTES;
use crate::memory::GuestMemory;
use crate::virtio::Segment;

/// The header: type u32, reserved u32, sector u64.
const HEADER_BYTES: usize = 16;
/// One range of a discard: sector u64, sectors u32, flags u32.
const RANGE_BYTES: usize = 16;
/// Maximum data size of a request. Stock drivers stay below 4 MiB; without a bound, one request
/// could keep the disk busy for minutes and block a pause.
pub(crate) const REQUEST_BYTES_MAX: u64 = 64 << 20;
/// Maximum ranges per discard or write-zeroes request, as advertised in the configuration.
pub(crate) const RANGES_MAX: usize = 16;
/// Maximum number of sectors of one range to discard: 1 GiB.
pub(crate) const DISCARD_SECTORS_MAX: u32 = 1 << 21;
/// Maximum number of sectors of one range to zero: 16 MiB, as the zeros may have to be written.
pub(crate) const ZERO_SECTORS_MAX: u32 = 1 << 15;
/// The serial number's length.
pub(super) const ID_BYTES: usize = VIRTIO_BLK_ID_BYTES as usize;

/// A request's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    Ok,
    IoError,
    Unsupported,
    /// The driver has withdrawn the request before it began.
    Aborted,
}

impl Status {
    /// The last byte of a chain.
    pub(super) fn byte(self) -> u8 {
        let value = match self {
            Self::Ok => VIRTIO_BLK_S_OK,
            Self::IoError | Self::Aborted => VIRTIO_BLK_S_IOERR,
            Self::Unsupported => VIRTIO_BLK_S_UNSUPP,
        };
        value as u8
    }
}

/// The device's capabilities and limits.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    /// The volume's length.
    pub(super) sectors: u64,
    pub(super) read_only: bool,
    /// The driver accepted VIRTIO_BLK_F_DISCARD.
    pub(super) discard: bool,
    /// The driver accepted VIRTIO_BLK_F_WRITE_ZEROES.
    pub(super) write_zeroes: bool,
    /// Maximum number of sectors of one range to discard.
    pub(super) discard_sectors_max: u32,
}

/// A validated byte range of the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
    /// The range may be deallocated.
    pub(crate) unmap: bool,
}

impl Span {
    /// The range of `count` sectors from `first` on, if it lies within a disk of `disk_sectors`.
    pub(crate) fn within(first: u64, count: u64, disk_sectors: u64) -> Option<Self> {
        (first.checked_add(count)? <= disk_sectors).then(|| Self {
            offset: first * SECTOR_BYTES,
            bytes: count * SECTOR_BYTES,
            unmap: false,
        })
    }
}

/// A valid request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// Read from `offset` into `data`.
    Read { offset: u64, data: Vec<Segment> },
    /// Write `data` to `offset`.
    Write { offset: u64, data: Vec<Segment> },
    /// Make all completed writes durable.
    Flush,
    /// Deallocate these ranges, whose content does not matter any more.
    Discard(Vec<Span>),
    /// Fill these ranges with zeros.
    WriteZeroes(Vec<Span>),
}

impl Request {
    /// The byte ranges of the volume that it changes. None of them is empty.
    pub(super) fn changes(&self) -> Vec<Span> {
        match self {
            Self::Write { offset, data } if !data.is_empty() => {
                vec![Span { offset: *offset, bytes: length(data), unmap: false }]
            }
            Self::Discard(spans) => {
                spans.iter().map(|span| Span { unmap: true, ..*span }).collect()
            }
            Self::WriteZeroes(spans) => spans.clone(),
            Self::Write { .. } | Self::Read { .. } | Self::Flush => Vec::new(),
        }
    }
}

/// The content of a valid chain.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Content {
    Request(Request),
    /// Write the serial number into these buffers.
    Id(Vec<Segment>),
}

/// A parsed chain.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ParsedChain {
    /// Address of the status byte.
    pub(super) status: GuestAddress,
    /// Length of the writable buffers without the status byte.
    pub(super) writable_bytes: u64,
    /// The request, or the status with which an invalid one is returned.
    pub(super) content: Result<Content, Status>,
}

/// Parses a chain. Each byte of it is read once, as the guest may change it meanwhile.
///
/// # Errors
/// When the chain has no status byte, or a readable buffer after a writable one.
pub(super) fn parse(
    memory: &GuestMemory,
    segments: &[Segment],
    rules: &Rules,
) -> Result<ParsedChain, &'static str> {
    let [mut output, mut input_buffers] = by_direction(segments)?;
    let mut header = [0; HEADER_BYTES];
    if !take_front(memory, &mut output, &mut header) {
        return Err("is shorter than a request's header");
    }
    let Some(status) = take_last_byte(&mut input_buffers) else {
        return Err("has no byte for the status");
    };
    let writable_bytes = length(&input_buffers);
    let content = parse_request(memory, &header, output, input_buffers, rules);
    Ok(ParsedChain { status, writable_bytes, content })
}

fn parse_request(
    memory: &GuestMemory,
    header: &[u8; HEADER_BYTES],
    output: Vec<Segment>,
    input_buffers: Vec<Segment>,
    rules: &Rules,
) -> Result<Content, Status> {
    let [kind, _] = words(&header[..8]);
    let sector = le_u64(&header[8..]);
    let request = match kind {
        VIRTIO_BLK_T_IN if output.is_empty() => {
            let offset = transfer_offset(sector, length(&input_buffers), rules)?;
            Ok(Request::Read { offset, data: input_buffers })
        }
        VIRTIO_BLK_T_OUT if input_buffers.is_empty() && !rules.read_only => {
            let offset = transfer_offset(sector, length(&output), rules)?;
            Ok(Request::Write { offset, data: output })
        }
        VIRTIO_BLK_T_FLUSH => Ok(Request::Flush),
        VIRTIO_BLK_T_DISCARD if rules.discard => {
            Ok(Request::Discard(spans(memory, output, rules, rules.discard_sectors_max, 0)?))
        }
        VIRTIO_BLK_T_WRITE_ZEROES if rules.write_zeroes => {
            let flags = VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP;
            Ok(Request::WriteZeroes(spans(memory, output, rules, ZERO_SECTORS_MAX, flags)?))
        }
        VIRTIO_BLK_T_GET_ID if !input_buffers.is_empty() => return Ok(Content::Id(input_buffers)),
        VIRTIO_BLK_T_IN | VIRTIO_BLK_T_OUT | VIRTIO_BLK_T_GET_ID => Err(Status::IoError),
        _ => Err(Status::Unsupported),
    };
    request.map(Content::Request)
}

/// Validates a transfer of `bytes` at `sector` and returns its byte offset.
fn transfer_offset(sector: u64, bytes: u64, rules: &Rules) -> Result<u64, Status> {
    if bytes > REQUEST_BYTES_MAX || !bytes.is_multiple_of(SECTOR_BYTES) {
        return Err(Status::IoError);
    }
    checked_offset(sector, bytes / SECTOR_BYTES, rules)
}

/// The offset of `sector`, if all the sectors lie within the volume.
fn checked_offset(sector: u64, sectors: u64, rules: &Rules) -> Result<u64, Status> {
    Span::within(sector, sectors, rules.sectors).map(|span| span.offset).ok_or(Status::IoError)
}

/// The ranges of a discard or write-zeroes request.
fn spans(
    memory: &GuestMemory,
    mut output: Vec<Segment>,
    rules: &Rules,
    sectors_max: u32,
    flags_known: u32,
) -> Result<Vec<Span>, Status> {
    let bytes = length(&output);
    let most = (RANGES_MAX * RANGE_BYTES) as u64;
    if bytes == 0 || bytes > most || !bytes.is_multiple_of(RANGE_BYTES as u64) || rules.read_only {
        return Err(Status::IoError);
    }
    let mut spans = Vec::new();
    let mut range = [0; RANGE_BYTES];
    while take_front(memory, &mut output, &mut range) {
        let sector = le_u64(&range[..8]);
        let [sectors, flags] = words(&range[8..]);
        if flags & !flags_known != 0 {
            return Err(Status::Unsupported);
        }
        let offset = checked_offset(sector, sectors.into(), rules)?;
        if sectors > sectors_max {
            return Err(Status::IoError);
        }
        if sectors > 0 {
            let bytes = u64::from(sectors) * SECTOR_BYTES;
            spans.push(Span { offset, bytes, unmap: flags != 0 });
        }
    }
    Ok(spans)
}

/// Removes the last byte from the segments; returns its address.
fn take_last_byte(segments: &mut Vec<Segment>) -> Option<GuestAddress> {
    let last = segments.last_mut()?;
    last.len -= 1;
    let address = GuestAddress(last.addr.0 + u64::from(last.len));
    if last.len == 0 {
        segments.pop();
    }
    Some(address)
}

/// Two little-endian words.
fn words(bytes: &[u8]) -> [u32; 2] {
    let both = le_u64(bytes);
    [both as u32, (both >> 32) as u32]
}

fn le_u64(bytes: &[u8]) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(bytes);
    u64::from_le_bytes(word)
}
