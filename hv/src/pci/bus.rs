//! The bus: routes accesses of the guest to the function at a port or an address.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::RwLock;

use super::chipset::{self, Chipset, FunctionId, RoutingBridge};
use super::{
    CONFIG_PORT_END, CONFIG_PORT_START, EXTRA_SLOTS, ExtraSlot, ExtraSlots, HotPlug, PinLines,
    SLOTS, Wiring, slot_bit,
};
use crate::platform::WriteOutcome;
use crate::platform::ports::DIRECT_PCI_LINES;
use crate::state::{self, MachineState, StateError, StateSection, kind};

/// Mechanism #1: the address register's enable bit.
const ADDRESS_ENABLE: u32 = 1 << 31;
/// The instance of the state section that a machine with extra buses has.
const EXTRA_SECTION: u32 = 1;

/// A function on the bus. Calls come from any vCPU's thread.
pub trait PciFunction: Send + Sync {
    /// The memory window as `(start, bytes)`, if the guest has enabled it.
    fn window(&self) -> Option<(u64, u64)> {
        None
    }
    /// The same for the ports that the bus routes to the function.
    fn ports(&self) -> Option<(u64, u64)> {
        None
    }
    /// Handles a read of those ports.
    fn read_ports(&self, _offset: u64, _data: &mut [u8]) {}
    /// Handles a write to those ports.
    fn write_ports(&self, _offset: u64, _data: &[u8]) {}
    /// Handles a read of configuration space: 1, 2 or 4 bytes within a word.
    fn read_config(&self, offset: usize, data: &mut [u8]);
    /// Handles a write to configuration space: 1, 2 or 4 bytes within a word.
    fn write_config(&self, offset: usize, data: &[u8]);
    /// Handles a read of the window.
    fn read_window(&self, _offset: u64, data: &mut [u8]) {
        data.fill(0xff);
    }
    /// Handles a write to the window.
    fn write_window(&self, _offset: u64, _data: &[u8]) {}
    /// Whether the driver has stopped or reset the function, and requests from before may still
    /// access guest memory. It is called after each write, and must not wait for the host's disk.
    fn is_stopping(&self) -> bool {
        false
    }
    /// Saves the state as sections with instance `id`, which is `slot | function << 8`. The machine
    /// is paused.
    fn save(&self, id: u32) -> Vec<StateSection>;
    /// Restores a state. The machine is paused. The bus commits the interrupt routes afterwards.
    fn restore(&self, id: u32, state: &MachineState) -> Result<(), StateError>;
}

/// The PCI bus of a machine.
pub struct PciBus {
    wiring: Arc<dyn Wiring>,
    address: AtomicU32,
    chipset: Chipset,
    /// The addresses at which the guest finds the [`EXTRA_SLOTS`].
    extra_slots: Vec<ExtraSlot>,
    /// By slot. The lock is not held while a function is called.
    functions: RwLock<Functions>,
    /// Chipset functions with a non-zero function number.
    further: Vec<(FunctionId, Arc<dyn PciFunction>)>,
    hot_plug: HotPlug,
    /// Slots that the state to be restored does not have, one bit each.
    inserted: AtomicU32,
    /// Slots that [`Self::next_slot`] skips, one bit each.
    reserved: AtomicU32,
}

type Functions = [Option<Arc<dyn PciFunction>>; EXTRA_SLOTS.end as usize];

impl std::fmt::Debug for PciBus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PciBus").field("slots", &self.slots()).finish_non_exhaustive()
    }
}

impl PciBus {
    /// A bus with the functions of a chipset, the host bridge in slot 0.
    pub fn new(wiring: Arc<dyn Wiring>, hot_plug: HotPlug, chipset: Chipset) -> Self {
        let mut functions: Functions = [const { None }; EXTRA_SLOTS.end as usize];
        let mut further: Vec<(_, Arc<dyn PciFunction>)> = Vec::new();
        match chipset {
            Chipset::HostBridge => functions[0] = Some(Arc::new(chipset::generic_host_bridge())),
            Chipset::Pc => {
                functions[0] = Some(Arc::new(chipset::pc_host_bridge()));
                functions[chipset::ISA_BRIDGE.0 as usize] = Some(Arc::new(chipset::isa_bridge()));
                further
                    .push((chipset::POWER_MANAGEMENT, Arc::new(chipset::power_management()) as _));
            }
        }
        let functions = RwLock::new(functions);
        Self {
            wiring,
            address: AtomicU32::new(0),
            chipset,
            extra_slots: Vec::new(),
            functions,
            further,
            hot_plug,
            inserted: AtomicU32::new(0),
            reserved: AtomicU32::new(0),
        }
    }

    /// Adds a function to the chipset's multi-function device.
    pub fn add_to_chipset(&mut self, id: FunctionId, function: Arc<dyn PciFunction>) {
        self.further.push((id, function));
    }

