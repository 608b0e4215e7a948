//! Transmitting: the descriptors of the transmit ring, and their offloads as a tap's header.
//!
//! A frame stays in the ring until its last descriptor is there, so none is ever half sent.

use std::sync::atomic::Ordering;

use drover_vmm_api::checksum;
use virtio_bindings::virtio_net::{
    VIRTIO_NET_HDR_GSO_ECN, VIRTIO_NET_HDR_GSO_TCPV4, VIRTIO_NET_HDR_GSO_TCPV6,
};
use vm_memory::{Address, Bytes, GuestAddress};

use super::card::Card;
use super::registers::{CTRL, SENT, TCTL, TCTL_EN, TDBAL, TSCTC, TSCTFC, VET, cause, ctrl};
use super::ring::Ring;
use crate::net::frame::{
    ETHERNET_BYTES, ETHERTYPE, FRAME_BYTES_MAX, Header, IPV4_BYTES_MIN, VLAN_TAG_BYTES, field,
    is_ipv4, set_field, set_ip_length,
};
use crate::net::tap::iovec;
use crate::virtio::{Segment, gather};

/// The descriptors after which a vCPU leaves the rest of the ring to the worker.
const TURN_DESCRIPTORS_MAX: usize = 256;
/// The most descriptors of a frame. A longer chain is dropped.
const CHAIN_DESCRIPTORS_MAX: usize = 512;
/// The bytes of a frame that are copied: a context's offsets are below 256, and a header after one
/// has at most 60 bytes.
const HEAD_BYTES: usize = 320;
const TCP_FLAGS: usize = 13;
const TCP_CWR: u8 = 0x80;
const TCP_CHECKSUM: usize = 16;

/// The bits of a descriptor's third word.
pub(super) mod command {
    /// With DEXT: a data descriptor, not a context.
    pub(crate) const DATA: u32 = 1 << 20;
    pub(crate) const EOP: u32 = 1 << 24;
    /// In a context: the protocol is TCP, not UDP.
    pub(crate) const TCP: u32 = 1 << 24;
    /// In a legacy descriptor: insert a checksum.
    pub(crate) const IC: u32 = 1 << 26;
    /// In the others: segment the frame.
    pub(crate) const TSE: u32 = 1 << 26;
    pub(crate) const RS: u32 = 1 << 27;
    pub(crate) const RPS: u32 = 1 << 28;
    /// Not a legacy descriptor.
    pub(crate) const DEXT: u32 = 1 << 29;
    pub(crate) const VLE: u32 = 1 << 30;
}

/// The bits of its fourth word: done, and insert the IP checksum and that of TCP or UDP.
pub(super) const DD: u32 = 1;
const STATUS_BITS: u32 = 0xf;
pub(super) const IXSM: u32 = 1 << 8;
pub(super) const TXSM: u32 = 1 << 9;

/// A legacy, context or data descriptor.
#[derive(Clone, Copy, Default)]
pub(super) struct Descriptor(pub(super) [u32; 4]);

/// A checksum to insert.
#[derive(Clone, Copy)]
struct Checksum {
    start: usize,
    /// The offset of its field in the frame.
    offset: usize,
    /// Exclusive, and within the frame.
    end: usize,
}

impl Descriptor {
    fn has(self, bits: u32) -> bool {
        self.0[2] & bits != 0
    }

    fn is_context(self) -> bool {
        self.has(command::DEXT) && !self.has(command::DATA)
    }

    fn buffer(self) -> Segment {
        let addr = GuestAddress(u64::from(self.0[1]) << 32 | u64::from(self.0[0]));
        let len = self.0[2] & if self.has(command::DEXT) { 0xf_ffff } else { 0xffff };
        Segment { addr, len, writable: false }
    }

    /// The VLAN tag, or a context's MSS.
    fn last_field(self) -> u16 {
        (self.0[3] >> 16) as u16
    }

    /// A legacy descriptor's checksum start, or the length of a context's headers.
    fn offset_field(self) -> usize {
        self.0[3].to_le_bytes()[1].into()
    }

    /// The IP checksum and the transport checksum of a context, in a frame of this length.
    fn checksums(self, length: usize) -> [Checksum; 2] {
        [self.0[0], self.0[1]].map(|word| {
            let ([start, offset, ..], last) = (word.to_le_bytes(), (word >> 16) as usize);
            let end = if last == 0 { length } else { length.min(last + 1) };
            Checksum { start: start.into(), offset: offset.into(), end }
        })
    }
}

