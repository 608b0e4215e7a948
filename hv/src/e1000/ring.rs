//! A ring of descriptors. The card owns those from the head up to the tail.

use vm_memory::GuestAddress;

use super::registers::Registers;

pub(super) const DESCRIPTOR_BYTES: u64 = 16;
/// Offsets from a ring's first register, which has its address.
pub(super) const LENGTH: usize = 0x08;
pub(super) const HEAD: usize = 0x10;
pub(super) const TAIL: usize = 0x18;
/// The length is a multiple of 128 bytes below 1 MiB.
const LENGTH_BITS: u32 = 0xf_ff80;
const INDEX_BITS: u32 = 0xffff;

/// A ring as its registers describe it.
#[derive(Clone, Copy)]
pub(super) struct Ring {
    first_register: usize,
    start: u64,
    head: usize,
    pub(super) size: usize,
    /// The number of descriptors that the card owns. 0 if an index is outside of the ring.
    pub(super) owned: usize,
}

impl Ring {
    pub(super) fn at(registers: &Registers, first_register: usize) -> Self {
        let read = |offset: usize, bits: u32| (registers[first_register + offset] & bits) as usize;
        let size = read(LENGTH, LENGTH_BITS) / DESCRIPTOR_BYTES as usize;
        let (head, tail) = (read(HEAD, INDEX_BITS), read(TAIL, INDEX_BITS));
        let owned = if head < size && tail < size { (tail + size - head) % size } else { 0 };
        let start = registers.pair(first_register) & !(DESCRIPTOR_BYTES - 1);
        Self { first_register, start, head, size, owned }
    }

    /// The addresses of the descriptors that the card owns. They are aligned, but may be outside of
    /// guest memory.
    pub(super) fn descriptors(self) -> impl Iterator<Item = GuestAddress> {
        let offset = move |number| ((self.head + number) % self.size) as u64 * DESCRIPTOR_BYTES;
        (0..self.owned).map(move |number| GuestAddress(self.start.wrapping_add(offset(number))))
    }

    /// Returns the first `count` of them to the driver.
    pub(super) fn advance(self, registers: &mut Registers, count: usize) {
        registers[self.first_register + HEAD] = ((self.head + count) % self.size) as u32;
    }
}
