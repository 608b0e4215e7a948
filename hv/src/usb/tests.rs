//! Tests of the controller through its registers and rings, as drivers and hostile guests use them.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use vm_memory::{Bytes, GuestAddress};

use super::rings::{load, store};
use super::*;
use crate::memory;
use crate::pci::PinLines;
use crate::pci::tests::TestWiring;
use crate::platform::TestLine;
use crate::test_fuzz::{self, FuzzedDevice, HOST, READ, WRITE};

/// The driver's structures. Each ring has 16 entries, and the last is a link to the first.
const COMMANDS: u64 = 0x1000;
const EVENTS: u64 = 0x2000;
const CONTROL_RING: u64 = 0x3000;
const REPORT_RING: u64 = 0x4000;
const INPUT: u64 = 0x5000;
const DEVICE: u64 = 0x6000;
const BUFFER: u64 = 0x7000;
const SLOT_1: u32 = 1 << 24;
const INTERRUPT: u32 = 1 << 5;

struct Driver {
    xhci: Xhci,
    memory: GuestMemory,
    wiring: Arc<TestWiring>,
    line: TestLine,
    /// How many entries each ring has seen, by its page.
    counts: [u64; 5],
}

/// A controller whose pin raises `line`.
fn controller(memory: &GuestMemory, wiring: &Arc<TestWiring>, line: &TestLine) -> Xhci {
    let pin = PinLines::new(|_| Box::new(line.clone())).pin(pci::USB.slot());
    Xhci::new(memory.clone(), Arc::clone(wiring) as _, Some(pin)).unwrap()
}

impl Driver {
    /// Starts the controller, and configures the tablet.
    fn new() -> Self {
        let (memory, wiring) = (memory::create(64 << 10).unwrap(), Arc::<TestWiring>::default());
        let line = TestLine::default();
        let xhci = controller(&memory, &wiring, &line);
        xhci.resume();
        xhci.write_config(4, &[6]);
        xhci.write_config(0x42, &[0, 0x80]);
        let mut driver = Self { xhci, memory, wiring, line, counts: [0; 5] };
        driver.put(0x100, [EVENTS as u32, 0, 16]);
        driver.put(0x208, [DEVICE as u32]);
        let registers = [(0x300c, 0), (0x70, 0x200), (0x58, COMMANDS as u32 | 1), (0x1030, 0x100)];
        for (at, value) in
            registers.into_iter().chain([(0x1038, EVENTS as u32), (0x1020, 2), (0x40, 5)])
        {
            driver.set(at, value);
        }
        driver.set(0x440, 1 << 17 | 1 << 4);
        assert_eq!((driver.get(0x440), driver.get(0x450) & 1), (0x20_0603, 0));
        assert_eq!(driver.events().iter().map(|event| event[0]).collect::<Vec<_>>(), [1 << 24; 2]);
        assert_eq!(driver.command(9, 0, 0), 1);
        driver.put(INPUT, [0, 3]);
        driver.put(INPUT + 0x24, [1 << 16]);
        driver.put(INPUT + 0x48, [CONTROL_RING as u32 | 1]);
        driver.put(INPUT + 0x88, [REPORT_RING as u32 | 1]);
        assert_eq!(driver.command(11, INPUT, SLOT_1), 1);
        driver.put(INPUT, [0, 9]);
        assert_eq!(driver.command(12, INPUT, SLOT_1), 1);
        assert_eq!(driver.request([0, 9, 1, 0, 0, 0, 0, 0]), Ok(vec![]));
        driver
    }

    fn put<const N: usize>(&self, at: u64, words: [u32; N]) {
        store(&self.memory, at, words).unwrap();
    }

    fn get(&self, at: u64) -> u32 {
        let mut value = [0; 4];
        self.xhci.read_window(at, &mut value);
        u32::from_le_bytes(value)
    }

    fn set(&self, at: u64, value: u32) {
        self.xhci.write_window(at, &value.to_le_bytes());
    }

    fn buffer(&self, bytes: usize) -> Vec<u8> {
        let mut data = vec![0; bytes];
        self.memory.read_slice(&mut data, GuestAddress(BUFFER)).unwrap();
        data
    }

