//! The first pass over a disk whose destination has a base. Batches wait in a window while their
//! digests are compared, so that both sides read their volumes at the same time.

use std::collections::VecDeque;

use drover_copy::digest::{self, BlockHasher, Key};

use super::super::blocks::{BlockBatch, DiskPass};
use super::super::comparison::{Reply, Request};
use super::super::link::protocol_error;
use super::super::wire::MessageKind;
use super::super::{IDLE_TIMEOUT, MigrationError};
use super::SourceSession;

/// The most batches that wait, each with a buffer of 1 MiB. It covers a round trip of 8 ms at 2 GB/s.
pub(super) const WINDOW_MAX: usize = 16;

/// The batches whose digests were sent.
pub(super) struct Comparisons {
    key: Key,
    hasher: BlockHasher,
    /// Each with its buffer and its number of digests, oldest first.
    waiting: VecDeque<(BlockBatch, Vec<u8>, usize)>,
    /// The replies for the first of those.
    replies: VecDeque<Reply>,
}

impl Comparisons {
    pub(super) fn new() -> Result<Self, MigrationError> {
        let key = digest::random_key().map_err(MigrationError::link("choosing a digest key"))?;
        let hasher = BlockHasher::new(&key);
        Ok(Self { key, hasher, waiting: VecDeque::new(), replies: VecDeque::new() })
    }

    /// Takes the payload of COMPARED.
    pub(super) fn add_reply(&mut self, payload: &[u8]) -> Result<(), MigrationError> {
        let Some((.., blocks)) = self.waiting.get(self.replies.len()) else {
            return Err(MigrationError::Protocol("COMPARED without COMPARE".into()));
        };
        self.replies.push_back(Reply::decode(payload, *blocks).map_err(protocol_error)?);
        Ok(())
    }
}

impl SourceSession<'_, '_> {
    /// Sends a batch of a pass, or first its digests if the destination may have some blocks.
    pub(super) fn compare_or_send(
        &mut self,
        pass: &DiskPass<'_>,
        batch: BlockBatch,
        buffer: Vec<u8>,
    ) -> Result<(), MigrationError> {
        let Some(comparisons) = self.comparisons.as_mut().filter(|_| batch.may_have_base) else {
            return self.send_blocks(batch, buffer);
        };
        let (key, disk, end) = (comparisons.key, pass.disk(), pass.position());
        let mut request = Request { key, disk, end, extents: Vec::new(), digests: Vec::new() };
        for (extent, data) in batch.located().filter(|(extent, _)| !extent.zero) {
            request.extents.push(extent);
            request.digests.extend(comparisons.hasher.digests(&buffer[data]));
        }
        comparisons.waiting.push_back((batch, buffer, request.digests.len()));
        let payload = request.encode();
        self.totals.bytes += payload.len() as u64;
        self.link()?.send(MessageKind::Compare, &payload)
    }

    /// Sends the differing blocks of the batches that have a reply, until at most `keep` are waiting.
    pub(super) fn send_compared(
        &mut self,
        pass: &mut DiskPass<'_>,
        keep: usize,
    ) -> Result<(), MigrationError> {
        while let Some(comparisons) = &mut self.comparisons {
            if let Some(reply) = comparisons.replies.pop_front()
                && let Some((batch, buffer, _)) = comparisons.waiting.pop_front()
            {
                pass.set_blank_until(reply.blank_until);
                let rest = batch.without(&reply.equal);
                self.report.disk_reused_bytes += (batch.data_bytes - rest.data_bytes) as u64;
                self.send_blocks(rest, buffer)?;
            } else if comparisons.waiting.len() > keep {
                self.receive_notice(MessageKind::Compared, IDLE_TIMEOUT)?;
            } else {
                break;
            }
        }
        Ok(())
    }
}
