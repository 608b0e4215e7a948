//! The messages between source and destination, as specified in `docs/migration-format.md`.

use crate::memory::PAGE_BYTES;
use crate::migratable::Shape;
use crate::migratable::shape::DISKS_MAX;
use crate::state::{Decoder, Encoder, STATE_BYTES_MAX, StateError};

/// The protocol's version, which must be the same at both sides.
const PROTOCOL_VERSION: u16 = 3;
/// Starts each message, to detect a desynchronized stream.
const MAGIC: [u8; 4] = *b"DRVM";
/// Length of a message's header: magic, kind, connections, length of the payload.
pub const HEADER_BYTES: usize = 12;
/// Length of a run in a PAGES message: start, pages, content.
pub const RUN_BYTES: usize = 16;
/// Maximum number of runs in a message. With the header these are fewer buffers than one `writev`
/// accepts.
pub const RUNS_MAX: usize = 512;
/// Maximum number of bytes of data in a message.
pub const DATA_BYTES_MAX: usize = 1 << 20;
/// Length of an extent in a DISK message: disk, content, offset, bytes.
pub const EXTENT_BYTES: usize = 24;
/// Maximum number of extents in a message.
pub const EXTENTS_MAX: usize = 512;
/// Longest reason in REFUSE and ABORT.
const REASON_BYTES_MAX: usize = 1024;
const ID_BYTES_MAX: usize = 128;
const TOKEN_BYTES_MAX: usize = 256;
const HELLO_BYTES_MAX: usize = 8192;
/// Length of SEAL: an ephemeral key and the authentication tag of an empty payload.
pub const SEAL_BYTES: usize = 32 + 16;
const JOIN_BYTES_MAX: usize = 4 + ID_BYTES_MAX + 4 + TOKEN_BYTES_MAX + 2;
/// Maximum number of connections of a migration.
pub const CONNECTIONS_MAX: u16 = 16;
/// The unit of extents.
const SECTOR_BYTES: u64 = 512;

/// The kind of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum MessageKind {
    /// Source: the migration, the token, and the machine's shape.
    Hello = 1,
    /// Destination: the source is accepted.
    Welcome = 2,
    /// Destination: the source is refused, with the reason.
    Refuse = 3,
    /// Source: pages.
    Pages = 4,
    /// Source: asks for an acknowledgement of all that was sent.
    Round = 5,
    /// Destination: all that was sent until ROUND is written, and durable at the end of a round.
    RoundAck = 6,
    /// Source: the machine's state, after the last data.
    State = 7,
    /// Destination: the state is restored.
    Ready = 8,
    /// Source: the hand-over is on disk, and the disks are closed.
    Commit = 9,
    /// Destination: the guest runs.
    Running = 10,
    /// Either, before the hand-over: the migration is aborted, with the reason.
    Abort = 11,
    /// Source: a state of the running machine, to be restored as a rehearsal.
    Rehearsal = 12,
    /// Destination: the rehearsal has succeeded.
    Rehearsed = 13,
    /// Source: the guest is paused. The destination receives its frames from now on, and measures
    /// the pause.
    Paused = 14,
    /// Source: disk blocks. An empty message is a keepalive.
    Disk = 15,
    /// Source, first on an additional connection: the migration, the token and the connection's
    /// index.
    Join = 16,
    /// Destination: the additional connection is accepted.
    Joined = 17,
    /// Either side: the handshake that starts an encrypted connection.
    Seal = 18,
    /// Source: the digests of disk blocks that it has read but not sent.
    Compare = 19,
    /// Destination: which of those blocks it has already.
    Compared = 20,
    /// Source: a PAGES or DISK message, compressed.
    Compressed = 21,
    /// Destination: the most bytes per second that its node can take.
    Rate = 22,
}

/// The optional messages. The source offers them in the header of a first ROUND, and the
/// destination accepts some in the header of ROUND_ACK. Older VMMs ignore that field and leave it 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Extensions {
    /// COMPARE and COMPARED.
    pub compare: bool,
    /// COMPRESSED.
    pub compress: bool,
    /// RATE.
    pub rate: bool,
}

impl Extensions {
    /// All that this release has.
    pub const ALL: Self = Self { compare: true, compress: true, rate: true };

    /// The header's field.
    pub fn bits(self) -> u16 {
        u16::from(self.compare) | u16::from(self.compress) << 1 | u16::from(self.rate) << 2
    }