    /// The position of a ring's next TRB, with its cycle bit.
    fn position(&self, ring: u64) -> u64 {
        let count = self.counts[ring as usize >> 12];
        (ring + 16 * (count % 15)) | !(count / 15) & 1
    }

    fn queue(&mut self, ring: u64, kind: u32, parameter: u64, length: u32, flags: u32) {
        let (at, cycle) = (self.position(ring) & !1, self.position(ring) as u32 & 1);
        self.put(
            at,
            [parameter as u32, (parameter >> 32) as u32, length, kind << 10 | flags | cycle],
        );
        if at == ring + 16 * 14 {
            self.put(at + 16, [ring as u32, 0, 0, 6 << 10 | 2 | cycle]);
        }
        self.counts[ring as usize >> 12] += 1;
    }

    fn events(&mut self) -> Vec<[u32; 4]> {
        let mut events = Vec::new();
        loop {
            let count = &mut self.counts[EVENTS as usize >> 12];
            let at = EVENTS + 16 * (*count % 16);
            let event: [u32; 4] = load(&self.memory, at).unwrap();
            if u64::from(event[3] & 1) == *count / 16 % 2 {
                self.set(0x1038, at as u32 | 8);
                return events;
            }
            *count += 1;
            events.push(event);
        }
    }

    /// Returns the completion code.
    fn command(&mut self, kind: u32, parameter: u64, flags: u32) -> u32 {
        self.queue(COMMANDS, kind, parameter, 0, flags);
        self.set(0x2000, 0);
        self.events().last().unwrap()[2] >> 24
    }

    /// Returns the data, or the completion code of a failure.
    fn request(&mut self, setup: [u8; 8]) -> Result<Vec<u8>, u32> {
        self.queue(CONTROL_RING, 2, u64::from_le_bytes(setup), 8, 1 << 6);
        if setup[6] != 0 {
            self.queue(CONTROL_RING, 3, BUFFER, setup[6].into(), 1 << 2);
        }
        self.queue(CONTROL_RING, 4, 0, 0, INTERRUPT);
        self.set(0x2004, 1);
        match self.events().iter().map(|event| (event[2] >> 24, event[2] as u8)).collect::<Vec<_>>()
            [..]
        {
            [(1, 0)] => Ok(self.buffer(setup[6].into())),
            [(13, missing), (1, 0)] => Ok(self.buffer((setup[6] - missing).into())),
            [(code, _), ..] => Err(code),
            [] => Err(0),
        }
    }

    fn poll(&mut self) {
        self.queue(REPORT_RING, 1, BUFFER, 6, INTERRUPT);
        self.set(0x2004, 3);
    }

    fn migrate(&mut self) {
        let state = self.save();
        self.restore(&state).unwrap();
    }
}

impl FuzzedDevice for Driver {
    fn memory(&self) -> &GuestMemory {
        &self.memory
    }

    fn write(&mut self, address: u32, data: &[u8]) {
        self.xhci.write_window(u64::from(address) % 0x4000, &data[..data.len().min(8)]);
    }

    fn read(&mut self, address: u32, data: &mut [u8]) {
        let length = data.len().min(8);
        self.xhci.read_window(u64::from(address) % 0x4000, &mut data[..length]);
    }

    fn configure(&mut self, offset: usize, data: &[u8]) {
        self.xhci.write_config(offset, data);
    }

    fn host(&mut self, pointer: u32, _: &[u8]) {
        let [x, y, buttons, wheel] = pointer.to_le_bytes();
        self.xhci.point(x.into(), y.into(), buttons, wheel.cast_signed());
    }

    fn save(&mut self) -> MachineState {
        self.xhci.pause();
        MachineState { sections: self.xhci.save(0) }
    }

    fn restore(&mut self, state: &MachineState) -> Result<(), StateError> {
        (self.wiring, self.line) = Default::default();
        self.xhci = controller(&self.memory, &self.wiring, &self.line);
        self.xhci.restore(0, state)?;
        self.xhci.resume();
        Ok(())
    }
}

