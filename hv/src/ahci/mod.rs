//! An AHCI controller (AHCI 1.3.1) with the ids of Intel's ICH9, and one port with one ATA disk. Its
//! guest needs no virtio driver.
//!
//! ```text
//!   vCPU ─► port: registers, issued commands ◄─ command_list ◄─ the disk's engine, on its worker
//!            │                                       │
//!            └─► MSI or pin                          └─► drive: ATA commands ─► identify
//! ```
//!
//! A vCPU only changes registers and wakes the worker. It waits for the host's disk only after it has
//! [stopped](PciFunction::is_stopping) the port, and holds no lock then. The worker runs the same
//! [engine](crate::virtio::blk::Engine) as for virtio-blk, to which the command list is a foreign
//! ring. It takes the controller's lock within its own, never the reverse.
//!
//! ATA cannot announce a new size, and Linux disables a disk whose size has changed. So the guest
//! keeps the size that it was started with, also after the volume has grown.

mod command_list;
mod drive;
mod fis;
mod identify;
mod port;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::pci::{
    self, Bar, ClassCode, ConfigSpace, Identity, Msi, PciFunction, Pin, Wiring, command,
};
use crate::platform::{DrainTimeout, ThreadedDevice};
use crate::state::{self, MachineState, StateError, StateSection, kind};
use crate::virtio::blk::{Description, Disk, check_volume, save_volume};
use crate::virtio::{DeviceHandle, Events, ForeignQueue};
use command_list::CommandList;
use drive::Drive;
use port::Port;

const CLASS: ClassCode = ClassCode(0x01, 0x06, 0x01);
/// The BAR of the registers (ABAR), and its size.
const BAR: usize = 5;
const BAR_BYTES: u32 = 0x1000;

/// The offsets of the controller's own registers, and their bits.
mod register {
    pub(super) const CAPABILITIES: u64 = 0x00;
    pub(super) const CONTROL: u64 = 0x04;
    pub(super) const INTERRUPT_STATUS: u64 = 0x08;
    pub(super) const PORTS_IMPLEMENTED: u64 = 0x0c;
    pub(super) const VERSION: u64 = 0x10;
    pub(super) const PORT: u64 = 0x100;

    pub(super) const RESET: u32 = 1;
    pub(super) const INTERRUPT_ENABLE: u32 = 1 << 1;
    pub(super) const AHCI_ENABLE: u32 = 1 << 31;
}
/// 64-bit addresses, NCQ, command list override, 1.5 Gbit/s, no IDE mode, PIO with several blocks, and
/// one port with 32 slots.
const CAPABILITIES: u32 = 1 << 31 | 1 << 30 | 1 << 24 | 1 << 20 | 1 << 18 | 1 << 15 | 31 << 8;
/// The ICH9's version of the specification, 1.2.
const VERSION: u32 = 0x0001_0200;

/// The controller as a PCI function.
pub struct Ahci {
    config: Mutex<ConfigSpace>,
    controller: Arc<Mutex<Controller>>,
    handle: Arc<DeviceHandle>,
    slot: u8,
}

/// The state that the vCPUs and the worker share.
struct Controller {
    port: Port,
    drive: Drive,
    has_interrupts: bool,
    msi: Msi,
    pin: Pin,
    delivery: Delivery,
    /// A message was sent for the pending interrupt, which the driver has not acknowledged since.
    is_signalled: bool,
}

/// The way in which an interrupt reaches the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Delivery {
    Pin,
    Msi,
    Disabled,
    /// The function has left the bus. A vCPU that still accesses it changes nothing.
    Released,
}

impl std::fmt::Debug for Ahci {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ahci").field("slot", &self.slot).finish_non_exhaustive()
    }
}

impl Ahci {
    /// Creates the controller for `slot` and starts its worker. The disk must have one queue.
    ///
    /// # Errors
    /// Fails if no eventfds, interrupt lines or threads are left.
    pub fn new(
        disk: Disk,
        description: Description,
        slot: u8,
        wiring: Arc<dyn Wiring>,
        pin: Pin,
    ) -> io::Result<Self> {
        let subsystem = pci::SUBSYSTEM;
        let identity =
            Identity { vendor: 0x8086, device: 0x2922, revision: 2, class: CLASS, subsystem };
        let mut config = ConfigSpace::new(identity, None);
        let start = pci::window_start(slot) as u32;
        config.add_bar(BAR, Bar::Memory { start, bytes: BAR_BYTES, prefetchable: false });
        config.add_pin();
        let memory = disk.memory.clone();
        let controller = Arc::new(Mutex::new(Controller {
            port: Port::new(memory.clone()),
            drive: Drive::new(Arc::clone(&disk.volume), description),
            has_interrupts: false,
            msi: Msi::new(wiring, &mut config)?,
            pin,
            delivery: Delivery::Pin,
            is_signalled: false,
        }));
        let list = || CommandList::new(&controller);
        let (engine, events) = (Box::new(disk.serve(0, |_| list())), Arc::clone(&controller));
        let handle = DeviceHandle::with_events(engine, slot.into(), memory, events)?;
        handle.connect(vec![ForeignQueue { index: 0, ring: Box::new(list()), port: 0 }], 0);
        Ok(Self { config: Mutex::new(config), controller, handle: Arc::new(handle), slot })
    }

    /// The handle of the disk's worker.
    pub fn handle(&self) -> &Arc<DeviceHandle> {
        &self.handle
    }

