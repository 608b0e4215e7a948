//! The flash device that holds the UEFI variables, such as boot entries and settings of the guest
//! OS.
//!
//! The flash is mapped just below the firmware code, in the same read-only region. The guest reads
//! it directly, and each write is a device command (Intel's CFI command set, as in QEMU's
//! `pflash_cfi01`). Its content therefore migrates with guest memory. It is also persisted in a
//! volume of the domain, the *store*, for the next boot.
//!
//! The firmware programs one byte at a time and then signals completion. Only then are the bytes
//! written to the store and synced, because the order of writes keeps the variables consistent if
//! the host crashes. These commits bypass the disk rate limits, so they have their own limit
//! ([`VariableFlash::delay`]).

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use drover_types::FieldError;
use parking_lot::{Mutex, MutexGuard};
use vm_memory::{Bytes, GuestAddress};

use crate::log_limit::limited;
use crate::memory::GuestMemory;
use crate::state::{self, MachineState, StateError, StateSection, kind};
use crate::virtio::blk::{Volume, is_zero};

/// Unit in which flash is erased.
const BLOCK_BYTES: u64 = 4096;
/// Erased flash. Programming only clears bits.
const ERASED: u8 = 0xff;

/// The cost of a commit per block: a guest sustains 100 blocks a second.
const BLOCK_COST: Duration = Duration::from_millis(10);
/// The cost that may be outstanding before the guest waits: 2,000 blocks, so that a boot is not
/// slowed down.
const BURST: Duration = Duration::from_secs(20);

/// Maximum store size: a 1 MiB volume rounded up to the largest common LVM extent. The limit keeps
/// a disk from being mistaken for a store.
pub const STORE_BYTES_MAX: u64 = 64 << 20;
/// A firmware volume's header (UEFI PI specification, volume 3, 3.2.1): its length, and a
/// signature.
const HEADER_LENGTH: Range<usize> = 32..40;
const HEADER_SIGNATURE: Range<usize> = 40..44;
const SIGNATURE: [u8; 4] = *b"_FVH";

/// Commands, by the byte that is written.
mod command {
    pub(super) const PROGRAM: u8 = 0x10;
    pub(super) const ERASE: u8 = 0x20;
    pub(super) const ERASE_CONFIRM: u8 = 0xd0;
    pub(super) const READ_STATUS: u8 = 0x70;
    /// Read array: ends a command, so that the flash reads as memory again.
    pub(super) const READ: u8 = 0xff;
}
/// Status value for a successful operation.
const STATUS_OK: u8 = 0;

/// The emulated flash chip.
pub struct VariableFlash {
    memory: GuestMemory,
    start: GuestAddress,
    bytes: u64,
    store: OnceLock<Arc<Volume>>,
    state: Mutex<Registers>,
    /// The time at which the rate limit's debt for all commits so far is paid off.
    paid_at: Mutex<Instant>,
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Registers {
    /// A two-cycle command that is waiting for its second write.
    command: Option<u8>,
    /// The address that temporarily holds the status, and its original byte.
    status_at: Option<(u64, u8)>,
    /// The range not yet written to the store.
    changed: Range<u64>,
}

impl std::fmt::Debug for VariableFlash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VariableFlash").field("start", &self.start).finish_non_exhaustive()
    }
}

impl VariableFlash {
    /// Creates a flash device over this range of read-only memory. Without a store, its content is
    /// lost when the machine stops.
    pub fn new(memory: GuestMemory, at: Range<u64>, store: Option<Arc<Volume>>) -> Self {
        let (start, bytes) = (GuestAddress(at.start), at.end - at.start);
        let store = store.map_or_else(OnceLock::new, OnceLock::from);
        Self {
            memory,
            start,
            bytes,
            store,
            state: Mutex::default(),
            paid_at: Mutex::new(Instant::now()),
        }
    }

    /// Before boot, replaces the default variables in memory with those in the store. A blank or
    /// damaged store is initialised with the defaults.
    ///
    /// # Errors
    /// Fails if the store has an invalid size, or cannot be read or written.
    pub fn load(&self) -> Result<(), FieldError> {
        let Some(store) = self.store.get() else { return Ok(()) };
        self.check_size(store)?;
        let wrong = |what: String| {
            let value = format!("{}: {what}", store.path().display());
            FieldError::new("firmware.uefi.store.path", value, "a writable volume")
        };
        let mut stored = vec![0; self.bytes as usize];
        store.read_at(&mut stored, 0).map_err(|error| wrong(error.to_string()))?;
        let fits = stored[HEADER_LENGTH] == self.bytes.to_le_bytes()
            && stored[HEADER_SIGNATURE] == SIGNATURE;
        if fits {
            return self
                .memory
                .write_slice(&stored, self.start)
                .map_err(|error| wrong(error.to_string()));
        }
        if !is_zero(&stored) {
            tracing::warn!(
                "the domain's UEFI variables are damaged: resetting them to the defaults"
            );
        }
        let mut registers = self.registers();
        registers.change(0..self.bytes);
        self.store(&mut registers);
        match registers.changed.is_empty() {
            true => Ok(()),
            false => Err(wrong("cannot be written".into())),
        }
    }

