//! Translates the rings of a Xen network interface (`io/netif.h`) into virtio-net buffers. The
//! virtio header of each frame is kept in the ring's scratch area (its *notes*).

use std::sync::Arc;

use virtio_bindings::virtio_net::{
    VIRTIO_NET_HDR_F_DATA_VALID, VIRTIO_NET_HDR_F_NEEDS_CSUM, VIRTIO_NET_HDR_GSO_NONE,
    VIRTIO_NET_HDR_GSO_TCPV4, VIRTIO_NET_HDR_GSO_TCPV6,
};
use vm_memory::{Bytes, GuestAddress};

use super::caller::{u16_at, u32_at};
use super::grants::GrantTable;
use super::shared_ring::SharedRing;
use crate::memory::{GuestMemory, PAGE_BYTES};
use crate::virtio::{ForeignRing, Segment};

/// The header in front of a frame: `virtio_net_hdr_v1`.
const HEADER_BYTES: usize = 12;
/// Bytes read to parse a frame's headers, including common IPv6 extension headers.
const HEADERS_BYTES: usize = 192;

/// The extra slot that requests segmentation offload (GSO) for a frame.
mod segmented {
    pub(super) const KIND: u8 = 1;
    pub(super) const TCP4: u8 = 1;
    pub(super) const TCP6: u8 = 2;
}

/// Linux has at most 18 slots for a frame.
const SEND_SLOTS_MAX: u32 = 32;
const SEND_ENTRY_BYTES: usize = 12;
mod send_flag {
    pub(super) const NO_CHECKSUM: u16 = 1;
    pub(super) const MORE: u16 = 4;
    pub(super) const EXTRA: u16 = 8;
}
/// The response status of an extra slot.
const NETIF_RSP_NULL: i16 = 1;

/// The guest's transmit ring.
#[derive(Debug)]
pub(crate) struct SendRing {
    ring: SharedRing,
    header: GuestAddress,
    /// The request id of each slot of the current frame; `None` for an extra slot.
    taken: Vec<Option<u16>>,
}

impl SendRing {
    /// Creates a ring from its grant reference and the address of its scratch area (`note`).
    pub(crate) fn new(grants: Arc<GrantTable>, reference: u32, note: u64) -> Self {
        let ring = SharedRing::new(grants, reference, SEND_ENTRY_BYTES as u64);
        Self { ring, header: GuestAddress(note), taken: Vec::new() }
    }
}

impl ForeignRing for SendRing {
    fn pop(
        &mut self,
        memory: &GuestMemory,
        segments: &mut Vec<Segment>,
    ) -> Result<Option<u16>, &'static str> {
        const INCOMPLETE: &str = "a frame in its ring is incomplete";
        let available = self.ring.available(memory)?.min(SEND_SLOTS_MAX);
        if available == 0 {
            return Ok(None);
        }
        self.taken.clear();
        segments.clear();
        segments.push(Segment { addr: self.header, len: HEADER_BYTES as u32, writable: false });
        let mut header = [0; HEADER_BYTES];
        let (mut slot, mut rest, mut flags) = (0, 0, 0);
        let (mut whole, mut start) = (0, 0);
        let mut is_good = true;
        loop {
            if slot == available {
                return Err(INCOMPLETE);
            }
            let request: [u8; SEND_ENTRY_BYTES] = self.ring.look(memory, slot)?;
            let (offset, size) = (u16_at(&request, 4), u16_at(&request, 10));
            let is_first = slot == 0;
            slot += 1;
            self.taken.push(Some(u16_at(&request, 8)));
            let page = self.ring.grants().page(memory, u32_at(&request, 0), false);
            let addr = GuestAddress(page.map_or(0, |page| page.0) + u64::from(offset));
            is_good &= page.is_some();
            segments.push(Segment { addr, len: size.into(), writable: false });
            if is_first {
                // The first slot holds the length of the whole frame.
                (flags, whole, start) = (u16_at(&request, 6), u32::from(size), u32::from(offset));
                let mut has_extra = flags & send_flag::EXTRA != 0;
                while has_extra {
                    if slot == available {
                        return Err(INCOMPLETE);
                    }
                    let extra: [u8; SEND_ENTRY_BYTES] = self.ring.look(memory, slot)?;
                    slot += 1;
                    self.taken.push(None);
                    if extra[0] == segmented::KIND {
                        header[1] = match extra[4] {
                            segmented::TCP6 => VIRTIO_NET_HDR_GSO_TCPV6,
                            _ => VIRTIO_NET_HDR_GSO_TCPV4,
                        } as u8;
                        header[4..6].copy_from_slice(&extra[2..4]);
                    }
                    has_extra = extra[1] & 1 != 0;
                }
            } else {
                rest += u32::from(size);
                is_good &= is_in_page(offset.into(), size.into());
            }
            if u16_at(&request, 6) & send_flag::MORE == 0 {
                break;
            }
        }
        self.ring.take(slot);
        let first =
            whole.checked_sub(rest).ok_or("a frame in its ring is shorter than its fragments")?;
        segments[1].len = first;
        if !is_good || !is_in_page(start, first) {
            // Keep only the header, so that the device drops the frame.
            segments.truncate(1);
        } else if flags & send_flag::NO_CHECKSUM != 0 {
            let mut headers = Vec::with_capacity(HEADERS_BYTES);
            for segment in &segments[1..] {
                let here = (segment.len as usize).min(HEADERS_BYTES - headers.len());
                let at = headers.len();
                headers.resize(at + here, 0);
                memory.read_slice(&mut headers[at..], segment.addr).map_err(|_| INCOMPLETE)?;
            }
            if let Some((from, field)) = checksum(&headers) {
                header[0] = VIRTIO_NET_HDR_F_NEEDS_CSUM as u8;
                header[6..8].copy_from_slice(&from.to_le_bytes());
                header[8..10].copy_from_slice(&field.to_le_bytes());
            }
        }
        // Cannot fail: the scratch area is in guest memory.
        let _ = memory.write_slice(&header, self.header);
        Ok(Some(0))
    }

    fn rewind(&mut self, count: u16) {
        debug_assert_eq!(count, 0, "an interface sends each frame at once");
    }

    fn complete(&mut self, memory: &GuestMemory, _: u16, _: u32) -> Result<(), &'static str> {
        for number in self.taken.drain(..) {
            let status = if number.is_some() { 0 } else { NETIF_RSP_NULL };
            let mut answer = [0; 4];
            answer[..2].copy_from_slice(&number.unwrap_or(0).to_le_bytes());
            answer[2..].copy_from_slice(&status.to_le_bytes());
            self.ring.answer(memory, &answer)?;
        }
        Ok(())
    }

    fn publish(&mut self, memory: &GuestMemory) -> Result<bool, &'static str> {
        self.ring.publish(memory)
    }

    fn enable_kicks(&mut self, memory: &GuestMemory) -> Result<bool, &'static str> {
        self.ring.listen(memory, 1)
    }
}