    /// Its slot on the bus.
    pub fn slot(&self) -> u8 {
        self.slot
    }

    /// Frees the function's interrupt lines when it is removed from the bus.
    pub fn release(&self) {
        let mut controller = self.controller.lock();
        controller.delivery = Delivery::Released;
        controller.update_interrupt();
        controller.msi.release();
    }
}

impl Controller {
    fn read(&self, offset: u64) -> u32 {
        match offset {
            register::CAPABILITIES => CAPABILITIES,
            register::CONTROL if self.has_interrupts => {
                register::AHCI_ENABLE | register::INTERRUPT_ENABLE
            }
            register::CONTROL => register::AHCI_ENABLE,
            register::INTERRUPT_STATUS => self.port.has_interrupt().into(),
            register::PORTS_IMPLEMENTED => 1,
            register::VERSION => VERSION,
            register::PORT.. => self.port.read(offset - register::PORT),
            _ => 0,
        }
    }

    fn write(&mut self, offset: u64, value: u32) {
        match offset {
            register::CONTROL if value & register::RESET != 0 => {
                self.has_interrupts = false;
                self.port.reset();
            }
            register::CONTROL => self.has_interrupts = value & register::INTERRUPT_ENABLE != 0,
            // An interrupt that is still pending gets a new message (section 10.7.2.1).
            register::INTERRUPT_STATUS => self.is_signalled &= value & 1 == 0,
            register::PORT.. => self.port.write(offset - register::PORT, value),
            _ => {}
        }
    }

    fn is_pending(&self) -> bool {
        self.has_interrupts && self.port.has_interrupt()
    }

    fn update_interrupt(&mut self) {
        let is_pending = self.is_pending();
        self.pin.update(|| is_pending && self.delivery == Delivery::Pin);
        let needs_message = is_pending && self.delivery == Delivery::Msi;
        if needs_message && !self.is_signalled {
            self.msi.raise();
        }
        self.is_signalled = needs_message;
    }

    /// Chooses between MSI and the pin. The route of a message is only staged.
    fn follow_config(&mut self, config: &ConfigSpace) {
        self.delivery = match self.delivery {
            Delivery::Released => Delivery::Released,
            _ if self.msi.stage(config) => Delivery::Msi,
            _ if config.command() & command::INTX_DISABLE != 0 => Delivery::Disabled,
            _ => Delivery::Pin,
        };
    }
}

impl Events for Mutex<Controller> {
    fn send(&self, _port: u16) {
        self.lock().update_interrupt();
    }

    /// The worker's side has no status that the guest could see.
    fn device_changed(&self) {}
}

impl PciFunction for Ahci {
    fn window(&self) -> Option<(u64, u64)> {
        self.config.lock().bar(BAR)
    }

    fn read_config(&self, offset: usize, data: &mut [u8]) {
        self.config.lock().read(offset, data);
        let controller = self.controller.lock();
        if controller.is_pending() && controller.delivery != Delivery::Msi {
            ConfigSpace::show_pending_pin(offset, data);
        }
    }

    fn write_config(&self, offset: usize, data: &[u8]) {
        let mut config = self.config.lock();
        config.write(offset, data);
        let mut controller = self.controller.lock();
        controller.follow_config(&config);
        controller.msi.commit();
        controller.update_interrupt();
    }

    fn read_window(&self, offset: u64, data: &mut [u8]) {
        let controller = self.controller.lock();
        for (at, byte) in (offset..).zip(data) {
            *byte = controller.read(at & !3).to_le_bytes()[at as usize % 4];
        }
    }

    /// Only whole registers can be written.
    fn write_window(&self, offset: u64, data: &[u8]) {
        let mut controller = self.controller.lock();
        let words = data.as_chunks().0.iter().filter(|_| offset.is_multiple_of(4));
        for (at, word) in (offset..).step_by(4).zip(words) {
            controller.write(at, u32::from_le_bytes(*word));
        }
        controller.update_interrupt();
        let needs_kick = controller.port.take_kick();
        drop(controller);
        if needs_kick {
            self.handle.check_queues();
        }
    }

    fn is_stopping(&self) -> bool {
        self.controller.lock().port.has_abandoned()
    }

    fn save(&self, id: u32) -> Vec<StateSection> {
        let (config, controller) = (self.config.lock(), self.controller.lock());
        vec![state::section(kind::AHCI, id, 1, |out| {
            save_volume(&controller.drive.volume, out);
            config.save(out);
            out.bool(controller.has_interrupts);
            controller.port.save(out);
            controller.drive.save(out);
        })]
    }

    fn restore(&self, id: u32, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::AHCI, id)?, 1)?;
        let (mut config, mut controller) = (self.config.lock(), self.controller.lock());
        check_volume(&controller.drive.volume, &mut fields)?;
        config.restore(&mut fields)?;
        controller.follow_config(&config);
        controller.has_interrupts = fields.bool("ahci interrupts")?;
        // A message may have been lost with the source's machine.
        controller.is_signalled = false;
        controller.port.restore(&mut fields)?;
        controller.drive.restore(&mut fields)?;
        fields.finish("ahci")
    }
}

impl ThreadedDevice for Ahci {
    fn pause_within(&self, wait_max: Duration) -> Result<(), DrainTimeout> {
        self.handle.pause_within(wait_max)
    }

    fn resume(&self) {
        self.controller.lock().update_interrupt();
        self.handle.resume();
    }
}