    /// Those that the peer's header has too.
    #[must_use]
    pub fn common(self, bits: u16) -> Self {
        let bits = self.bits() & bits;
        Self { compare: bits & 1 != 0, compress: bits & 2 != 0, rate: bits & 4 != 0 }
    }
}

impl MessageKind {
    const ALL: [Self; 22] = [
        Self::Hello,
        Self::Welcome,
        Self::Refuse,
        Self::Pages,
        Self::Round,
        Self::RoundAck,
        Self::State,
        Self::Ready,
        Self::Commit,
        Self::Running,
        Self::Abort,
        Self::Rehearsal,
        Self::Rehearsed,
        Self::Paused,
        Self::Disk,
        Self::Join,
        Self::Joined,
        Self::Seal,
        Self::Compare,
        Self::Compared,
        Self::Compressed,
        Self::Rate,
    ];

    /// Whether the payload is guest data, which the receiver reads into its final place.
    pub(super) fn has_data(self) -> bool {
        matches!(self, Self::Pages | Self::Disk | Self::Compressed)
    }

    pub(super) fn length_max(self) -> usize {
        match self {
            Self::Compare => super::comparison::REQUEST_BYTES_MAX,
            Self::Compared => super::comparison::REPLY_BYTES_MAX,
            Self::Compressed => 2 + Self::Disk.length_max(),
            Self::Rate => 8,
            Self::Hello => HELLO_BYTES_MAX,
            Self::Refuse | Self::Abort => 4 + REASON_BYTES_MAX,
            Self::Pages => 4 + RUNS_MAX * RUN_BYTES + DATA_BYTES_MAX,
            Self::Disk => 4 + EXTENTS_MAX * EXTENT_BYTES + DATA_BYTES_MAX,
            Self::Join => JOIN_BYTES_MAX,
            Self::Welcome => 1 + DISKS_MAX,
            Self::Seal => SEAL_BYTES,
            Self::Round | Self::RoundAck => 4 + TransferTotals::BYTES,
            Self::State => TransferTotals::BYTES + STATE_BYTES_MAX,
            Self::Rehearsal => STATE_BYTES_MAX,
            Self::Ready
            | Self::Commit
            | Self::Running
            | Self::Rehearsed
            | Self::Paused
            | Self::Joined => 0,
        }
    }
}

/// Adjacent pages, which are either all zero or all sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageRun {
    /// Guest-physical address of the first page.
    pub start: u64,
    /// The number of pages.
    pub pages: u32,
    /// The pages are zero, and their content is not sent.
    pub zero: bool,
}

impl PageRun {
    /// Length in bytes.
    pub fn bytes(&self) -> u64 {
        u64::from(self.pages) * PAGE_BYTES
    }
}

/// The payload of HELLO.
#[derive(Debug, Clone, PartialEq)]
pub struct Hello {
    /// Unique in the cluster.
    pub migration_id: String,
    /// The secret by which the source authenticates itself.
    pub token: String,
    /// The epoch under which the destination will run the domain.
    pub to_epoch: u64,
    /// The shape of the source's machine.
    pub shape: Shape,
}

impl Hello {
    /// Encodes the payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Encoder::new();
        out.u16(PROTOCOL_VERSION);
        out.bytes(self.migration_id.as_bytes());
        out.bytes(self.token.as_bytes());
        out.u64(self.to_epoch);
        self.shape.encode(&mut out);
        out.into_bytes()
    }

    /// Reads a payload.
    pub fn decode(payload: &[u8]) -> Result<Self, StateError> {
        let mut fields = Decoder::new(payload);
        let version = fields.u16("protocol version")?;
        if version != PROTOCOL_VERSION {
            let accepted = PROTOCOL_VERSION.to_string();
            return Err(StateError::value("protocol version", version, accepted));
        }
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let hello = Self {
            migration_id: text(fields.bytes("migration id", ID_BYTES_MAX)?),
            token: text(fields.bytes("token", TOKEN_BYTES_MAX)?),
            to_epoch: fields.u64("to_epoch")?,
            shape: Shape::decode(&mut fields)?,
        };
        fields.finish("hello")?;
        Ok(hello)
    }
}