    /// Routes the pins to ISA lines, as from machine version 7.
    pub fn route_pins(&mut self, pins: &PinLines) {
        match self.chipset {
            Chipset::HostBridge => pins.route(DIRECT_PCI_LINES.map(Some)),
            Chipset::Pc => {
                let bridge = Arc::new(RoutingBridge::new(pins.clone()));
                self.functions.get_mut()[usize::from(chipset::ISA_BRIDGE.slot())] = Some(bridge);
            }
        }
    }

    /// Makes the functions in these slots appear on extra buses.
    pub fn map_extra_slots(&mut self, slots: ExtraSlots) {
        self.extra_slots = slots.into_iter().flatten().collect();
    }

    /// The hot-plug registers.
    pub fn hot_plug(&self) -> &HotPlug {
        &self.hot_plug
    }

    /// Keeps these slots, one bit each, for functions that ask for them.
    pub fn reserve(&mut self, slots: u32) {
        *self.reserved.get_mut() = slots;
    }

    /// Leaves the next `count` slots empty.
    pub fn skip(&self, count: u32) {
        for _ in 0..count {
            self.reserved.fetch_or(1 << self.next_slot(), Ordering::SeqCst);
        }
    }

    /// The first slot that is neither taken nor reserved.
    pub fn next_slot(&self) -> u8 {
        (self.slots() | self.reserved.load(Ordering::SeqCst)).trailing_ones() as u8
    }

    /// Whether a slot has a function.
    pub fn is_taken(&self, slot: u8) -> bool {
        self.slots() & 1 << slot != 0
    }

    /// Puts a function into a slot.
    ///
    /// # Panics
    /// When the slot is taken, which the configuration's checks prevent.
    pub fn add(&self, slot: u8, function: Arc<dyn PciFunction>) {
        let mut functions = self.functions.write();
        let before = functions[usize::from(slot)].replace(function);
        assert!(before.is_none(), "PCI slot {slot} is taken");
    }

    /// Marks a function as new to the guest: a restore announces it instead of expecting its state.
    pub fn insert_at_restore(&self, slot: u8) {
        self.inserted.fetch_or(slot_bit(slot), Ordering::SeqCst);
    }

    /// Takes the function out of a slot.
    pub fn remove(&self, slot: u8) {
        let mut functions = self.functions.write();
        let gone = functions[usize::from(slot)].take();
        drop(functions);
        // Outside of the lock, as dropping a device waits for its worker.
        drop(gone);
    }

    /// Bitmap of the occupied slots of bus 0.
    fn slots(&self) -> u32 {
        let functions = self.functions.read();
        let taken = (0..SLOTS).filter(|slot| functions[usize::from(*slot)].is_some());
        taken.fold(0, |slots, slot| slots | 1 << slot)
    }

    /// The functions, with their ids.
    fn each(&self) -> impl Iterator<Item = (u32, Arc<dyn PciFunction>)> {
        let functions = self.functions.read().clone();
        let first = (0..).zip(functions).filter_map(|(slot, function)| Some((slot, function?)));
        first.chain(self.further.iter().map(|(id, function)| (id.0, Arc::clone(function))))
    }

    /// Handles a read of a port; false when the port does not belong to the bus.
    pub fn read_port(&self, port: u16, data: &mut [u8]) -> bool {
        if !(CONFIG_PORT_START..CONFIG_PORT_END).contains(&port) {
            let found = self.at(port.into(), data.len(), |function| function.ports());
            return found.map(|(function, offset)| function.read_ports(offset, data)).is_some();
        }
        data.fill(0xff);
        let offset = usize::from(port - CONFIG_PORT_START);
        match (offset, data.len()) {
            (0, 4) => data.copy_from_slice(&self.address.load(Ordering::SeqCst).to_le_bytes()),
            (4..8, 1 | 2 | 4) if offset % 4 + data.len() <= 4 => {
                if let Some((function, register)) = self.selected() {
                    function.read_config(register + offset % 4, data);
                }
            }
            _ => {}
        }
        true
    }

    /// Handles a write to a port; `None` when the port does not belong to the bus.
    pub fn write_port(&self, port: u16, data: &[u8]) -> Option<WriteOutcome> {
        if !(CONFIG_PORT_START..CONFIG_PORT_END).contains(&port) {
            let (function, offset) =
                self.at(port.into(), data.len(), |function| function.ports())?;
            function.write_ports(offset, data);
            return Some(write_outcome(&function));
        }
        let offset = usize::from(port - CONFIG_PORT_START);
        match (offset, data) {
            (0, &[a, b, c, d]) => {
                self.address.store(u32::from_le_bytes([a, b, c, d]), Ordering::SeqCst);
            }
            (4..8, _) if offset % 4 + data.len() <= 4 => {
                if let Some((function, register)) = self.selected() {
                    function.write_config(register + offset % 4, data);
                    return Some(write_outcome(&function));
                }
            }
            _ => {}
        }
        Some(WriteOutcome::Done)
    }