    /// Attaches a store to a running guest and persists the variables in it.
    ///
    /// # Errors
    /// Fails if the store has an invalid size, or the guest already has one.
    pub fn keep_in(&self, store: Arc<Volume>) -> Result<(), FieldError> {
        self.check_size(&store)?;
        let mut registers = self.registers();
        self.store.set(store).map_err(|store| {
            let accepted = "none: the domain already has a volume for its UEFI variables";
            FieldError::new("uefi_variables", store.path().display(), accepted)
        })?;
        registers.change(0..self.bytes);
        self.store(&mut registers);
        Ok(())
    }

    fn check_size(&self, store: &Volume) -> Result<(), FieldError> {
        if (self.bytes..=STORE_BYTES_MAX).contains(&store.bytes()) {
            return Ok(());
        }
        let value = format!("{}: has {} bytes", store.path().display(), store.bytes());
        let accepted = format!("a volume of {} to {STORE_BYTES_MAX} bytes", self.bytes);
        Err(FieldError::new("firmware.uefi.store.path", value, accepted))
    }

    fn registers(&self) -> MutexGuard<'_, Registers> {
        self.state.lock()
    }

    /// Handles a write; false when the address does not belong to the flash.
    pub fn write(&self, address: u64, data: &[u8]) -> bool {
        let Some(offset) = address.checked_sub(self.start.0).filter(|at| *at < self.bytes) else {
            return false;
        };
        // The device is one byte wide, so only the first byte of a wider write is used.
        if let Some(byte) = data.first() {
            self.execute(&mut self.registers(), offset, *byte);
        }
        true
    }

    /// How long a vCPU that has written to the flash must wait before it runs again.
    pub fn delay(&self, now: Instant) -> Duration {
        let paid_at = self.paid_at.lock();
        paid_at.saturating_duration_since(now + BURST)
    }

    fn charge(&self, bytes: u64) {
        let mut paid_at = self.paid_at.lock();
        *paid_at = Instant::now().max(*paid_at) + BLOCK_COST * bytes.div_ceil(BLOCK_BYTES) as u32;
    }

    fn execute(&self, registers: &mut Registers, offset: u64, byte: u8) {
        if let Some((at, original)) = registers.status_at.take() {
            self.put(at, original);
        }
        match (registers.command.take(), byte) {
            (Some(command::PROGRAM), byte) => {
                self.put(offset, self.get(offset) & byte);
                registers.change(offset..offset + 1);
            }
            (Some(command::ERASE), command::ERASE_CONFIRM) => {
                let start = offset - offset % BLOCK_BYTES;
                let end = (start + BLOCK_BYTES).min(self.bytes);
                let erased = vec![ERASED; (end - start) as usize];
                // Cannot fail: the range lies within the flash's mapping.
                let _ = self.memory.write_slice(&erased, GuestAddress(self.start.0 + start));
                registers.change(start..end);
                self.store(registers);
            }
            (None, command::PROGRAM | command::ERASE) => registers.command = Some(byte),
            (None, command::READ_STATUS) => {
                registers.status_at = Some((offset, self.get(offset)));
                self.put(offset, STATUS_OK);
            }
            (None, command::READ) => self.store(registers),
            // An unknown command, which also cancels any pending one.
            _ => {}
        }
    }

    fn get(&self, offset: u64) -> u8 {
        self.memory.read_obj(GuestAddress(self.start.0 + offset)).unwrap_or(ERASED)
    }

    fn put(&self, offset: u64, byte: u8) {
        // Cannot fail: the offset lies within the flash's mapping.
        let _ = self.memory.write_obj(byte, GuestAddress(self.start.0 + offset));
    }

    /// Writes the dirty range to the store.
    fn store(&self, registers: &mut Registers) {
        let Range { start, end } = registers.changed;
        let (Some(store), false) = (self.store.get(), start == end) else { return };
        self.charge(end - start);
        let mut bytes = vec![0; (end - start) as usize];
        let done = self.memory.read_slice(&mut bytes, GuestAddress(self.start.0 + start));
        if let Some((at, original)) =
            registers.status_at.filter(|(at, _)| (start..end).contains(at))
        {
            bytes[(at - start) as usize] = original;
        }
        let done = done.map_err(std::io::Error::other).and_then(|()| store.commit(&bytes, start));
        match done {
            Ok(()) => registers.changed = 0..0,
            // The next commit retries this range.
            Err(error) => {
                limited!(error, %error, "the guest's UEFI variables cannot be written to their volume");
            }
        }
    }

    /// Saves the device state. The flash content is saved with guest memory.
    pub fn save(&self) -> StateSection {
        let registers = self.registers();
        state::section(kind::VARIABLE_FLASH, 0, 1, |out| {
            out.u8(registers.command.unwrap_or(0));
            out.bool(registers.status_at.is_some());
            let (at, original) = registers.status_at.unwrap_or_default();
            out.u64(at);
            out.u8(original);
            out.u64(registers.changed.start);
            out.u64(registers.changed.end);
        })
    }

    /// Restores a state.
    ///
    /// # Errors
    /// When the section is missing or malformed.
    pub fn restore(&self, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::VARIABLE_FLASH, 0)?, 1)?;
        let command = Some(fields.u8("flash command")?).filter(|command| *command != 0);
        let shows_status = fields.bool("flash status")?;
        let status_at = (fields.u64("flash status address")?, fields.u8("flash byte")?);
        let changed = fields.u64("flash changes' start")?..fields.u64("flash changes' end")?;
        fields.finish("flash")?;
        if status_at.0 >= self.bytes || changed.start > changed.end || changed.end > self.bytes {
            let value = format!("{status_at:?}, {changed:?}");
            let accepted = format!("addresses within its {} bytes", self.bytes);
            return Err(StateError::value("flash", value, accepted));
        }
        let status_at = shows_status.then_some(status_at);
        *self.registers() = Registers { command, status_at, changed };
        Ok(())
    }
}

