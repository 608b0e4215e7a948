//! The source's additional connections. Each has a thread, which sends messages that the mover (the
//! migration's own thread) has prepared. All read from one short queue, so that a slow connection
//! takes fewer messages and none waits for another. When the queue is full, the mover sends on its
//! own connection.
//!
//! A message counts as sent when it is in the queue. Whether all has arrived is known only from the
//! destination, which acknowledges the total over all connections.

use std::collections::VecDeque;
use std::net::{Shutdown, TcpStream};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use parking_lot::{Condvar, Mutex, MutexGuard};
use vm_memory::{Bytes, GuestAddress};

use super::super::failure_signal::FailureSignal;
use super::super::link::{Link, iovec};
use super::super::low_priority::LowPriorityGuard;
use super::super::wire::{self, DATA_BYTES_MAX, HEADER_BYTES, MessageKind, PageRun};
use super::super::{MigrationError, blocks, pages};
use super::compression::{Compression, LinkCompressor};
use crate::memory::{GuestMemory, backing_file};

/// Maximum number of messages in the queue for each thread, so that the threads are busy while the
/// mover reads from a disk or sends a message itself.
const QUEUED_PER_THREAD_MAX: usize = 2;
/// Longer runs of pages are sent without a copy, except with encryption, which replaces the copy.
/// A page that changes on the way is dirty, and so is sent again.
const ZERO_COPY_BYTES_MIN: u64 = 128 << 10;
const STACK_BYTES: usize = 128 << 10;

/// A PAGES or DISK message.
pub(super) struct DataMessage {
    kind: MessageKind,
    table: Vec<u8>,
    data_bytes: usize,
    data: MessageData,
}

/// The data of a message.
enum MessageData {
    /// Pages of guest memory, which are read when the message is sent.
    Pages(Vec<PageRun>),
    /// Ranges of a buffer.
    Blocks(Vec<u8>, Vec<Range<usize>>),
}

impl DataMessage {
    pub(super) fn pages(batch: pages::PageBatch) -> Self {
        let table = wire::encode_runs(&batch.runs);
        let data = MessageData::Pages(batch.runs);
        Self { kind: MessageKind::Pages, table, data_bytes: batch.data_bytes, data }
    }

    /// A message with blocks that were read into this buffer.
    pub(super) fn blocks(batch: blocks::BlockBatch, buffer: Vec<u8>) -> Self {
        let table = wire::encode_extents(&batch.extents);
        let data = MessageData::Blocks(buffer, batch.data);
        Self { kind: MessageKind::Disk, table, data_bytes: batch.data_bytes, data }
    }

    fn length(&self) -> usize {
        self.table.len() + self.data_bytes
    }

    /// Size on the wire, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        (HEADER_BYTES + self.length()) as u64
    }

    /// Sends the message, compressed if that is worthwhile.
    pub(super) fn send(
        &self,
        link: &mut Link,
        memory: &GuestMemory,
        compressor: &mut LinkCompressor,
    ) -> Result<(), MigrationError> {
        let write = |payload: &mut Vec<u8>| self.copy_payload(memory, payload);
        match compressor.compress(link, (self.kind, self.length()), write) {
            Some(packed) => link.send(MessageKind::Compressed, packed),
            None => self.send_plain(link, memory),
        }
    }

    fn copy_payload(&self, memory: &GuestMemory, payload: &mut Vec<u8>) {
        payload.extend(&self.table);
        match &self.data {
            MessageData::Pages(runs) => {
                for run in runs.iter().filter(|run| !run.zero) {
                    let start = GuestAddress(run.start);
                    let copied = memory.write_all_volatile_to(start, payload, run.bytes() as usize);
                    assert!(copied.is_ok(), "a dirty page outside of memory");
                }
            }
            MessageData::Blocks(bytes, ranges) => {
                ranges.iter().for_each(|range| payload.extend(&bytes[range.clone()]));
            }
        }
    }

    fn send_plain(&self, link: &mut Link, memory: &GuestMemory) -> Result<(), MigrationError> {
        let header = wire::header(self.kind, self.length());
        let mut buffers = vec![iovec(&header), iovec(&self.table)];
        match &self.data {
            MessageData::Pages(runs) => {
                for run in runs.iter().filter(|run| !run.zero) {
                    if link.uses_sendfile
                        && run.bytes() >= ZERO_COPY_BYTES_MIN
                        && let Some(range) = pages::file_range(memory, run)
                    {
                        // SAFETY: as below.
                        unsafe { link.send_buffers(&mut std::mem::take(&mut buffers)) }?;
                        link.send_file(backing_file(memory), range)?;
                        continue;
                    }
                    let gathered = pages::gather(memory, run, &mut buffers);
                    assert!(gathered, "a dirty page outside of memory");
                }
            }
            MessageData::Blocks(bytes, ranges) => {
                buffers.extend(ranges.iter().map(|range| iovec(&bytes[range.clone()])));
            }
        }
        // SAFETY: the buffers are the header, the table, and mapped guest memory or parts of a
        // vector, all alive and borrowed until the call returns.
        unsafe { link.send_buffers(&mut buffers) }
    }

    /// The buffer of a message with blocks.
    pub(super) fn into_buffer(self) -> Option<Vec<u8>> {
        match self.data {
            MessageData::Pages(_) => None,
            MessageData::Blocks(buffer, _) => Some(buffer),
        }
    }
}

