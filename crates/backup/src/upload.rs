//! The pipeline of a backup: it reads, hashes and compresses blocks, and uploads them in packs.

use std::collections::VecDeque;
use std::io;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::timeout;
use uuid::Uuid;

use crate::domain::PACKS;
use crate::pack::{Pack, PackId, StoredBlock, block_length, block_offset};
use crate::seal::{TAG_BYTES, compress};
use crate::source::BaseDisk;
use crate::{Control, DomainBackups, Error, ErrorKind, Result, SourceDisk};

/// A pack is closed once it reaches this size.
const PACK_BYTES: u32 = 8 << 20;
/// Together with the pack size, these two bound a backup's memory.
const READS_MAX: u32 = 8;
const UPLOADS_MAX: usize = 3;
/// Reads from an unreachable Ceph cluster never end.
const READ_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a failed backup waits for its reads, so that the caller can close the snapshot.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// A block that was read from the disk.
enum Content {
    Zeros,
    Unchanged(StoredBlock),
    New { hash: [u8; 32], frame: Vec<u8> },
}

pub(crate) struct Uploader<'a> {
    domain: &'a DomainBackups,
    control: &'a Control,
    backup: Uuid,
    /// Each running read holds a permit.
    reads: Arc<Semaphore>,
    uploads: JoinSet<Result<()>>,
    /// The compressed blocks of the next pack, and their size once they are sealed.
    frames: Vec<Vec<u8>>,
    frames_size: u32,
    /// The base's packs, followed by the new ones.
    pub(crate) packs: Vec<Pack>,
    pub(crate) read_bytes: u64,
    pub(crate) uploaded_bytes: u64,
}

impl<'a> Uploader<'a> {
    pub(crate) fn new(domain: &'a DomainBackups, control: &'a Control, backup: Uuid) -> Self {
        Self {
            domain,
            control,
            backup,
            reads: Arc::new(Semaphore::new(READS_MAX as usize)),
            uploads: JoinSet::new(),
            frames: Vec::new(),
            frames_size: 0,
            packs: Vec::new(),
            read_bytes: 0,
            uploaded_bytes: 0,
        }
    }

    /// Reads the blocks `numbers`, queues those that differ from `base` for upload, and adds the
    /// non-zero ones to `blocks`.
    pub(crate) async fn copy(
        &mut self,
        disk: &SourceDisk,
        numbers: &[u32],
        base: Option<BaseDisk<'_>>,
        blocks: &mut Vec<StoredBlock>,
    ) -> Result<()> {
        let mut unread = numbers.iter().copied();
        let mut reads = VecDeque::new();
        loop {
            for number in unread.by_ref().take(READS_MAX as usize - reads.len()) {
                let previous = base.and_then(|base| base.block(number));
                reads.push_back((number, self.start_read(disk, number, previous)));
            }
            let Some((number, read)) = reads.pop_front() else { break };
            let content = match timeout(READ_TIMEOUT, read).await {
                Ok(joined) => joined?,
                Err(_) => Err(io::ErrorKind::TimedOut.into()),
            };
            match content.map_err(|error| unreadable(disk, number, &error))? {
                Content::Zeros => {}
                Content::Unchanged(block) => blocks.push(block),
                Content::New { hash, frame } => blocks.push(self.add(number, hash, frame).await?),
            }
            let length = block_length(disk.size, number);
            self.read_bytes += length;
            self.control.report(|progress| progress.done_bytes += length);
        }
        blocks.sort_unstable_by_key(|block| block.number);
        Ok(())
    }

    /// Uploads the last pack, and waits until all packs are stored.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        if !self.frames.is_empty() {
            self.upload_pack().await?;
        }
        while let Some(upload) = self.uploads.join_next().await {
            upload??;
        }
        Ok(())
    }

    /// Aborts the uploads, and waits for the reads.
    pub(crate) async fn stop(mut self) {
        self.uploads.shutdown().await;
        let _ = timeout(DRAIN_TIMEOUT, self.reads.acquire_many(READS_MAX)).await;
    }

    fn start_read(
        &self,
        disk: &SourceDisk,
        number: u32,
        previous: Option<StoredBlock>,
    ) -> JoinHandle<io::Result<Content>> {
        let permit = self.reads.clone().try_acquire_owned().expect("`copy` limits the reads");
        let (reader, length) = (disk.reader.clone(), block_length(disk.size, number));
        let hash_key = self.domain.key.hash_key();
        spawn_blocking(move || {
            let mut data = vec![0; length as usize];
            let read = reader.read_exact_at(&mut data, block_offset(number));
            drop((reader, permit));
            read.map(|()| examine(&data, &hash_key, previous))
        })
    }

    async fn add(&mut self, number: u32, hash: [u8; 32], frame: Vec<u8>) -> Result<StoredBlock> {
        let (pack, offset) = (self.packs.len() as u32, self.frames_size);
        let length = (frame.len() + TAG_BYTES) as u32;
        self.control.throttle(length.into()).await;
        self.frames.push(frame);
        self.frames_size += length;
        if self.frames_size >= PACK_BYTES {
            self.upload_pack().await?;
        }
        Ok(StoredBlock { number, pack, offset, length, hash })
    }

    async fn upload_pack(&mut self) -> Result<()> {
        if self.uploads.len() >= UPLOADS_MAX
            && let Some(upload) = self.uploads.join_next().await
        {
            upload??;
        }
        let id = PackId { backup: self.backup, unique: Uuid::new_v4() };
        let (frames, size) = (take(&mut self.frames), take(&mut self.frames_size));
        self.packs.push(Pack { id, size });
        self.uploaded_bytes += u64::from(size);
        let (domain, key) = (self.domain.clone(), self.domain.pack_key(id));
        let mut offset = 0;
        let seal = move |mut frame: Vec<u8>| {
            key.seal(offset, &mut frame);
            offset += frame.len() as u64;
            Bytes::from(frame)
        };
        self.uploads.spawn(async move {
            let parts = spawn_blocking(|| frames.into_iter().map(seal).collect()).await?;
            domain.store().put(&domain.object(PACKS, id), parts).await
        });
        Ok(())
    }
}

fn examine(data: &[u8], hash_key: &[u8; 32], previous: Option<StoredBlock>) -> Content {
    static ZEROS: [u8; 4096] = [0; 4096];
    if data.chunks(ZEROS.len()).all(|chunk| chunk == &ZEROS[..chunk.len()]) {
        return Content::Zeros;
    }
    let hash = blake3::keyed_hash(hash_key, data).into();
    match previous {
        Some(block) if block.hash == hash => Content::Unchanged(block),
        _ => Content::New { hash, frame: compress(data) },
    }
}

fn unreadable(disk: &SourceDisk, number: u32, error: &io::Error) -> Error {
    let (id, offset) = (&disk.id, block_offset(number));
    let message = format!("cannot read disk {id} at byte {offset}: {error}: check its pool");
    Error::new(ErrorKind::Source, message)
}
