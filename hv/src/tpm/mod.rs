//! A TPM 2.0 with the command response buffer (CRB) interface of TCG's "PC Client Platform TPM
//! Profile", for machines that boot with UEFI. It has one locality and no interrupt.
//!
//! ```text
//!  vCPU ── MMIO ──► registers and buffer ──► worker thread ──► swtpm (`emulator`)
//!                                                 └──► volume of the UEFI variables (`store`)
//! ```
//!
//! The guest sees a response only after the permanent state that it depends on is durable. That
//! state lies in a volume of the domain, so snapshots, backups and migrations include it. It is
//! marked with the TPM's identity, which a copy of the domain does not inherit.

mod emulator;
mod store;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use drover_tpm_state::STATE_BYTES_MAX;
use parking_lot::{Condvar, Mutex};
use uuid::Uuid;

pub use emulator::Emulator;
use emulator::Part;

use crate::jail::{ThreadKind, restrict};
use crate::log_limit::limited;
use crate::state::{self, MachineState, StateError, StateSection, kind};
use crate::virtio::blk::Volume;

/// The addresses of the registers and the buffer.
pub const REGISTERS: Range<u64> = 0xfed4_0000..0xfed4_1000;
/// The address of the registers that the ACPI table names.
pub const CONTROL_AREA: u64 = REGISTERS.start + register::REQUEST;
/// The size of the buffer, which holds a command and then its response.
const BUFFER_BYTES: usize = (REGISTERS.end - REGISTERS.start - register::BUFFER) as usize;
/// A command's or a response's tag, length and code.
const HEADER_BYTES: usize = 10;
/// The guest waits this long for each 4 KiB that are stored, as for its UEFI variables (I6).
const BLOCK_COST: Duration = Duration::from_millis(10);
/// How long a pause waits for a command.
const PAUSE_WAIT_MAX: Duration = Duration::from_secs(20);

/// Offsets of the registers, which have four bytes each.
mod register {
    pub(super) const LOCALITY_STATE: u64 = 0x00;
    pub(super) const LOCALITY_CONTROL: u64 = 0x08;
    pub(super) const LOCALITY_STATUS: u64 = 0x0c;
    pub(super) const INTERFACE: u64 = 0x30;
    pub(super) const VENDOR: u64 = 0x34;
    pub(super) const REQUEST: u64 = 0x40;
    pub(super) const STATUS: u64 = 0x44;
    pub(super) const START: u64 = 0x4c;
    pub(super) const COMMAND_SIZE: u64 = 0x58;
    pub(super) const COMMAND_ADDRESS: u64 = 0x5c;
    pub(super) const RESPONSE_SIZE: u64 = 0x64;
    pub(super) const RESPONSE_ADDRESS: u64 = 0x68;
    pub(super) const BUFFER: u64 = 0x80;
}

/// Response codes.
const BAD_TAG: u32 = 0x1e;
const FAILURE: u32 = 0x101;
const COMMAND_SIZE: u32 = 0x142;

/// The TPM of a machine. Dropping it waits for its command.
#[derive(Debug)]
pub struct Tpm {
    shared: Arc<Shared>,
    worker: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    registers: Mutex<Registers>,
    /// Signals the start and the end of a command.
    changed: Condvar,
    backend: Mutex<Backend>,
}

#[derive(Debug)]
struct Registers {
    has_locality: bool,
    is_idle: bool,
    /// A command is being executed.
    is_busy: bool,
    has_ended: bool,
    buffer: Vec<u8>,
}

#[derive(Debug)]
struct Backend {
    /// It outlives the machine, because a jailed VMM cannot start another.
    emulator: Arc<Mutex<Emulator>>,
    id: Uuid,
    /// A guest that chose UEFI at its boot gets the volume a little later.
    volume: Option<Arc<Volume>>,
    /// The permanent state that the volume has.
    stored: Vec<u8>,
}

