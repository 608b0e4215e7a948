//! Receiving: the filters, VLAN stripping, and the receive ring.

use std::sync::atomic::Ordering;

use vm_memory::{Address, Bytes, GuestAddress};

use super::card::Card;
use super::registers::{
    BROADCAST, CRC_BYTES, CTRL, MPC, MTA, RCTL, RDBAL, RECEIVED, ROC, VET, VFTA, cause, ctrl, rctl,
};
use super::ring::Ring;
use crate::net::frame::{ETHERNET_BYTES, ETHERTYPE, HEADER_BYTES, Header, VLAN_TAG_BYTES, field};

/// The longest frames with their CRC, without and with RCTL.LPE. Drivers rely on the first: Linux's
/// buffers are no longer, though it sets a size of 2,048.
const FRAME_BYTES_MAX: usize = 1522;
const LONG_FRAME_BYTES_MAX: usize = 16384;
/// A sender would have padded shorter frames.
const FRAME_BYTES_MIN: usize = 60;
/// A frame that the tap truncates to this length is too long for the card.
pub(super) const BUFFER_BYTES: usize = HEADER_BYTES + LONG_FRAME_BYTES_MAX;
/// The most descriptors that are read for a frame. The longest fills 64 of the smallest buffers.
const DESCRIPTORS_MAX: usize = 128;

/// The bits of a descriptor's status.
pub(super) mod status {
    pub(crate) const DD: u8 = 1;
    pub(crate) const EOP: u8 = 1 << 1;
    /// The card has not verified checksums.
    pub(crate) const IXSM: u8 = 1 << 2;
    /// The card has stripped a VLAN tag.
    pub(crate) const VP: u8 = 1 << 3;
}

impl Card {
    pub(super) fn can_receive(&self) -> bool {
        self.registers.has(RCTL, rctl::EN)
            && self.may_access_memory()
            && self.phy.has_link()
            && !self.link.has_failed
            && Ring::at(&self.registers, RDBAL).owned > 0
    }

    /// Receives the frame that fills `length` bytes of a buffer of [`BUFFER_BYTES`], with its header.
    pub(super) fn receive(&mut self, buffer: &mut [u8], length: usize) {
        let (header, frame) = buffer.split_at_mut(HEADER_BYTES);
        let length = length.saturating_sub(HEADER_BYTES);
        // Frames with offloads can only be left from the tap's previous user.
        let is_plain = Header::parse(header).is_some_and(|header| header == Header::default());
        if !is_plain || length < ETHERNET_BYTES || !self.can_receive() {
            return self.link.counters.count_dropped();
        }
        let has_tag = field(frame, ETHERTYPE) == Some(self.registers[VET] as u16);
        let tag = field(&frame[..length], ETHERNET_BYTES).filter(|_| has_tag);
        if !self.passes_filters(std::array::from_fn(|index| frame[index]), tag) {
            return;
        }
        let allows_long = self.registers.has(RCTL, rctl::LPE);
        if length + CRC_BYTES > if allows_long { LONG_FRAME_BYTES_MAX } else { FRAME_BYTES_MAX } {
            self.registers.count(ROC, 1);
            return self.link.counters.count_dropped();
        }

        let stripped = tag.filter(|_| self.registers.has(CTRL, ctrl::VME));
        let start = stripped.map_or(0, |_| VLAN_TAG_BYTES);
        frame.copy_within(..ETHERTYPE, start);
        let crc_bytes = if self.registers.has(RCTL, rctl::SECRC) { 0 } else { CRC_BYTES };
        let end = length.max(start + FRAME_BYTES_MIN) + crc_bytes;
        frame[length..end].fill(0);
        if self.store(&frame[start..end], stripped).is_some() {
            self.registers.count_frames(&RECEIVED, &frame[start..], length, 1);
            self.link.counters.add_received(length as u64);
        } else {
            self.registers.count(MPC, 1);
            self.raise(cause::RXO);
            self.link.counters.count_dropped();
        }
    }

    fn passes_filters(&self, destination: [u8; 6], tag: Option<u16>) -> bool {
        let registers = &self.registers;
        let has = |bit| registers.has(RCTL, bit);
        if has(rctl::VFE) && tag.is_some_and(|tag| !registers.bitmap_has(VFTA, tag)) {
            return false;
        }
        // The hash is twelve bits of the address's last two bytes.
        let shift = [4, 3, 2, 0][(registers[RCTL] >> rctl::MO_SHIFT & 3) as usize];
        let hash = u16::from_le_bytes([destination[4], destination[5]]) >> shift;
        let passes_by_kind = match destination {
            BROADCAST if has(rctl::BAM) => true,
            [first, ..] if first & 1 == 0 => has(rctl::UPE),
            _ => has(rctl::MPE) || registers.bitmap_has(MTA, hash),
        };
        passes_by_kind || registers.addresses().any(|address| address == destination)
    }

    fn buffer_bytes(&self) -> usize {
        let halvings = self.registers[RCTL] >> rctl::BSIZE_SHIFT & 3;
        let is_extended = self.registers.has(RCTL, rctl::BSEX) && halvings != 0;
        (if is_extended { 32768 } else { 2048 }) >> halvings
    }

    /// Writes a frame into the ring's buffers. Fails, and changes nothing, if they are too few.
    fn store(&mut self, frame: &[u8], tag: Option<u16>) -> Option<()> {
        let ring = Ring::at(&self.registers, RDBAL);
        let mut parts = frame.chunks(self.buffer_bytes());
        let mut descriptors = ring.descriptors().take(DESCRIPTORS_MAX);
        let mut used = Vec::new();
        while parts.len() > 0 {
            let descriptor = descriptors.next()?;
            let buffer: u64 = self.memory.read_obj(descriptor).ok()?;
            // A descriptor without a buffer is only padding.
            let part = if buffer == 0 { &[][..] } else { parts.next()? };
            used.push((descriptor, buffer, part, parts.len() == 0));
        }
        for &(descriptor, buffer, part, is_last) in &used {
            // As on a real bus, writes outside of memory are lost.
            let _ = self.memory.write_slice(part, GuestAddress(buffer));
            let mut flags = status::DD;
            if is_last {
                flags |= status::EOP | status::IXSM | tag.map_or(0, |_| status::VP);
            }
            let result =
                part.len() as u64 | u64::from(flags) << 32 | u64::from(tag.unwrap_or(0)) << 48;
            let _ = self.memory.store(result, descriptor.unchecked_add(8), Ordering::Release);
        }
        ring.advance(&mut self.registers, used.len());
        let threshold = (ring.size / 2) >> (self.registers[RCTL] >> rctl::RDMTS_SHIFT & 3);
        let runs_low = ring.owned - used.len() <= threshold;
        self.raise(cause::RXT0 | if runs_low { cause::RXDMT0 } else { 0 });
        Some(())
    }
}
