//! A function's configuration space: 256 bytes with a mask of the bits that the guest can write.

use super::{MSIX_CAPABILITY_BYTES, WINDOWS};
use crate::state::{Decoder, Encoder, StateError};

/// Bytes in a conventional configuration space.
const BYTES: usize = 256;
/// Offset of the first capability.
const CAPABILITIES_START: u8 = 0x40;

/// Bits of the command register.
pub mod command {
    /// I/O space is enabled.
    pub const PORTS: u16 = 1;
    /// The memory window is enabled.
    pub const MEMORY: u16 = 1 << 1;
    /// The function may access memory and raise MSIs.
    pub const BUS_MASTER: u16 = 1 << 2;
    /// The function's interrupt pin is disabled.
    pub const INTX_DISABLE: u16 = 1 << 10;
}

/// Offsets of the registers that are used here.
mod register {
    pub(super) const VENDOR: usize = 0x00;
    pub(super) const DEVICE: usize = 0x02;
    pub(super) const COMMAND: usize = 0x04;
    pub(super) const STATUS: usize = 0x06;
    pub(super) const REVISION: usize = 0x08;
    pub(super) const CLASS: usize = 0x09;
    pub(super) const CACHE_LINE: usize = 0x0c;
    pub(super) const BAR0: usize = 0x10;
    pub(super) const SUBSYSTEM_VENDOR: usize = 0x2c;
    pub(super) const SUBSYSTEM: usize = 0x2e;
    pub(super) const CAPABILITIES: usize = 0x34;
    pub(super) const INTERRUPT_LINE: usize = 0x3c;
    pub(super) const INTERRUPT_PIN: usize = 0x3d;
}
/// Status register: there is a list of capabilities.
const STATUS_CAPABILITIES: u16 = 1 << 4;

/// Base class, subclass and programming interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClassCode(pub u8, pub u8, pub u8);

/// The identity of a function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// Vendor ID.
    pub vendor: u16,
    /// Device ID.
    pub device: u16,
    /// The device's revision.
    pub revision: u8,
    /// The device's class.
    pub class: ClassCode,
    /// The subsystem's vendor and device id.
    pub subsystem: (u16, u16),
}

/// A base address register with its power-on address. The length is a power of two of at least 16,
/// and the address a multiple of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bar {
    /// A range of I/O ports.
    Ports {
        /// The first port.
        start: u16,
        /// The number of ports.
        bytes: u16,
    },
    /// A range of memory below 4 GiB.
    Memory {
        /// The first address.
        start: u32,
        /// The length.
        bytes: u32,
        /// Reads have no side effects.
        prefetchable: bool,
    },
}

/// The low bits of a BAR, which give its type.
const BAR_FLAGS: u32 = 0xf;
const BAR_PORTS: u32 = 1;
const BAR_PREFETCHABLE: u32 = 1 << 3;
/// The ports to which firmware and operating systems assign BARs.
const BAR_PORT_RANGE: std::ops::Range<u64> = 0x1000..0x1_0000;

/// The configuration space of one function.
#[derive(Debug, Clone)]
pub struct ConfigSpace {
    bytes: [u8; BYTES],
    writable: [u8; BYTES],
    next_capability: u8,
    last_capability: Option<u8>,
}

