//! Tests of the bus as a guest uses it: probing, sizes of BARs, capabilities, MSI-X, states.

use std::collections::BTreeMap;
use std::sync::Mutex;

use super::*;
use crate::state::{self, Decoder, Encoder, MachineState, StateError, StateSection, kind};
use std::sync::Arc;
use vmm_sys_util::eventfd::EventFd;

/// Interrupt lines that are eventfds, which a test can read.
#[derive(Default)]
pub(crate) struct TestWiring {
    pub(crate) lines: Mutex<Vec<EventFd>>,
    pub(crate) staged: Mutex<Vec<(u32, MsiMessage)>>,
    pub(crate) commits: Mutex<u32>,
    pub(crate) io_events: Mutex<Vec<(EventFd, u64)>>,
    /// By port and value.
    pub(crate) port_events: Mutex<BTreeMap<(u64, u16), EventFd>>,
}

impl Wiring for TestWiring {
    fn add_irqfd(&self, fd: &EventFd) -> std::io::Result<u32> {
        let mut lines = self.lines.lock().unwrap();
        lines.push(fd.try_clone()?);
        Ok(lines.len() as u32 - 1)
    }
    fn remove_irqfd(&self, _: &EventFd, _: u32) -> std::io::Result<()> {
        Ok(())
    }
    fn unstage_msi(&self, line: u32) {
        self.stage_msi(line, MsiMessage::default());
    }
    fn stage_msi(&self, line: u32, message: MsiMessage) {
        self.staged.lock().unwrap().push((line, message));
    }
    fn commit_msi(&self) -> std::io::Result<()> {
        *self.commits.lock().unwrap() += 1;
        Ok(())
    }
    fn add_ioeventfd(&self, fd: &EventFd, address: u64) -> std::io::Result<()> {
        let mut wired = self.io_events.lock().unwrap();
        if wired.iter().any(|(_, taken)| *taken == address) {
            return Err(std::io::ErrorKind::AlreadyExists.into());
        }
        wired.push((fd.try_clone()?, address));
        Ok(())
    }
    fn remove_ioeventfd(&self, _: &EventFd, address: u64) -> std::io::Result<()> {
        self.io_events.lock().unwrap().retain(|(_, wired)| *wired != address);
        Ok(())
    }
    fn add_port_ioeventfd(&self, fd: &EventFd, port: u64, value: u16) -> std::io::Result<()> {
        self.port_events.lock().unwrap().insert((port, value), fd.try_clone()?);
        Ok(())
    }
    fn remove_port_ioeventfd(&self, _: &EventFd, port: u64, value: u16) -> std::io::Result<()> {
        self.port_events.lock().unwrap().remove(&(port, value));
        Ok(())
    }
}

impl TestWiring {
    /// How often the line was raised since the last call.
    pub(crate) fn raised(&self, line: usize) -> u64 {
        self.lines.lock().unwrap()[line].read().unwrap_or(0)
    }
}

fn config_read(bus: &PciBus, slot: u32, register: u32) -> u32 {
    let address = 1 << 31 | slot << 11 | register;
    assert!(bus.write_port(0xcf8, &address.to_le_bytes()).is_some());
    let mut data = [0; 4];
    assert!(bus.read_port(0xcfc, &mut data));
    u32::from_le_bytes(data)
}

#[test]
fn a_guest_finds_the_host_bridge_and_nothing_else() {
    let event = EventFd::new(libc::EFD_NONBLOCK).unwrap();
    let bus = PciBus::new(
        Arc::new(TestWiring::default()),
        HotPlug::new(event, Box::new(|| ())),
        Chipset::HostBridge,
    );
    assert_eq!(config_read(&bus, 0, 0), 0x0008_1b36);
    assert_eq!(config_read(&bus, 0, 8) >> 8, 0x06_0000);
    for slot in 1..32 {
        assert_eq!(config_read(&bus, slot, 0), u32::MAX);
    }
    assert!(!bus.read_port(0xd00, &mut [0]));
    assert!(!bus.read_memory(MMIO_START, &mut [0; 4]));
}

/// SeaBIOS detects the chipset by these IDs, and the multi-function device in slot 1 by its header
/// type.
#[test]
fn firmware_finds_a_pc() {
    let event = || EventFd::new(libc::EFD_NONBLOCK).unwrap();
    let hot_plug = || HotPlug::new(event(), Box::new(|| ()));
    let pc = || PciBus::new(Arc::new(TestWiring::default()), hot_plug(), Chipset::Pc);
    let bus = pc();
    let function =
        |slot, function: u32, register| config_read(&bus, slot, function << 8 | register);
    assert_eq!(function(0, 0, 0), 0x1237_8086);
    assert_eq!(function(0, 0, 0x2c), 0x1100_1af4);
    assert_eq!((function(1, 0, 0), function(1, 0, 0xc) >> 16), (0x7000_8086, 0x80));
    assert_eq!((function(1, 3, 0), function(1, 3, 0x40)), (0x7113_8086, 0x601));
    assert_eq!(function(1, 3, 0x58) & 1 << 25, 1 << 25);
    assert_eq!((function(1, 1, 0), function(2, 0, 0)), (u32::MAX, u32::MAX));
    assert_eq!(bus.next_slot(), 2);
    // Registers written by firmware are migrated.
    config_read(&bus, 0, 0x58);
    bus.write_port(0xcfd, &[0x30]);
    let destination = pc();
    destination.restore(&MachineState { sections: bus.save() }).unwrap();
    assert_eq!(config_read(&destination, 0, 0x58), 0x3000);
}

