//! Routes the guest's accesses to ports and addresses to the machine's devices.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvm_ioctls::VmFd;

use super::vcpu::Bus;
use super::xen::XenGuest;
use crate::firmware::hpet::{self, Hpet};
use crate::firmware::{PcPorts, VariableFlash};
use crate::ide::Ide;
use crate::pci::{HOT_PLUG_REGISTER_BYTES, PciBus};
use crate::platform::hot_add::{self, HotAdd};
use crate::platform::power::{self, Power};
use crate::platform::ticker::Ticker;
use crate::platform::{LevelLine, WriteOutcome, ports};
use crate::serial::SerialPort;
use crate::tpm::{self, Tpm};
use crate::usb::Xhci;
use crate::vga::Vga;

/// The machine's port I/O and MMIO devices.
#[derive(Debug)]
pub struct Devices {
    /// The serial port.
    pub serial: SerialPort,
    /// Power management: power button, power off, reset, pvpanic.
    pub power: Power,
    /// The PCI bus with the virtio devices.
    pub pci: PciBus,
    /// Announces added vCPUs and memory, if the machine supports that.
    pub hot_add: Option<HotAdd>,
    /// Legacy PC devices; only on machines with firmware.
    pub pc: Option<Arc<PcPorts>>,
    /// The CD drives; only with firmware, from machine version 4, like the next two.
    pub ide: Option<Arc<Ide>>,
    /// The VGA card.
    pub vga: Option<Arc<Vga>>,
    /// The USB controller with the tablet.
    pub usb: Option<Arc<Xhci>>,
    /// UEFI's variables.
    pub flash: Option<VariableFlash>,
    /// The HPET; only with firmware, from machine version 5.
    pub hpet: Option<Ticker<Hpet>>,
    /// The TPM; only with UEFI.
    pub tpm: Option<Tpm>,
    /// Hypervisor state; only for Xen guests.
    pub(super) xen: Option<Arc<XenGuest>>,
}

impl Bus for Devices {
    fn read_port(&self, port: u16, data: &mut [u8]) {
        let port = self.canonical(port);
        if self.pc.as_ref().is_some_and(|pc| pc.read(port, data)) {
            return;
        }
        if self.xen.as_ref().is_some_and(|xen| xen.read_port(port, data)) {
            return;
        }
        if let Some(register) = serial_register(port) {
            self.serial.read(register, data);
        } else if power::owns(port, data.len()) {
            self.power.read(port, data);
        } else if let Some(offset) = hot_plug_register(port) {
            self.pci.hot_plug().read(offset, data);
        } else if let (Some(device), Some(offset @ ..hot_add::REGISTER_BYTES)) =
            (&self.hot_add, port.checked_sub(ports::HOT_ADD))
        {
            device.read(offset, data);
        } else if !(self.pci.read_port(port, data)
            || self.ide.as_ref().is_some_and(|ide| ide.read_port(port, data))
            || self.vga.as_ref().is_some_and(|vga| vga.read_port(port, data)))
        {
            data.fill(0xff);
        }
    }

    fn write_port(&self, port: u16, data: &[u8]) -> WriteOutcome {
        let port = self.canonical(port);
        if let Some(exit) = self.pc.as_ref().and_then(|pc| pc.write(port, data)) {
            return exit.map_or(WriteOutcome::Done, WriteOutcome::Exit);
        }
        if let Some(register) = serial_register(port) {
            self.serial.write(register, data);
        } else if power::owns(port, data.len()) {
            return self.power.write(port, data).map_or(WriteOutcome::Done, WriteOutcome::Exit);
        } else if let Some(offset) = hot_plug_register(port) {
            self.pci.hot_plug().write(offset, data);
        } else if let Some(outcome) = self.pci.write_port(port, data) {
            return outcome;
        } else if self.ide.as_ref().is_some_and(|ide| ide.write_port(port, data)) {
            return WriteOutcome::Delayed(self.port_delay(port));
        } else if let Some(vga) = &self.vga {
            vga.write_port(port, data);
        }
        // A port without a device ignores writes, as on a PC.
        WriteOutcome::Done
    }