impl ConfigSpace {
    /// A function of this identity. `window` is `(start, bytes)` of BAR 0: a power of two, aligned
    /// to its length, below 4 GiB.
    pub fn new(identity: Identity, window: Option<(u32, u32)>) -> Self {
        let mut space = Self {
            bytes: [0; BYTES],
            writable: [0; BYTES],
            next_capability: CAPABILITIES_START,
            last_capability: None,
        };
        space.put(register::VENDOR, &identity.vendor.to_le_bytes());
        space.put(register::DEVICE, &identity.device.to_le_bytes());
        space.put(register::REVISION, &[identity.revision]);
        let ClassCode(base, sub, interface) = identity.class;
        space.put(register::CLASS, &[interface, sub, base]);
        space.put(register::SUBSYSTEM_VENDOR, &identity.subsystem.0.to_le_bytes());
        space.put(register::SUBSYSTEM, &identity.subsystem.1.to_le_bytes());
        let command = command::MEMORY | command::BUS_MASTER | command::INTX_DISABLE;
        space.allow(register::COMMAND, &command.to_le_bytes());
        space.allow(register::CACHE_LINE, &[0xff]);
        space.allow(register::INTERRUPT_LINE, &[0xff]);
        if let Some((start, bytes)) = window {
            space.add_bar(0, Bar::Memory { start, bytes, prefetchable: false });
        }
        space
    }

    /// Defines the BAR with this index, 0 to 5.
    pub fn add_bar(&mut self, index: usize, bar: Bar) {
        let (start, bytes, flags) = match bar {
            Bar::Ports { start, bytes } => {
                self.allow_ports();
                (start.into(), bytes.into(), BAR_PORTS)
            }
            Bar::Memory { start, bytes, prefetchable } => {
                (start, bytes, if prefetchable { BAR_PREFETCHABLE } else { 0 })
            }
        };
        assert!(index < 6 && bytes.is_power_of_two() && bytes >= 16 && start.is_multiple_of(bytes));
        self.put(register::BAR0 + 4 * index, &(start | flags).to_le_bytes());
        // This implements sizing too: a guest writes ones, and the lower bits stay zero.
        self.allow(register::BAR0 + 4 * index, &(!(bytes - 1)).to_le_bytes());
    }

    /// Declares that the function uses interrupt pin A.
    pub fn add_pin(&mut self) {
        self.put(register::INTERRUPT_PIN, &[1]);
    }

    /// Adds the status bit of a pending pin interrupt to the bytes of a read at `offset`.
    pub fn show_pending_pin(offset: usize, data: &mut [u8]) {
        let status = register::STATUS.checked_sub(offset).and_then(|at| data.get_mut(at));
        status.into_iter().for_each(|byte| *byte |= 1 << 3);
    }

    /// Lets the guest enable the function's I/O space.
    pub fn allow_ports(&mut self) {
        self.writable[register::COMMAND] |= command::PORTS as u8;
    }

    /// The writable bits of a BAR, which are 0 if it does not exist.
    fn bar_mask(&self, index: usize) -> u32 {
        u32::from_le_bytes(std::array::from_fn(|i| self.writable[register::BAR0 + 4 * index + i]))
    }

    /// Appends a capability and returns its offset. `body` is what follows the id and the next
    /// pointer.
    pub fn add_capability(&mut self, id: u8, body: &[u8]) -> u8 {
        let at = self.next_capability;
        let end = usize::from(at) + 2 + body.len();
        assert!(end <= BYTES, "capabilities are longer than the configuration space");
        self.put(usize::from(at), &[id, 0]);
        self.put(usize::from(at) + 2, body);
        match self.last_capability {
            Some(last) => self.put(usize::from(last) + 1, &[at]),
            None => {
                self.put(register::CAPABILITIES, &[at]);
                self.put(register::STATUS, &STATUS_CAPABILITIES.to_le_bytes());
            }
        }
        self.last_capability = Some(at);
        // Capabilities begin at multiples of 4.
        self.next_capability = end.next_multiple_of(4).min(BYTES - 4) as u8;
        at
    }

    /// Makes the bits that are set in `mask` writable for the guest.
    pub fn allow(&mut self, offset: usize, mask: &[u8]) {
        self.writable[offset..offset + mask.len()].copy_from_slice(mask);
    }

    /// The command register.
    pub fn command(&self) -> u16 {
        self.u16_at(register::COMMAND)
    }

    /// Reads a 16-bit register.
    pub fn u16_at(&self, offset: usize) -> u16 {
        u16::from_le_bytes([self.bytes[offset], self.bytes[offset + 1]])
    }

