//! The port (AHCI 1.3.1, section 3.3): its registers, and the course of each command slot.
//!
//! A slot *waits* from the driver's write to PxCI until the worker *starts* it. Queued (NCQ) commands
//! run together, and any other alone. After an error the port starts nothing until the driver has
//! stopped it. The host cannot cancel a request, so a stop *abandons* the started slots: their results
//! are dropped. Until they have ended, the vCPU that stopped the port waits, and other vCPUs see a
//! port that is running and busy.

use std::collections::VecDeque;

use vm_memory::{Bytes, GuestAddress};

use super::fis::{self, Registers, status};
use crate::memory::GuestMemory;
use crate::state::{Decoder, Encoder, StateError};

pub(super) const SLOTS: u8 = 32;

/// Offsets of the registers.
pub(super) mod register {
    pub(crate) const COMMAND_LIST: u64 = 0x00;
    pub(crate) const COMMAND_LIST_HIGH: u64 = 0x04;
    pub(crate) const RECEIVED_FIS: u64 = 0x08;
    pub(crate) const RECEIVED_FIS_HIGH: u64 = 0x0c;
    pub(crate) const INTERRUPT_STATUS: u64 = 0x10;
    pub(crate) const INTERRUPT_ENABLE: u64 = 0x14;
    pub(crate) const COMMAND: u64 = 0x18;
    pub(crate) const TASK_FILE: u64 = 0x20;
    pub(crate) const SIGNATURE: u64 = 0x24;
    pub(crate) const SATA_STATUS: u64 = 0x28;
    pub(crate) const SATA_CONTROL: u64 = 0x2c;
    pub(crate) const ACTIVE: u64 = 0x34;
    pub(crate) const ISSUED: u64 = 0x38;
}

/// Bits of PxCMD.
pub(super) mod command {
    pub(crate) const START: u32 = 1;
    /// Spin-up and power, which are always on.
    pub(crate) const POWERED: u32 = 0b110;
    pub(crate) const OVERRIDE_BUSY: u32 = 1 << 3;
    pub(crate) const RECEIVE: u32 = 1 << 4;
    pub(crate) const CURRENT_SLOT_SHIFT: u32 = 8;
    pub(crate) const RECEIVING: u32 = 1 << 14;
    pub(crate) const RUNNING: u32 = 1 << 15;
}

/// Bits of PxIS and PxIE.
pub(super) mod interrupt {
    pub(crate) const REGISTERS: u32 = 1;
    pub(crate) const PIO_SETUP: u32 = 1 << 1;
    pub(crate) const DEVICE_BITS: u32 = 1 << 3;
    pub(crate) const TASK_FILE_ERROR: u32 = 1 << 30;
    /// The bits of PxIE that are not reserved.
    pub(crate) const ALL: u32 = 0xfdc0_00ff;
}

/// Offsets in the area of received frames.
pub(super) mod received {
    pub(crate) const PIO_SETUP: u64 = 0x20;
    pub(crate) const REGISTERS: u64 = 0x40;
    pub(crate) const DEVICE_BITS: u64 = 0x58;
}

/// The field of PxSCTL that resets the link while it is 1, and the register's other fields.
const DETECTION: u32 = 0xf;
const SATA_CONTROL_FIELDS: u32 = 0xfff;
/// PxSSTS of an active link with 1.5 Gbit/s.
const LINK_UP: u32 = 0x113;
const DISK_SIGNATURE: u32 = 0x101;
/// The error register after a reset.
const DIAGNOSTICS_PASSED: u8 = 1;

/// The way in which a command reports its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Registers,
    PioRead,
    Queued,
    /// The disk reports its signature, as after a reset.
    Diagnostic,
    /// A change of the control register, which has no result unless it ends a software reset.
    Control {
        is_reset: bool,
    },
}

/// The result of the command in a slot.
#[derive(Debug, Clone, Copy)]
pub(super) struct Completion {
    pub(super) slot: u8,
    pub(super) ending: Ending,
    pub(super) registers: Registers,
    /// The error register; 0 for success.
    pub(super) error: u8,
}

