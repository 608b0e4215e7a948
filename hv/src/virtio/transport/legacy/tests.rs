//! Tests with a legacy driver, of the real network and block devices.

use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use vm_memory::{Bytes, GuestAddress};

use super::register::*;
use crate::memory::{self, GuestMemory};
use crate::pci::tests::TestWiring;
use crate::pci::{PciBus, PciFunction, PinLines, ports_start, window_start};
use crate::platform::{TestLine, ThreadedDevice, WriteOutcome};
use crate::state::MachineState;
use crate::virtio::blk::tests::{Gate, open};
use crate::virtio::blk::{Blk, Description, Disk, Volume};
use crate::virtio::net::Net;
use crate::virtio::net::tests::socket_net;
use crate::virtio::scsi::Scsi;
use crate::virtio::tests::{BUFFERS, MEMORY_BYTES, NEXT, WRITE, wait_until};
use crate::virtio::{LegacySupport, VirtioDevice, VirtioPci};

const SLOT: u8 = 3;
const ACKNOWLEDGE_AND_DRIVER: u8 = 3;
const DRIVER_OK: u8 = 4;

struct Driver {
    device: VirtioPci,
    memory: GuestMemory,
    line: TestLine,
    wiring: Arc<TestWiring>,
}

impl Driver {
    fn new(device: Box<dyn VirtioDevice>, memory: &GuestMemory) -> Self {
        let line = TestLine::default();
        let pins = PinLines::new(|_| Box::new(line.clone()));
        let (legacy, wiring) =
            (LegacySupport { pins, is_transitional: true }, Arc::<TestWiring>::default());
        let device = VirtioPci::new(device, SLOT, memory.clone(), wiring.clone(), Some(&legacy));
        Self { device: device.unwrap(), memory: memory.clone(), line, wiring }
    }

    fn disk(file: &tempfile::NamedTempFile, memory: &GuestMemory) -> Self {
        let volume = Arc::new(Volume::open(file.path(), false).unwrap());
        Self::new(Box::new(Blk::new(volume, "root", 1, memory.clone()).unwrap()), memory)
    }

    fn read(&self, offset: u64, length: usize) -> u64 {
        let mut data = [0; 8];
        self.device.read_ports(offset, &mut data[..length]);
        u64::from_le_bytes(data)
    }

    fn config(&self, offset: usize) -> u32 {
        let mut data = [0; 4];
        self.device.read_config(offset, &mut data);
        u32::from_le_bytes(data)
    }

    /// Sets up a queue, and returns the addresses of its three rings.
    fn queue(&self, index: u16) -> [u64; 3] {
        self.device.write_ports(QUEUE_SELECT, &index.to_le_bytes());
        let (size, page) = (self.read(12, 2), 0x100 + 0x10 * u32::from(index));
        self.device.write_ports(QUEUE_PAGE, &page.to_le_bytes());
        let table = u64::from(page) << 12;
        [table, table + 16 * size, (table + 18 * size + 6).next_multiple_of(4096)]
    }

    /// Offers one chain, notifies the device, and returns a function that waits for its used length.
    fn submit(&self, index: u16, chain: &[(u64, u32, u16)]) -> impl Fn() -> u32 {
        let [table, available, used] = self.queue(index);
        for ((address, length, flags), at) in chain.iter().zip(0u16..) {
            let flags = flags | if usize::from(at) + 1 < chain.len() { NEXT } else { 0 };
            let rest = u64::from(*length) | u64::from(flags) << 32 | u64::from(at + 1) << 48;
            let descriptor = GuestAddress(table + 16 * u64::from(at));
            self.memory.write_obj([*address, rest], descriptor).unwrap();
        }
        let count = move |ring| self.memory.read_obj::<u16>(GuestAddress(ring + 2)).unwrap();
        let before = count(available);
        self.memory.write_obj(before + 1, GuestAddress(available + 2)).unwrap();
        self.notify(index);
        move || {
            wait_until("a used chain", || count(used) > before);
            self.memory.read_obj(GuestAddress(used + 8 + 8 * u64::from(before))).unwrap()
        }
    }

    /// As in KVM, only a write without an ioeventfd reaches the VMM.
    fn notify(&self, index: u16) {
        let port = self.device.ports().map_or(0, |(start, _)| start) + QUEUE_NOTIFY;
        let events = self.wiring.port_events.lock().unwrap();
        let signalled = events.get(&(port, index)).map(|event| event.write(1).unwrap());
        drop(events);
        if signalled.is_none() {
            self.device.write_ports(QUEUE_NOTIFY, &index.to_le_bytes());
        }
    }

