//! The pipeline of a restore or verification: it downloads, decrypts and checks blocks ahead of use.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::vec;

use bytes::{Bytes, BytesMut};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::domain::PACKS;
use crate::error::optional;
use crate::pack::{Pack, PackId, StoredBlock, block_length, block_offset};
use crate::seal::decompress;
use crate::{Control, DomainBackups, Error, Result};

/// The most blocks that one request reads.
pub(crate) const RUN_BLOCKS_MAX: usize = 8;
/// After incremental backups, runs are short, and many requests are needed to hide their latency.
const REQUESTS_MAX: usize = 12;
/// No request starts while this much data is requested. With `OPENING_MAX`, it bounds the memory.
const REQUESTED_BYTES_MAX: u64 = 16 << 20;
const OPENING_MAX: usize = 4;

/// A verified, non-zero block of a disk.
#[derive(Debug)]
pub struct Block {
    /// The position on the disk, a multiple of [`crate::BLOCK_BYTES`].
    pub offset: u64,
    /// The contents. Only a disk's last block is shorter than [`crate::BLOCK_BYTES`].
    pub data: Vec<u8>,
}

/// Delivers blocks of one disk in order.
#[derive(Debug)]
pub(crate) struct Fetcher {
    domain: DomainBackups,
    control: Control,
    disk_size: u64,
    packs: Vec<Pack>,
    // A block passes through these four queues.
    pending: Peekable<vec::IntoIter<StoredBlock>>,
    requests: VecDeque<JoinHandle<Result<Vec<SealedBlock>>>>,
    downloaded: vec::IntoIter<SealedBlock>,
    opening: VecDeque<JoinHandle<Result<Block>>>,
    /// The size of the blocks in `requests` and `downloaded`.
    requested_bytes: u64,
    /// An error stays, so that no caller can skip the blocks that failed.
    failure: Option<Error>,
}

#[derive(Debug)]
struct SealedBlock {
    stored: StoredBlock,
    data: BytesMut,
}

impl Fetcher {
    pub(crate) fn new(
        domain: &DomainBackups,
        control: &Control,
        disk_size: u64,
        packs: Vec<Pack>,
        blocks: Vec<StoredBlock>,
    ) -> Self {
        Self {
            domain: domain.clone(),
            control: control.clone(),
            disk_size,
            packs,
            pending: blocks.into_iter().peekable(),
            requests: VecDeque::new(),
            downloaded: Vec::new().into_iter(),
            opening: VecDeque::new(),
            requested_bytes: 0,
            failure: None,
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Block>> {
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }
        let result = self.control.clone().unless_cancelled(self.advance()).await;
        result.inspect_err(|error| self.failure = Some(error.clone()))
    }

    /// A task leaves its queue only once it has finished, which makes this cancel safe.
    async fn advance(&mut self) -> Result<Option<Block>> {
        while self.opening.len() < OPENING_MAX {
            while self.requests.len() < REQUESTS_MAX
                && self.requested_bytes < REQUESTED_BYTES_MAX
                && let Some(run) = self.next_run()
            {
                self.request(run);
            }
            if let Some(sealed) = self.downloaded.next() {
                self.requested_bytes -= u64::from(sealed.stored.length);
                let (domain, disk_size) = (self.domain.clone(), self.disk_size);
                let pack = self.packs[sealed.stored.pack as usize].id;
                self.opening
                    .push_back(spawn_blocking(move || sealed.open(&domain, pack, disk_size)));
            } else if let Some(request) = self.requests.front_mut()
                && (request.is_finished() || self.opening.is_empty())
            {
                self.downloaded = request.await??.into_iter();
                self.requests.pop_front();
            } else {
                break;
            }
        }
        let Some(opening) = self.opening.front_mut() else { return Ok(None) };
        let block = opening.await??;
        self.opening.pop_front();
        self.control.report(|progress| progress.done_bytes += block.data.len() as u64);
        Ok(Some(block))
    }

    /// Takes the next blocks that are adjacent in one pack.
    fn next_run(&mut self) -> Option<Vec<StoredBlock>> {
        let mut last = self.pending.next()?;
        let mut run = vec![last];
        while run.len() < RUN_BLOCKS_MAX
            && let Some(block) = self.pending.next_if(|block| {
                block.pack == last.pack && block.offset == last.offset + last.length
            })
        {
            run.push(block);
            last = block;
        }
        Some(run)
    }

    fn request(&mut self, run: Vec<StoredBlock>) {
        let (domain, control) = (self.domain.clone(), self.control.clone());
        let name = domain.object(PACKS, self.packs[run[0].pack as usize].id);
        let start = u64::from(run[0].offset);
        let length: u64 = run.iter().map(|block| u64::from(block.length)).sum();
        self.requested_bytes += length;
        self.requests.push_back(tokio::spawn(async move {
            control.throttle(length).await;
            let data = optional(domain.store().get(&name, start..start + length).await)?;
            let data = data.ok_or_else(|| Error::damaged(&name, "is missing"))?;
            let mut rest = BytesMut::from(Bytes::from(data));
            // The blocks of a truncated pack are short, and fail to open.
            let split = |stored: StoredBlock| {
                let data = rest.split_to(rest.len().min(stored.length as usize));
                SealedBlock { stored, data }
            };
            Ok(run.into_iter().map(split).collect())
        }));
    }
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        self.requests.iter().for_each(JoinHandle::abort);
    }
}

impl SealedBlock {
    fn open(mut self, domain: &DomainBackups, pack: PackId, disk_size: u64) -> Result<Block> {
        let StoredBlock { number, offset: position, hash, .. } = self.stored;
        let offset = block_offset(number);
        let data = (domain.pack_key(pack).open(position.into(), &mut self.data))
            .and_then(|frame| decompress(frame, block_length(disk_size, number) as usize))
            .filter(|data| blake3::keyed_hash(&domain.key.hash_key(), data) == hash);
        data.map(|data| Block { offset, data }).ok_or_else(|| {
            let name = domain.object(PACKS, pack);
            Error::damaged(format!("the block at byte {offset}, stored in {name},"), "is damaged")
        })
    }
}