    /// The function and the register that the address register selects.
    fn selected(&self) -> Option<(Arc<dyn PciFunction>, usize)> {
        let address = self.address.load(Ordering::SeqCst);
        let (bus, slot, function) =
            (address >> 16 & 0xff, address >> 11 & 0x1f, address >> 8 & 0x7);
        let is_at = |extra: &&ExtraSlot| (extra.bus, extra.device) == (bus as u8, slot as u8);
        let slot = if bus == 0 { slot } else { self.extra_slots.iter().find(is_at)?.slot.into() };
        let is_hidden = self.hot_plug.hidden() & slot_bit(slot as u8) != 0;
        if address & ADDRESS_ENABLE == 0 || is_hidden {
            return None;
        }
        let register = (address & 0xfc) as usize;
        if function != 0 {
            let id = FunctionId(slot | function << 8);
            let (_, function) = self.further.iter().find(|(other, _)| *other == id)?;
            return Some((Arc::clone(function), register));
        }
        let functions = self.functions.read();
        Some((functions.get(slot as usize)?.clone()?, register))
    }

    /// Handles a read of an address; false when no function is there.
    pub fn read_memory(&self, address: u64, data: &mut [u8]) -> bool {
        match self.at(address, data.len(), |function| function.window()) {
            Some((function, offset)) => function.read_window(offset, data),
            None => return false,
        }
        true
    }

    /// Handles a write to an address, which is ignored when no function is there.
    pub fn write_memory(&self, address: u64, data: &[u8]) -> WriteOutcome {
        let found = self.at(address, data.len(), |function| function.window());
        let Some((function, offset)) = found else { return WriteOutcome::Done };
        function.write_window(offset, data);
        write_outcome(&function)
    }

    fn at(
        &self,
        address: u64,
        length: usize,
        range: impl Fn(&dyn PciFunction) -> Option<(u64, u64)>,
    ) -> Option<(Arc<dyn PciFunction>, u64)> {
        let functions = self.functions.read();
        let further = self.further.iter().map(|(_, function)| function);
        functions.iter().flatten().chain(further).find_map(|function| {
            let (start, bytes) = range(function.as_ref())?;
            let offset = address.checked_sub(start)?;
            let within = offset.checked_add(length as u64)? <= bytes;
            within.then(|| (Arc::clone(function), offset))
        })
    }

    /// Saves the state of the bus and of every function.
    pub fn save(&self) -> Vec<StateSection> {
        let mut sections = vec![state::section(kind::PCI, 0, 2, |out| {
            out.u32(self.address.load(Ordering::SeqCst));
            out.u32(self.slots());
            self.hot_plug.save(out);
        })];
        if !self.extra_slots.is_empty() {
            let save = |out: &mut _| self.hot_plug.save_extra(out);
            sections.push(state::section(kind::PCI, EXTRA_SECTION, 1, save));
        }
        for (slot, function) in self.each() {
            sections.extend(function.save(slot));
        }
        sections
    }

    /// Restores the state of a bus with the same functions in the same slots.
    ///
    /// # Errors
    /// When the state does not fit this machine, or KVM refuses the interrupt routes.
    pub fn restore(&self, state: &MachineState) -> Result<(), PciRestoreError> {
        let section = state::find(state, kind::PCI, 0)?;
        let mut fields = state::fields(section, 2)?;
        let address = fields.u32("pci address")?;
        let slots = match section.version {
            // Version 1 stores a count of slots, occupied consecutively from 0.
            1 => 1u32.checked_shl(fields.u8("pci slots")?.into()).unwrap_or(0).wrapping_sub(1),
            _ => fields.u32("pci slots")?,
        };
        let inserted = self.inserted.load(Ordering::SeqCst);
        if slots != self.slots() & !inserted {
            let accepted = format!("{:#x}", self.slots());
            return Err(StateError::value("pci slots", format!("{slots:#x}"), accepted).into());
        }
        self.hot_plug.restore((section.version > 1).then_some(&mut fields))?;
        fields.finish("pci")?;
        if !self.extra_slots.is_empty() {
            let mut fields = state::fields(state::find(state, kind::PCI, EXTRA_SECTION)?, 1)?;
            self.hot_plug.restore_extra(&mut fields)?;
            fields.finish("pci extra buses")?;
        }
        self.address.store(address, Ordering::SeqCst);
        for (slot, function) in self.each() {
            match inserted.checked_shr(slot).unwrap_or(0) & 1 {
                0 => function.restore(slot, state)?,
                _ => self.hot_plug.notify_inserted(slot as u8),
            }
        }
        self.wiring.commit_msi().map_err(PciRestoreError::Routes)
    }
}

/// The outcome of the write that a function has just handled.
fn write_outcome(function: &Arc<dyn PciFunction>) -> WriteOutcome {
    if !function.is_stopping() {
        return WriteOutcome::Done;
    }
    // A parked vCPU must not keep the volume of a removed disk open.
    let function = Arc::downgrade(function);
    WriteOutcome::Pending(Box::new(move || function.upgrade().is_none_or(|it| !it.is_stopping())))
}

/// Why a state could not be restored.
#[derive(Debug, thiserror::Error)]
pub enum PciRestoreError {
    /// The state does not fit this machine.
    #[error(transparent)]
    State(#[from] StateError),
    /// KVM refused the interrupt routes.
    #[error("pci: KVM rejected the interrupt routes: {0}")]
    Routes(io::Error),
}
