//! The chipset's PCI functions: the host bridge and, on a machine with firmware, the functions that
//! identify the chipset to the firmware.
//!
//! The chipset is Intel's 440FX with a PIIX3 and PIIX4 power management, as in QEMU's `pc`.
//! Firmware can write the registers, but most have no effect: all memory is writable from the
//! start, and the power management ports are fixed. The interrupt routes apply from machine version 7.

use parking_lot::Mutex;

use super::config::{ClassCode, ConfigSpace, Identity, command};
use super::{PciFunction, PinLines};
use crate::platform::ports;
use crate::state::{self, MachineState, StateError, StateSection, kind};

/// Subsystem ID by which firmware detects a QEMU-compatible machine.
pub const SUBSYSTEM: (u16, u16) = (0x1af4, 0x1100);
const INTEL: u16 = 0x8086;

/// The functions in a PC's second slot.
pub(super) const ISA_BRIDGE: FunctionId = FunctionId::new(1, 0);
/// The IDE controller.
pub const IDE: FunctionId = FunctionId::new(1, 1);
/// The USB controller.
pub const USB: FunctionId = FunctionId::new(1, 2);
pub(super) const POWER_MANAGEMENT: FunctionId = FunctionId::new(1, 3);
/// The VGA card. It takes no slot of its own, so that interfaces keep their names.
pub const VGA: FunctionId = FunctionId::new(1, 4);

/// The chipset of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chipset {
    /// Only a host bridge, for kernels that the VMM loads.
    HostBridge,
    /// The PC chipset, for firmware boot.
    Pc,
}

/// Slot and function number, encoded as in the instance field of state sections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FunctionId(pub(super) u32);

impl FunctionId {
    const fn new(slot: u32, function: u32) -> Self {
        Self(slot | function << 8)
    }

    /// The slot.
    pub const fn slot(self) -> u8 {
        self.0 as u8
    }
}

/// A function with a configuration space but no backing device.
#[derive(Debug)]
pub struct PlainFunction(Mutex<ConfigSpace>);

/// Red Hat's generic host bridge, for which guests have no quirks.
pub(super) fn generic_host_bridge() -> PlainFunction {
    plain(0x1b36, 0x0008, 0, ClassCode(0x06, 0x00, 0x00), |_| ())
}

/// The 440FX. Firmware controls access to memory below 1 MiB through the PAM registers (0x59 to
/// 0x5f), and to SMRAM through register 0x72.
pub(super) fn pc_host_bridge() -> PlainFunction {
    plain(INTEL, 0x1237, 2, ClassCode(0x06, 0x00, 0x00), |config| {
        config.allow(0x59, &[0x33; 7]);
        config.allow(0x72, &[0x7f]);
    })
}

/// The PIIX3's route control registers (PIRQRC), one byte for each link.
const PIRQ_ROUTES: usize = 0x60;
const ROUTE_DISABLED: u8 = 0x80;
const ROUTE_LINE: u8 = 0x0f;

/// The PIIX3 ISA bridge.
pub(super) fn isa_bridge() -> PlainFunction {
    /// Header type: multi-function device.
    const MULTI_FUNCTION: u8 = 0x80;
    plain(INTEL, 0x7000, 0, ClassCode(0x06, 0x01, 0x00), |config| {
        config.put(0x0e, &[MULTI_FUNCTION]);
        config.put(PIRQ_ROUTES, &[ROUTE_DISABLED; 4]);
        config.allow(PIRQ_ROUTES, &[ROUTE_DISABLED | ROUTE_LINE; 4]);
    })
}

/// The power management of a PIIX4.
pub(super) fn power_management() -> PlainFunction {
    /// System management interrupts are set up already: firmware does not wait for one.
    const SMI_READY: u8 = 2;
    plain(INTEL, 0x7113, 3, ClassCode(0x06, 0x80, 0x00), |config| {
        // The PM base address with the I/O space bit, and the PM I/O enable bit.
        config.put(0x40, &(u32::from(ports::PM1_EVENT) | 1).to_le_bytes());
        config.allow(0x40, &0xffc0_u32.to_le_bytes());
        config.put(0x80, &[1]);
        config.allow(0x80, &[1]);
        config.put(0x5b, &[SMI_READY]);
        config.allow(0x90, &0xfff0_u32.to_le_bytes());
        config.allow(0xd2, &[0x0f]);
    })
}

fn plain(
    vendor: u16,
    device: u16,
    revision: u8,
    class: ClassCode,
    set_up: impl FnOnce(&mut ConfigSpace),
) -> PlainFunction {
    let identity = Identity { vendor, device, revision, class, subsystem: SUBSYSTEM };
    let mut config = ConfigSpace::new(identity, None);
    // Firmware finds devices behind a bridge only if it can enable the bridge's ports.
    let command = command::PORTS | command::MEMORY | command::BUS_MASTER | command::INTX_DISABLE;
    config.allow(0x04, &command.to_le_bytes());
    set_up(&mut config);
    PlainFunction::new(config)
}

impl PlainFunction {
    /// Creates the function. Accesses to its BARs reach nothing.
    pub fn new(config: ConfigSpace) -> Self {
        Self(Mutex::new(config))
    }

    fn with<T>(&self, run: impl FnOnce(&mut ConfigSpace) -> T) -> T {
        run(&mut self.0.lock())
    }
}

impl PciFunction for PlainFunction {
    fn read_config(&self, offset: usize, data: &mut [u8]) {
        self.with(|config| config.read(offset, data));
    }
    fn write_config(&self, offset: usize, data: &[u8]) {
        self.with(|config| config.write(offset, data));
    }
    fn save(&self, id: u32) -> Vec<StateSection> {
        vec![state::section(kind::PCI_FUNCTION, id, 1, |out| self.with(|c| c.save(out)))]
    }
    fn restore(&self, id: u32, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::PCI_FUNCTION, id)?, 1)?;
        self.with(|config| config.restore(&mut fields))?;
        fields.finish("pci function")
    }
}

/// An ISA bridge whose registers route the interrupt pins.
pub(super) struct RoutingBridge {
    bridge: PlainFunction,
    pins: PinLines,
}

impl RoutingBridge {
    /// Creates the bridge, with all routes disabled.
    pub(super) fn new(pins: PinLines) -> Self {
        let new = Self { bridge: isa_bridge(), pins };
        new.apply_routes();
        new
    }

    fn apply_routes(&self) {
        // The other lines are reserved, and a value with ROUTE_DISABLED matches none.
        let line = |route: u8| matches!(route, 3..=7 | 9..=12 | 14 | 15).then_some(route.into());
        self.bridge.with(|it| self.pins.route(it.u32_at(PIRQ_ROUTES).to_le_bytes().map(line)));
    }
}

impl PciFunction for RoutingBridge {
    fn read_config(&self, offset: usize, data: &mut [u8]) {
        self.bridge.read_config(offset, data);
    }
    fn write_config(&self, offset: usize, data: &[u8]) {
        self.bridge.write_config(offset, data);
        self.apply_routes();
    }
    fn save(&self, id: u32) -> Vec<StateSection> {
        self.bridge.save(id)
    }
    fn restore(&self, id: u32, state: &MachineState) -> Result<(), StateError> {
        self.bridge.restore(id, state).map(|()| self.apply_routes())
    }
}
