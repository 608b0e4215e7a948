//! The rows of the backups table, compressed in memory.
//!
//! Backups outnumber all other rows, and are rarely read by id. Each repeats its domain's
//! specification, so those of one domain shrink to about a tenth when they are compressed together.
//! Each row's [`BackupHead`] stays uncompressed. The layout of the blocks is local to a member, and
//! is never stored or sent.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::ops::{Bound, Deref};
use std::sync::{Arc, OnceLock};

use drover_proto::store::v1::BackupRecord;
use prost::Message as _;
use rpds::RedBlackTreeMapSync;
use smol_str::SmolStr;
use zstd::bulk::{Compressor, Decompressor};

use super::backup_head::BackupHead;
use super::{Row, Versioned};

/// A block of this size takes no more rows, which bounds the cost of a lookup or write.
const BLOCK_BYTES: usize = 256 << 10;
const BUCKETS: u32 = 1 << 14;
/// The bytes that a [`RowBatch`] may hold, however few domains it has.
const BATCH_BYTES: usize = 256 << 20;
/// The bytes that it may hold for each domain. Rows load in the order of their random ids, so every
/// batch compresses nearly all blocks again. This suffices for about a month of daily backups, and is
/// near the memory that the model of a domain takes after the load.
const BATCH_BYTES_PER_DOMAIN: usize = 16 << 10;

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

/// Uncompressed rows that are added together.
#[derive(Default)]
pub(super) struct RowBatch {
    by_domain: HashMap<SmolStr, Vec<KeyedRow>>,
    bytes: usize,
}

impl RowBatch {
    pub(super) fn push(&mut self, row: KeyedRow) {
        self.bytes += row.1.value.len();
        self.by_domain.entry(domain_of(&row.1)).or_default().push(row);
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > BATCH_BYTES.max(self.by_domain.len() * BATCH_BYTES_PER_DOMAIN)
    }
}

/// Some rows of one domain. It is immutable, so the heads always match the records.
#[derive(Clone, Debug)]
struct Block {
    heads: Arc<[BackupHead]>,
    /// The concatenated records.
    compressed: Arc<[u8]>,
}

impl Block {
    fn pack(rows: Vec<KeyedRow>) -> Self {
        let plain = Vec::from_iter(rows.iter().map(|(_, row)| &*row.value)).concat();
        let mut heads = Vec::with_capacity(rows.len());
        for (id, row) in rows {
            heads.push(BackupHead::new(id, &row, &heads));
        }
        let compressed = ZSTD.with_borrow_mut(|(zstd, _)| zstd.compress(&plain));
        Self {
            heads: heads.into(),
            compressed: compressed.expect("zstd compresses any data").into(),
        }
    }

    fn plain_bytes(&self) -> usize {
        self.heads.last().map_or(0, |head| head.bytes.end as usize)
    }

    fn summaries(&self) -> impl Iterator<Item = BackupSummary> + use<> {
        let block = Arc::new(OpenBlock { block: self.clone(), plain: OnceLock::new() });
        (0..self.heads.len()).map(move |index| BackupSummary { open: block.clone(), index })
    }

    fn unpack(&self) -> Vec<KeyedRow> {
        self.summaries().map(BackupSummary::into_keyed_row).collect()
    }
}

/// A block that is decompressed when the first of its rows is read.
struct OpenBlock {
    block: Block,
    plain: OnceLock<Vec<u8>>,
}

/// A backup's [`BackupHead`], from which the whole row can be read.
pub(crate) struct BackupSummary {
    open: Arc<OpenBlock>,
    index: usize,
}

impl Deref for BackupSummary {
    type Target = BackupHead;

    fn deref(&self) -> &BackupHead {
        &self.open.block.heads[self.index]
    }
}

impl BackupSummary {
    /// Decompresses and decodes the whole row. Too slow for a scan of all domains.
    pub(crate) fn read(&self) -> Versioned<BackupRecord> {
        self.row().read()
    }

    fn row(&self) -> Row {
        let OpenBlock { block, plain } = &*self.open;
        let plain = plain.get_or_init(|| {
            ZSTD.with_borrow_mut(|(_, zstd)| {
                zstd.decompress(&block.compressed, block.plain_bytes())
            })
            .expect("this process has packed the block")
        });
        let value = plain[self.bytes.start as usize..self.bytes.end as usize].into();
        Row { create_revision: self.create_revision, mod_revision: self.mod_revision, value }
    }