/// The payload of JOIN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join {
    /// As in HELLO.
    pub migration_id: String,
    /// As in HELLO.
    pub token: String,
    /// The connection's index, starting at 1. The HELLO connection is 0.
    pub index: u16,
}

impl Join {
    /// Encodes the payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Encoder::new();
        out.bytes(self.migration_id.as_bytes());
        out.bytes(self.token.as_bytes());
        out.u16(self.index);
        out.into_bytes()
    }

    /// Reads a payload.
    pub fn decode(payload: &[u8]) -> Result<Self, StateError> {
        let mut fields = Decoder::new(payload);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let join = Self {
            migration_id: text(fields.bytes("migration id", ID_BYTES_MAX)?),
            token: text(fields.bytes("token", TOKEN_BYTES_MAX)?),
            index: fields.u16("connection index")?,
        };
        fields.finish("join")?;
        Ok(join)
    }
}

/// A message's header.
pub fn header(kind: MessageKind, length: usize) -> [u8; HEADER_BYTES] {
    debug_assert!(length <= kind.length_max());
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&MAGIC);
    header[4..6].copy_from_slice(&(kind as u16).to_le_bytes());
    header[8..].copy_from_slice(&(length as u32).to_le_bytes());
    header
}

/// A header with an argument. In HELLO it is the number of connections that the source offers, in
/// WELCOME the number that the destination accepts, and in ROUND and ROUND_ACK the [`Extensions`].
/// Older VMMs leave the field 0 and ignore it.
pub fn header_with(kind: MessageKind, length: usize, argument: u16) -> [u8; HEADER_BYTES] {
    let mut header = header(kind, length);
    header[6..8].copy_from_slice(&argument.to_le_bytes());
    header
}

/// The argument in a header.
pub fn argument(header: &[u8; HEADER_BYTES]) -> u16 {
    u16::from_le_bytes([header[6], header[7]])
}

/// Reads a header; returns the message's kind and the length of its payload, which is within the
/// kind's bound.
pub fn parse_header(header: [u8; HEADER_BYTES]) -> Result<(MessageKind, usize), StateError> {
    let mut fields = Decoder::new(&header);
    let magic = fields.array::<4>("message magic")?;
    if magic != MAGIC {
        return Err(StateError::value(
            "message magic",
            format_args!("{magic:02x?}"),
            "\"DRVM\": the peer does not use the migration protocol",
        ));
    }
    let number = fields.u16("message kind")?;
    let kind = MessageKind::ALL.into_iter().find(|kind| *kind as u16 == number);
    let kind = kind.ok_or_else(|| StateError::value("message kind", number, "1 to 22"))?;
    fields.u16("reserved")?;
    let value = fields.u32("message length")? as usize;
    let limit = kind.length_max();
    if value > limit {
        return Err(StateError::TooLarge { field: "message length", value, limit });
    }
    Ok((kind, value))
}

/// The table at the beginning of a PAGES message.
pub fn encode_runs(runs: &[PageRun]) -> Vec<u8> {
    debug_assert!(runs.len() <= RUNS_MAX);
    let mut out = Encoder::new();
    out.u32(runs.len() as u32);
    for run in runs {
        out.u64(run.start);
        out.u32(run.pages);
        out.u32(u32::from(run.zero));
    }
    out.into_bytes()
}

/// Reads a table of `count` runs, whose data must have `data_bytes`.
pub fn decode_runs(
    table: &[u8],
    count: usize,
    data_bytes: usize,
) -> Result<Vec<PageRun>, StateError> {
    if count > RUNS_MAX {
        return Err(StateError::TooLarge { field: "runs", value: count, limit: RUNS_MAX });
    }
    let mut fields = Decoder::new(table);
    let mut runs = Vec::with_capacity(count);
    let mut sent = 0u64;
    for _ in 0..count {
        let start = fields.u64("run start")?;
        let pages = fields.u32("run pages")?;
        let zero = match fields.u32("run content")? {
            0 => false,
            1 => true,
            other => return Err(StateError::value("run content", other, "0 or 1")),
        };
        let run = PageRun { start, pages, zero };
        if pages == 0 || !start.is_multiple_of(PAGE_BYTES) {
            return Err(StateError::value("run", format_args!("{run:?}"), "whole pages"));
        }
        sent += if zero { 0 } else { run.bytes() };
        runs.push(run);
    }
    fields.finish("runs")?;
    if sent != data_bytes as u64 {
        return Err(StateError::value("page data", data_bytes, format!("{sent} bytes")));
    }
    Ok(runs)
}