    /// The port and the value of each ioeventfd.
    fn wired(&self) -> Vec<(u64, u16)> {
        self.wiring.port_events.lock().unwrap().keys().copied().collect()
    }

    /// Enables the ports at this address.
    fn map_ports(&self, start: u32) {
        self.device.write_config(0x10, &start.to_le_bytes());
        self.device.write_config(4, &[7, 0]);
    }

    /// Replays FreeBSD's `vtpci_legacy_attach`, which sets the status bits one by one.
    fn attach_as_freebsd(&self, queues: u16) {
        for status in [0, 1, ACKNOWLEDGE_AND_DRIVER] {
            self.device.write_ports(STATUS, &[status]);
        }
        self.device.write_ports(DRIVER_FEATURES, &[0; 4]);
        (0..queues).for_each(|index| _ = self.queue(index));
        assert_eq!(self.wired(), []);
        self.device.write_ports(STATUS, &[ACKNOWLEDGE_AND_DRIVER | DRIVER_OK]);
    }

    fn read_first_sector(&self) -> u8 {
        self.memory.write_slice(&[0; 0x400], GuestAddress(BUFFERS)).unwrap();
        let chain = [(BUFFERS, 16, 0), (BUFFERS + 0x100, 512, WRITE), (BUFFERS + 0x300, 1, WRITE)];
        assert_eq!(self.submit(0, &chain)(), 513);
        self.memory.read_obj(GuestAddress(BUFFERS + 0x100)).unwrap()
    }
}

fn machine() -> (tempfile::NamedTempFile, GuestMemory) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), [7; 4096]).unwrap();
    (file, memory::create(MEMORY_BYTES).unwrap())
}

#[test]
fn ovmf_uses_only_the_first_request_queue_of_a_scsi_controller() {
    let (file, memory) = machine();
    let disk = Disk::new(Arc::new(Volume::open(file.path(), false).unwrap()), 2, memory.clone());
    let scsi = Scsi::new(disk.unwrap(), Description::new("", <_>::default()));
    let driver = Driver::new(Box::new(scsi), &memory);
    assert_eq!([0, 0x2c].map(|at| driver.config(at)), [0x1004_1af4, 0x0008_1af4]);
    // The highest channel, the number of queues, and the sizes of sense data and of a CDB.
    let fields = [(48, 2), (20, 4), (40, 4), (44, 4)].map(|(at, bytes)| driver.read(at, bytes));
    assert_eq!(fields, [0, 2, 96, 32]);
    driver.queue(2);
    driver.device.write_ports(STATUS, &[ACKNOWLEDGE_AND_DRIVER | DRIVER_OK]);
    let read = [&[1, 0, 0x40][..], &[0; 16], &[0x28, 0, 0, 0, 0, 0, 0, 0, 1]].concat();
    memory.write_slice(&read, GuestAddress(BUFFERS)).unwrap();
    let chain = [(BUFFERS, 51, 0), (BUFFERS + 0x100, 108, WRITE), (BUFFERS + 0x200, 512, WRITE)];
    assert_eq!(driver.submit(2, &chain)(), 108 + 512);
    assert_eq!(memory.read_obj::<u8>(GuestAddress(BUFFERS + 0x3ff)).unwrap(), 7);
}

#[test]
fn a_transitional_disk_has_the_identity_that_legacy_drivers_match() {
    let (file, memory) = machine();
    let driver = Driver::disk(&file, &memory);
    assert_eq!([0, 0x2c].map(|at| driver.config(at)), [0x1001_1af4, 0x0002_1af4]);
    assert_eq!((driver.config(8) & 0xff, driver.config(0x3c) >> 8), (0, 1));
    assert_eq!(driver.device.ports(), None);
    driver.device.write_config(4, &[3, 0]);
    assert_eq!(driver.device.ports(), Some((u64::from(ports_start(SLOT)), 0x80)));
    assert_eq!(driver.device.window().unwrap().0, u64::from(driver.config(0x14)));

    // The capacity moves behind the vectors when MSI-X is enabled.
    assert_eq!(driver.read(20, 4), 8);
    driver.device.write_config(driver.device.msix_cap + 2, &0x8000_u16.to_le_bytes());
    driver.device.write_ports(QUEUE_VECTOR, &[1, 0]);
    assert_eq!([20, 22, 24].map(|at| driver.read(at, 2)), [0xffff, 1, 8]);
}

