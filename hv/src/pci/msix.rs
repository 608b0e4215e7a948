//! MSI-X (PCI Local Bus 3.0, 6.8.2): a table of messages in the function's window. Each vector has
//! an eventfd.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use vmm_sys_util::eventfd::EventFd;

use super::{MsiMessage, Wiring};
use crate::state::{Decoder, Encoder, StateError};

/// Length of the capability in configuration space.
pub const MSIX_CAPABILITY_BYTES: usize = 12;
/// Maximum number of vectors of a function: the bits of one word of the pending bit array.
const VECTORS_MAX: u16 = 64;
/// Bytes in a table entry.
const ENTRY_BYTES: usize = 16;
const CONTROL_ENABLE: u16 = 1 << 15;
const CONTROL_MASK_ALL: u16 = 1 << 14;
const ENTRY_MASKED: u32 = 1;
/// Maximum number of invalid messages logged per function, so that a guest cannot flood the log.
const REFUSALS_LOGGED_MAX: u32 = 4;

/// The vectors of a function. One that is raised while it is masked becomes pending, and is raised
/// when the guest unmasks it.
pub struct Msix {
    wiring: Arc<dyn Wiring>,
    vectors: Vec<Vector>,
    table: Mutex<VectorTable>,
    /// Vectors that were found unmasked since the last access to the table, one bit each. They are
    /// raised without its lock.
    known_live: AtomicU64,
}

struct Vector {
    line: u32,
    fd: EventFd,
}

struct VectorTable {
    control: u16,
    entries: Vec<VectorEntry>,
    pending: u64,
    /// Vectors whose eventfd the kernel writes, without regard to their mask.
    lent: u64,
    refusals: u32,
}

#[derive(Clone, Copy)]
struct VectorEntry {
    message: MsiMessage,
    control: u32,
}

impl VectorEntry {
    const RESET: Self = Self { message: MsiMessage { address: 0, data: 0 }, control: ENTRY_MASKED };
}

impl VectorTable {
    fn is_live(&self, vector: usize) -> bool {
        self.control & (CONTROL_ENABLE | CONTROL_MASK_ALL) == CONTROL_ENABLE
            && self.entries[vector].control & ENTRY_MASKED == 0
    }
}

impl std::fmt::Debug for Msix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Msix").field("vectors", &self.vectors.len()).finish_non_exhaustive()
    }
}