/// A range of a disk, which is either zero or sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// The disk's index in the shape.
    pub disk: u32,
    /// The range's offset.
    pub offset: u64,
    /// The range's length.
    pub bytes: u64,
    /// The range is zero, and its content is not sent.
    pub zero: bool,
}

/// The payload of a DISK message without extents, a keepalive.
pub const EXTENTS_NONE: [u8; 4] = [0; 4];

/// The table at the beginning of a DISK message.
pub fn encode_extents(extents: &[Extent]) -> Vec<u8> {
    debug_assert!(extents.len() <= EXTENTS_MAX);
    let mut out = Encoder::new();
    out.u32(extents.len() as u32);
    for extent in extents {
        out.u32(extent.disk);
        out.u32(u32::from(extent.zero));
        out.u64(extent.offset);
        out.u64(extent.bytes);
    }
    out.into_bytes()
}

/// Reads a table of `count` extents, whose data must have `data_bytes`. The caller has to check
/// that they lie within their disks.
pub fn decode_extents(
    table: &[u8],
    count: usize,
    data_bytes: usize,
) -> Result<Vec<Extent>, StateError> {
    let (extents, sent) = decode_extent_table(table, count)?;
    if sent != data_bytes as u64 {
        return Err(StateError::value("disk data", data_bytes, format!("{sent} bytes")));
    }
    Ok(extents)
}

/// Reads a table of `count` extents, and also returns the length of those that are not zero.
pub(super) fn decode_extent_table(
    table: &[u8],
    count: usize,
) -> Result<(Vec<Extent>, u64), StateError> {
    if count > EXTENTS_MAX {
        return Err(StateError::TooLarge { field: "extents", value: count, limit: EXTENTS_MAX });
    }
    let mut fields = Decoder::new(table);
    let mut extents = Vec::with_capacity(count);
    let mut sent = 0u64;
    for _ in 0..count {
        let disk = fields.u32("extent disk")?;
        let zero = match fields.u32("extent content")? {
            0 => false,
            1 => true,
            other => return Err(StateError::value("extent content", other, "0 or 1")),
        };
        let (offset, bytes) = (fields.u64("extent offset")?, fields.u64("extent bytes")?);
        let extent = Extent { disk, offset, bytes, zero };
        let whole = bytes.is_multiple_of(SECTOR_BYTES) && offset.is_multiple_of(SECTOR_BYTES);
        if bytes == 0 || !whole || offset.checked_add(bytes).is_none() {
            let accepted = "whole sectors of 512 bytes, at least one";
            return Err(StateError::value("extent", format_args!("{extent:?}"), accepted));
        }
        sent = sent.saturating_add(if zero { 0 } else { bytes });
        extents.push(extent);
    }
    fields.finish("extents")?;
    Ok((extents, sent))
}

/// The payload of WELCOME: for each disk, whether the destination's volume reads as zeros, so that
/// zeros need not be sent.
pub fn encode_welcome(zeroed: &[bool]) -> Vec<u8> {
    debug_assert!(zeroed.len() <= DISKS_MAX);
    let mut out = Encoder::new();
    out.u8(zeroed.len() as u8);
    zeroed.iter().for_each(|zeroed| out.bool(*zeroed));
    out.into_bytes()
}

/// Reads the payload of WELCOME for this many disks.
pub fn decode_welcome(payload: &[u8], disks: usize) -> Result<Vec<bool>, StateError> {
    let mut fields = Decoder::new(payload);
    let count = fields.u8("disks")?;
    if usize::from(count) != disks {
        return Err(StateError::value("disks", count, disks.to_string()));
    }
    let zeroed = (0..count).map(|_| fields.bool("disk zeroed")).collect::<Result<_, _>>()?;
    fields.finish("welcome")?;
    Ok(zeroed)
}

/// The total that was sent since HELLO over all connections, including zeros. Both sides count it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TransferTotals {
    /// Pages of memory.
    pub pages: u64,
    /// Bytes of disks.
    pub disk_bytes: u64,
}

impl TransferTotals {
    /// The encoding's length.
    pub const BYTES: usize = 16;