#[test]
fn a_driver_reads_the_descriptors_and_recovers_from_a_stall() {
    let mut driver = Driver::new();
    for _ in 0..10 {
        let configuration = driver.request([0x80, 6, 0, 2, 0, 0, 255, 0]).unwrap();
        assert_eq!(configuration.len(), usize::from(configuration[2]));
        let format = driver.request([0x81, 6, 0, 0x22, 0, 0, configuration[25], 0]).unwrap();
        assert!(format.ends_with(&[0xc0, 0xc0]));
        // A full-speed device has no device qualifier.
        assert_eq!(driver.request([0x80, 6, 0, 6, 0, 0, 10, 0]), Err(6));
        assert_eq!(driver.command(14, 0, SLOT_1 | 1 << 16), 1);
        assert_eq!(driver.command(16, driver.position(CONTROL_RING), SLOT_1 | 1 << 16), 1);
    }
    assert_eq!(load::<4>(&driver.memory, DEVICE).unwrap()[3], 3 << 27 | 1);
}

#[test]
fn freebsd_queues_the_status_stage_after_the_others_have_completed() {
    let mut driver = Driver::new();
    let mut stage = |kind, parameter, length| {
        driver.queue(CONTROL_RING, kind, parameter, length, INTERRUPT);
        driver.set(0x2004, 1);
        Vec::from_iter(driver.events().iter().map(|event| event[2] >> 24))
    };
    assert!(stage(2, u64::from_le_bytes([0x80, 6, 0, 1, 0, 0, 8, 0]), 8).is_empty());
    assert_eq!(stage(3, BUFFER, 8), [1, 1]);
    assert_eq!(stage(4, 0, 0), [1]);
    assert_eq!(stage(2, u64::from_le_bytes([0, 9, 1, 0, 0, 0, 0, 0]), 8), [1]);
    assert_eq!(stage(4, 0, 0), [1]);
    assert_eq!(driver.buffer(2), [18, 1]);
}

#[test]
fn movements_are_merged_but_clicks_keep_their_place() {
    let mut driver = Driver::new();
    for (x, buttons, wheel) in
        [(1, 0, 0), (2, 0, 0), (3, 1, 0), (4, 1, 0), (5, 1, 0), (5, 0, -1), (6, 0, 0)]
    {
        driver.xhci.point(x, 0xffff, buttons, wheel);
    }
    driver.migrate();
    for (x, buttons, wheel) in [(2, 0, 0), (3, 1, 0), (5, 1, 0), (5, 0, 0xff), (6, 0, 0)] {
        driver.poll();
        assert_eq!((driver.events().len(), driver.wiring.raised(0)), (1, 1));
        assert_eq!(driver.buffer(6), [buttons, x, 0, 0xff, 0x7f, wheel]);
    }
}

#[test]
fn a_paused_controller_leaves_memory_alone() {
    let mut driver = Driver::new();
    driver.poll();
    driver.xhci.pause();
    driver.xhci.point(7, 0, 0, 0);
    assert!(driver.events().is_empty());
    driver.migrate();
    assert_eq!((driver.events().len(), driver.buffer(2)), (1, vec![0, 7]));
}

/// The handler's accesses are those of FreeBSD's `xhci_interrupt`.
#[test]
fn without_msix_the_pin_is_raised_until_the_driver_clears_the_pending_flag() {
    let mut driver = Driver::new();
    assert_eq!(driver.line.edges(), 0, "MSI-X is enabled");
    let config = |driver: &Driver, offset| {
        let mut byte = [0];
        driver.xhci.read_config(offset, &mut byte);
        byte[0]
    };
    assert_eq!(config(&driver, 0x3d), 1);
    driver.xhci.write_config(0x42, &[0, 0]);
    for x in 1..3 {
        driver.poll();
        driver.xhci.point(x, 0, 0, 0);
        assert!(driver.line.is_active());
        driver.migrate();
        assert!(driver.line.is_active());
        // The command register masks the pin, but not its status bit.
        driver.xhci.write_config(4, &[6, 4]);
        assert_eq!((driver.line.is_active(), config(&driver, 6) & 8), (false, 8));
        driver.xhci.write_config(4, &[6, 0]);

        driver.set(0x44, driver.get(0x44));
        assert_eq!((driver.line.is_active(), driver.get(0x1020)), (true, 3));
        driver.set(0x1020, 3);
        assert_eq!((driver.events().len(), driver.line.is_active()), (1, false));
        assert_eq!((config(&driver, 6) & 8, driver.wiring.raised(0)), (0, 0));
    }
    driver.poll();
    driver.xhci.point(9, 0, 0, 0);
    driver.set(0x40, 2);
    assert!(!driver.line.is_active(), "a reset lowers the pin");
}