/// All masks have a bit for each slot.
pub(super) struct Port {
    memory: GuestMemory,
    /// The addresses of the command list and of the received frames, each as its low and high half.
    addresses: [u32; 4],
    interrupt_status: u32,
    interrupt_enable: u32,
    command: u32,
    sata_control: u32,
    active: u32,
    issued: u32,
    status: u8,
    error: u8,
    /// The slot that was started last, or that has failed.
    current: u8,
    /// An error has been reported.
    is_halted: bool,
    /// The registers of the last queued command that has failed, for the NCQ error log.
    pub(super) error_log: [u8; fis::BYTES],
    /// In the order in which they were issued. Their bits in `issued` keep them from being added twice.
    waiting: VecDeque<u8>,
    started: u32,
    abandoned: u32,
    /// A command that is not queued has been started.
    is_exclusive: bool,
    /// Queued commands that have succeeded, and are reported together.
    finished: u32,
    /// An error that is reported when no slot is started any more, so that recovery need not wait.
    failure: Option<Completion>,
    /// The worker sleeps until it is woken.
    wants_kick: bool,
}

impl Port {
    pub(super) fn new(memory: GuestMemory) -> Self {
        Self {
            memory,
            addresses: [0; 4],
            interrupt_status: 0,
            interrupt_enable: 0,
            command: 0,
            sata_control: 0,
            active: 0,
            issued: 0,
            status: status::READY,
            error: DIAGNOSTICS_PASSED,
            current: 0,
            is_halted: false,
            error_log: [0; fis::BYTES],
            waiting: VecDeque::new(),
            started: 0,
            abandoned: 0,
            is_exclusive: false,
            finished: 0,
            failure: None,
            wants_kick: true,
        }
    }

    /// Resets the port with its controller, which keeps the addresses.
    pub(super) fn reset(&mut self) {
        let (addresses, abandoned) = (self.addresses, self.abandoned | self.started);
        *self = Self { addresses, abandoned, ..Self::new(self.memory.clone()) };
    }

    pub(super) fn has_interrupt(&self) -> bool {
        self.interrupt_status & self.interrupt_enable != 0
    }

    pub(super) fn read(&self, offset: u64) -> u32 {
        match offset {
            ..register::INTERRUPT_STATUS => self.addresses[offset as usize / 4],
            register::INTERRUPT_STATUS => self.interrupt_status,
            register::INTERRUPT_ENABLE => self.interrupt_enable,
            register::COMMAND => {
                let is_running = self.has(command::START) || self.abandoned != 0;
                let running = if is_running { command::RUNNING } else { 0 };
                let receiving = if self.has(command::RECEIVE) { command::RECEIVING } else { 0 };
                let current = u32::from(self.current) << command::CURRENT_SLOT_SHIFT;
                self.command | command::POWERED | running | receiving | current
            }
            register::TASK_FILE => {
                let busy = if self.abandoned == 0 { 0 } else { status::BUSY };
                u32::from_le_bytes([self.status | busy, self.error, 0, 0])
            }
            register::SIGNATURE => DISK_SIGNATURE,
            register::SATA_STATUS if self.sata_control & DETECTION == 0 => LINK_UP,
            register::SATA_CONTROL => self.sata_control,
            register::ACTIVE => self.active,
            register::ISSUED => self.issued,
            _ => 0,
        }
    }