impl Msix {
    /// Creates `vectors` vectors, each with an interrupt line. MSI-X starts disabled.
    ///
    /// # Errors
    /// Fails if no eventfds or interrupt lines are left.
    pub fn new(wiring: Arc<dyn Wiring>, vectors: u16) -> io::Result<Self> {
        assert!((1..=VECTORS_MAX).contains(&vectors));
        let make = |_| {
            let fd = EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC)?;
            Ok(Vector { line: wiring.add_irqfd(&fd)?, fd })
        };
        let entries = vec![VectorEntry::RESET; usize::from(vectors)];
        let table = VectorTable { control: 0, entries, pending: 0, lent: 0, refusals: 0 };
        let vectors = (0..vectors).map(make).collect::<io::Result<_>>()?;
        Ok(Self { wiring, vectors, table: Mutex::new(table), known_live: AtomicU64::new(0) })
    }

    fn table(&self) -> MutexGuard<'_, VectorTable> {
        let table = self.table.lock();
        self.known_live.store(0, Ordering::SeqCst);
        table
    }

    /// How many vectors there are.
    pub fn vectors(&self) -> u16 {
        self.vectors.len() as u16
    }

    /// Raises a vector. One that does not exist (0xffff is "no vector") is ignored.
    pub fn raise(&self, vector: u16) {
        let vector = usize::from(vector);
        if vector >= self.vectors.len() {
            return;
        }
        if self.known_live.load(Ordering::SeqCst) & 1 << vector != 0 {
            return self.fire(vector);
        }
        let mut table = self.table.lock();
        if table.is_live(vector) {
            self.known_live.fetch_or(1 << vector, Ordering::SeqCst);
            self.fire(vector);
        } else if table.control & CONTROL_ENABLE != 0 {
            table.pending |= 1 << vector;
        }
    }

    /// A vector's eventfd, for the kernel to write. From now on the vector has no route while it is
    /// masked, and is raised whenever it is unmasked, because an interrupt may have been dropped.
    pub(crate) fn lend(&self, vector: u16) -> Option<&EventFd> {
        let vector = usize::from(vector);
        let fd = &self.vectors.get(vector)?.fd;
        let mut table = self.table();
        table.lent |= 1 << vector;
        self.apply(&mut table, vector..vector + 1);
        Some(fd)
    }

    /// Ends the effect of [`lend`](Self::lend) for all vectors.
    pub(crate) fn end_lending(&self) {
        self.table().lent = 0;
    }

    fn fire(&self, vector: usize) {
        // Fails only when the counter is full, and then the interrupt is on its way anyway.
        let _ = self.vectors[vector].fd.write(1);
    }

    /// Handles a write to the capability's message control register.
    pub fn set_control(&self, control: u16) {
        let mut table = self.table();
        table.control = control & (CONTROL_ENABLE | CONTROL_MASK_ALL);
        if control & CONTROL_ENABLE == 0 {
            table.pending = 0;
        }
        let all = 0..self.vectors.len();
        self.apply(&mut table, all);
    }

    /// Handles a read of the table.
    pub fn read_table(&self, offset: u64, data: &mut [u8]) {
        let table = self.table();
        for (at, byte) in (offset as usize..).zip(data.iter_mut()) {
            *byte = match table.entries.get(at / ENTRY_BYTES) {
                Some(entry) => entry.bytes()[at % ENTRY_BYTES],
                None => 0,
            };
        }
    }

    /// Handles a write to the table. Only aligned accesses of 4 or 8 bytes have an effect.
    pub fn write_table(&self, offset: u64, data: &[u8]) {
        let vector = offset as usize / ENTRY_BYTES;
        let at = offset as usize % ENTRY_BYTES;
        if vector >= self.vectors.len() || !matches!(data.len(), 4 | 8) || !at.is_multiple_of(4) {
            return;
        }
        let mut table = self.table();
        let mut bytes = table.entries[vector].bytes();
        let end = (at + data.len()).min(ENTRY_BYTES);
        bytes[at..end].copy_from_slice(&data[..end - at]);
        table.entries[vector] = VectorEntry::from_bytes(bytes);
        self.apply(&mut table, vector..vector + 1);
    }

    /// Handles a read of the pending bit array.
    pub fn read_pending(&self, offset: u64, data: &mut [u8]) {
        let pending = self.table().pending.to_le_bytes();
        for (at, byte) in (offset as usize..).zip(data.iter_mut()) {
            *byte = pending.get(at).copied().unwrap_or(0);
        }
    }

    /// Updates the interrupt routes of these vectors, then raises those that were pending.
    fn apply(&self, table: &mut VectorTable, vectors: std::ops::Range<usize>) {
        self.stage(table, vectors.clone());
        for vector in vectors.clone() {
            if table.lent & 1 << vector != 0 && !table.is_live(vector) {
                self.wiring.unstage_msi(self.vectors[vector].line);
                table.pending |= 1 << vector;
            }
        }
        if let Err(error) = self.wiring.commit_msi() {
            // The guest wrote an address that belongs to no APIC: it gets no interrupts.
            if table.refusals < REFUSALS_LOGGED_MAX {
                table.refusals += 1;
                tracing::warn!(%error, "KVM rejected an MSI-X message configured by the guest");
            }
            return;
        }
        for vector in vectors {
            if table.is_live(vector) && table.pending & (1 << vector) != 0 {
                table.pending &= !(1 << vector);
                self.fire(vector);
            }
        }
    }

    fn stage(&self, table: &VectorTable, vectors: std::ops::Range<usize>) {
        for vector in vectors.filter(|vector| table.is_live(*vector)) {
            self.wiring.stage_msi(self.vectors[vector].line, table.entries[vector].message);
        }
    }

    /// Frees the interrupt lines, when the function leaves the bus.
    pub fn release(&self) {
        for vector in &self.vectors {
            if let Err(error) = self.wiring.remove_irqfd(&vector.fd, vector.line) {
                tracing::warn!(
                    %error, line = vector.line,
                    "an interrupt line of a removed PCI function could not be freed"
                );
            }
        }
    }

    /// Writes the state.
    pub fn save(&self, out: &mut Encoder) {
        let table = self.table();
        out.u16(table.control);
        out.u16(self.vectors());
        for entry in &table.entries {
            out.raw(&entry.bytes());
        }
        out.u64(table.pending);
    }

    /// Restores a state. The interrupt routes are only staged: the bus commits those of all
    /// functions together.
    ///
    /// # Errors
    /// When the state has another number of vectors.
    pub fn restore(&self, fields: &mut Decoder<'_>) -> Result<(), StateError> {
        let control = fields.u16("msix control")?;
        let count = fields.u16("msix vectors")?;
        if count != self.vectors() {
            return Err(StateError::value("msix vectors", count, self.vectors().to_string()));
        }
        let mut table = self.table();
        for entry in &mut table.entries {
            *entry = VectorEntry::from_bytes(fields.array("msix entry")?);
        }
        table.control = control & (CONTROL_ENABLE | CONTROL_MASK_ALL);
        table.pending = fields.u64("msix pending")?;
        self.stage(&table, 0..self.vectors.len());
        Ok(())
    }
}

impl VectorEntry {
    fn bytes(self) -> [u8; ENTRY_BYTES] {
        let mut bytes = [0; ENTRY_BYTES];
        bytes[..8].copy_from_slice(&self.message.address.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.message.data.to_le_bytes());
        bytes[12..].copy_from_slice(&self.control.to_le_bytes());
        bytes
    }

    fn from_bytes(bytes: [u8; ENTRY_BYTES]) -> Self {
        let word = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| bytes[at + i]));
        let address = u64::from(word(0)) | u64::from(word(4)) << 32;
        let message = MsiMessage { address, data: word(8) };
        Self { message, control: word(12) & ENTRY_MASKED }
    }
}
