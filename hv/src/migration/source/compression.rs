//! Turns PAGES and DISK messages into COMPRESSED ones, on the thread that sends them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use drover_copy::compression::Compressor;

use super::super::link::Link;
use super::super::pacing::TcpCounters;
use super::super::wire::MessageKind;

/// With less unsent data than this, the link would be idle before a message is compressed.
const BACKLOG_BYTES_MIN: u32 = 64 << 10;

/// Shared by all connections.
#[derive(Debug, Default)]
pub(super) struct Compression {
    /// The destination accepts COMPRESSED.
    pub(super) is_accepted: AtomicBool,
    /// The migration is near its bandwidth limit, which then counts as a backlog.
    pub(super) is_paced: AtomicBool,
    pub(super) saved_bytes: AtomicU64,
}

/// The compressor of one connection.
pub(super) struct LinkCompressor {
    shared: Arc<Compression>,
    compressor: Compressor,
    plain: Vec<u8>,
    packed: Vec<u8>,
}

impl LinkCompressor {
    pub(super) fn new(shared: &Arc<Compression>) -> Self {
        let (shared, compressor) = (Arc::clone(shared), Compressor::default());
        Self { shared, compressor, plain: Vec::new(), packed: Vec::new() }
    }

    /// The payload of COMPRESSED, or `None` to send the message as it is. `write` appends the
    /// message's payload, because the guest may change its memory while zstd reads it.
    pub(super) fn compress(
        &mut self,
        link: &Link,
        (kind, length): (MessageKind, usize),
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Option<&[u8]> {
        if !self.shared.is_accepted.load(Relaxed) {
            return None;
        }
        let has_backlog = || {
            self.shared.is_paced.load(Relaxed)
                || TcpCounters::of(link.stream()).unsent >= BACKLOG_BYTES_MIN
        };
        let is_packed = self.compressor.is_worthwhile(has_backlog) && {
            self.plain.clear();
            write(&mut self.plain);
            self.compressor.compress(&self.plain, &mut self.packed)
        };
        if is_packed {
            self.packed.splice(..0, (kind as u16).to_le_bytes());
            self.shared
                .saved_bytes
                .fetch_add(length.saturating_sub(self.packed.len()) as u64, Relaxed);
        }
        let sent = if is_packed { self.packed.len() } else { length };
        self.compressor.count_sent(sent, Instant::now());
        is_packed.then_some(&self.packed)
    }
}