impl Tpm {
    /// Creates the device, for [`power_on`](Self::power_on) or [`restore`](Self::restore).
    ///
    /// # Errors
    /// When the system cannot create a thread.
    pub fn new(
        emulator: Arc<Mutex<Emulator>>,
        id: Uuid,
        volume: Option<Arc<Volume>>,
    ) -> io::Result<Self> {
        let buffer = vec![0; BUFFER_BYTES];
        let registers = Registers {
            has_locality: false,
            is_idle: true,
            is_busy: false,
            has_ended: false,
            buffer,
        };
        let backend = Mutex::new(Backend { emulator, id, volume, stored: Vec::new() });
        let shared =
            Arc::new(Shared { registers: Mutex::new(registers), changed: Condvar::new(), backend });
        let there = Arc::clone(&shared);
        let worker = std::thread::Builder::new().name("tpm".into()).spawn(move || {
            restrict(ThreadKind::Tpm);
            there.serve();
        })?;
        Ok(Self { shared, worker: Some(worker) })
    }

    /// Starts the TPM with its stored state, or as a new one.
    ///
    /// # Errors
    /// When the volume cannot be read, or the emulator rejects the state.
    pub fn power_on(&self) -> io::Result<()> {
        let mut backend = self.shared.backend.lock();
        let stored = backend.volume.as_ref().map(|volume| store::load(volume, backend.id));
        let stored = stored.transpose()?.flatten();
        let state = stored.as_deref().map(|state| (Part::Permanent, state));
        backend.emulator.lock().start(state.as_slice())?;
        backend.stored = stored.unwrap_or_default();
        Ok(())
    }

    /// Stores the state in this volume from now on.
    ///
    /// # Errors
    /// When it cannot be written; the next command tries again.
    pub fn keep_in(&self, volume: Arc<Volume>) -> io::Result<()> {
        let mut backend = self.shared.backend.lock();
        (backend.volume, backend.stored) = (Some(volume), Vec::new());
        backend.store().map(drop)
    }

    /// Handles a read at this offset.
    pub fn read(&self, offset: u64, data: &mut [u8]) {
        let registers = self.shared.registers.lock();
        for (at, byte) in (offset..).zip(data) {
            *byte = match at.checked_sub(register::BUFFER) {
                Some(at) => registers.buffer.get(at as usize).copied().unwrap_or(0),
                None => registers.value(at & !3).to_le_bytes()[at as usize % 4],
            };
        }
    }

    /// Handles a write at this offset. Commands cannot be cancelled.
    pub fn write(&self, offset: u64, data: &[u8]) {
        let mut registers = self.shared.registers.lock();
        match (offset, data.first().map_or(0, |bits| bits & 3)) {
            (register::BUFFER.., _) => {
                let buffer = registers.buffer.iter_mut().skip((offset - register::BUFFER) as usize);
                buffer.zip(data).for_each(|(to, from)| *to = *from);
            }
            // Request and relinquish; become ready and go idle.
            (register::LOCALITY_CONTROL, bits @ (1 | 2)) => registers.has_locality = bits == 1,
            (register::REQUEST, bits @ (1 | 2)) => registers.is_idle = bits == 2,
            (register::START, 1) => {
                registers.is_busy = true;
                self.shared.changed.notify_all();
            }
            _ => {}
        }
    }

    /// Waits until no command is being executed. The vCPUs must be parked.
    ///
    /// # Errors
    /// When the command does not end in time.
    pub fn pause(&self) -> io::Result<()> {
        let mut registers = self.shared.registers.lock();
        self.shared.changed.wait_while_for(&mut registers, |it| it.is_busy, PAUSE_WAIT_MAX);
        match registers.is_busy {
            true => {
                Err(io::Error::other(format!("the TPM is still busy after {PAUSE_WAIT_MAX:?}")))
            }
            false => Ok(()),
        }
    }

    /// Saves the state of a paused TPM.
    ///
    /// # Errors
    /// When the emulator has failed.
    pub fn save(&self) -> io::Result<StateSection> {
        let backend = self.shared.backend.lock();
        let mut emulator = backend.emulator.lock();
        let parts = [emulator.state(Part::Permanent)?, emulator.state(Part::Volatile)?];
        let registers = self.shared.registers.lock();
        Ok(state::section(kind::TPM, 0, 1, |out| {
            out.bool(registers.has_locality);
            out.bool(registers.is_idle);
            out.raw(&registers.buffer);
            parts.iter().for_each(|part| out.bytes(part));
        }))
    }