    /// The encoding in ROUND and STATE.
    pub fn encode(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.pages.to_le_bytes());
        bytes[8..].copy_from_slice(&self.disk_bytes.to_le_bytes());
        bytes
    }

    /// Adds the data of a message.
    pub fn add(&mut self, other: Self) {
        self.pages = self.pages.saturating_add(other.pages);
        self.disk_bytes = self.disk_bytes.saturating_add(other.disk_bytes);
    }

    /// Whether the received totals (`self`) are at least `sent`. Messages can be reordered across
    /// connections, so later data may be counted in place of earlier data. To be sure that *all*
    /// data has arrived, the source stops sending until it gets the acknowledgement.
    pub fn reaches(self, sent: Self) -> bool {
        self.pages >= sent.pages && self.disk_bytes >= sent.disk_bytes
    }

    /// Decodes the totals at the start of a payload and also returns the remaining bytes.
    pub fn decode(payload: &[u8]) -> Result<(Self, &[u8]), StateError> {
        let mut fields = Decoder::new(payload);
        let sent = Self { pages: fields.u64("pages sent")?, disk_bytes: fields.u64("disk bytes")? };
        Ok((sent, &payload[Self::BYTES..]))
    }
}

/// The payload of ROUND and ROUND_ACK: the number of the pass, and the total that was sent.
pub fn encode_round(round: u32, sent: TransferTotals) -> Vec<u8> {
    let mut out = Encoder::new();
    out.u32(round);
    out.raw(&sent.encode());
    out.into_bytes()
}

/// Reads the payload of ROUND or ROUND_ACK.
pub fn decode_round(payload: &[u8]) -> Result<(u32, TransferTotals), StateError> {
    let mut fields = Decoder::new(payload);
    let round = fields.u32("round")?;
    let (sent, _) = TransferTotals::decode(fields.raw("round", TransferTotals::BYTES)?)?;
    fields.finish("round")?;
    Ok((round, sent))
}

/// The payload of REFUSE and ABORT: the reason.
pub fn encode_reason(reason: &str) -> Vec<u8> {
    let mut end = reason.len().min(REASON_BYTES_MAX);
    while !reason.is_char_boundary(end) {
        end -= 1;
    }
    let mut out = Encoder::new();
    out.bytes(&reason.as_bytes()[..end]);
    out.into_bytes()
}

/// Reads the payload of REFUSE or ABORT. Control characters are replaced, as the reason is shown in
/// terminals.
pub fn decode_reason(payload: &[u8]) -> Result<String, StateError> {
    let mut fields = Decoder::new(payload);
    let text = String::from_utf8_lossy(fields.bytes("reason", REASON_BYTES_MAX)?).into_owned();
    fields.finish("reason")?;
    Ok(text.replace(char::is_control, " "))
}