    fn port_delay(&self, port: u16) -> Duration {
        self.ide.as_ref().map_or(Duration::ZERO, |ide| ide.delay(port))
    }

    fn read_memory(&self, address: u64, data: &mut [u8]) {
        if let Some((hpet, offset)) = at(self.hpet.as_ref(), hpet::REGISTERS, address) {
            hpet.with(|hpet| hpet.read(offset, data));
        } else if let Some((tpm, offset)) = at(self.tpm.as_ref(), tpm::REGISTERS, address) {
            tpm.read(offset, data);
        } else if !self.pci.read_memory(address, data) {
            data.fill(0xff);
        }
    }

    fn write_memory(&self, address: u64, data: &[u8]) -> WriteOutcome {
        if let Some(flash) = &self.flash
            && flash.write(address, data)
        {
            return WriteOutcome::Delayed(flash.delay(Instant::now()));
        }
        if let Some((hpet, offset)) = at(self.hpet.as_ref(), hpet::REGISTERS, address) {
            hpet.with(|hpet| hpet.write(offset, data));
            hpet.reschedule();
        } else if let Some((tpm, offset)) = at(self.tpm.as_ref(), tpm::REGISTERS, address) {
            tpm.write(offset, data);
        } else {
            return self.pci.write_memory(address, data);
        }
        WriteOutcome::Done
    }
}

impl Devices {
    /// Whether the guest has yet to learn of hardware that was added or is to be removed.
    pub fn has_unread_events(&self) -> bool {
        self.pci.hot_plug().unread_events() != 0
            || self.hot_add.as_ref().is_some_and(HotAdd::has_unread_events)
    }

    /// Raises the interrupts of unread events again.
    pub fn notify_again(&self) {
        self.pci.hot_plug().notify_again();
        self.hot_add.iter().for_each(HotAdd::notify);
    }

    /// Asks the guest to shut down.
    pub fn press_power_button(&self) {
        self.power.press_button();
        self.xen.iter().for_each(|xen| xen.request_power_off());
    }

    /// Whether this is a Xen guest that has connected to none of its disks.
    pub fn disks_await_driver(&self) -> bool {
        self.xen.as_ref().is_some_and(|xen| xen.disks_await_driver())
    }

    /// Sends input to the guest's active console, and returns the number of bytes accepted.
    pub fn type_in(&self, bytes: &[u8]) -> usize {
        let taken = self.xen.as_ref().and_then(|xen| xen.type_in(bytes));
        taken.unwrap_or_else(|| self.serial.add_input(bytes))
    }

    fn canonical(&self, port: u16) -> u16 {
        if self.pc.is_some() { PcPorts::canonical(port) } else { port }
    }
}

/// The device and the offset in its registers, if it exists and they contain the address.
fn at<T>(device: Option<T>, registers: Range<u64>, address: u64) -> Option<(T, u64)> {
    device.filter(|_| registers.contains(&address)).map(|it| (it, address - registers.start))
}

fn serial_register(port: u16) -> Option<u8> {
    let register = port.checked_sub(ports::SERIAL)?;
    (register < ports::SERIAL_PORTS).then_some(register as u8)
}

fn hot_plug_register(port: u16) -> Option<u16> {
    port.checked_sub(ports::HOT_PLUG).filter(|offset| *offset < HOT_PLUG_REGISTER_BYTES)
}

/// An interrupt line of the machine.
pub(super) struct KvmLine {
    vm: Arc<VmFd>,
    number: u32,
}

impl KvmLine {
    pub(super) fn boxed(vm: &Arc<VmFd>, number: u32) -> Box<dyn LevelLine> {
        Box::new(Self { vm: Arc::clone(vm), number })
    }
}

impl LevelLine for KvmLine {
    fn set(&self, active: bool) {
        if let Err(error) = self.vm.set_irq_line(self.number, active) {
            tracing::error!(line = self.number, %error, "an interrupt line cannot be set");
        }
    }
}
