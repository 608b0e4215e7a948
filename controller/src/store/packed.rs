//! The rows of the backups table, compressed in memory.
//!
//! Backups outnumber all other rows, and are rarely read by id. Each repeats its domain's
//! specification, so those of one domain shrink to about a tenth when they are compressed together.
//! The layout of the blocks is local to a member, and is never stored or sent.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use drover_proto::raft::v1 as pb;
use prost::Message as _;
use rpds::RedBlackTreeMapSync;
use smol_str::SmolStr;
use zstd::bulk::{Compressor, Decompressor};

use super::Row;

/// A block of this size takes no more rows, which bounds the cost of a lookup or write.
const BLOCK_BYTES: usize = 256 << 10;
const BUCKETS: u32 = 1 << 14;

thread_local! {
    static ZSTD: RefCell<(Compressor<'static>, Decompressor<'static>)> = RefCell::default();
}

/// The domain's id, and a sequence number.
type BlockKey = Arc<(SmolStr, u32)>;

/// A row with its key.
pub(crate) type KeyedRow = (String, Row);

/// The fields of a `BackupRecord` that select its block.
#[derive(prost::Message)]
struct Grouping {
    #[prost(message, optional, tag = "4")]
    content: Option<GroupingContent>,
}

#[derive(prost::Message)]
struct GroupingContent {
    #[prost(string, tag = "1")]
    domain: String,
}

fn domain_of(row: &Row) -> SmolStr {
    let content = Grouping::decode(&*row.value).ok().and_then(|backup| backup.content);
    content.unwrap_or_default().domain.into()
}

#[derive(Debug)]
struct Block {
    plain_bytes: usize,
    compressed: Box<[u8]>,
}

impl Block {
    fn pack(rows: Vec<KeyedRow>) -> Self {
        let rows = rows.into_iter().map(|(key, row)| row.into_snapshot(0, key)).collect();
        let plain = pb::SnapshotContent { rows, ..Default::default() }.encode_to_vec();
        let compressed = ZSTD.with_borrow_mut(|(zstd, _)| zstd.compress(&plain));
        let compressed = compressed.expect("zstd compresses any data");
        Self { plain_bytes: plain.len(), compressed: compressed.as_slice().into() }
    }

    fn unpack(&self) -> Vec<KeyedRow> {
        let plain =
            ZSTD.with_borrow_mut(|(_, zstd)| zstd.decompress(&self.compressed, self.plain_bytes));
        let content = plain.ok().and_then(|it| pb::SnapshotContent::decode(Bytes::from(it)).ok());
        let rows = content.expect("this process has packed the block").rows;
        rows.into_iter().map(Row::from_snapshot).collect()
    }
}

/// A persistent map of backup rows, ordered by domain. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct PackedRows {
    blocks: RedBlackTreeMapSync<BlockKey, Block>,
    /// The hash and block of each row's key. A map entry for each would be larger than the row.
    buckets: RedBlackTreeMapSync<u32, Vec<(u32, BlockKey)>>,
    count: usize,
}

impl PartialEq for PackedRows {
    fn eq(&self, other: &Self) -> bool {
        BTreeMap::from_iter(self.after(None)) == BTreeMap::from_iter(other.after(None))
    }
}

impl PackedRows {
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// The block that has this key, its rows, and the key's position among them.
    fn find(&self, key: &str) -> Option<(BlockKey, Vec<KeyedRow>, usize)> {
        let hash = crc32fast::hash(key.as_bytes());
        let bucket = self.buckets.get(&(hash % BUCKETS))?;
        bucket.iter().filter(|entry| entry.0 == hash).find_map(|(_, block)| {
            let rows = self.blocks.get(block)?.unpack();
            let position = rows.iter().position(|row| row.0 == key)?;
            Some((block.clone(), rows, position))
        })
    }

    pub(crate) fn get(&self, key: &str) -> Option<Row> {
        self.find(key).map(|(_, mut rows, position)| rows.swap_remove(position).1)
    }

    fn blocks_of(&self, domain: &str) -> impl DoubleEndedIterator<Item = (&BlockKey, &Block)> {
        self.blocks.range::<(SmolStr, u32), _>((domain.into(), 0)..=(domain.into(), u32::MAX))
    }

    /// The rows of the domains that had this id, in no particular order.
    pub(crate) fn of(&self, domain: &str) -> impl Iterator<Item = KeyedRow> {
        self.blocks_of(domain).flat_map(|(_, block)| block.unpack())
    }