/// Windows asks for events in this way.
#[test]
fn event_data_reports_the_length_of_a_short_transfer() {
    let mut driver = Driver::new();
    driver.queue(REPORT_RING, 1, BUFFER, 8, 1 << 4);
    driver.queue(REPORT_RING, 7, 0xabc, 0, INTERRUPT);
    driver.set(0x2004, 3);
    driver.xhci.point(7, 0, 0, 0);
    let [[parameter, _, status, control]] = driver.events()[..] else { panic!("not one event") };
    assert_eq!((parameter, status, control & 4), (0xabc, 13 << 24 | 6, 4));
}

#[test]
fn a_hostile_guest_stops_only_its_controller() {
    const REGISTERS: [u64; 12] =
        [0x40, 0x44, 0x58, 0x5c, 0x70, 0x440, 0x450, 0x1020, 0x1030, 0x1038, 0x103c, 0x2008];
    let mut random = StdRng::seed_from_u64(37);
    for _ in 0..300 {
        let mut driver = Driver::new();
        for _ in 0..60 {
            let value = match random.random_range(0..3) {
                0 => random.random(),
                1 => random.random_range(0..8) << 12 | random.random_range(0..2),
                _ => u64::MAX - random.random_range(0..64),
            };
            let flags =
                SLOT_1 | [1, 3][random.random_range(0..2)] << 16 | random.random::<u32>() & 0x3fe;
            match random.random_range(0..20) {
                0 => driver.set(REGISTERS[random.random_range(0..12)], value as u32),
                1 => driver.put(random.random_range(0..0x1c00) * 4, [value as u32]),
                2 => driver.migrate(),
                3..6 => driver.xhci.point(
                    random.random(),
                    random.random(),
                    random.random(),
                    random.random(),
                ),
                6..10 => driver.queue(COMMANDS, random.random_range(6..24), value, 0, flags),
                _ => {
                    let ring = [CONTROL_RING, REPORT_RING][random.random_range(0..2)];
                    driver.queue(ring, random.random_range(0..9), value, random.random(), flags);
                }
            }
            for (doorbell, target) in [(0x2000, 0), (0x2004, 1), (0x2004, 3)] {
                driver.set(doorbell, target);
            }
            driver.get(random.random_range(0..0x3ffc));
        }
        driver.set(0x40, 2);
        assert_eq!((driver.get(0x44), driver.get(0x440)), (1, 0x2_06e1));
    }
}

#[test]
fn fuzz_xhci() {
    let seed = |command| {
        let mut driver = Driver::new();
        let mut script = test_fuzz::record(&driver.memory.clone(), 64 << 10, || {
            driver.queue(
                CONTROL_RING,
                2,
                u64::from_le_bytes([0x80, 6, 0, 2, 0, 0, 255, 0]),
                8,
                1 << 6,
            );
            driver.queue(CONTROL_RING, 3, BUFFER, 255, 1 << 2);
            driver.queue(CONTROL_RING, 4, 0, 0, INTERRUPT);
            driver.queue(REPORT_RING, 1, BUFFER, 6, INTERRUPT);
            driver.queue(COMMANDS, command, INPUT, 0, SLOT_1 | 1 << 16);
        });
        for (doorbell, target) in [(0x2004, 1_u32), (0x2004, 3), (0x2000, 0), (0x40, 5)] {
            script = script.with(WRITE, doorbell, &target.to_le_bytes());
        }
        test_fuzz::finish(script.with(HOST, 7, &[]).with(READ, 0x440, &[0; 4]))
    };
    drover_fuzz::run("xhci", (9..24).map(seed), |input| test_fuzz::play(Driver::new(), input));
}