impl Registers {
    fn change(&mut self, range: Range<u64>) {
        self.changed = if self.changed.is_empty() {
            range
        } else {
            self.changed.start.min(range.start)..self.changed.end.max(range.end)
        };
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::memory;

    const BYTES: u64 = 4 * BLOCK_BYTES;
    const START: u64 = memory::ROM_END - 2 * BYTES;

    fn flash(store: &Path) -> VariableFlash {
        let memory = memory::Layout::new(1 << 20).with_rom(2 * BYTES).create().unwrap();
        memory.write_slice(&[ERASED; BYTES as usize], GuestAddress(START)).unwrap();
        let store = Arc::new(Volume::open(store, false).unwrap());
        VariableFlash::new(memory, START..START + BYTES, Some(store))
    }

    fn store() -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(BYTES).unwrap();
        file
    }

    fn write(flash: &VariableFlash, offset: u64, bytes: &[u8]) {
        bytes.iter().for_each(|byte| assert!(flash.write(START + offset, &[*byte])));
    }

    /// Replays the probe that firmware uses to distinguish flash from ROM and RAM.
    #[test]
    fn firmware_recognises_flash() {
        let file = store();
        let flash = flash(file.path());
        write(&flash, 0, &[command::PROGRAM, 0x5a, command::READ]);
        write(&flash, 0, &[0x50]);
        assert_eq!(flash.get(0), 0x5a);
        write(&flash, 0, &[command::READ_STATUS]);
        assert_eq!(flash.get(0), STATUS_OK);
        write(&flash, 0, &[command::PROGRAM, 0x5a, command::READ_STATUS]);
        assert_eq!(flash.get(0), STATUS_OK);
        write(&flash, 0, &[command::READ]);
        assert_eq!(flash.get(0), 0x5a);
    }

    #[test]
    fn programmed_bytes_are_persisted() {
        let file = store();
        let flash = flash(file.path());
        for (offset, byte) in (5000..).zip(*b"Boot0001") {
            write(&flash, offset, &[command::PROGRAM, byte]);
        }
        let stored = || std::fs::read(file.path()).unwrap();
        assert_eq!(stored()[5000..5008], [0; 8], "only once the firmware is done");
        write(&flash, 5007, &[command::READ]);
        assert_eq!(stored()[5000..5008], *b"Boot0001");
        // Programming clears bits, and erasing sets all bits of a block.
        write(&flash, 5000, &[command::PROGRAM, 0x0f, command::READ]);
        assert_eq!(stored()[5000], b'B' & 0x0f);
        write(&flash, 5000, &[command::ERASE, command::ERASE_CONFIRM]);
        let stored = stored();
        assert!(stored[4096..8192].iter().all(|byte| *byte == ERASED));
        assert_eq!((stored[4095], stored[8192]), (0, 0));
        assert!(!flash.write(START - 1, &[0x10]) && !flash.write(START + BYTES, &[0x10]));
    }

