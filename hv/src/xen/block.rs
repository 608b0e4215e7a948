//! Translates the ring of a Xen disk (`io/blkif.h`) into virtio-blk requests.
//!
//! Virtio keeps a request's header and status in guest memory, so each request has a slot for them
//! in the ring's scratch area (its *notes*). The guest can write there, but gains no more than a
//! virtio driver that modifies its own header.

use std::sync::Arc;

use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_S_OK, VIRTIO_BLK_S_UNSUPP, VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_FLUSH,
    VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT,
};
use vm_memory::{Bytes, GuestAddress};

use super::caller::{u16_at, u32_at, u64_at};
use super::grants::GrantTable;
use super::shared_ring::SharedRing;
use crate::memory::{GuestMemory, PAGE_BYTES};
use crate::virtio::{ForeignRing, Segment};

const ENTRY_BYTES: usize = 112;
/// Maximum segments in a direct and in an indirect request.
const SEGMENTS_MAX: usize = 11;
pub(super) const INDIRECT_SEGMENTS_MAX: usize = 256;
const SEGMENT_BYTES: usize = 8;
const SECTOR_BYTES: u32 = 512;

mod operation {
    pub(super) const READ: u8 = 0;
    pub(super) const WRITE: u8 = 1;
    pub(super) const FLUSH: u8 = 3;
    pub(super) const DISCARD: u8 = 5;
    pub(super) const INDIRECT: u8 = 6;
}

/// Response status codes.
mod answer {
    pub(super) const OK: i16 = 0;
    pub(super) const ERROR: i16 = -1;
    pub(super) const UNSUPPORTED: i16 = -2;
}

/// Scratch space per request, for the virtio header, discard range and status.
const SCRATCH_SLOT_BYTES: u64 = 64;
const HEADER_BYTES: u32 = 16;
const RANGE: u64 = 16;
const RANGE_BYTES: u32 = 16;
const STATUS: u64 = 32;

/// Size of a ring's scratch area.
pub(super) const NOTES_BYTES: u64 = 32 * SCRATCH_SLOT_BYTES;

/// An in-flight request.
#[derive(Debug, Clone, Copy)]
struct PendingRequest {
    id: u64,
    operation: u8,
}

/// The request ring of a Xen disk.
#[derive(Debug)]
pub(crate) struct BlockRing {
    ring: SharedRing,
    notes: u64,
    taken: Vec<Option<PendingRequest>>,
    /// Index of the last popped request, for [`ForeignRing::rewind`].
    last: usize,
}

/// A request translated to virtio-blk.
struct VirtioRequest {
    kind: u32,
    sector: u64,
    sectors: u32,
    data: Vec<Segment>,
}

impl BlockRing {
    /// Creates a ring from its grant reference and the address of its scratch area (`notes`).
    pub(crate) fn new(grants: Arc<GrantTable>, reference: u32, notes: u64) -> Self {
        let ring = SharedRing::new(grants, reference, ENTRY_BYTES as u64);
        let taken = vec![None; ring.entries() as usize];
        Self { ring, notes, taken, last: 0 }
    }

    fn scratch_address(&self, index: usize) -> u64 {
        self.notes + index as u64 * SCRATCH_SLOT_BYTES
    }

    /// Translates a request; returns `None` if it is invalid.
    fn translate(
        &self,
        memory: &GuestMemory,
        request: &[u8; ENTRY_BYTES],
    ) -> Option<VirtioRequest> {
        let sector = u64_at(request, 16);
        let read_or_write = |operation| match operation {
            operation::READ => Some((VIRTIO_BLK_T_IN, true)),
            operation::WRITE => Some((VIRTIO_BLK_T_OUT, false)),
            _ => None,
        };
        match request[0] {
            direct @ (operation::READ | operation::WRITE) => {
                let (kind, writable) = read_or_write(direct)?;
                let count = usize::from(request[1]);
                let list = &request[24..24 + count.min(SEGMENTS_MAX) * SEGMENT_BYTES];
                let data =
                    (count <= SEGMENTS_MAX).then(|| self.pages(memory, list, writable))??;
                Some(VirtioRequest { kind, sector, sectors: 0, data })
            }
            operation::INDIRECT => {
                let (kind, writable) = read_or_write(request[1])?;
                let count = usize::from(u16_at(request, 2));
                if count > INDIRECT_SEGMENTS_MAX {
                    return None;
                }
                // The maximum number of segments fits in one page.
                const { assert!(INDIRECT_SEGMENTS_MAX * SEGMENT_BYTES <= PAGE_BYTES as usize) };
                let page = self.ring.grants().page(memory, u32_at(request, 28), false)?;
                let mut list = vec![0; count * SEGMENT_BYTES];
                memory.read_slice(&mut list, page).ok()?;
                let data = self.pages(memory, &list, writable)?;
                Some(VirtioRequest { kind, sector, sectors: 0, data })
            }
            // A flush with data would have to write it after flushing. Drivers send that only to
            // disks with barriers.
            operation::FLUSH if request[1] == 0 => Some(VirtioRequest {
                kind: VIRTIO_BLK_T_FLUSH,
                sector: 0,
                sectors: 0,
                data: vec![],
            }),
            operation::DISCARD => {
                let sectors = u32::try_from(u64_at(request, 24)).ok()?;
                Some(VirtioRequest { kind: VIRTIO_BLK_T_DISCARD, sector, sectors, data: vec![] })
            }
            _ => None,
        }
    }

