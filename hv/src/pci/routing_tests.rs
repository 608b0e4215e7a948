//! Tests of machine version 7: the routes of interrupt pins, and extra buses.

use std::sync::Arc;

use vmm_sys_util::eventfd::EventFd;

use super::tests::TestWiring;
use super::*;
use crate::memory;
use crate::platform::{TestLine, ThreadedDevice, ports};
use crate::state::{self, MachineState};
use crate::virtio::net::tests::socket_net;
use crate::virtio::{LegacySupport, VirtioPci};

/// The bus and device number of the ISA bridge.
const PIIX: (u32, u32) = (0, 1);

struct Board {
    bus: PciBus,
    pins: PinLines,
    lines: [TestLine; 24],
    wiring: Arc<TestWiring>,
}

impl Board {
    fn new(chipset: Chipset) -> Self {
        let (lines, wiring) = (<[TestLine; 24]>::default(), Arc::<TestWiring>::default());
        let pins = PinLines::new(|number| Box::new(lines[number as usize].clone()));
        let hot_plug = HotPlug::new(EventFd::new(libc::EFD_NONBLOCK).unwrap(), Box::new(|| ()));
        let mut bus = PciBus::new(wiring.clone(), hot_plug, chipset);
        bus.route_pins(&pins);
        Self { bus, pins, lines, wiring }
    }

    /// A board with interfaces at 01:00.0 and 06:12.0.
    fn with_extra_buses() -> Self {
        let mut board = Self::new(Chipset::Pc);
        let extra = |slot, bus, device| Some(ExtraSlot { slot, bus, device });
        board.bus.map_extra_slots([extra(32, 1, 0), None, extra(34, 6, 18), None]);
        let legacy = LegacySupport { pins: board.pins.clone(), is_transitional: true };
        for slot in [32, 34] {
            let (_, tap) = std::os::unix::net::UnixDatagram::pair().unwrap();
            let (net, memory) = (Box::new(socket_net(tap)), memory::create(1 << 20).unwrap());
            let function = VirtioPci::new(net, slot, memory, board.wiring.clone(), Some(&legacy));
            let function = function.unwrap();
            function.pause().unwrap();
            board.bus.add(slot, Arc::new(function));
        }
        board
    }

    fn select(&self, (bus, device): (u32, u32), register: u32) {
        let address = 1 << 31 | bus << 16 | device << 11 | register & !3;
        self.bus.write_port(0xcf8, &address.to_le_bytes());
    }

    fn read(&self, at: (u32, u32), register: u32) -> u32 {
        let mut data = [0; 4];
        self.select(at, register);
        self.bus.read_port(0xcfc, &mut data);
        u32::from_le_bytes(data)
    }

    fn write(&self, at: (u32, u32), register: u32, data: &[u8]) {
        self.select(at, register);
        self.bus.write_port(0xcfc + register as u16 % 4, data);
    }

    /// SeaBIOS and OVMF write these bytes one by one.
    fn route_as_firmware(&self) {
        for (register, line) in (0x60..).zip([10, 10, 11, 11]) {
            self.write(PIIX, register, &[line]);
        }
    }

    fn raised(&self) -> Vec<u32> {
        (0..24).filter(|number| self.lines[*number as usize].is_active()).collect()
    }

    /// The lines that a slot's pin raises.
    fn lines_of(&self, slot: u8) -> Vec<u32> {
        self.pins.pin(slot).update(|| true);
        let raised = self.raised();
        self.pins.pin(slot).update(|| false);
        assert_eq!(self.raised(), [0; 0]);
        raised
    }

    fn save(&self) -> MachineState {
        state::decode(&state::encode(&MachineState { sections: self.bus.save() }).unwrap()).unwrap()
    }
}

#[test]
fn a_pin_raises_only_the_line_that_firmware_and_the_acpi_tables_name() {
    let (pc, direct) = (Board::new(Chipset::Pc), Board::new(Chipset::HostBridge));
    assert_eq!(pc.lines_of(2), [0; 0], "the routes are disabled at power-on");
    pc.route_as_firmware();
    for slot in 1..EXTRA_SLOTS.end {
        // Firmware's value for the interrupt line register and the MP table.
        assert_eq!(pc.lines_of(slot), [[10, 10, 11, 11][usize::from(slot - 1) % 4]]);
        assert_eq!(pc.lines_of(slot), [ports::FIRMWARE_PCI_LINES[pin_link(slot)]]);
        assert_eq!(direct.lines_of(slot), [ports::DIRECT_PCI_LINES[pin_link(slot)]]);
    }
}