fn is_in_page(offset: u32, bytes: u32) -> bool {
    u64::from(offset) + u64::from(bytes) <= PAGE_BYTES
}

/// The checksum start of a TCP or UDP frame (IPv4 or IPv6), and the offset of the checksum field
/// from there.
fn checksum(frame: &[u8]) -> Option<(u16, u16)> {
    let byte = |at: usize| frame.get(at).copied();
    let kind = |at: usize| Some(u16::from_be_bytes([byte(at)?, byte(at + 1)?]));
    let mut at = 12;
    while matches!(kind(at)?, 0x8100 | 0x88a8) {
        at += 4;
    }
    let version = kind(at)?;
    at += 2;
    let mut protocol;
    match version {
        0x0800 => {
            protocol = byte(at + 9)?;
            at += usize::from(byte(at)? & 15) * 4;
        }
        0x86dd => {
            protocol = byte(at + 6)?;
            at += 40;
            // Skip the hop-by-hop, routing and destination options extension headers.
            while matches!(protocol, 0 | 43 | 60) {
                protocol = byte(at)?;
                at += (usize::from(byte(at + 1)?) + 1) * 8;
            }
        }
        _ => return None,
    }
    let field = match protocol {
        6 => 16,
        17 => 6,
        _ => return None,
    };
    Some((u16::try_from(at).ok()?, field))
}

const RECEIVE_ENTRY_BYTES: usize = 8;
/// Pages for the longest frame, with its Ethernet header, and one for the additional slot.
const RECEIVE_SLOTS: usize = 18;
mod receive_flag {
    pub(super) const CHECKED: u16 = 1;
    pub(super) const NO_CHECKSUM: u16 = 2;
    pub(super) const MORE: u16 = 4;
    pub(super) const EXTRA: u16 = 8;
}

/// The guest's receive ring.
#[derive(Debug)]
pub(crate) struct ReceiveRing {
    ring: SharedRing,
    header: GuestAddress,
    /// How many slots a frame may take.
    slots: usize,
    /// Request IDs and pages of the next unfilled slots.
    next: Vec<(u16, GuestAddress)>,
}

impl ReceiveRing {
    /// Creates a ring from its grant reference and the address of its scratch area (`note`).
    /// `has_parts` enables scatter-gather, so that a frame may span several pages.
    pub(crate) fn new(grants: Arc<GrantTable>, reference: u32, note: u64, has_parts: bool) -> Self {
        let ring = SharedRing::new(grants, reference, RECEIVE_ENTRY_BYTES as u64);
        let slots = if has_parts { RECEIVE_SLOTS } else { 1 };
        Self { ring, header: GuestAddress(note), slots, next: Vec::new() }
    }

