//! Received pages and blocks: all connections write them to memory and disks through the inbox,
//! which counts them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use drover_copy::compression::decompress;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::super::failure_signal::FailureSignal;
use super::super::link::{IncomingMessage, Link, protocol_error};
use super::super::wire::{self, EXTENT_BYTES, MessageKind, RUN_BYTES, TransferTotals};
use super::super::{IDLE_TIMEOUT, MigrationError, pages};
use super::disks::DestinationDisks;
use crate::memory::GuestMemory;

/// Shared by the threads of all connections.
pub(super) struct Inbox {
    memory: GuestMemory,
    pub(super) disks: DestinationDisks,
    /// The total that was received over all connections and written to memory or disks.
    received: Mutex<TransferTotals>,
    /// Notified when the total has changed, and after a failure.
    more: Condvar,
    pub(super) failure: FailureSignal,
    /// The first pass over memory is in progress: pages have to be allocated, and the threads have
    /// a low priority.
    first_pass: AtomicBool,
}

/// The buffers of one connection. Each grows to the longest message, which the protocol bounds.
#[derive(Default)]
pub(super) struct Buffers {
    received: Vec<u8>,
    decompressed: Vec<u8>,
}

/// The unread part of a PAGES or DISK message.
enum Payload<'a> {
    Socket(&'a mut Link, &'a mut Vec<u8>),
    Memory(&'a [u8]),
}

impl Payload<'_> {
    /// The next `length` bytes.
    fn take(&mut self, length: usize) -> Result<&[u8], MigrationError> {
        match self {
            Self::Socket(link, buffer) => {
                if buffer.len() < length {
                    buffer.resize(length, 0);
                }
                link.receive_exact(&mut buffer[..length])?;
                Ok(&buffer[..length])
            }
            Self::Memory(rest) => rest
                .split_off(..length)
                .ok_or_else(|| MigrationError::Protocol("a compressed message ends early".into())),
        }
    }

    /// Fills these buffers, from a socket without a copy.
    ///
    /// # Safety
    /// They must be writable memory during the call, to which nothing holds a reference.
    unsafe fn fill(&mut self, buffers: &mut [libc::iovec]) -> Result<(), MigrationError> {
        if let Self::Socket(link, _) = self {
            // SAFETY: the caller guarantees it.
            return unsafe { link.receive_buffers(buffers) };
        }
        for buffer in buffers {
            let part = self.take(buffer.iov_len)?;
            // SAFETY: the caller guarantees that the buffer is writable, and it is as long as `part`.
            unsafe {
                buffer.iov_base.cast::<u8>().copy_from_nonoverlapping(part.as_ptr(), part.len())
            };
        }
        Ok(())
    }
}

/// The kind and the payload of the message in the payload of COMPRESSED.
fn unpack<'a>(
    packed: &[u8],
    buffer: &'a mut Vec<u8>,
) -> Result<(MessageKind, &'a [u8]), MigrationError> {
    let invalid = |why: &str| MigrationError::Protocol(format!("a compressed message: {why}"));
    let (kind, frame) = packed.split_first_chunk().ok_or_else(|| invalid("it is empty"))?;
    let mut kinds = [MessageKind::Pages, MessageKind::Disk].into_iter();
    let kind = kinds.find(|known| *known as u16 == u16::from_le_bytes(*kind));
    let kind = kind.ok_or_else(|| invalid("it is neither PAGES nor DISK"))?;
    buffer.resize(kind.length_max(), 0);
    let length = decompress(frame, buffer).map_err(|error| invalid(&error.to_string()))?;
    Ok((kind, &buffer[..length]))
}

impl Inbox {
    pub(super) fn new(
        memory: GuestMemory,
        disks: DestinationDisks,
    ) -> Result<Self, MigrationError> {
        Ok(Self {
            memory,
            disks,
            received: Mutex::default(),
            more: Condvar::new(),
            failure: FailureSignal::new()?,
            first_pass: AtomicBool::new(true),
        })
    }