    pub(super) fn write(&mut self, offset: u64, value: u32) {
        match offset {
            register::COMMAND_LIST => self.addresses[0] = value & !0x3ff,
            register::COMMAND_LIST_HIGH => self.addresses[1] = value,
            register::RECEIVED_FIS => self.addresses[2] = value & !0xff,
            register::RECEIVED_FIS_HIGH => self.addresses[3] = value,
            register::INTERRUPT_STATUS => self.interrupt_status &= !value,
            register::INTERRUPT_ENABLE => self.interrupt_enable = value & interrupt::ALL,
            register::COMMAND => {
                self.command = value & (command::START | command::RECEIVE);
                if !self.has(command::START) {
                    self.stop();
                }
                if value & command::OVERRIDE_BUSY != 0 {
                    self.status &= !(status::BUSY | status::DATA_REQUEST);
                }
            }
            register::SATA_CONTROL => {
                let before = std::mem::replace(&mut self.sata_control, value & SATA_CONTROL_FIELDS);
                if value & DETECTION != 0 {
                    self.stop();
                    self.status = status::BUSY;
                } else if before & DETECTION != 0 {
                    self.end_reset();
                }
            }
            register::ACTIVE if self.has(command::START) => self.active |= value,
            register::ISSUED if self.has(command::START) => {
                let new = value & !(self.issued | self.started | self.finished);
                self.issued |= new;
                self.waiting.extend((0..SLOTS).filter(|slot| new & 1 << slot != 0));
            }
            _ => {}
        }
    }

    fn has(&self, bit: u32) -> bool {
        self.command & bit != 0
    }

    fn stop(&mut self) {
        self.abandoned |= std::mem::take(&mut self.started);
        (self.active, self.issued, self.finished, self.current) = (0, 0, 0, 0);
        (self.is_halted, self.is_exclusive, self.failure) = (false, false, None);
        self.waiting.clear();
        // The worker may be waiting for the rate limits, for a command that is now gone.
        self.wants_kick = true;
    }

    /// The disk reports its signature.
    fn end_reset(&mut self) {
        (self.status, self.error) = (status::READY, DIAGNOSTICS_PASSED);
        self.error_log.fill(0);
        self.receive(received::REGISTERS, &Registers::SIGNATURE.result(self.status, self.error));
    }

    fn address(&self, index: usize) -> u64 {
        u64::from(self.addresses[index]) | u64::from(self.addresses[index + 1]) << 32
    }

    /// The address of the command list.
    pub(super) fn command_list(&self) -> u64 {
        self.address(0)
    }

    fn receive(&self, offset: u64, frame: &[u8]) {
        if self.has(command::RECEIVE) {
            // A driver that has set an address outside of memory does not get the frame.
            let _ = self.memory.write_slice(frame, GuestAddress(self.address(2) + offset));
        }
    }

    fn can_start(&self) -> bool {
        let is_blocked = self.is_exclusive || self.is_halted || self.failure.is_some();
        !self.waiting.is_empty() && !is_blocked && self.abandoned == 0
    }

    /// Starts the next slot.
    pub(super) fn start_next(&mut self) -> Option<u8> {
        self.current = self.can_start().then(|| self.waiting.pop_front())??;
        self.started |= 1 << self.current;
        (self.is_exclusive, self.wants_kick) = (true, false);
        Some(self.current)
    }

    /// Whether the driver has stopped the port since the slot was started.
    pub(super) fn is_abandoned(&self, slot: u8) -> bool {
        self.abandoned & 1 << slot != 0
    }

    pub(super) fn has_abandoned(&self) -> bool {
        self.abandoned != 0
    }

    /// The disk has accepted a queued command, and can take the next one.
    pub(super) fn accept_queued(&mut self, slot: u8) {
        self.issued &= !(1 << slot);
        self.is_exclusive = false;
    }

    /// Ends a slot's part in the engine. Returns false if it was abandoned.
    fn end(&mut self, slot: u8) -> bool {
        let is_wanted = !self.is_abandoned(slot);
        self.abandoned &= !(1 << slot);
        self.started &= !(1 << slot);
        is_wanted
    }

    /// Makes the slot that was started last wait again.
    pub(super) fn put_back(&mut self, slot: u8) {
        if self.end(slot) {
            self.issued |= 1 << slot;
            self.is_exclusive = false;
            self.waiting.push_front(slot);
        }
    }

    /// The worker is about to sleep. Returns true if it can start a slot instead.
    pub(super) fn enable_kicks(&mut self) -> bool {
        self.wants_kick = true;
        self.can_start()
    }

    /// Whether the worker must be woken.
    pub(super) fn take_kick(&mut self) -> bool {
        self.can_start() && std::mem::take(&mut self.wants_kick)
    }