    fn into_keyed_row(self) -> KeyedRow {
        (self.id.clone(), self.row())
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

    /// The block that has this key, and the key's position in it.
    fn find(&self, key: &str) -> Option<(&BlockKey, &Block, usize)> {
        let hash = crc32fast::hash(key.as_bytes());
        let bucket = self.buckets.get(&(hash % BUCKETS))?;
        bucket.iter().filter(|entry| entry.0 == hash).find_map(|(_, block_key)| {
            let block = self.blocks.get(block_key)?;
            Some((block_key, block, block.heads.iter().position(|head| head.id == key)?))
        })
    }

    pub(crate) fn summary(&self, key: &str) -> Option<BackupSummary> {
        self.find(key).and_then(|(_, block, position)| block.summaries().nth(position))
    }

    pub(crate) fn get(&self, key: &str) -> Option<Row> {
        self.summary(key).map(|summary| summary.row())
    }

    fn blocks_of(&self, domain: &str) -> impl DoubleEndedIterator<Item = (&BlockKey, &Block)> {
        self.blocks.range::<(SmolStr, u32), _>((domain.into(), 0)..=(domain.into(), u32::MAX))
    }

    /// The backups of the domains that had this id, in no particular order.
    pub(crate) fn of(&self, domain: &str) -> impl Iterator<Item = BackupSummary> {
        self.blocks_of(domain).flat_map(|(_, block)| block.summaries())
    }

    /// All backups, ordered only by domain.
    pub(crate) fn summaries(&self) -> impl Iterator<Item = BackupSummary> {
        self.blocks.values().flat_map(Block::summaries)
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
            Some((key, block, at)) => {
                (block.unpack().split_off(at + 1), Bound::Excluded(key.clone()))
            }
            None => (Vec::new(), Bound::Unbounded),
        };
        let blocks = self.blocks.range::<BlockKey, _>((from, Bound::Unbounded));
        rest.into_iter().chain(blocks.flat_map(|(_, block)| block.unpack()))
    }

    /// Adds a row whose key does not exist yet.
    pub(crate) fn insert(&mut self, row: KeyedRow) {
        let mut batch = RowBatch::default();
        batch.push(row);
        self.add(batch);
    }

    /// Adds rows whose keys do not exist yet. Each affected block is compressed once.
    pub(super) fn add(&mut self, batch: RowBatch) {
        let mut entries = Vec::new();
        for (domain, added) in BTreeMap::from_iter(batch.by_domain) {
            let (mut block, mut rows, mut bytes) = match self.blocks_of(&domain).next_back() {
                Some((key, last)) => (key.clone(), last.unpack(), last.plain_bytes()),
                None => (Arc::new((domain.clone(), 0)), Vec::new(), 0),
            };
            for row in added {
                if bytes >= BLOCK_BYTES {
                    self.blocks.insert_mut(block.clone(), Block::pack(std::mem::take(&mut rows)));
                    (block, bytes) = (Arc::new((domain.clone(), block.1 + 1)), 0);
                }
                entries.push((crc32fast::hash(row.0.as_bytes()), block.clone()));
                bytes += row.1.value.len();
                rows.push(row);
            }
            self.blocks.insert_mut(block, Block::pack(rows));
        }
        self.index(entries);
    }

    /// Adds the entries of new keys. Each affected bucket grows once.
    fn index(&mut self, mut entries: Vec<(u32, BlockKey)>) {
        self.count += entries.len();
        entries.sort_unstable_by_key(|(hash, _)| hash % BUCKETS);
        for added in entries.chunk_by(|a, b| a.0 % BUCKETS == b.0 % BUCKETS) {
            let number = added[0].0 % BUCKETS;
            match self.buckets.get_mut(&number) {
                Some(bucket) => {
                    bucket.reserve_exact(added.len());
                    bucket.extend_from_slice(added);
                }
                None => self.buckets.insert_mut(number, added.to_vec()),
            }
        }
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<Row> {
        let (block, rows, position) = self.find(key)?;
        let (block, mut rows) = (block.clone(), rows.unpack());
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
    use drover_proto::store::v1::BackupContent;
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
                packed.insert((key.to_owned(), row.clone()));
                plain.insert(key.to_owned(), row);
            }
            assert_eq!(before.0.get(key).as_ref(), before.1.get(key));
            let all: Vec<_> = packed.after(None).collect();
            assert!(BTreeMap::from_iter(all.clone()) == plain);
            assert_eq!([all.len(), packed.count()], [plain.len(); 2]);
            let by_domain = packed.domains_from("").flat_map(|id| packed.of(id));
            assert!(by_domain.map(BackupSummary::into_keyed_row).eq(all.clone()));
            assert!(packed.of("web").all(|backup| domain_of(&backup.row()) == "web"));
            if let Some(at) = all.iter().position(|row| row.0 == key) {
                assert!(packed.after(Some(key)).eq(all[at + 1..].iter().cloned()));
            }
            assert!(packed.blocks.values().all(|block| block.plain_bytes() < 2 * BLOCK_BYTES));
        }
        let (mut at_once, mut batch) = (PackedRows::default(), RowBatch::default());
        plain.clone().into_iter().for_each(|row| batch.push(row));
        at_once.add(batch);
        assert!(at_once == packed && at_once.count() == packed.count());
        assert!(keys.iter().all(|key| at_once.get(key).as_ref() == plain.get(*key)));
    }

    #[test]
    fn a_summary_decompresses_its_block_only_to_read_the_row() {
        let mut packed = PackedRows::default();
        ["a", "b"].into_iter().for_each(|id| packed.insert((id.into(), row("web", 10, 2))));
        let all: Vec<_> = packed.of("web").collect();
        assert!(Arc::ptr_eq(&all[0].origin, &all[1].origin));
        assert!(all[1].id == "b" && all[1].open.plain.get().is_none());
        assert_eq!(all[0].read().mod_revision, 2);
        assert!(all[1].open.plain.get().is_some());
    }

    #[test]
    fn rows_that_are_not_backup_records_are_kept_unchanged() {
        for value in [&[][..], &[0xff; 3]] {
            let mut packed = PackedRows::default();
            let row = Row { create_revision: 1, mod_revision: 1, value: value.into() };
            packed.insert(("a".into(), row.clone()));
            assert_eq!(packed.get("a"), Some(row));
        }
    }
}
