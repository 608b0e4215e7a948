//! Creates the devices of a machine with firmware.

use std::sync::Arc;

use drover_vmm_api::config::DomainConfig;
use kvm_ioctls::VmFd;

use super::clock::UptimeClock;
use super::devices::KvmLine;
use super::{HostDevices, MachineError};
use crate::firmware::{GuestClock, PcPorts, cmos::Cmos, hpet::Hpet};
use crate::ide::Ide;
use crate::log_limit::limited;
use crate::memory::{GuestMemory, KvmSlots};
use crate::pci::{self, PciBus, PinLines, Wiring};
use crate::platform::{ports, ticker::Ticker};
use crate::tpm::Tpm;
use crate::usb::Xhci;
use crate::vga::{DISPLAY_CLASS, VGA_CLASS, Vga};
use crate::virtio::blk::Volume;

/// The devices that installers expect of a PC. All are absent unless the machine [has them](drover_vmm_api::config::DomainConfig::has_pc_devices).
#[derive(Default)]
pub(super) struct PcDevices {
    pub(super) ide: Option<Arc<Ide>>,
    pub(super) vga: Option<Arc<Vga>>,
    pub(super) usb: Option<Arc<Xhci>>,
}

impl PcDevices {
    /// Creates the devices, and puts them on the bus. With `pins`, the USB controller gets a pin.
    pub(super) fn add_to(
        bus: &mut PciBus,
        config: &DomainConfig,
        vm: &Arc<VmFd>,
        wiring: Arc<dyn Wiring>,
        memory: &GuestMemory,
        slots: Arc<KvmSlots>,
        pins: Option<&PinLines>,
    ) -> Result<Self, MachineError> {
        let lines = ports::IDE_LINES.map(|number| KvmLine::boxed(vm, number));
        let ide = Arc::new(Ide::new(memory, lines));
        let place = Box::new(move |address| {
            if let Err(error) = slots.place_video(address) {
                limited!(warn, %error, ?address, "cannot move video memory");
            }
        });
        let class = if config.has_vga_class() { VGA_CLASS } else { DISPLAY_CLASS };
        let vga = Arc::new(Vga::new(memory.clone(), class, place));
        let pin = pins.map(|pins| pins.pin(pci::USB.slot()));
        let usb = Xhci::new(memory.clone(), wiring, pin).map_err(|source| {
            MachineError::Device { device: "the USB controller".into(), source }
        })?;
        let usb = Arc::new(usb);
        bus.add_to_chipset(pci::IDE, Arc::clone(&ide) as _);
        bus.add_to_chipset(pci::USB, Arc::clone(&usb) as _);
        bus.add_to_chipset(pci::VGA, Arc::clone(&vga) as _);
        Ok(Self { ide: Some(ide), vga: Some(vga), usb: Some(usb) })
    }
}

fn guest_clock(vm: &Arc<VmFd>) -> GuestClock {
    let clock = UptimeClock(Arc::clone(vm));
    Box::new(move || clock.uptime().unwrap_or_default())
}

fn failed(device: &str) -> impl FnOnce(std::io::Error) -> MachineError {
    move |source| MachineError::Device { device: device.into(), source }
}

/// The devices with legacy ports.
pub(super) fn legacy_ports(
    config: &DomainConfig,
    vm: &Arc<VmFd>,
    memory: &GuestMemory,
) -> Result<Arc<PcPorts>, MachineError> {
    let line = config.machine().has_pc_timers().then(|| KvmLine::boxed(vm, ports::RTC_LINE));
    let cmos = Cmos::new(config.vcpus, config.zone()?).with_line(line);
    let cmos = cmos.with_offset(config.clock_offset_seconds.unwrap_or(0));
    let keyboard = KvmLine::boxed(vm, ports::KEYBOARD_LINE);
    let pc = PcPorts::new(memory, config.vcpus, guest_clock(vm), cmos, keyboard);
    pc.map(Arc::new).map_err(failed("the real-time clock"))
}

/// The HPET.
pub(super) fn hpet(vm: &Arc<VmFd>) -> Result<Ticker<Hpet>, MachineError> {
    let lines = ports::HPET_LINES.map(|number| KvmLine::boxed(vm, number));
    Ticker::spawn("hpet", Hpet::new(guest_clock(vm), lines)).map_err(failed("the HPET"))
}

/// The TPM of a machine that boots with UEFI, if the domain has one.
pub(super) fn tpm(
    config: &DomainConfig,
    host: &HostDevices,
    store: Option<Arc<Volume>>,
) -> Result<Option<Tpm>, MachineError> {
    let Some((id, emulator)) = config.tpm()?.zip(host.tpm.clone()) else { return Ok(None) };
    Tpm::new(emulator, id, store).map(Some).map_err(failed("the TPM"))
}