/// Compares two secrets in constant time.
pub fn same_secret(a: &str, b: &str) -> bool {
    let (a, b) = (a.as_bytes(), b.as_bytes());
    let differences = a.iter().zip(b).fold(0, |all, (a, b)| all | (a ^ b));
    a.len() == b.len() && std::hint::black_box(differences) == 0
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::migratable::DiskShape;

    pub(in crate::migration) fn hello() -> Hello {
        Hello {
            migration_id: "m".into(),
            token: "t".into(),
            to_epoch: 7,
            shape: Shape {
                uid: "u".into(),
                vcpus: 2,
                memory_bytes: 1 << 27,
                interfaces: vec![[2; 6].into()],
                disks: vec![DiskShape { serial: "s".into(), bytes: 512, ..Default::default() }],
                cpu_features: vec![],
                machine_version: drover_types::MachineVersion::FIRST,
                cpu_model: Default::default(),
                extra_slots: Vec::new(),
            },
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = (Hello::decode(&bytes), Join::decode(&bytes));
            let _ = decode_round(&bytes);
            let _ = decode_reason(&bytes);
            let _ = decode_runs(&bytes, bytes.len() / RUN_BYTES, 4096);
            let _ = decode_extents(&bytes, bytes.len() / EXTENT_BYTES, 4096);
            let _ = (decode_welcome(&bytes, 2), TransferTotals::decode(&bytes));
            if let Some(header) = bytes.first_chunk() {
                let _ = parse_header(*header);
            }
            let mut framed = header(MessageKind::Abort, 0);
            for (to, from) in framed[4..].iter_mut().zip(&bytes) {
                *to = *from;
            }
            if let Ok((kind, length)) = parse_header(framed) {
                prop_assert!(length <= kind.length_max());
            }
        }

        #[test]
        fn runs_round_trip(
            runs in prop::collection::vec((0u64..1 << 40, 1u32..9, any::<bool>()), 0..40),
        ) {
            let runs: Vec<PageRun> = runs
                .into_iter()
                .map(|(page, pages, zero)| PageRun { start: page * PAGE_BYTES, pages, zero })
                .collect();
            let data: u64 = runs.iter().filter(|run| !run.zero).map(PageRun::bytes).sum();
            let table = encode_runs(&runs);
            prop_assert_eq!(decode_runs(&table[4..], runs.len(), data as usize).unwrap(), runs);
        }
    }

    proptest! {
        #[test]
        fn extents_round_trip(
            extents in prop::collection::vec((0u32..9, 0u64..1 << 40, 1u64..99, any::<bool>()), 0..40),
        ) {
            let extents: Vec<Extent> = extents
                .into_iter()
                .map(|(disk, at, n, zero)| Extent { disk, offset: at * 512, bytes: n * 512, zero })
                .collect();
            let data: u64 = extents.iter().filter(|extent| !extent.zero).map(|e| e.bytes).sum();
            let table = encode_extents(&extents);
            prop_assert_eq!(decode_extents(&table[4..], extents.len(), data as usize), Ok(extents));
        }
    }

    /// Unaligned or overflowing extents are rejected before anything is written.
    #[test]
    fn extents_have_bounds() {
        let good = Extent { disk: 0, offset: 512, bytes: 1024, zero: true };
        for (offset, bytes) in [(0, 0), (1, 512), (512, 100), (u64::MAX - 511, 512)] {
            let table = encode_extents(&[good, Extent { offset, bytes, ..good }]);
            let error = decode_extents(&table[4..], 2, 0).unwrap_err().to_string();
            assert!(error.contains("extent"), "{error}");
        }
        let table = encode_extents(&[Extent { zero: false, ..good }]);
        assert!(decode_extents(&table[4..], 1, 512).is_err());
        let many = vec![good; EXTENTS_MAX];
        assert!(decode_extents(&encode_extents(&many)[4..], EXTENTS_MAX + 1, 0).is_err());
    }

    #[test]
    fn messages_round_trip() {
        assert_eq!(Hello::decode(&hello().encode()), Ok(hello()));
        let join = Join { migration_id: "m".into(), token: "t".into(), index: 3 };
        assert_eq!(Join::decode(&join.encode()), Ok(join));
        assert_eq!(parse_header(header(MessageKind::Round, 20)), Ok((MessageKind::Round, 20)));
        let hello = header_with(MessageKind::Hello, 9, 4);
        assert_eq!((parse_header(hello), argument(&hello)), (Ok((MessageKind::Hello, 9)), 4));
        assert_eq!(argument(&header(MessageKind::Welcome, 3)), 0, "as from an older VMM");
        assert_eq!(Extensions::ALL.common(0), Extensions::default());
        assert_eq!(Extensions::ALL.common(u16::MAX), Extensions::ALL);
        let sent = TransferTotals { pages: 9, disk_bytes: 1 << 40 };
        assert_eq!(decode_round(&encode_round(3, sent)), Ok((3, sent)));
        assert_eq!(decode_welcome(&encode_welcome(&[true, false]), 2), Ok(vec![true, false]));
        assert!(decode_welcome(&encode_welcome(&[true]), 2).is_err());
        assert_eq!(decode_reason(&encode_reason("no\x1b room")).unwrap(), "no  room");
        let long = "ä".repeat(1000);
        assert_eq!(decode_reason(&encode_reason(&long)).unwrap(), "ä".repeat(512));
    }

    #[test]
    fn another_version_is_refused_with_both_numbers() {
        let mut bytes = hello().encode();
        bytes[0] = 2;
        let error = Hello::decode(&bytes).unwrap_err().to_string();
        assert_eq!(error, "state: protocol version is 2; accepted: 3");
    }

    #[test]
    fn secrets_are_compared_whole() {
        assert!(same_secret("abc", "abc"));
        assert!(!same_secret("abc", "abd") && !same_secret("abc", "ab") && !same_secret("", "a"));
    }
}