    /// Shifts a frame's pages down to fill the second slot, which was reserved for extra
    /// information.
    fn close_gap(&self, memory: &GuestMemory, pages: usize) -> Result<(), &'static str> {
        const GONE: &str = "its ring refers to a page outside guest memory";
        let mut page = [0; PAGE_BYTES as usize];
        for index in 1..pages {
            memory.read_slice(&mut page, self.next[index + 1].1).map_err(|_| GONE)?;
            memory.write_slice(&page, self.next[index].1).map_err(|_| GONE)?;
        }
        Ok(())
    }
}

impl ForeignRing for ReceiveRing {
    fn pop(
        &mut self,
        memory: &GuestMemory,
        segments: &mut Vec<Segment>,
    ) -> Result<Option<u16>, &'static str> {
        let available = self.ring.available(memory)?;
        if (available as usize) < self.slots {
            return Ok(None);
        }
        while self.next.len() < self.slots {
            let ahead = self.next.len() as u32;
            let request: [u8; RECEIVE_ENTRY_BYTES] = self.ring.look(memory, ahead)?;
            let page = self.ring.grants().page(memory, u32_at(&request, 4), true);
            let page = page.ok_or("its ring has a page that the guest has not granted")?;
            self.next.push((u16_at(&request, 0), page));
        }
        segments.clear();
        segments.push(Segment { addr: self.header, len: HEADER_BYTES as u32, writable: true });
        // The second slot is reserved for the frame's extra information.
        let pages = self.next.iter().enumerate().filter(|(index, _)| *index != 1);
        segments.extend(pages.map(|(_, (_, addr))| Segment {
            addr: *addr,
            len: PAGE_BYTES as u32,
            writable: true,
        }));
        Ok(Some(0))
    }

    /// Nothing to undo: slots are consumed only when a frame fills them.
    fn rewind(&mut self, _: u16) {}

    fn complete(&mut self, memory: &GuestMemory, _: u16, len: u32) -> Result<(), &'static str> {
        let mut header = [0; HEADER_BYTES];
        // Cannot fail: the scratch area is in guest memory.
        let _ = memory.read_slice(&mut header, self.header);
        let mut left = (len as usize).saturating_sub(HEADER_BYTES);
        let pages = left.div_ceil(PAGE_BYTES as usize).max(1);
        let kind = match u32::from(header[1]) {
            VIRTIO_NET_HDR_GSO_NONE => None,
            VIRTIO_NET_HDR_GSO_TCPV6 => Some(segmented::TCP6),
            _ => Some(segmented::TCP4),
        };
        let slots = pages + usize::from(kind.is_some());
        if slots > self.next.len() {
            return Err("a frame's header has changed while it was received");
        }
        if kind.is_none() && pages > 1 {
            self.close_gap(memory, pages)?;
        }
        let mut flags = match u32::from(header[0]) {
            bits if bits & VIRTIO_NET_HDR_F_NEEDS_CSUM != 0 => {
                receive_flag::NO_CHECKSUM | receive_flag::CHECKED
            }
            bits if bits & VIRTIO_NET_HDR_F_DATA_VALID != 0 => receive_flag::CHECKED,
            _ => 0,
        };
        if kind.is_some() {
            flags |= receive_flag::EXTRA;
        }
        self.ring.take(slots as u32);
        for (index, (number, _)) in self.next.drain(..slots).enumerate() {
            let mut answer = [0; RECEIVE_ENTRY_BYTES];
            if let (1, Some(kind)) = (index, kind) {
                (answer[0], answer[4]) = (segmented::KIND, kind);
                answer[2..4].copy_from_slice(&header[4..6]);
                self.ring.answer(memory, &answer)?;
                continue;
            }
            let here = left.min(PAGE_BYTES as usize);
            left -= here;
            if left > 0 {
                flags |= receive_flag::MORE;
            }
            answer[..2].copy_from_slice(&number.to_le_bytes());
            answer[4..6].copy_from_slice(&flags.to_le_bytes());
            answer[6..].copy_from_slice(&(here as u16).to_le_bytes());
            self.ring.answer(memory, &answer)?;
            flags = 0;
        }
        Ok(())
    }

    fn publish(&mut self, memory: &GuestMemory) -> Result<bool, &'static str> {
        self.ring.publish(memory)
    }

    fn enable_kicks(&mut self, memory: &GuestMemory) -> Result<bool, &'static str> {
        self.ring.listen(memory, self.slots as u32)
    }
}
