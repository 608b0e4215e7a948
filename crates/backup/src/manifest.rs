//! The manifest of a backup, and its encoding.
//!
//! A header is followed by three sealed sections: the summary, the packs and the blocks. Listing reads
//! only the first, and deletion the first two.

use std::ops::Range;
use std::time::SystemTime;

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::pack::{Pack, PackId, StoredBlock, block_length};
use crate::seal::ObjectKey;
use crate::{DomainKey, Error, Result};

const MAGIC: &[u8; 8] = b"DROVERM1";
const SALT_BYTES: usize = 32;
const HEADER_BYTES: usize = MAGIC.len() + SALT_BYTES + 3 * 8;
const PACK_BYTES: usize = 36;
const BLOCK_ENTRY_BYTES: usize = 48;

/// The summary of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    /// The backup's ID.
    #[serde(with = "text")]
    pub id: Uuid,
    /// The backup that unchanged blocks were taken from, or `None` for a full backup. A restore does
    /// not need it.
    #[serde(with = "optional_text")]
    pub base: Option<Uuid>,
    /// The domain's name at the time of the backup.
    pub domain_name: String,
    /// The domain's tenant.
    pub tenant: String,
    /// The time of the snapshot.
    pub time: SystemTime,
    /// Opaque data from the controller.
    #[serde(with = "base64_text")]
    pub description: Vec<u8>,
    /// The disks, in the order of the request.
    pub disks: Vec<DiskInfo>,
    /// Bytes that were read from the disks.
    pub read_bytes: u64,
    /// Bytes of the packs that this backup uploaded.
    pub uploaded_bytes: u64,
    /// Stored bytes of all blocks of this backup, including those shared with other backups.
    pub stored_bytes: u64,
}