    /// Resolves blkif segments (grant reference, first sector, last sector) to guest buffers.
    fn pages(&self, memory: &GuestMemory, list: &[u8], writable: bool) -> Option<Vec<Segment>> {
        let mut data: Vec<Segment> = Vec::with_capacity(list.len() / SEGMENT_BYTES);
        for segment in list.as_chunks::<SEGMENT_BYTES>().0 {
            let (first, last) = (u32::from(segment[4]), u32::from(segment[5]));
            if first > last || u64::from((last + 1) * SECTOR_BYTES) > PAGE_BYTES {
                return None;
            }
            let page = self.ring.grants().page(memory, u32_at(segment, 0), writable)?;
            let addr = GuestAddress(page.0 + u64::from(first * SECTOR_BYTES));
            let len = (last - first + 1) * SECTOR_BYTES;
            match data.last_mut() {
                Some(before) if before.addr.0 + u64::from(before.len) == addr.0 => {
                    before.len += len
                }
                _ => data.push(Segment { addr, len, writable }),
            }
        }
        Some(data)
    }

    fn answer(
        &mut self,
        memory: &GuestMemory,
        to: PendingRequest,
        status: i16,
    ) -> Result<(), &'static str> {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&to.id.to_le_bytes());
        bytes[8] = to.operation;
        bytes[10..12].copy_from_slice(&status.to_le_bytes());
        self.ring.answer(memory, &bytes)
    }
}

impl ForeignRing for BlockRing {
    fn pop(
        &mut self,
        memory: &GuestMemory,
        segments: &mut Vec<Segment>,
    ) -> Result<Option<u16>, &'static str> {
        for _ in 0..self.ring.available(memory)? {
            let request: [u8; ENTRY_BYTES] = self.ring.look(memory, 0)?;
            self.ring.take(1);
            // The response to an indirect request carries the underlying operation.
            let operation = request[usize::from(request[0] == operation::INDIRECT)];
            let taken = PendingRequest { id: u64_at(&request, 8), operation };
            let Some(wanted) = self.translate(memory, &request) else {
                let known = matches!(request[0], operation::READ..=operation::INDIRECT);
                let status = if known { answer::ERROR } else { answer::UNSUPPORTED };
                self.answer(memory, taken, status)?;
                continue;
            };
            // There is a slot for every request that the ring can hold.
            let free = self.taken.iter().position(Option::is_none);
            let index = free.ok_or("its ring has more requests than entries")?;
            let note = self.scratch_address(index);
            let mut header = [0; HEADER_BYTES as usize];
            header[..4].copy_from_slice(&wanted.kind.to_le_bytes());
            header[8..].copy_from_slice(&wanted.sector.to_le_bytes());
            let buffer =
                |at, len, writable| Segment { addr: GuestAddress(note + at), len, writable };
            segments.clear();
            segments.push(buffer(0, HEADER_BYTES, false));
            if wanted.kind == VIRTIO_BLK_T_DISCARD {
                let mut range = [0; RANGE_BYTES as usize];
                range[..8].copy_from_slice(&wanted.sector.to_le_bytes());
                range[8..12].copy_from_slice(&wanted.sectors.to_le_bytes());
                // Cannot fail: the scratch area is in guest memory.
                let _ = memory.write_slice(&range, GuestAddress(note + RANGE));
                segments.push(buffer(RANGE, RANGE_BYTES, false));
                header[8..].fill(0);
            }
            let _ = memory.write_slice(&header, GuestAddress(note));
            segments.extend(wanted.data);
            segments.push(buffer(STATUS, 1, true));
            self.taken[index] = Some(taken);
            self.last = index;
            return Ok(Some(index as u16));
        }
        Ok(None)
    }

    fn rewind(&mut self, count: u16) {
        debug_assert_eq!(count, 1, "a disk puts back what it has just taken");
        self.taken[self.last] = None;
        self.ring.put_back(1);
    }

    fn complete(&mut self, memory: &GuestMemory, head: u16, _: u32) -> Result<(), &'static str> {
        let index = usize::from(head);
        let taken = self.taken.get_mut(index).and_then(Option::take);
        let taken = taken.ok_or("a request was answered twice")?;
        let status: u8 =
            memory.read_obj(GuestAddress(self.scratch_address(index) + STATUS)).unwrap_or(1);
        let status = match u32::from(status) {
            VIRTIO_BLK_S_OK => answer::OK,
            VIRTIO_BLK_S_UNSUPP => answer::UNSUPPORTED,
            _ => answer::ERROR,
        };
        self.answer(memory, taken, status)
    }

    fn publish(&mut self, memory: &GuestMemory) -> Result<bool, &'static str> {
        self.ring.publish(memory)
    }

    fn enable_kicks(&mut self, memory: &GuestMemory) -> Result<bool, &'static str> {
        self.ring.listen(memory, 1)
    }
}