    pub(super) fn complete(&mut self, completion: Completion) {
        let Completion { slot, ending, registers, error } = completion;
        if !self.end(slot) {
            return;
        }
        if error != 0 {
            self.failure.get_or_insert(completion);
            return;
        }
        match ending {
            Ending::Queued => return self.finished |= 1 << slot,
            Ending::Control { is_reset: true } => self.status = status::BUSY,
            Ending::Control { is_reset: false } => self.end_reset(),
            Ending::Diagnostic => {
                self.end_reset();
                self.interrupt_status |= interrupt::REGISTERS;
            }
            Ending::Registers => self.report(registers, 0),
            Ending::PioRead => {
                self.receive(received::PIO_SETUP, &registers.pio_setup());
                self.interrupt_status |= interrupt::PIO_SETUP;
                // A real disk omits this frame, but drivers that grew up on QEMU may wait for it.
                self.report(registers, 0);
            }
        }
        self.issued &= !(1 << slot);
        self.is_exclusive = false;
    }

    /// SeaBIOS before 1.16.3 notices an error only by the frame's own interrupt bit.
    fn report(&mut self, registers: Registers, error: u8) {
        (self.status, self.error) = (fis::status_of(error), error);
        self.receive(received::REGISTERS, &registers.result(self.status, error));
        self.interrupt_status |= interrupt::REGISTERS;
    }

    fn report_queued(&mut self, tags: u32, error: u8) {
        (self.status, self.error) = (fis::status_of(error), error);
        self.receive(received::DEVICE_BITS, &fis::set_device_bits(tags, error));
        self.active &= !tags;
        self.interrupt_status |= interrupt::DEVICE_BITS;
    }

    /// Reports the queued commands that have finished, and an error. The slot of a failed command
    /// stays in PxSACT or PxCI.
    pub(super) fn publish(&mut self) {
        if self.finished != 0 {
            let tags = std::mem::take(&mut self.finished);
            self.report_queued(tags, 0);
        }
        let Some(failure) = self.failure.take_if(|_| self.started == 0) else { return };
        let Completion { slot, ending, registers, error } = failure;
        if ending == Ending::Queued {
            self.error_log = registers.frame([slot, 0, fis::status_of(error), error]);
            self.report_queued(0, error);
        } else {
            self.report(registers, error);
        }
        self.interrupt_status |= interrupt::TASK_FILE_ERROR;
        (self.current, self.is_halted) = (slot, true);
    }

    /// No slot is started and all results are published, as the device is paused.
    pub(super) fn save(&self, out: &mut Encoder) {
        let interrupts = [self.interrupt_status, self.interrupt_enable];
        let others = [self.command, self.sata_control, self.active, self.issued];
        self.addresses.into_iter().chain(interrupts).chain(others).for_each(|word| out.u32(word));
        out.raw(&[self.status, self.error, self.current]);
        out.bool(self.is_halted);
        out.raw(&self.error_log);
        out.bytes(&Vec::from(self.waiting.clone()));
    }

    pub(super) fn restore(&mut self, fields: &mut Decoder<'_>) -> Result<(), StateError> {
        *self = Self::new(self.memory.clone());
        for offset in (register::COMMAND_LIST..register::INTERRUPT_STATUS).step_by(4) {
            self.write(offset, fields.u32("ahci address")?);
        }
        for word in [
            &mut self.interrupt_status,
            &mut self.interrupt_enable,
            &mut self.command,
            &mut self.sata_control,
            &mut self.active,
            &mut self.issued,
        ] {
            *word = fields.u32("ahci port register")?;
        }
        [self.status, self.error, self.current] = fields.array("ahci task file")?;
        self.is_halted = fields.bool("ahci halted")?;
        self.error_log = fields.array("ahci error log")?;
        for &slot in fields.bytes("ahci waiting slots", SLOTS.into())? {
            if slot >= SLOTS || self.issued & 1 << slot == 0 || self.waiting.contains(&slot) {
                return Err(StateError::value(
                    "ahci waiting slots",
                    slot,
                    "issued slots, once each",
                ));
            }
            self.waiting.push_back(slot);
        }
        Ok(())
    }
}