    /// A blank store gets the default variables, and the guest's changes persist across boots.
    #[test]
    fn variables_outlive_the_machine() {
        let file = store();
        let boot = |flash: &VariableFlash| {
            let mut new = vec![ERASED; BYTES as usize];
            new[HEADER_LENGTH].copy_from_slice(&BYTES.to_le_bytes());
            new[HEADER_SIGNATURE].copy_from_slice(&SIGNATURE);
            flash.memory.write_slice(&new, GuestAddress(START)).unwrap();
            flash.load()
        };
        let first = flash(file.path());
        boot(&first).unwrap();
        write(&first, 100, &[command::PROGRAM, 7, command::READ]);
        drop(first);
        let second = flash(file.path());
        boot(&second).unwrap();
        assert_eq!((second.get(100), second.get(40)), (7, b'_'));
        // The guest destroys the header.
        write(&second, 40, &[command::PROGRAM, 0, command::READ]);
        boot(&second).unwrap();
        assert_eq!((second.get(100), second.get(40)), (ERASED, b'_'));
        drop(second);
        for bytes in [BYTES - 512, STORE_BYTES_MAX + 512] {
            file.as_file().set_len(bytes).unwrap();
            let refused = boot(&flash(file.path())).unwrap_err().to_string();
            assert!(refused.contains(&format!("has {bytes} bytes")), "{refused}");
        }
    }

    #[test]
    fn a_running_guest_gets_a_store() {
        let (first, second) = (store(), store());
        let open =
            |file: &tempfile::NamedTempFile| Arc::new(Volume::open(file.path(), false).unwrap());
        let flash = VariableFlash { store: OnceLock::new(), ..flash(first.path()) };
        write(&flash, 7, &[command::PROGRAM, 0x55, command::READ_STATUS]);
        flash.keep_in(open(&second)).unwrap();
        assert_eq!(std::fs::read(second.path()).unwrap()[6..9], [ERASED, 0x55, ERASED]);
        write(&flash, 8, &[command::PROGRAM, 0x66, command::READ]);
        assert_eq!(std::fs::read(second.path()).unwrap()[6..9], [ERASED, 0x55, 0x66]);
        assert!(flash.keep_in(open(&first)).is_err());
    }

    #[test]
    fn random_writes_stay_within_the_flash() {
        let file = store();
        let flash = flash(file.path());
        let mut random = 1u64;
        for _ in 0..20_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let bytes = random.to_le_bytes();
            let commands = [0x10, 0x20, 0xd0, 0x70, 0x50, 0xff, bytes[6], bytes[5]];
            let data = [commands[usize::from(bytes[7] % 8)]; 8];
            flash.write(START + random % BYTES, &data[..usize::from(bytes[4] % 9)]);
        }
        write(&flash, 0, &[command::READ, command::READ]);
        let mut all = vec![0; BYTES as usize];
        flash.memory.read_slice(&mut all, GuestAddress(START)).unwrap();
        let stored = std::fs::read(file.path()).unwrap();
        assert!(flash.registers().changed.is_empty());
        // Parts of the store that were never written are still zero.
        assert!(all.iter().zip(&stored).all(|(flash, stored)| flash == stored || *stored == 0));
    }

    #[test]
    fn migration_preserves_a_pending_command() {
        let file = store();
        let source = flash(file.path());
        write(&source, 1, &[command::PROGRAM, 0x77, command::PROGRAM]);
        let state = MachineState { sections: vec![source.save()] };
        let other = store();
        let destination = flash(other.path());
        destination.put(1, 0x77);
        destination.restore(&state).unwrap();
        write(&destination, 2, &[0x33, command::READ]);
        assert_eq!(std::fs::read(other.path()).unwrap()[1..3], [0x77, 0x33]);
        assert_ne!(*destination.registers(), *source.registers());
    }

    #[test]
    fn commits_beyond_the_burst_delay_the_guest() {
        let (file, start) = (store(), Instant::now());
        let flash = flash(file.path());
        flash.charge(2000 * BLOCK_BYTES);
        assert_eq!(flash.delay(Instant::now()), Duration::ZERO);
        let before = flash.delay(start);
        // Two bytes, but the commit spans all four blocks.
        write(&flash, 0, &[command::PROGRAM, 0]);
        write(&flash, BYTES - 1, &[command::PROGRAM, 0, command::READ]);
        assert!(flash.delay(start) >= before + 4 * BLOCK_COST);
        assert_eq!(flash.delay(Instant::now() + 4 * BLOCK_COST), Duration::ZERO);
    }
}