#[test]
fn an_early_request_is_served_and_its_interrupt_survives_a_migration() {
    let (file, memory) = machine();
    let source = Driver::disk(&file, &memory);
    source.device.write_ports(STATUS, &[ACKNOWLEDGE_AND_DRIVER]);
    assert_eq!(source.read_first_sector(), 7);
    wait_until("the interrupt", || source.line.is_active());
    assert_eq!(source.read(STATUS, 1), u64::from(ACKNOWLEDGE_AND_DRIVER));
    assert_ne!(source.config(4) & 1 << 19, 0);
    source.device.pause().unwrap();
    let state = MachineState { sections: source.device.save(SLOT.into()) };
    drop(source);

    let driver = Driver::disk(&file, &memory);
    driver.device.pause().unwrap();
    driver.device.restore(SLOT.into(), &state).unwrap();
    driver.device.resume();
    assert!(driver.line.is_active());
    assert_eq!((driver.read(ISR, 1), driver.line.is_active()), (1, false));

    // A driver that polls gets no interrupts.
    driver.device.write_ports(STATUS, &[ACKNOWLEDGE_AND_DRIVER | DRIVER_OK]);
    memory.write_obj(1u16, GuestAddress(driver.queue(0)[1])).unwrap();
    assert_eq!(driver.read_first_sector(), 7);
    driver.device.write_ports(STATUS, &[0]);
    assert_eq!(
        (driver.line.edges(), driver.read(STATUS, 1), driver.read(QUEUE_PAGE, 4)),
        (1, 0, 0)
    );
}

#[test]
fn a_started_legacy_driver_notifies_without_exits_wherever_its_ports_are() {
    let ((_, memory), (wire, tap)) = (machine(), UnixDatagram::pair().unwrap());
    let driver = Driver::new(Box::new(socket_net(tap)), &memory);
    driver.map_ports(0xc100);
    driver.attach_as_freebsd(2);
    assert!(driver.wired().starts_with(&[(0xc110, 0), (0xc110, 1)]));
    driver.device.write_config(4, &[0, 0]);
    assert_eq!(driver.wired(), []);
    driver.map_ports(0xc800);
    assert!(driver.wired().starts_with(&[(0xc810, 0), (0xc810, 1)]));
    driver.submit(1, &[(BUFFERS, 10, 0), (BUFFERS + 10, 14, 0)])();
    assert_eq!(wire.recv(&mut [0; 100]).unwrap(), 24);
    driver.device.release();
    driver.map_ports(0xc100);
    assert_eq!(driver.wired(), []);
}

#[test]
fn ioeventfds_return_with_a_restore_and_end_with_a_reset() {
    let (file, memory) = machine();
    let source = Driver::disk(&file, &memory);
    source.map_ports(0xc100);
    source.attach_as_freebsd(1);
    source.device.pause().unwrap();
    let state = MachineState { sections: source.device.save(SLOT.into()) };
    drop(source);

    let driver = Driver::disk(&file, &memory);
    driver.device.pause().unwrap();
    driver.device.restore(SLOT.into(), &state).unwrap();
    driver.device.resume();
    assert_eq!((driver.wired(), driver.read_first_sector()), (vec![(0xc110, 0)], 7));

    // After a reset through either interface, a notification alone starts the device again.
    let resets: [fn(&VirtioPci); 2] =
        [|device| device.write_ports(STATUS, &[0]), |device| device.write_window(0x14, &[0])];
    for reset in resets {
        reset(&driver.device);
        wait_until("the end of the reset", || driver.read(STATUS, 1) == 0);
        assert_eq!(driver.wired(), []);
        memory.write_slice(&[0; 0x3000], GuestAddress(0x10_0000)).unwrap();
        assert_eq!((driver.read_first_sector(), driver.wired()), (7, vec![(0xc110, 0)]));
    }

    // A modern driver gets none.
    for (offset, data) in [(0x14, &[0][..]), (8, &[1, 0, 0, 0]), (12, &[1, 0, 0, 0]), (0x14, &[15])]
    {
        driver.device.write_window(offset, data);
        wait_until("the end of the reset", || driver.read(STATUS, 1) & 64 == 0);
    }
    driver.map_ports(0xc100);
    assert_eq!((driver.read(STATUS, 1), driver.wired()), (15, vec![]));
}