#[test]
fn a_pending_interrupt_follows_its_route() {
    let board = Board::new(Chipset::Pc);
    board.route_as_firmware();
    [1, 2].into_iter().for_each(|slot| board.pins.pin(slot).update(|| true));
    assert_eq!((board.raised(), board.lines[10].edges()), (vec![10], 1));
    for route in 0..=u8::MAX {
        board.write(PIIX, 0x61, &[route]);
        let line = u32::from(route & 0xf);
        let is_routed = route < 0x80 && ![0, 1, 2, 8, 13].contains(&line);
        let is_expected = |number: &u32| *number == 10 || is_routed && *number == line;
        assert_eq!(board.raised(), Vec::from_iter((0..24).filter(is_expected)), "{route:#x}");
    }
    assert_eq!(board.lines[10].edges(), 0, "the other link has held the line");
}

#[test]
fn routes_are_restored() {
    let (source, destination) = (Board::new(Chipset::Pc), Board::new(Chipset::Pc));
    source.write(PIIX, 0x60, &[3, 0x8a, 12, 11]);
    destination.bus.restore(&source.save()).unwrap();
    assert_eq!([1, 2, 3].map(|slot| destination.lines_of(slot)), [vec![3], vec![], vec![12]]);
}

#[test]
fn no_other_device_has_a_line_of_the_pins() {
    for version in [6.into(), 7.into()] {
        let mut lines = vec![ports::hot_plug_line(version), ports::hot_add_line(version)];
        lines.extend([ports::KEYBOARD_LINE, ports::SERIAL_LINE, ports::GENERATION_LINE]);
        lines.extend([ports::RTC_LINE, ports::SCI_LINE].into_iter().chain(ports::IDE_LINES));
        let routed = [ports::FIRMWARE_PCI_LINES, ports::DIRECT_PCI_LINES].concat();
        let pins = if version.has_pin_routes() { &routed[..] } else { &ports::PCI_LINES };
        for (index, line) in lines.iter().enumerate() {
            assert!(!pins.contains(line) && !lines[..index].contains(line), "{line}");
        }
    }
}

#[test]
fn a_scan_finds_each_extra_function_once_with_its_bars() {
    let board = Board::with_extra_buses();
    let all = (0..256).flat_map(|bus| (0..32).map(move |device| (bus, device)));
    let found = Vec::from_iter(all.filter(|at| board.read(*at, 0) != u32::MAX));
    assert_eq!(found, [(0, 0), PIIX, (1, 0), (6, 18)]);
    assert_eq!((board.read((1, 0), 1 << 8), board.bus.next_slot()), (u32::MAX, 2));

    assert_eq!([0x10, 0x14].map(|bar| board.read((6, 18), bar)), [0xd101, 0xe220_0000]);
    board.write((6, 18), 4, &[7, 0]);
    assert!(board.bus.write_port(0xd112, &[3]).is_some());
    assert!(board.bus.write_port(0xd012, &[3]).is_none());
    let mut status = [0];
    assert!(board.bus.read_memory(0xe220_0014, &mut status) && status == [3]);
}

#[test]
fn an_extra_function_and_the_request_to_release_it_are_restored() {
    let (source, destination) = (Board::with_extra_buses(), Board::with_extra_buses());
    source.write((6, 18), 4, &[7, 0]);
    source.bus.hot_plug().request_release(34);
    destination.bus.restore(&source.save()).unwrap();
    assert_eq!([(1, 0), (6, 18)].map(|at| destination.read(at, 4) & 7), [0, 7]);

    let hot_plug = destination.bus.hot_plug();
    assert_eq!(hot_plug.unread_events(), 1 << 34);
    let registers = [0, 4, 8, 8].map(|offset| {
        let mut data = [0; 4];
        hot_plug.read(offset, &mut data);
        u32::from_le_bytes(data)
    });
    assert_eq!((registers, hot_plug.unread_events()), ([0, 0, 1 << 2, 0], 0));
    assert!(destination.bus.restore(&Board::new(Chipset::Pc).save()).is_err());
}