    fn received(&self) -> MutexGuard<'_, TransferTotals> {
        self.received.lock()
    }

    pub(super) fn is_first_pass(&self) -> bool {
        self.first_pass.load(Ordering::Relaxed)
    }

    pub(super) fn end_first_pass(&self) {
        self.first_pass.store(false, Ordering::Relaxed);
    }

    /// Reports that a connection has failed.
    pub(super) fn fail(&self, error: MigrationError) {
        self.failure.fail(error);
        // Taking the lock makes sure that no thread is between its check for a failure and its
        // wait.
        drop(self.received());
        self.more.notify_all();
    }

    /// Receives the payload of a message with guest data. The data is counted only after the write
    /// and any due sync have succeeded.
    pub(super) fn receive_data(
        &self,
        link: &mut Link,
        message: &IncomingMessage,
        buffers: &mut Buffers,
    ) -> Result<(), MigrationError> {
        let Buffers { received, decompressed } = buffers;
        let (mut kind, mut length) = (message.kind, message.length);
        let mut payload = Payload::Socket(link, received);
        if kind == MessageKind::Compressed {
            let content;
            (kind, content) = unpack(payload.take(length)?, decompressed)?;
            (length, payload) = (content.len(), Payload::Memory(content));
        }
        let data = match kind {
            MessageKind::Pages => self.receive_pages(&mut payload, length)?,
            MessageKind::Disk => self.receive_blocks(&mut payload, length)?,
            kind => {
                return Err(MigrationError::Protocol(format!(
                    "unexpected {kind:?} during pre-copy"
                )));
            }
        };
        self.received().add(data);
        self.more.notify_all();
        Ok(())
    }

    /// Waits until the total that the source has sent was received. `now`: fails if it was not
    /// received yet, as there is no other connection. `exactly`: fails if more was received.
    pub(super) fn wait_for_total(
        &self,
        sent: TransferTotals,
        now: bool,
        exactly: bool,
    ) -> Result<(), MigrationError> {
        let mut received = self.received();
        let mut deadline = Instant::now() + IDLE_TIMEOUT;
        loop {
            if received.reaches(sent) {
                if exactly && *received != sent {
                    let what = format!("{sent:?} was sent, {:?} received", *received);
                    return Err(MigrationError::Protocol(what));
                }
                return Ok(());
            }
            self.failure.check()?;
            let left = deadline.saturating_duration_since(Instant::now());
            if now || left.is_zero() {
                let what = format!("{sent:?} was sent, {:?} received", *received);
                return Err(MigrationError::Protocol(what));
            }
            let before = *received;
            self.more.wait_for(&mut received, left);
            if *received != before {
                deadline = Instant::now() + IDLE_TIMEOUT;
            }
        }
    }

    /// Reads the pages into guest memory.
    fn receive_pages(
        &self,
        payload: &mut Payload<'_>,
        length: usize,
    ) -> Result<TransferTotals, MigrationError> {
        let (table, count, data_bytes) = receive_table(payload, length, RUN_BYTES)?;
        let runs = wire::decode_runs(&table, count, data_bytes).map_err(protocol_error)?;
        let mut buffers = Vec::with_capacity(runs.len());
        let mut pages = 0;
        for run in &runs {
            let mut here = Vec::new();
            if !pages::gather(&self.memory, run, &mut here) {
                return Err(MigrationError::Protocol(format!("{run:?} is outside of memory")));
            }
            if run.zero {
                for buffer in here {
                    // SAFETY: `gather` made it from mapped guest memory, and no guest runs here.
                    unsafe { buffer.iov_base.cast::<u8>().write_bytes(0, buffer.iov_len) };
                }
            } else {
                buffers.extend(here);
            }
            pages += u64::from(run.pages);
        }
        if self.is_first_pass() {
            pages::populate(&buffers);
        }
        // SAFETY: the buffers are mapped guest memory, to which nothing holds a reference.
        unsafe { payload.fill(&mut buffers) }?;
        Ok(TransferTotals { pages, disk_bytes: 0 })
    }

    /// Writes the blocks to the disks.
    fn receive_blocks(
        &self,
        payload: &mut Payload<'_>,
        length: usize,
    ) -> Result<TransferTotals, MigrationError> {
        let (table, count, data_bytes) = receive_table(payload, length, EXTENT_BYTES)?;
        let extents = wire::decode_extents(&table, count, data_bytes).map_err(protocol_error)?;
        self.disks.write(&extents, payload.take(data_bytes)?)?;
        let disk_bytes = extents.iter().map(|extent| extent.bytes).sum();
        Ok(TransferTotals { pages: 0, disk_bytes })
    }
}

/// Receives the table at the start of a `length`-byte payload. Returns the table, its entry count
/// and the length of the data that follows.
fn receive_table(
    payload: &mut Payload<'_>,
    length: usize,
    entry_bytes: usize,
) -> Result<(Vec<u8>, usize, usize), MigrationError> {
    let mut count = [0; 4];
    count.copy_from_slice(payload.take(4)?);
    let count = u32::from_le_bytes(count) as usize;
    let table_bytes = count.saturating_mul(entry_bytes);
    let Some(data_bytes) = length.checked_sub(4).and_then(|rest| rest.checked_sub(table_bytes))
    else {
        let what = format!("a table of {count} entries in a message of {length} bytes");
        return Err(MigrationError::Protocol(what));
    };
    Ok((payload.take(table_bytes)?.to_vec(), count, data_bytes))
}