impl Checksum {
    /// Its position for a tap, which computes only checksums that reach from an IP packet's payload
    /// to the end of the frame.
    fn for_tap(self, length: usize) -> Option<(u16, u16)> {
        let fits = self.start >= ETHERNET_BYTES + IPV4_BYTES_MIN
            && (self.start..length - 1).contains(&self.offset)
            && self.end == length;
        fits.then(|| (self.start as u16, (self.offset - self.start) as u16))
    }

    /// Does nothing if the checksum lies outside of the frame.
    fn insert(self, frame: &mut [u8]) {
        if let Some(covered) = frame.get(self.start..self.end) {
            // In UDP, 0 would mean that there is no checksum.
            let value = Some(!checksum::sum(covered)).filter(|value| *value != 0);
            set_field(frame, self.offset, value.unwrap_or(u16::MAX));
        }
    }
}

impl Card {
    /// Sends the complete frames in the ring.
    pub(super) fn transmit(&mut self) {
        self.has_backlog = false;
        if !self.may_access_memory() || !self.registers.has(TCTL, TCTL_EN) {
            return;
        }
        let mut done = 0;
        while done < TURN_DESCRIPTORS_MAX {
            let ring = Ring::at(&self.registers, TDBAL);
            let Some(chain) = self.next_chain(ring) else { return };
            self.execute(&chain);
            for (address, descriptor) in ring.descriptors().zip(&chain) {
                if descriptor.has(command::RS | command::RPS) {
                    let result = descriptor.0[3] & !STATUS_BITS | DD;
                    // The descriptor was just read from there.
                    let _ = self.memory.store(result, address.unchecked_add(12), Ordering::Release);
                    self.raise(cause::TXDW);
                }
            }
            ring.advance(&mut self.registers, chain.len());
            self.raise(if chain.len() == ring.owned { cause::TXQE } else { 0 });
            done += chain.len();
        }
        self.has_backlog = true;
    }

    /// The next context, or the descriptors of the next frame if it is complete.
    fn next_chain(&self, ring: Ring) -> Option<Vec<Descriptor>> {
        let mut chain = Vec::new();
        for address in ring.descriptors() {
            let descriptor = Descriptor(self.memory.read_obj(address).ok()?);
            let is_last = match descriptor.is_context() {
                true => chain.is_empty(),
                false => descriptor.has(command::EOP),
            };
            chain.push(descriptor);
            if is_last || chain.len() == CHAIN_DESCRIPTORS_MAX {
                return Some(chain);
            }
        }
        None
    }

    fn execute(&mut self, chain: &[Descriptor]) {
        let (contexts, data): (Vec<Descriptor>, Vec<_>) =
            chain.iter().partition(|descriptor| descriptor.is_context());
        for context in contexts {
            self.contexts[usize::from(context.has(command::TSE))] = context;
        }
        let Some(first) = data.first() else { return };
        let is_segmented = first.has(command::DEXT) && first.has(command::TSE);
        let was_sent = self.send(&data, is_segmented).is_some();
        if is_segmented {
            self.registers.count(if was_sent { TSCTC } else { TSCTFC }, 1);
        }
        if !was_sent {
            self.link.counters.count_dropped();
        }
    }

    /// Passes a frame to the link. Fails if it is malformed.
    fn send(&mut self, data: &[Descriptor], is_segmented: bool) -> Option<()> {
        let (first, last) = (*data.first()?, *data.last()?);
        let length: usize = data.iter().map(|descriptor| descriptor.buffer().len as usize).sum();
        if !last.has(command::EOP) || !(ETHERNET_BYTES..=FRAME_BYTES_MAX).contains(&length) {
            return None;
        }
        let [ip, transport] =
            if is_segmented { [None; 2] } else { self.checksums(first, last, length) };
        let for_tap = transport.and_then(|checksum| checksum.for_tap(length));
        let own = [ip, transport.filter(|_| for_tap.is_none())].into_iter().flatten();
        let head_bytes = own.clone().map(|checksum| checksum.end).fold(HEAD_BYTES, usize::max);
        let (mut head, mut buffers) = self.collect(data, head_bytes)?;
        own.for_each(|checksum| checksum.insert(&mut head));
        let mut header = match is_segmented {
            true => prepare_segmentation(self.contexts[1], &mut head, length)?,
            false => Header { checksum: for_tap, ..Header::default() },
        };

        let tagged = data.iter().rfind(|descriptor| descriptor.has(command::VLE));
        let tagged = tagged.filter(|_| self.registers.has(CTRL, ctrl::VME));
        if let Some(descriptor) = tagged {
            let tag = self.registers[VET] << 16 | u32::from(descriptor.last_field());
            head.splice(ETHERTYPE..ETHERTYPE, tag.to_be_bytes());
            header.checksum.iter_mut().for_each(|(start, _)| *start += VLAN_TAG_BYTES as u16);
            header.headers_bytes += if is_segmented { VLAN_TAG_BYTES as u16 } else { 0 };
        }
        self.count_sent(&head, length + tagged.map_or(0, |_| VLAN_TAG_BYTES), header);
        let header = header.to_bytes();
        buffers.splice(..0, [iovec(&header), iovec(&head)]);
        // SAFETY: `header` and `head` live during the call, and `gather` made the other buffers from
        // slices of guest memory, which stays mapped.
        unsafe { self.link.send(&buffers) };
        Some(())
    }