/// Free buffers for messages with blocks.
#[derive(Debug, Default)]
pub(super) struct BufferPool(Vec<Vec<u8>>);

impl BufferPool {
    /// Reuses or allocates a buffer. The number of buffers is at most the number of queued and
    /// in-flight messages plus one.
    pub(super) fn take(&mut self) -> Vec<u8> {
        self.0.pop().unwrap_or_else(|| vec![0; DATA_BYTES_MAX])
    }

    pub(super) fn put(&mut self, buffer: Option<Vec<u8>>) {
        self.0.extend(buffer);
    }
}

#[derive(Default)]
struct QueueState {
    messages: VecDeque<DataMessage>,
    /// Buffers of sent messages.
    buffers: Vec<Vec<u8>>,
    ended: bool,
}

struct SendQueue {
    state: Mutex<QueueState>,
    /// Notified when there is a message, and at the end.
    more: Condvar,
    failure: FailureSignal,
    memory: GuestMemory,
    compression: Arc<Compression>,
    /// The first pass over memory has ended, and with it the threads' low priority.
    first_pass_over: AtomicBool,
}

impl SendQueue {
    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock()
    }

    /// Waits for the next message, or returns `None` on shutdown. No timeout is needed: the
    /// migration has its own time limits and shuts the queue down when it ends.
    fn next(&self) -> Option<DataMessage> {
        let mut state = self.state();
        loop {
            if state.ended {
                return None;
            }
            if let Some(message) = state.messages.pop_front() {
                return Some(message);
            }
            self.more.wait(&mut state);
        }
    }

    fn send_messages(&self, mut link: Link) {
        let mut priority = LowPriorityGuard::begin();
        let mut compressor = LinkCompressor::new(&self.compression);
        while let Some(message) = self.next() {
            if self.first_pass_over.load(Ordering::Relaxed) {
                priority.end();
            }
            priority.end_in_time();
            let sent = message.send(&mut link, &self.memory, &mut compressor);
            self.state().buffers.extend(message.into_buffer());
            if let Err(error) = sent {
                return self.failure.fail(error);
            }
        }
    }
}

/// The additional connections and their threads. Dropping it stops the threads.
pub(super) struct Senders {
    queue: Arc<SendQueue>,
    threads: Vec<(TcpStream, JoinHandle<()>)>,
}

impl Senders {
    pub(super) fn new(
        memory: GuestMemory,
        compression: Arc<Compression>,
    ) -> Result<Self, MigrationError> {
        let queue = SendQueue {
            state: Mutex::default(),
            more: Condvar::new(),
            failure: FailureSignal::new()?,
            memory,
            compression,
            first_pass_over: AtomicBool::new(false),
        };
        Ok(Self { queue: Arc::new(queue), threads: Vec::new() })
    }

    /// Adds a connection that the destination has accepted, with a thread for it.
    pub(super) fn add(&mut self, link: Link) -> Result<(), MigrationError> {
        let handle = link.handle()?;
        let queue = Arc::clone(&self.queue);
        let thread = std::thread::Builder::new()
            .name("mover-link".into())
            .stack_size(STACK_BYTES)
            .spawn(move || queue.send_messages(link))
            .map_err(MigrationError::link("starting a thread for a connection"))?;
        self.threads.push((handle, thread));
        Ok(())
    }

    pub(super) fn failure(&self) -> &FailureSignal {
        &self.queue.failure
    }

    /// Ends the threads' low priority, after the first pass over memory.
    pub(super) fn end_low_priority(&self) {
        self.queue.first_pass_over.store(true, Ordering::Relaxed);
    }

    /// Puts a message into the queue; returns it when the queue is full. Buffers of sent messages
    /// go to `buffers`.
    pub(super) fn offer(
        &self,
        message: DataMessage,
        buffers: &mut BufferPool,
    ) -> Result<Option<DataMessage>, MigrationError> {
        self.queue.failure.check()?;
        let mut state = self.queue.state();
        buffers.0.append(&mut state.buffers);
        if state.messages.len() >= QUEUED_PER_THREAD_MAX * self.threads.len() {
            return Ok(Some(message));
        }
        state.messages.push_back(message);
        drop(state);
        self.queue.more.notify_one();
        Ok(None)
    }
}

impl Drop for Senders {
    fn drop(&mut self) {
        self.queue.state().ended = true;
        self.queue.more.notify_all();
        for (socket, thread) in self.threads.drain(..) {
            // Unblocks a thread in network I/O. Fails if the connection is already broken.
            let _ = socket.shutdown(Shutdown::Both);
            if thread.join().is_err() {
                tracing::error!("a migration connection thread panicked");
            }
        }
    }
}