/// A disk in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskInfo {
    /// The caller's ID of the disk.
    pub id: String,
    /// The disk's size in bytes.
    pub size: u64,
    /// The bytes of its non-zero blocks, which a restore delivers.
    pub data_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct Manifest {
    pub(crate) info: BackupInfo,
    pub(crate) packs: Vec<Pack>,
    /// The non-zero blocks of each disk, in ascending order.
    pub(crate) blocks: Vec<Vec<StoredBlock>>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Section {
    Summary,
    Packs,
    Blocks,
}

impl Manifest {
    /// Encodes the manifest for the object `name`.
    pub(crate) fn seal(&self, key: &DomainKey, name: &str) -> Vec<Bytes> {
        seal(self.encode(), key, name)
    }

    /// The plain sections.
    pub(crate) fn encode(&self) -> [Vec<u8>; 3] {
        let summary = serde_json::to_vec(&self.info).expect("the time was validated");
        let mut packs = Vec::new();
        for pack in &self.packs {
            packs.put_u128(pack.id.backup.as_u128());
            packs.put_u128(pack.id.unique.as_u128());
            packs.put_u32_le(pack.size);
        }
        let mut blocks = Vec::new();
        for disk in &self.blocks {
            blocks.put_u32_le(disk.len() as u32);
            for block in disk {
                for field in [block.number, block.pack, block.offset, block.length] {
                    blocks.put_u32_le(field);
                }
                blocks.put_slice(&block.hash);
            }
        }
        [summary, packs, blocks]
    }
}

pub(crate) fn seal(mut sections: [Vec<u8>; 3], key: &DomainKey, name: &str) -> Vec<Bytes> {
    let salt: [u8; SALT_BYTES] = rand::random();
    let key = ObjectKey::derive(key.as_bytes(), name, &salt);
    let mut header = [MAGIC.as_slice(), &salt].concat();
    for (position, section) in (0..).zip(&mut sections) {
        key.seal(position, section);
        header.put_u64_le(section.len() as u64);
    }
    [header].into_iter().chain(sections).map(Bytes::from).collect()
}

/// The beginning of a sealed manifest, or all of it.
pub(crate) struct SealedManifest {
    /// The name that it was sealed for.
    name: String,
    key: ObjectKey,
    sections: [Range<usize>; 3],
    pub(crate) data: Vec<u8>,
}

impl SealedManifest {
    /// Parses the header in `data`.
    pub(crate) fn new(key: &DomainKey, name: String, data: Vec<u8>) -> Result<Self> {
        let Some(header) = data.get(..HEADER_BYTES).and_then(|data| data.strip_prefix(MAGIC))
        else {
            return Err(Error::damaged(name, "is damaged"));
        };
        let (salt, mut lengths) = header.split_at(SALT_BYTES);
        let mut end = HEADER_BYTES;
        let sections = [(); 3].map(|()| {
            let start = end;
            end = start.saturating_add(lengths.get_u64_le() as usize);
            start..end
        });
        // No server would accept the range of such a section.
        if end > u32::MAX as usize {
            return Err(Error::damaged(name, "is damaged"));
        }
        Ok(Self { key: ObjectKey::derive(key.as_bytes(), &name, salt), name, sections, data })
    }

    /// The range that `data` still lacks up to the end of `section`.
    pub(crate) fn missing(&self, section: Section) -> Range<u64> {
        self.data.len() as u64..self.sections[section as usize].end as u64
    }

    pub(crate) fn into_info(mut self) -> Result<BackupInfo> {
        self.open(Section::Summary, decode_summary)
    }

    pub(crate) fn into_packs(mut self) -> Result<Vec<Pack>> {
        self.open(Section::Packs, decode_packs)
    }

    pub(crate) fn into_manifest(mut self) -> Result<Manifest> {
        let info = self.open(Section::Summary, decode_summary)?;
        let packs = self.open(Section::Packs, decode_packs)?;
        let blocks = self.open(Section::Blocks, |mut data| {
            info.disks.iter().map(|disk| decode_blocks(&mut data, disk, &packs)).collect()
        })?;
        Ok(Manifest { info, packs, blocks })
    }

    /// Decrypts in place, so each section opens only once.
    fn open<T>(&mut self, section: Section, decode: impl FnOnce(&[u8]) -> Option<T>) -> Result<T> {
        let sealed = self.data.get_mut(self.sections[section as usize].clone());
        let plain = sealed.and_then(|sealed| self.key.open(section as u64, sealed));
        plain.and_then(decode).ok_or_else(|| Error::damaged(&self.name, "is damaged"))
    }
}

fn decode_summary(data: &[u8]) -> Option<BackupInfo> {
    serde_json::from_slice(data).ok()
}

fn decode_packs(data: &[u8]) -> Option<Vec<Pack>> {
    let (entries, []) = data.as_chunks::<PACK_BYTES>() else { return None };
    let decode = |mut entry: &[u8]| {
        let [backup, unique] = [(); 2].map(|()| Uuid::from_u128(entry.get_u128()));
        Pack { id: PackId { backup, unique }, size: entry.get_u32_le() }
    };
    Some(entries.iter().map(|entry| decode(entry)).collect())
}

/// Takes one disk's blocks from `data`, and checks that they lie within the disk and their packs.
fn decode_blocks(data: &mut &[u8], disk: &DiskInfo, packs: &[Pack]) -> Option<Vec<StoredBlock>> {
    let count = data.try_get_u32_le().ok()? as usize;
    let entries = data.split_off(..count * BLOCK_ENTRY_BYTES)?;
    let mut blocks: Vec<StoredBlock> = Vec::with_capacity(count);
    for entry in entries.as_chunks::<BLOCK_ENTRY_BYTES>().0 {
        let mut entry = entry.as_slice();
        let [number, pack, offset, length] = [(); 4].map(|()| entry.get_u32_le());
        let is_valid = blocks.last().is_none_or(|last| last.number < number)
            && block_length(disk.size, number) > 0
            && length > 0
            && offset.checked_add(length)? <= packs.get(pack as usize)?.size;
        let hash = entry.try_into().ok()?;
        blocks.push(is_valid.then_some(StoredBlock { number, pack, offset, length, hash })?);
    }
    Some(blocks)
}

mod text {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};
    use uuid::Uuid;

    pub(super) fn serialize<S: Serializer>(id: &Uuid, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(id)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Uuid, D::Error> {
        String::deserialize(from)?.parse().map_err(Error::custom)
    }
}

mod optional_text {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use uuid::Uuid;

    pub(super) fn serialize<S: Serializer>(id: &Option<Uuid>, to: S) -> Result<S::Ok, S::Error> {
        id.map(|id| id.to_string()).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Uuid>, D::Error> {
        Option::<String>::deserialize(from)?.map(|id| id.parse().map_err(Error::custom)).transpose()
    }
}

mod base64_text {
    use base64::prelude::{BASE64_STANDARD, Engine};
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(data: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&BASE64_STANDARD.encode(data))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        BASE64_STANDARD.decode(String::deserialize(from)?).map_err(Error::custom)
    }
}
