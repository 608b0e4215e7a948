//! The history file of one domain: a header, a ring of minutes and a ring of hours.
//!
//! ```text
//! header  512 bytes  "DROVERH1", the domain's name, "\n", its tenant, "\n", zeros, CRC-32
//! slots   44 bytes   interval number (u32), measured ms (u32), eight averages (f32), CRC-32
//! credits 12 bytes   interval number (u32), balance of CPU credits (f32), CRC-32
//! ```
//!
//! Each slot has an entry for credits. These follow both rings, where release 0.3.0 ignores them.
//!
//! Numbers are little-endian. An interval's slot is its number modulo the length of the ring, so there
//! is no write position to lose. The file is never flushed: a damaged or missing slot is a gap, and a
//! file with a damaged header is replaced.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use drover_proto::v1::MetricsRange;

use super::Owner;
use super::bucket::{Bucket, VALUES};

const MAGIC: &str = "DROVERH1";
const HEADER_BYTES: usize = 512;
const CRC_BYTES: usize = 4;
const SLOT_BYTES: usize = 8 + 4 * VALUES + CRC_BYTES;
const CREDIT_BYTES: usize = 8 + CRC_BYTES;
const RINGS_END: usize = Ring::Hours.start() + Ring::Hours.bytes();
/// The size of every file.
pub(super) const FILE_BYTES: usize = credits_offset(RINGS_END);

/// The offset of the credits that belong to the slot at this offset.
const fn credits_offset(slot: usize) -> usize {
    RINGS_END + (slot - HEADER_BYTES) / SLOT_BYTES * CREDIT_BYTES
}

/// One of the file's two rings.
#[derive(Clone, Copy, Debug)]
pub(super) enum Ring {
    Minutes,
    Hours,
}

impl Ring {
    /// The range that the ring covers.
    pub(super) const fn range(self) -> MetricsRange {
        match self {
            Self::Minutes => MetricsRange::Day,
            Self::Hours => MetricsRange::Month,
        }
    }

    const fn start(self) -> usize {
        match self {
            Self::Minutes => HEADER_BYTES,
            Self::Hours => HEADER_BYTES + Self::Minutes.bytes(),
        }
    }

    const fn bytes(self) -> usize {
        self.range().intervals() as usize * SLOT_BYTES
    }

    fn offset(self, index: u32) -> usize {
        self.start() + (index % self.range().intervals()) as usize * SLOT_BYTES
    }
}

/// The bytes of a file, which may be damaged.
#[derive(Debug)]
pub(super) struct Content(pub(super) Vec<u8>);

impl Content {
    /// Reads a file. A missing one is empty.
    pub(super) fn read(path: &Path) -> io::Result<Self> {
        let mut bytes = Vec::new();
        match File::open(path) {
            Ok(file) => drop(file.take(FILE_BYTES as u64).read_to_end(&mut bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(Self(bytes))
    }

    /// The header, unless it is damaged.
    pub(super) fn owner(&self) -> Option<Owner> {
        let text = std::str::from_utf8(verified(self.0.get(..HEADER_BYTES)?)?).ok()?;
        let mut lines = text.strip_prefix(MAGIC)?.split('\n');
        Some(Owner { domain: lines.next()?.to_owned(), tenant: lines.next()?.to_owned() })
    }

    /// The intact buckets of a ring, in no particular order.
    pub(super) fn buckets(&self, ring: Ring) -> impl Iterator<Item = Bucket> {
        let slots =
            self.0.get(ring.start()..).unwrap_or_default().as_chunks::<SLOT_BYTES>().0.iter();
        slots.take(ring.range().intervals() as usize).filter_map(|slot| decode(slot)).map(
            move |bucket| {
                let at = credits_offset(ring.offset(bucket.index));
                with_credits(bucket, self.0.get(at..at + CREDIT_BYTES).unwrap_or_default())
            },
        )
    }
}

/// A file that is open for changes.
#[derive(Debug)]
pub(super) struct Writer(File);

impl Writer {
    /// Opens or creates a file. A history that is not known to be of this tenant is erased.
    pub(super) fn open(path: &Path, owner: &Owner) -> io::Result<Self> {
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).mode(0o600).open(path)?;
        let mut header = Vec::new();
        (&file).take(HEADER_BYTES as u64).read_to_end(&mut header)?;
        let current = Content(header).owner();
        if current.as_ref() != Some(owner) {
            if current.is_none_or(|current| current.tenant != owner.tenant)
                && file.metadata()?.len() > 0
            {
                file.set_len(0)?;
                // After a power failure, the new header must not precede the old tenant's slots.
                file.sync_all()?;
            }
            let mut header = format!("{MAGIC}{}\n{}\n", owner.domain, owner.tenant).into_bytes();
            header.resize(HEADER_BYTES - CRC_BYTES, 0);
            file.write_all_at(&with_crc(header), 0)?;
        }
        if file.metadata()?.len() != FILE_BYTES as u64 {
            file.set_len(FILE_BYTES as u64)?;
        }
        Ok(Self(file))
    }

    /// Merges a bucket into its slot, or replaces the other interval that the slot holds.
    pub(super) fn add(&self, ring: Ring, bucket: Bucket) -> io::Result<()> {
        let (offset, mut slot) = (ring.offset(bucket.index), [0; SLOT_BYTES]);
        let (credits_at, mut credits) = (credits_offset(offset) as u64, [0; CREDIT_BYTES]);
        self.0.read_exact_at(&mut slot, offset as u64)?;
        self.0.read_exact_at(&mut credits, credits_at)?;
        let current = decode(&slot).filter(|current| current.index == bucket.index);
        let bucket =
            current.map_or(bucket, |current| with_credits(current, &credits).merged(bucket));
        if let Some(seconds) = bucket.credits {
            let entry = [bucket.index.to_le_bytes(), seconds.to_le_bytes()].concat();
            self.0.write_all_at(&with_crc(entry), credits_at)?;
        }
        self.0.write_all_at(&encode(bucket), offset as u64)
    }
}

fn encode(bucket: Bucket) -> Vec<u8> {
    let words = [bucket.index, bucket.covered_ms].into_iter();
    with_crc(words.chain(bucket.values.map(f32::to_bits)).flat_map(u32::to_le_bytes).collect())
}

fn decode(slot: &[u8]) -> Option<Bucket> {
    let (words, _) = verified(slot)?.as_chunks::<4>();
    let word = |at: usize| u32::from_le_bytes(words[at]);
    let values: [f32; VALUES] = std::array::from_fn(|at| f32::from_bits(word(2 + at)));
    let is_valid = values.iter().all(|value| value.is_finite() && *value >= 0.0);
    is_valid.then(|| Bucket { index: word(0), covered_ms: word(1), values, credits: None })
}

fn with_credits(bucket: Bucket, entry: &[u8]) -> Bucket {
    let value = verified(entry).and_then(|entry| entry.strip_prefix(&bucket.index.to_le_bytes()));
    Bucket {
        credits: value.and_then(|bytes| bytes.try_into().ok()).map(f32::from_le_bytes),
        ..bucket
    }
}

fn with_crc(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// The bytes before the checksum, if it matches.
fn verified(bytes: &[u8]) -> Option<&[u8]> {
    let (content, crc) = bytes.split_last_chunk::<CRC_BYTES>()?;
    (crc32fast::hash(content) == u32::from_le_bytes(*crc)).then_some(content)
}
