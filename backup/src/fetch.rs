//! The pipeline of a restore or verification: it downloads, decrypts and checks blocks ahead of use.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::vec;

use tokio::task::{JoinHandle, spawn_blocking};

use crate::domain::PACKS;
use crate::error::optional;
use crate::pack::{Pack, PackId, StoredBlock, block_length, block_offset};
use crate::seal::decompress;
use crate::{Control, DomainBackups, Error, Result};

/// The most blocks that one request reads.
pub(crate) const RUN_BLOCKS_MAX: usize = 8;
/// Together with the length of a run, this bounds the memory.
const REQUESTS_MAX: usize = 4;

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
    pending: Peekable<vec::IntoIter<StoredBlock>>,
    requests: VecDeque<JoinHandle<Result<Vec<Block>>>>,
    /// An error stays, so that no caller can skip the blocks that failed.
    ready: Result<vec::IntoIter<Block>>,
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
            ready: Ok(Vec::new().into_iter()),
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Block>> {
        loop {
            if let Some(block) = self.ready.as_mut().map_err(|error| error.clone())?.next() {
                self.control.report(|progress| progress.done_bytes += block.data.len() as u64);
                return Ok(Some(block));
            }
            while self.requests.len() < REQUESTS_MAX
                && let Some(run) = self.next_run()
            {
                self.request(run);
            }
            let Some(request) = self.requests.front_mut() else { return Ok(None) };
            let blocks = self.control.unless_cancelled(async { request.await? }).await;
            self.ready = blocks.map(Vec::into_iter);
            self.requests.pop_front().inspect(JoinHandle::abort);
        }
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
        let (domain, control, disk_size) =
            (self.domain.clone(), self.control.clone(), self.disk_size);
        let pack = self.packs[run[0].pack as usize].id;
        let start = u64::from(run[0].offset);
        let length: u64 = run.iter().map(|block| u64::from(block.length)).sum();
        self.requests.push_back(tokio::spawn(async move {
            control.throttle(length).await;
            let name = domain.object(PACKS, pack);
            let data = optional(domain.store().get(&name, start..start + length).await)?;
            let data = data.ok_or_else(|| Error::damaged(&name, "is missing"))?;
            spawn_blocking(move || open_run(&domain, pack, disk_size, &run, data)).await?
        }));
    }
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        self.requests.iter().for_each(JoinHandle::abort);
    }
}

fn open_run(
    domain: &DomainBackups,
    pack: PackId,
    disk_size: u64,
    run: &[StoredBlock],
    mut sealed: Vec<u8>,
) -> Result<Vec<Block>> {
    let (key, hash_key) = (domain.pack_key(pack), domain.key.hash_key());
    let mut rest = sealed.as_mut_slice();
    let open = |block: &StoredBlock| {
        let offset = block_offset(block.number);
        let data = (rest.split_off_mut(..block.length as usize))
            .and_then(|sealed| key.open(block.offset.into(), sealed))
            .and_then(|frame| decompress(frame, block_length(disk_size, block.number) as usize))
            .filter(|data| blake3::keyed_hash(&hash_key, data) == block.hash);
        data.map(|data| Block { offset, data }).ok_or_else(|| {
            let name = domain.object(PACKS, pack);
            Error::damaged(format!("the block at byte {offset}, stored in {name},"), "is damaged")
        })
    };
    run.iter().map(open).collect()
}
