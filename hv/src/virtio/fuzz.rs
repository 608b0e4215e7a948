//! Fuzzes a virtio device through its registers and queues. Each device's tests have its target.

use std::time::Instant;

use vm_memory::{Bytes, GuestAddress};

use super::balloon::Balloon;
use super::rng::Rng;
use super::tests::{BUFFERS, MEMORY_BYTES, NEXT, TestDriver, WRITE};
use super::{DeviceHandle, Event, TurnEnd, VirtioDevice};
use crate::memory::{self, GuestMemory};
use crate::pci::{PciFunction, WINDOW_BYTES};
use crate::platform::ThreadedDevice;
use crate::state::{MachineState, StateError};
use crate::test_fuzz::{self, FuzzedDevice, HOST, READ};

/// A guest may keep a device busy for ever, with rings that overlap.
const TURNS_MAX: usize = 32;
const STATUS: u32 = 0x14;
const DEVICE_CONFIG: u32 = 0x2000;

/// A queue, the bytes that the device reads, and the space for those that it writes.
pub(super) type Request = (usize, Vec<u8>, u32);
/// Gives a device data from the host.
pub(super) type Host = Box<dyn Fn(&[u8])>;

struct Machine<'a> {
    driver: TestDriver,
    host: Host,
    make: &'a dyn Fn(GuestMemory) -> (TestDriver, Host),
}

impl<'a> Machine<'a> {
    fn start(make: &'a dyn Fn(GuestMemory) -> (TestDriver, Host), features: u64) -> Self {
        let (mut driver, host) = make(memory::create(MEMORY_BYTES).unwrap());
        let features = features & driver.offered() | super::tests::VERSION_1;
        driver.start(features);
        Self { driver, host, make }
    }
}

/// Does the worker's job on this thread, so that an input's coverage does not depend on timing.
pub(crate) fn serve(device: &DeviceHandle) {
    let core = &device.core;
    for shard in &mut core.lock().shards {
        let queues = (0..shard.queues.len()).map(Event::Queue);
        for event in queues.chain([Event::Backend, Event::Timer]) {
            for _ in 0..TURNS_MAX {
                if shard.turn(core, event, Instant::now()) == TurnEnd::Idle {
                    break;
                }
            }
        }
    }
}

impl FuzzedDevice for Machine<'_> {
    fn memory(&self) -> &GuestMemory {
        &self.driver.memory
    }

    fn write(&mut self, address: u32, data: &[u8]) {
        self.driver.write(u64::from(address) % WINDOW_BYTES, &data[..data.len().min(8)]);
    }

    fn read(&mut self, address: u32, data: &mut [u8]) {
        let length = data.len().min(8);
        self.driver.device.read_window(u64::from(address) % WINDOW_BYTES, &mut data[..length]);
    }

    fn configure(&mut self, offset: usize, data: &[u8]) {
        self.driver.device.write_config(offset, data);
    }

    fn host(&mut self, _: u32, data: &[u8]) {
        (self.host)(data);
        serve(&self.driver.device);
    }

    fn save(&mut self) -> MachineState {
        self.driver.device.pause().unwrap();
        self.driver.state()
    }

    fn restore(&mut self, state: &MachineState) -> Result<(), StateError> {
        (self.driver, self.host) = (self.make)(self.driver.memory.clone());
        self.driver.device.pause().unwrap();
        self.driver.device.restore(1, state)?;
        self.driver.device.resume();
        Ok(())
    }
}

/// A seed in which the driver accepts all features and makes these requests, and the host sends `data`.
pub(super) fn seed(
    make: &dyn Fn(GuestMemory) -> (TestDriver, Host),
    requests: &[Request],
    data: &[u8],
) -> Vec<u8> {
    let mut driver = Machine::start(make, u64::MAX).driver;
    driver.device.pause().unwrap();
    let script = test_fuzz::record(&driver.memory.clone(), MEMORY_BYTES, || {
        for ((queue, output, room), head) in requests.iter().zip((0..).step_by(2)) {
            let at = BUFFERS + u64::from(head) * 0x1000;
            driver.memory.write_slice(output, GuestAddress(at)).unwrap();
            let next = if *room > 0 { NEXT } else { 0 };
            driver.descriptor(*queue, head, (at, output.len() as u32, next, head + 1));
            driver.descriptor(*queue, head + 1, (at + 0x1000, *room, WRITE, 0));
            driver.offer(*queue, head + u16::from(output.is_empty()));
        }
    });
    let script = script.with(HOST, 0, data).with(READ, DEVICE_CONFIG, &[0; 4]);
    let script = script.with(test_fuzz::WRITE, STATUS, &[15]);
    [&u64::MAX.to_le_bytes()[..], &test_fuzz::finish(script)].concat()
}

/// An input begins with the features that the driver accepts.
pub(super) fn play(make: &dyn Fn(GuestMemory) -> (TestDriver, Host), input: &[u8]) {
    if let Some((features, input)) = input.split_first_chunk() {
        test_fuzz::play(Machine::start(make, u64::from_le_bytes(*features)), input);
    }
}

#[test]
fn fuzz_virtio_balloon_and_rng() {
    let machine = |device: Box<dyn VirtioDevice>, memory| -> (TestDriver, Host) {
        (TestDriver::with_memory(device, memory), Box::new(|_| ()))
    };
    let balloon = |memory| machine(Box::<Balloon>::default(), memory);
    let rng = |memory| machine(Box::new(Rng::new()), memory);
    let requests = [(0, vec![], 300), (2, vec![], 4096)];
    let seeds = [seed(&balloon, &requests, &[]), seed(&rng, &requests[..1], &[])];
    drover_fuzz::run("virtio_balloon_and_rng", seeds, |input| {
        play(&balloon, input);
        play(&rng, input);
    });
}
