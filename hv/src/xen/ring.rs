//! Byte rings in a page shared with the guest, as used by XenStore and the Xen console.

use std::sync::atomic::{AtomicU32, Ordering};

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, VolatileMemory};

use crate::memory::GuestMemory;

/// The layout of a ring in its page. Indexes are free-running; their low bits are the offset.
#[derive(Debug, Clone, Copy)]
pub(super) struct ByteRing {
    pub(super) data: u64,
    /// A power of two.
    pub(super) bytes: u32,
    pub(super) consumer: u64,
    pub(super) producer: u64,
}

/// The guest wrote invalid ring indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BrokenRing;

impl ByteRing {
    fn index(memory: &GuestMemory, at: u64) -> Result<u32, BrokenRing> {
        let slice = memory.get_slice(GuestAddress(at), 4).map_err(|_| BrokenRing)?;
        let index = slice.get_atomic_ref::<AtomicU32>(0).map_err(|_| BrokenRing)?;
        Ok(index.load(Ordering::Acquire))
    }

    fn advance(memory: &GuestMemory, at: u64, to: u32) -> Result<(), BrokenRing> {
        memory.store(to, GuestAddress(at), Ordering::Release).map_err(|_| BrokenRing)
    }

    /// Returns the consumer index, the producer index and the number of bytes in the ring.
    fn fill(&self, memory: &GuestMemory, page: u64) -> Result<(u32, u32, u32), BrokenRing> {
        let consumer = Self::index(memory, page + self.consumer)?;
        let producer = Self::index(memory, page + self.producer)?;
        let used = producer.wrapping_sub(consumer);
        if used > self.bytes { Err(BrokenRing) } else { Ok((consumer, producer, used)) }
    }

    /// Reads up to `most` bytes from the ring.
    pub(super) fn take(
        &self,
        memory: &GuestMemory,
        page: u64,
        most: usize,
        into: &mut Vec<u8>,
    ) -> Result<usize, BrokenRing> {
        let (consumer, _, used) = self.fill(memory, page)?;
        let count = used.min(u32::try_from(most).unwrap_or(u32::MAX));
        for index in 0..count {
            let at = u64::from(consumer.wrapping_add(index) & (self.bytes - 1));
            into.push(
                memory.read_obj(GuestAddress(page + self.data + at)).map_err(|_| BrokenRing)?,
            );
        }
        if count > 0 {
            Self::advance(memory, page + self.consumer, consumer.wrapping_add(count))?;
        }
        Ok(count as usize)
    }

    /// Writes as many bytes as fit, and returns their number.
    pub(super) fn put(
        &self,
        memory: &GuestMemory,
        page: u64,
        bytes: &[u8],
    ) -> Result<usize, BrokenRing> {
        let (_, producer, used) = self.fill(memory, page)?;
        let count = (self.bytes - used).min(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
        for (index, byte) in (0..count).zip(bytes) {
            let at = u64::from(producer.wrapping_add(index) & (self.bytes - 1));
            memory.write_obj(*byte, GuestAddress(page + self.data + at)).map_err(|_| BrokenRing)?;
        }
        if count > 0 {
            Self::advance(memory, page + self.producer, producer.wrapping_add(count))?;
        }
        Ok(count as usize)
    }
}