    /// The ids of the domains that have rows, ascending from `first`.
    pub(crate) fn domains_from(&self, first: &str) -> impl Iterator<Item = &str> + use<'_> {
        let blocks = self.blocks.range::<(SmolStr, u32), _>((first.into(), 0)..);
        let mut last = None;
        blocks.map(|(key, _)| key.0.as_str()).filter(move |id| last.replace(*id) != Some(*id))
    }

    /// All rows, or those that follow the existing row `last`.
    pub(crate) fn after(&self, last: Option<&str>) -> impl Iterator<Item = KeyedRow> + use<'_> {
        let (rest, from) = match last.and_then(|key| self.find(key)) {
            Some((block, mut rows, at)) => (rows.split_off(at + 1), Bound::Excluded(block)),
            None => (Vec::new(), Bound::Unbounded),
        };
        let blocks = self.blocks.range::<BlockKey, _>((from, Bound::Unbounded));
        rest.into_iter().chain(blocks.flat_map(|(_, block)| block.unpack()))
    }

    /// Adds rows whose keys do not exist yet. Each affected block is compressed once.
    pub(crate) fn add(&mut self, rows: impl IntoIterator<Item = KeyedRow>) {
        let mut by_domain = BTreeMap::<_, Vec<_>>::new();
        for row in rows {
            by_domain.entry(domain_of(&row.1)).or_default().push(row);
        }
        for (domain, added) in by_domain {
            let (mut block, mut rows, mut bytes) = match self.blocks_of(&domain).next_back() {
                Some((key, last)) => (key.clone(), last.unpack(), last.plain_bytes),
                None => (Arc::new((domain.clone(), 0)), Vec::new(), 0),
            };
            for row in added {
                if bytes >= BLOCK_BYTES {
                    self.blocks.insert_mut(block.clone(), Block::pack(std::mem::take(&mut rows)));
                    (block, bytes) = (Arc::new((domain.clone(), block.1 + 1)), 0);
                }
                self.index(&row.0, &block);
                bytes += row.1.value.len();
                rows.push(row);
            }
            self.blocks.insert_mut(block, Block::pack(rows));
        }
    }

    fn index(&mut self, key: &str, block: &BlockKey) {
        let hash = crc32fast::hash(key.as_bytes());
        match self.buckets.get_mut(&(hash % BUCKETS)) {
            Some(bucket) => {
                bucket.reserve_exact(1);
                bucket.push((hash, block.clone()));
            }
            None => self.buckets.insert_mut(hash % BUCKETS, vec![(hash, block.clone())]),
        }
        self.count += 1;
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<Row> {
        let (block, mut rows, position) = self.find(key)?;
        let entry = (crc32fast::hash(key.as_bytes()), block.clone());
        let bucket = self.buckets.get_mut(&(entry.0 % BUCKETS))?;
        bucket.swap_remove(bucket.iter().position(|other| *other == entry)?);
        self.count -= 1;
        let (_, row) = rows.remove(position);
        match rows.is_empty() {
            true => drop(self.blocks.remove_mut(&block)),
            false => self.blocks.insert_mut(block, Block::pack(rows)),
        }
        Some(row)
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::store::v1::{BackupContent, BackupRecord};
    use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

    use super::*;

    fn row(domain: &str, bytes: usize, revision: u64) -> Row {
        let content = Some(BackupContent { domain: domain.into(), ..Default::default() });
        let backup = BackupRecord { content, key: vec![7; bytes].into(), ..Default::default() };
        Row { create_revision: 1, mod_revision: revision, value: backup.encode_to_vec().into() }
    }

    #[test]
    fn packed_rows_behave_like_a_persistent_map() {
        // The first two keys have the same hash.
        let keys = ["plumless", "buckeroo", "a", "b", "c", "d", "e", "f", "g", "h"];
        assert_eq!(crc32fast::hash(b"plumless"), crc32fast::hash(b"buckeroo"));
        let (mut packed, mut plain) = (PackedRows::default(), BTreeMap::new());
        let mut random = SmallRng::seed_from_u64(1);
        for revision in 0..200 {
            let before = (packed.clone(), plain.clone());
            let key = keys[random.random_range(0..keys.len())];
            assert_eq!(packed.remove(key), plain.remove(key));
            if random.random_bool(0.8) {
                let domain = ["", "web", "web1"][random.random_range(0..3)];
                let row = row(domain, random.random_range(0..3) * BLOCK_BYTES / 3, revision);
                packed.add([(key.to_owned(), row.clone())]);
                plain.insert(key.to_owned(), row);
            }
            assert_eq!(before.0.get(key).as_ref(), before.1.get(key));
            let all: Vec<_> = packed.after(None).collect();
            assert!(BTreeMap::from_iter(all.clone()) == plain);
            assert_eq!([all.len(), packed.count()], [plain.len(); 2]);
            assert!(packed.domains_from("").flat_map(|id| packed.of(id)).eq(all.clone()));
            assert!(packed.of("web").all(|(_, row)| domain_of(&row) == "web"));
            if let Some(at) = all.iter().position(|row| row.0 == key) {
                assert!(packed.after(Some(key)).eq(all[at + 1..].iter().cloned()));
            }
            assert!(packed.blocks.values().all(|block| block.plain_bytes < 2 * BLOCK_BYTES));
        }
        let mut at_once = PackedRows::default();
        at_once.add(plain);
        assert!(at_once == packed);
    }
}