#[test]
fn a_reset_holds_its_vcpu_until_a_stalled_read_has_left_the_buffer() {
    type Reset = fn(&PciBus) -> Option<WriteOutcome>;
    let resets: [Reset; 3] = [
        |bus| bus.write_port(ports_start(SLOT) + STATUS as u16, &[0]),
        |bus| bus.write_port(ports_start(SLOT) + QUEUE_PAGE as u16, &[0; 4]),
        |bus| Some(bus.write_memory(window_start(SLOT) + 0x14, &[0])),
    ];
    for (reset, is_scsi) in resets.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let ((file, memory), gate) = (machine(), Gate::default());
        let volume = open(&file, false);
        let disk = gate.disk(Arc::clone(&volume), 1, memory.clone());
        let (header, data) = (BUFFERS, (BUFFERS + 0x200, 512, WRITE));
        let (driver, queue, chain) = if is_scsi {
            let read = [&[1, 0, 0x40][..], &[0; 16], &[0x28, 0, 0, 0, 0, 0, 0, 0, 1]].concat();
            memory.write_slice(&read, GuestAddress(header)).unwrap();
            let scsi = Box::new(Scsi::new(disk, Description::new("", <_>::default())));
            (Driver::new(scsi, &memory), 2, [(header, 51, 0), (header + 0x100, 108, WRITE), data])
        } else {
            let blk = Box::new(Blk::with_disk(disk, ""));
            (Driver::new(blk, &memory), 0, [(header, 16, 0), data, (header + 0x100, 1, WRITE)])
        };
        driver.map_ports(ports_start(SLOT).into());
        let _ = driver.submit(queue, &chain);
        wait_until("the read begins", || gate.held() == 1);
        let (device, bus) = (Arc::new(driver.device), crate::pci::tests::bus(&[]));
        bus.add(SLOT, device.clone());

        let Some(WriteOutcome::Pending(has_ended)) = reset(&bus) else {
            panic!("the reset is not pending");
        };
        assert!(device.pause_within(Duration::from_millis(2)).is_err() && !has_ended());
        gate.execute_first(&volume);
        wait_until("the vCPU continues", has_ended);
        assert_eq!(memory.read_obj::<u8>(GuestAddress(data.0 + 511)).unwrap(), 7);
        assert!(matches!(reset(&bus), Some(WriteOutcome::Done)), "an idle disk is reset at once");
    }
}

#[test]
fn a_change_leaves_the_pin_raised_only_for_a_driver() {
    let ((_, memory), (_wire, tap)) = (machine(), UnixDatagram::pair().unwrap());
    let driver = Driver::new(Box::new(socket_net(tap)), &memory);
    let levels = [0, ACKNOWLEDGE_AND_DRIVER | DRIVER_OK].map(|status| {
        driver.device.write_ports(STATUS, &[status]);
        driver.device.with(Net::disconnect).unwrap();
        driver.line.is_active()
    });
    assert_eq!(levels, [false, true]);
}

#[test]
fn frames_have_a_short_header_without_mergeable_buffers() {
    let ((_, memory), (wire, tap)) = (machine(), UnixDatagram::pair().unwrap());
    let driver = Driver::new(Box::new(socket_net(tap)), &memory);
    driver.device.write_ports(STATUS, &[ACKNOWLEDGE_AND_DRIVER | DRIVER_OK]);
    driver.submit(1, &[(BUFFERS, 10, 0), (BUFFERS + 10, 14, 0)])();
    assert_eq!(wire.recv(&mut [0; 100]).unwrap(), 24);

    let received = driver.submit(0, &[(BUFFERS, 10, WRITE), (BUFFERS + 10, 1514, WRITE)]);
    wire.send(&[9; 70]).unwrap();
    assert_eq!(received(), 70);
    let start: [u8; 14] = memory.read_obj(GuestAddress(BUFFERS)).unwrap();
    assert_eq!(start, [9; 14], "no buffer count overwrites the frame");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// A reset makes the device usable again, whatever a driver has written through both interfaces.
    #[test]
    fn arbitrary_writes_end_with_a_reset(
        writes in prop::collection::vec(
            (any::<bool>(), 0u64..0x20, prop_oneof![0u32..0x10, 0u32..0x500, any::<u32>()], 0u32..3), 0..80,
        ),
    ) {
        let (file, memory) = machine();
        let driver = Driver::disk(&file, &memory);
        for (is_legacy, offset, value, width) in writes {
            let data = &value.to_le_bytes()[..1 << width];
            match is_legacy {
                true => driver.device.write_ports(offset, data),
                false => driver.device.write_window(offset, data),
            }
            driver.read(offset, data.len());
        }
        driver.device.write_ports(STATUS, &[0]);
        memory.write_slice(&[0; 0x3000], GuestAddress(0x10_0000)).unwrap();
        prop_assert_eq!(driver.read_first_sector(), 7);
    }
}