    /// The IP checksum and the transport checksum that a frame's descriptors request.
    fn checksums(
        &self,
        first: Descriptor,
        last: Descriptor,
        length: usize,
    ) -> [Option<Checksum>; 2] {
        if first.has(command::DEXT) {
            let ([ip, transport], options) = (self.contexts[0].checksums(length), first.0[3]);
            return [
                (options & IXSM != 0).then_some(ip),
                (options & TXSM != 0).then_some(transport),
            ];
        }
        let (start, offset) = (last.offset_field(), last.0[2].to_le_bytes()[2].into());
        [None, last.has(command::IC).then_some(Checksum { start, offset, end: length })]
    }

    /// Copies the first `head_bytes` of a frame, and returns them with the buffers of the rest.
    fn collect(
        &self,
        data: &[Descriptor],
        head_bytes: usize,
    ) -> Option<(Vec<u8>, Vec<libc::iovec>)> {
        let (mut head, mut buffers) = (Vec::with_capacity(head_bytes + VLAN_TAG_BYTES), Vec::new());
        for mut buffer in data.iter().map(|descriptor| descriptor.buffer()) {
            let (start, bytes) = (head.len(), (head_bytes - head.len()).min(buffer.len as usize));
            if bytes > 0 {
                head.resize(start + bytes, 0);
                self.memory.read_slice(&mut head[start..], buffer.addr).ok()?;
                buffer.addr = buffer.addr.checked_add(bytes as u64)?;
                buffer.len -= bytes as u32;
            }
            if buffer.len > 0 && !gather(&self.memory, buffer, &mut buffers) {
                return None;
            }
        }
        Some((head, buffers))
    }

    /// Adds the frames that the wire would carry to the statistics.
    fn count_sent(&mut self, head: &[u8], length: usize, header: Header) {
        let [headers, segment] = [header.headers_bytes, header.segment_bytes].map(usize::from);
        let full = length.saturating_sub(headers + 1).checked_div(segment).unwrap_or(0);
        self.registers.count_frames(&SENT, head, headers + segment, full);
        self.registers.count_frames(&SENT, head, length - full * segment, 1);
    }
}

/// Completes the headers of a TCP frame of `length` bytes for the kernel's segmentation. A driver
/// leaves the lengths out of them, also out of the pseudo-header's sum, whereas the kernel expects
/// those of the whole frame.
fn prepare_segmentation(context: Descriptor, head: &mut [u8], length: usize) -> Option<Header> {
    let [ip, tcp] = context.checksums(length).map(|checksum| checksum.start);
    if !context.has(command::TCP) || context.last_field() == 0 || context.offset_field() > length {
        return None;
    }
    let ip_header = head.get_mut(ip..tcp)?;
    let kind = if is_ipv4(ip_header) { VIRTIO_NET_HDR_GSO_TCPV4 } else { VIRTIO_NET_HDR_GSO_TCPV6 };
    set_ip_length(ip_header, length - ip)?;
    let sum = checksum::add(field(head, tcp + TCP_CHECKSUM)?, (length - tcp).try_into().ok()?);
    set_field(head, tcp + TCP_CHECKSUM, sum)?;
    let ecn = if head[tcp + TCP_FLAGS] & TCP_CWR != 0 { VIRTIO_NET_HDR_GSO_ECN } else { 0 };
    Some(Header {
        checksum: Some((tcp as u16, TCP_CHECKSUM as u16)),
        segmentation: (kind | ecn) as u8,
        headers_bytes: context.offset_field() as u16,
        segment_bytes: context.last_field(),
    })
}