/// A function whose state is one number.
struct Simple;

impl PciFunction for Simple {
    fn read_config(&self, _: usize, data: &mut [u8]) {
        data.fill(0x11);
    }
    fn write_config(&self, _: usize, _: &[u8]) {}
    fn save(&self, slot: u32) -> Vec<StateSection> {
        vec![state::section(kind::PCI_FUNCTION, slot, 1, |_| ())]
    }
    fn restore(&self, slot: u32, state: &MachineState) -> Result<(), StateError> {
        state::find(state, kind::PCI_FUNCTION, slot).map(drop)
    }
}

pub(crate) fn bus(slots: &[u8]) -> PciBus {
    let event = EventFd::new(libc::EFD_NONBLOCK).unwrap();
    let bus = PciBus::new(
        Arc::new(TestWiring::default()),
        HotPlug::new(event, Box::new(|| ())),
        Chipset::HostBridge,
    );
    slots.iter().for_each(|slot| bus.add(*slot, Arc::new(Simple)));
    bus
}

/// At the destination, a hot-plugged disk has the same slot, with the same empty slots before it; a
/// machine with the disk in another slot refuses the state. A disk that the guest has ejected stays
/// ejected.
#[test]
fn functions_keep_their_slots() {
    let source = bus(&[1, 16, 18]);
    source.hot_plug().request_removal(18);
    source.write_port(0xcf8, &(1u32 << 31 | 18 << 11).to_le_bytes());
    let state = MachineState { sections: source.save() };
    let destination = bus(&[1, 16, 18]);
    destination.restore(&state).unwrap();
    assert_eq!(destination.hot_plug().removal_requested(), 1 << 18);
    let mut data = [0; 4];
    assert!(destination.read_port(0xcfc, &mut data) && data == [0x11; 4]);
    destination.hot_plug().write(8, &(1u32 << 18).to_le_bytes());
    assert_eq!(config_read(&destination, 18, 0), u32::MAX);
    assert_eq!(config_read(&destination, 16, 0), 0x1111_1111);

    let error = bus(&[1, 16, 17]).restore(&state).unwrap_err().to_string();
    assert!(error.contains("0x50003") && error.contains("0x30003"), "{error}");
}

/// Version 1 is the state of a machine without hot-plug: it has the number of functions only.
#[test]
fn a_state_of_the_first_version_is_read() {
    let mut sections = bus(&[1, 2]).save();
    sections[0] = state::section(kind::PCI, 0, 1, |out| {
        out.u32(0);
        out.u8(3);
    });
    let state = MachineState { sections };
    bus(&[1, 2]).restore(&state).unwrap();
    assert!(bus(&[1, 3]).restore(&state).is_err());
    assert!(bus(&[1]).restore(&state).is_err());
}

fn space() -> ConfigSpace {
    let identity = Identity {
        vendor: 1,
        device: 2,
        revision: 3,
        class: ClassCode(2, 0, 0),
        subsystem: (4, 5),
    };
    let mut space = ConfigSpace::new(identity, Some((0xe010_0000, 0x8000)));
    space.add_capability(9, &[1, 2, 3]);
    let msix = space.add_msix(3, 0x4000, 0x5000);
    assert_eq!(msix, 0x48);
    space
}

#[test]
fn bars_can_be_sized_and_relocated() {
    let mut space = space();
    let read = |space: &ConfigSpace| {
        let mut data = [0; 4];
        space.read(0x10, &mut data);
        u32::from_le_bytes(data)
    };
    assert_eq!(read(&space), 0xe010_0000);
    space.write(0x10, &u32::MAX.to_le_bytes());
    assert_eq!(read(&space), 0xffff_8000);
    space.write(4, &command::MEMORY.to_le_bytes());
    for (written, window) in [
        (0xe000_0000_u32, Some((0xe000_0000, 0x8000))),
        (0xe230_8fff, Some((0xe230_8000, 0x8000))),
        (MMIO_END as u32 - 0x8000, Some((MMIO_END - 0x8000, 0x8000))),
        (0x8000_0000, Some((0x8000_0000, 0x8000))),
        // Addresses of guest memory and of the interrupt controllers.
        (0x7fff_8000, None),
        (0xfec0_0000, None),
        (u32::MAX, None),
        (0, None),
    ] {
        space.write(0x10, &written.to_le_bytes());
        assert_eq!((read(&space), space.window()), (written & !0x7fff, window));
    }
}

