//! The partitions and the expected size of a raw disk, read from its first bytes.

use super::{ISO_DESCRIPTOR, has_ext_filesystem, has_partition_table};

/// The MBR partition type that announces a GPT.
const PROTECTIVE: u64 = 0xee;
const GPT_ENTRY_BYTES_MIN: usize = 128;

/// A GPT partition, or a primary partition of an MBR.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Partition {
    /// The MBR type, or the first group of digits of the GPT type's GUID.
    pub kind: u64,
    /// The offset of its first byte.
    pub start: u64,
    /// The offset after its last byte.
    end: u64,
}

impl Partition {
    /// The partitions that the beginning of a disk lists, in the order of the table.
    #[must_use]
    pub fn list(head: &[u8]) -> Vec<Self> {
        let table = head.get(446..510).filter(|_| has_partition_table(head)).unwrap_or_default();
        let entries = table.as_chunks::<16>().0.iter().map(|entry| {
            let start = number(entry, 8, 4) * 512;
            Self { kind: entry[4].into(), start, end: start + number(entry, 12, 4) * 512 }
        });
        let mut partitions: Vec<Self> = entries.collect();
        if partitions.iter().any(|partition| partition.kind == PROTECTIVE) {
            partitions =
                [512, 4096].into_iter().find_map(|sector| gpt(head, sector)).unwrap_or_default();
        }
        partitions.retain(|partition| partition.kind != 0 && partition.start < partition.end);
        partitions
    }
}

/// UEFI specification, 5.3.
fn gpt(head: &[u8], sector: u64) -> Option<Vec<Partition>> {
    let from = |lba: u64| head.get(usize::try_from(lba.checked_mul(sector)?).ok()?..);
    let header = from(1).filter(|header| header.starts_with(b"EFI PART"))?;
    let (count, entry_bytes) = (number(header, 80, 4) as usize, number(header, 84, 4) as usize);
    let entries = from(number(header, 72, 8))?.chunks_exact(entry_bytes.max(GPT_ENTRY_BYTES_MIN));
    let partition = |entry: &[u8]| Partition {
        kind: number(entry, 0, 4),
        start: number(entry, 32, 8).saturating_mul(sector),
        end: number(entry, 40, 8).saturating_add(1).saturating_mul(sector),
    };
    Some(entries.take(count).map(partition).collect())
}

/// The minimum size of a disk that begins with `head`, and the structure that requires it. The
/// backup GPT is ignored, because images are often deliberately truncated after the last partition.
pub(super) fn bytes_min(head: &[u8]) -> Option<(u64, &'static str)> {
    if let Some(iso) = head.get(ISO_DESCRIPTOR..).filter(|iso| iso.starts_with(b"\x01CD001")) {
        return Some((number(iso, 80, 4) * number(iso, 128, 2), "ISO 9660 filesystem"));
    }
    if let Some(end) = Partition::list(head).iter().map(|partition| partition.end).max() {
        return Some((end, "partition table"));
    }
    has_ext_filesystem(head).then(|| {
        let (blocks, log_block_kib) = (number(head, 1024 + 4, 4), number(head, 1024 + 24, 4));
        (blocks << (10 + log_block_kib), "ext filesystem")
    })
}

/// A little-endian field of up to 8 bytes; 0 beyond the end.
fn number(bytes: &[u8], offset: usize, length: usize) -> u64 {
    let field = bytes.get(offset..offset + length).unwrap_or_default();
    field.iter().rev().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}