    /// Reads a 32-bit register.
    pub fn u32_at(&self, offset: usize) -> u32 {
        u32::from_le_bytes(std::array::from_fn(|i| self.bytes[offset + i]))
    }

    /// Handles a guest read. Bytes past the end read as 0xff.
    pub fn read(&self, offset: usize, data: &mut [u8]) {
        for (at, byte) in (offset..).zip(data.iter_mut()) {
            *byte = self.bytes.get(at).copied().unwrap_or(0xff);
        }
    }

    /// Handles a guest write. Read-only bits are preserved.
    pub fn write(&mut self, offset: usize, data: &[u8]) {
        for (at, byte) in (offset..).zip(data) {
            if let (Some(mask), Some(old)) = (self.writable.get(at), self.bytes.get_mut(at)) {
                *old = (*old & !mask) | (byte & mask);
            }
        }
    }

    /// Writes the state.
    pub fn save(&self, out: &mut Encoder) {
        out.raw(&self.bytes);
        // Legacy flag: the guest is sizing BAR 0. The register value now carries this information.
        out.bool(false);
    }

    /// Restores the state of the same function.
    ///
    /// # Errors
    /// Fails if read-only bits differ, which means that the state belongs to another function.
    pub fn restore(&mut self, fields: &mut Decoder<'_>) -> Result<(), StateError> {
        let bytes = fields.array::<BYTES>("pci configuration space")?;
        let sizing = fields.bool("pci bar sizing")?;
        for (at, (new, mine)) in bytes.iter().zip(&self.bytes).enumerate() {
            if (new ^ mine) & !self.writable[at] != 0 {
                return Err(StateError::value(
                    "pci configuration space",
                    format_args!("{new:#04x} at {at:#04x}"),
                    format!("{mine:#04x}: the same function in the same slot"),
                ));
            }
        }
        self.bytes = bytes;
        if sizing {
            self.put(register::BAR0, &self.bar_mask(0).to_le_bytes());
        }
        Ok(())
    }

    /// Appends the MSI-X capability; table and pending bit array lie at these offsets, whose lowest
    /// three bits select the BAR.
    pub fn add_msix(&mut self, vectors: u16, table_offset: u32, pending_offset: u32) -> u8 {
        let mut body = Vec::with_capacity(MSIX_CAPABILITY_BYTES - 2);
        body.extend_from_slice(&(vectors - 1).to_le_bytes());
        body.extend_from_slice(&table_offset.to_le_bytes());
        body.extend_from_slice(&pending_offset.to_le_bytes());
        let at = self.add_capability(0x11, &body);
        // MSI-X enable and function mask.
        self.allow(usize::from(at) + 2, &0xc000_u16.to_le_bytes());
        at
    }

    /// Sets register values, ignoring the write mask.
    pub fn put(&mut self, offset: usize, bytes: &[u8]) {
        self.bytes[offset..offset + bytes.len()].copy_from_slice(bytes);
    }

    /// A BAR as `(start, bytes)`, or `None` if it is disabled or outside the allowed range.
    pub fn bar(&self, index: usize) -> Option<(u64, u64)> {
        let bytes = u64::from(self.bar_mask(index).wrapping_neg());
        let value = self.u32_at(register::BAR0 + 4 * index);
        let start = u64::from(value & !BAR_FLAGS);
        let (allowed, enable) = match value & BAR_PORTS {
            0 => (WINDOWS, command::MEMORY),
            _ => (BAR_PORT_RANGE, command::PORTS),
        };
        let fits = bytes != 0 && start >= allowed.start && start + bytes <= allowed.end;
        (fits && self.command() & enable != 0).then_some((start, bytes))
    }

    /// The memory window, which is BAR 0.
    pub fn window(&self) -> Option<(u64, u64)> {
        self.bar(0)
    }
}