    /// Restores a state. The volume is not accessed, as the source may still have it open.
    ///
    /// # Errors
    /// When the section is missing or malformed, or the emulator rejects it.
    pub fn restore(&self, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::TPM, 0)?, 1)?;
        let mut registers = self.shared.registers.lock();
        registers.has_locality = fields.bool("tpm locality")?;
        registers.is_idle = fields.bool("tpm idle")?;
        registers.buffer = fields.raw("tpm buffer", BUFFER_BYTES)?.to_vec();
        drop(registers);
        let permanent = fields.bytes("tpm permanent state", STATE_BYTES_MAX)?;
        let volatile = fields.bytes("tpm volatile state", STATE_BYTES_MAX)?;
        fields.finish("tpm")?;
        let parts = [(Part::Permanent, permanent), (Part::Volatile, volatile)];
        let started = self.shared.backend.lock().emulator.lock().start(&parts);
        let accepted = "a state that this node's swtpm can read: its libtpms may be too old";
        started.map_err(|error| StateError::value("tpm state", error, accepted))
    }
}

impl Drop for Tpm {
    fn drop(&mut self) {
        self.shared.registers.lock().has_ended = true;
        self.shared.changed.notify_all();
        // Any panic has already been printed.
        let _ = self.worker.take().map(JoinHandle::join);
    }
}

impl Registers {
    fn value(&self, offset: u64) -> u32 {
        /// The registers are valid, and no dynamic launch has taken place.
        const VALID: u32 = 1 << 7 | 1;
        /// CRB is active, has version 1, transfers up to 64 bytes at once, and is the only choice.
        const CRB: u32 = 1 | 1 << 4 | 3 << 11 | 1 << 14 | 1 << 17;
        /// IBM, the maker of `libtpms`.
        const IBM: u32 = 0x1014;
        match offset {
            register::LOCALITY_STATE => VALID | u32::from(self.has_locality) << 1,
            register::LOCALITY_STATUS => self.has_locality.into(),
            register::INTERFACE => CRB,
            register::VENDOR => IBM,
            register::STATUS => u32::from(self.is_idle) << 1,
            register::START => self.is_busy.into(),
            register::COMMAND_SIZE | register::RESPONSE_SIZE => BUFFER_BYTES as u32,
            register::COMMAND_ADDRESS | register::RESPONSE_ADDRESS => {
                (REGISTERS.start + register::BUFFER) as u32
            }
            _ => 0,
        }
    }
}

impl Shared {
    /// The worker's loop.
    fn serve(&self) {
        loop {
            let mut registers = self.registers.lock();
            self.changed.wait_while(&mut registers, |it| !it.is_busy && !it.has_ended);
            if registers.has_ended {
                return;
            }
            let buffer = registers.buffer.clone();
            drop(registers);
            let response = command_in(&buffer).and_then(|command| {
                self.backend.lock().execute(command).map_err(|error| {
                    limited!(error, %error, "a TPM command failed on the host");
                    FAILURE
                })
            });
            let response = response.unwrap_or_else(|code| {
                [&[0x80, 1, 0, 0, 0, HEADER_BYTES as u8], &code.to_be_bytes()[..]].concat()
            });
            let mut registers = self.registers.lock();
            registers.buffer[..response.len()].copy_from_slice(&response);
            registers.is_busy = false;
            self.changed.notify_all();
        }
    }
}

/// The command in the buffer, or the response code that rejects it. With another tag, `swtpm` would
/// let the guest choose its locality.
fn command_in(buffer: &[u8]) -> Result<&[u8], u32> {
    let [0x80, 1 | 2, a, b, c, d, ..] = *buffer else { return Err(BAD_TAG) };
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    buffer.get(..length).filter(|_| length >= HEADER_BYTES).ok_or(COMMAND_SIZE)
}

impl Backend {
    fn execute(&mut self, command: &[u8]) -> io::Result<Vec<u8>> {
        let response = self.emulator.lock().execute(command)?;
        std::thread::sleep(BLOCK_COST * self.store()?.div_ceil(4096) as u32);
        Ok(response)
    }

    /// Stores the permanent state if it has changed. Returns the number of bytes written.
    fn store(&mut self) -> io::Result<usize> {
        let Some(volume) = &self.volume else { return Ok(0) };
        let state = self.emulator.lock().state(Part::Permanent)?;
        if state == self.stored {
            return Ok(0);
        }
        store::save(volume, self.id, &state)?;
        self.stored = state;
        Ok(self.stored.len())
    }
}