/// The state of an older VMM has a flag that says that the guest was reading the size of BAR 0.
#[test]
fn an_old_state_in_the_middle_of_sizing_is_read() {
    let mut out = Encoder::new();
    space().save(&mut out);
    let mut bytes = out.into_bytes();
    *bytes.last_mut().unwrap() = 1;
    let mut space = space();
    space.restore(&mut Decoder::new(&bytes)).unwrap();
    assert_eq!(space.u32_at(0x10), 0xffff_8000);
}

#[test]
fn only_writable_bits_change() {
    let mut space = space();
    space.write(0, &[0xff; 256]);
    assert_eq!((space.u32_at(0), space.u32_at(0x10)), (0x0002_0001, 0xffff_8000));
    assert_eq!(space.command(), command::MEMORY | command::BUS_MASTER | command::INTX_DISABLE);
    assert_eq!(space.u16_at(0x4a), 0xc002);
}

#[test]
fn capabilities_are_a_list() {
    let space = space();
    assert_eq!(space.u16_at(6), 1 << 4);
    assert_eq!(space.u32_at(0x34) as u8, 0x40);
    assert_eq!(space.u16_at(0x40), 0x4809);
    assert_eq!(space.u16_at(0x48), 0x0011);
}

#[test]
fn the_state_of_another_function_is_refused() {
    let mine = space();
    let mut out = Encoder::new();
    mine.save(&mut out);
    let mut bytes = out.into_bytes();
    space().restore(&mut Decoder::new(&bytes)).unwrap();
    bytes[0] = 7;
    let error = space().restore(&mut Decoder::new(&bytes)).unwrap_err().to_string();
    assert!(error.contains("0x07 at 0x00"), "{error}");
}

const MESSAGE: MsiMessage = MsiMessage { address: 0xfee0_1000, data: 0x4041 };

fn program(msix: &Msix, vector: u64) {
    msix.write_table(vector * 16, &MESSAGE.address.to_le_bytes());
    msix.write_table(vector * 16 + 8, &MESSAGE.data.to_le_bytes());
    msix.write_table(vector * 16 + 12, &0u32.to_le_bytes());
}

#[test]
fn a_masked_vector_stays_pending_until_it_is_unmasked() {
    let wiring = Arc::new(TestWiring::default());
    let msix = Msix::new(wiring.clone(), 3).unwrap();
    msix.raise(1);
    let mut pending = [0; 8];
    msix.read_pending(0, &mut pending);
    assert_eq!(pending[0], 0, "a disabled function has nothing pending");

    msix.set_control(0xc000);
    program(&msix, 1);
    msix.raise(1);
    msix.raise(9);
    msix.read_pending(0, &mut pending);
    assert_eq!((pending[0], wiring.raised(1)), (2, 0));
    msix.set_control(0x8000);
    msix.read_pending(0, &mut pending);
    assert_eq!((pending[0], wiring.raised(1)), (0, 1));
    assert_eq!(wiring.staged.lock().unwrap().last(), Some(&(1, MESSAGE)));
    msix.raise(1);
    assert_eq!(wiring.raised(1), 1);

    msix.write_table(16 + 12, &1u32.to_le_bytes());
    msix.raise(1);
    assert_eq!(wiring.raised(1), 0);
    msix.write_table(16 + 12, &0u32.to_le_bytes());
    assert_eq!(wiring.raised(1), 1);
}

#[test]
fn a_restored_table_routes_as_before_with_one_commit() {
    let msix = Msix::new(Arc::new(TestWiring::default()), 2).unwrap();
    msix.set_control(0x8000);
    program(&msix, 0);
    msix.raise(1);
    let mut out = Encoder::new();
    msix.save(&mut out);
    let bytes = out.into_bytes();

    let wiring = Arc::new(TestWiring::default());
    let restored = Msix::new(wiring.clone(), 2).unwrap();
    restored.restore(&mut Decoder::new(&bytes)).unwrap();
    assert_eq!(*wiring.staged.lock().unwrap(), [(0, MESSAGE)]);
    assert_eq!(*wiring.commits.lock().unwrap(), 0);
    restored.raise(0);
    assert_eq!(wiring.raised(0), 1);
    program(&restored, 1);
    assert_eq!(wiring.raised(1), 1, "pending bits are part of the state");

    let other = Msix::new(Arc::new(TestWiring::default()), 3).unwrap();
    let error = other.restore(&mut Decoder::new(&bytes)).unwrap_err().to_string();
    assert_eq!(error, "state: msix vectors is 2; accepted: 3");
}
