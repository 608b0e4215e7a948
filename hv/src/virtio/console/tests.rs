//! Tests with an ordinary and with a hostile driver.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use vm_memory::{Bytes, GuestAddress};

use super::*;
use crate::memory::{self, GuestMemory};
use crate::pci::PciFunction;
use crate::platform::ThreadedDevice;
use crate::state;
use crate::state::{Encoder, kind};
use crate::virtio::tests::{
    BUFFERS, EVENT_IDX, MEMORY_BYTES, NEXT, TestDriver, VERSION_1, WRITE, wait_until,
};
use crate::virtio::{VirtioDevice, fuzz};

const MULTIPORT: u64 = 1 << 1;
const PORT_0_TRANSMIT: usize = 1;
const CONTROL_IN: usize = 2;
const CONTROL_OUT: usize = 3;
const RECEIVE: usize = 4;
const TRANSMIT: usize = 5;
/// The buffers of queue n begin here + n * 256 KiB.
const QUEUE_BYTES: u64 = 0x4_0000;
const BUFFER_BYTES: u64 = 0x8000;
/// Number of buffers that the driver keeps available in each receive queue.
const POSTED: u16 = 4;

/// A guest driver for one port.
pub(crate) struct Guest {
    pub(crate) driver: TestDriver,
    port: Arc<Port>,
}

impl Guest {
    /// A driver that has started the device and provided buffers, but has not discovered the port
    /// yet.
    pub(crate) fn new() -> Self {
        let mut guest = Self::unstarted(memory::create(MEMORY_BYTES).unwrap());
        assert_eq!(guest.driver.start(VERSION_1 | EVENT_IDX | MULTIPORT), 15);
        for queue in [CONTROL_IN, RECEIVE] {
            for index in 0..POSTED {
                guest.driver.descriptor(queue, index, (buffer(queue, index), 0x1000, WRITE, 0));
                guest.driver.offer(queue, index);
            }
            guest.driver.kick(queue);
        }
        guest
    }

    fn unstarted(memory: GuestMemory) -> Self {
        let port = Port::new().unwrap();
        let device = VirtioConsole::new(Arc::clone(&port));
        Self { driver: TestDriver::with_memory(Box::new(device), memory), port }
    }

    /// The host's side of the port.
    pub(crate) fn port(&self) -> Arc<Port> {
        Arc::clone(&self.port)
    }

    /// Sends bytes, and waits until they are taken.
    fn send(&mut self, queue: usize, bytes: &[u8]) {
        self.offer(queue, bytes);
        assert_eq!(self.driver.wait_used(queue), (0, 0));
    }

    fn offer(&mut self, queue: usize, bytes: &[u8]) {
        let at = buffer(queue, 0);
        self.driver.memory.write_slice(bytes, GuestAddress(at)).unwrap();
        self.driver.descriptor(queue, 0, (at, bytes.len() as u32, 0, 0));
        self.driver.offer(queue, 0);
        self.driver.kick(queue);
    }

    fn control(&mut self, id: u32, event: u16, value: u16) {
        self.send(CONTROL_OUT, &message(id, event, value));
    }

    /// The next message in a receive queue, if any. Makes its buffer available again.
    fn received(&mut self, queue: usize) -> Option<Vec<u8>> {
        let (head, length) = self.driver.used(queue)?;
        let mut bytes = vec![0; length as usize];
        let at = GuestAddress(buffer(queue, head as u16));
        self.driver.memory.read_slice(&mut bytes, at).unwrap();
        self.driver.offer(queue, head as u16);
        self.driver.kick(queue);
        Some(bytes)
    }

    fn wait_received(&mut self, queue: usize) -> Vec<u8> {
        let mut bytes = None;
        wait_until("something is received", || {
            bytes = self.received(queue);
            bytes.is_some()
        });
        bytes.unwrap()
    }

    /// Finds the port as Linux does, and opens it as a program would.
    pub(crate) fn open_port(&mut self) {
        self.control(0xffff_ffff, 0, 1);
        assert_eq!(self.wait_received(CONTROL_IN), message(1, 1, 1));
        self.control(1, 3, 1);
        let name = [&message(1, 7, 1)[..], b"org.qemu.guest_agent.0"].concat();
        assert_eq!(self.wait_received(CONTROL_IN), name);
        assert_eq!(self.wait_received(CONTROL_IN), message(1, 6, 1));
        self.control(1, 6, 1);
    }

    /// Closes the port as a program would.
    pub(crate) fn close_port(&mut self) {
        self.control(1, 6, 0);
    }

    /// The bytes that the host has sent.
    pub(crate) fn receive(&mut self) -> Vec<u8> {
        self.received(RECEIVE).unwrap_or_default()
    }

    /// Sends bytes through the port; waits until the device has taken them.
    pub(crate) fn transmit(&mut self, bytes: &[u8]) {
        self.send(TRANSMIT, bytes);
    }

    fn needs_reset(&self) -> bool {
        self.driver.status() & 64 != 0
    }
}

fn buffer(queue: usize, index: u16) -> u64 {
    BUFFERS + queue as u64 * QUEUE_BYTES + u64::from(index) * BUFFER_BYTES
}

fn message(id: u32, event: u16, value: u16) -> Vec<u8> {
    [&id.to_le_bytes()[..], &event.to_le_bytes(), &value.to_le_bytes()].concat()
}

/// Waits for data from the guest and returns it.
fn read(connection: &Connection<'_>) -> Vec<u8> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let wait = async { tokio::time::timeout(Duration::from_secs(10), connection.receive()).await };
    runtime.block_on(wait).expect("something is received").expect("the port is open")
}

#[test]
fn a_driver_finds_the_port_and_bytes_go_both_ways() {
    let mut guest = Guest::new();
    assert_eq!(guest.driver.offered() & 0xff, MULTIPORT);
    let mut config = [0; 8];
    guest.driver.device.read_window(0x2000, &mut config);
    assert_eq!(config, [0, 0, 0, 0, 2, 0, 0, 0]);
    let port = guest.port();
    assert_eq!(port.connect().unwrap_err(), PortClosed);
    guest.open_port();
    let connection = port.connect().unwrap();
    connection.send(b"to the guest");
    assert_eq!(guest.wait_received(RECEIVE), b"to the guest");
    guest.transmit(b"from the guest");
    assert_eq!(read(&connection), b"from the guest");
    // Data that exceed one buffer fill several.
    let long: Vec<u8> = (0..30_000u32).map(|i| i as u8).collect();
    connection.send(&long);
    let mut got = Vec::new();
    while got.len() < long.len() {
        got.extend(guest.wait_received(RECEIVE));
    }
    assert_eq!(got, long);
}

/// Replays FreeBSD's `vtcon_attach` up to its first control message. It fills and notifies the
/// control queue before it enables any queue, and sets DRIVER_OK only after that message is used.
fn attach_as_freebsd() -> Guest {
    let mut guest = Guest::unstarted(memory::create(MEMORY_BYTES).unwrap());
    let driver = &mut guest.driver;
    for status in [0, 1, 3] {
        driver.write(0x14, &[status]);
    }
    for (select, features) in [(0u32, MULTIPORT as u32), (1, 1)] {
        driver.write(8, &select.to_le_bytes());
        driver.write(12, &features.to_le_bytes());
    }
    driver.write(0x14, &[11]);
    for queue in 0..=TRANSMIT {
        driver.write(0x16, &(queue as u16).to_le_bytes());
        for (offset, address) in [0x20, 0x28, 0x30].into_iter().zip(driver.rings(queue)) {
            driver.write(offset, &(address as u32).to_le_bytes());
            driver.write(offset + 4, &[0; 4]);
        }
    }
    for index in 0..POSTED {
        driver.descriptor(CONTROL_IN, index, (buffer(CONTROL_IN, index), 136, WRITE, 0));
        driver.offer(CONTROL_IN, index);
    }
    driver.kick(CONTROL_IN);
    for queue in 0..=TRANSMIT as u16 {
        driver.write(0x16, &queue.to_le_bytes());
        driver.write(0x1a, &(queue + 1).to_le_bytes());
        driver.write(0x1c, &[1, 0]);
    }
    guest
}

#[test]
fn only_control_messages_are_served_before_driver_ok() {
    let mut guest = attach_as_freebsd();
    guest.offer(TRANSMIT, b"too early");
    guest.open_port();
    assert_ne!(guest.driver.interrupts(CONTROL_IN), 0);
    assert_eq!((guest.driver.status(), guest.driver.used(TRANSMIT)), (11, None));
    guest.driver.write(0x14, &[15]);
    guest.driver.wait_used(TRANSMIT);
}

#[test]
fn a_migration_before_driver_ok_loses_no_control_message_or_interrupt() {
    let mut guest = attach_as_freebsd();
    guest.control(0xffff_ffff, 0, 1);
    guest.driver.device.pause().unwrap();
    guest.offer(CONTROL_OUT, &message(1, 6, 1));
    let mut moved = Guest::unstarted(guest.driver.memory.clone());
    moved.driver.device.pause().unwrap();
    moved.driver.device.restore(1, &guest.driver.state()).unwrap();
    (moved.driver.seen, moved.driver.next) = (guest.driver.seen.clone(), guest.driver.next.clone());
    moved.driver.device.resume();
    moved.driver.wait_used(CONTROL_OUT);
    assert!(moved.port().connect().is_ok());
    assert_eq!((moved.driver.status(), moved.driver.interrupts(CONTROL_IN)), (11, 1));
    assert_eq!(moved.wait_received(CONTROL_IN), message(1, 1, 1));
}

/// Bytes that the guest sends without a connection are dropped.
#[test]
fn bytes_without_a_connection_are_dropped() {
    let mut guest = Guest::new();
    guest.open_port();
    guest.transmit(b"is there anybody?");
    guest.send(PORT_0_TRANSMIT, b"a console's words");
    let port = guest.port();
    let connection = port.connect().unwrap();
    guest.transmit(b"new");
    assert_eq!(read(&connection), b"new");
    connection.send(b"never read");
    guest.close_port();
    drop(connection);
    guest.control(1, 6, 1);
    let connection = port.connect().unwrap();
    connection.send(b"x");
    // The earlier data may have been delivered before the port closed, in which case it comes
    // first.
    let first = guest.wait_received(RECEIVE);
    if first != b"x" {
        assert_eq!((first, guest.wait_received(RECEIVE)), (b"never read".to_vec(), b"x".to_vec()));
    }
}

/// If the connection does not read, the guest's data stays in guest memory.
#[test]
fn unread_guest_data_is_bounded() {
    let mut guest = Guest::new();
    guest.open_port();
    let port = guest.port();
    let connection = port.connect().unwrap();
    let buffer_bytes = 0x8000;
    let mut said = 0;
    while said < port::UNREAD_BYTES_MAX {
        guest.transmit(&vec![b'a'; buffer_bytes]);
        said += buffer_bytes;
    }
    guest.offer(TRANSMIT, &vec![b'b'; buffer_bytes]);
    // The device has handled the kick when it answers a later one.
    guest.control(1, 99, 0);
    assert_eq!(guest.driver.used(TRANSMIT), None);
    assert_eq!(read(&connection).len(), said);
    guest.driver.wait_used(TRANSMIT);
    assert_eq!(read(&connection), vec![b'b'; buffer_bytes]);
    // All of it is dropped when the connection ends, without a kick.
    for _ in 0..2 {
        guest.transmit(&vec![b'c'; buffer_bytes]);
    }
    guest.offer(TRANSMIT, b"d");
    drop(connection);
    guest.driver.wait_used(TRANSMIT);
}

/// A control message that the guest requests repeatedly is sent once, when the guest has provided a
/// buffer.
#[test]
fn repeated_requests_get_one_control_message() {
    let mut guest = Guest::unstarted(memory::create(MEMORY_BYTES).unwrap());
    guest.driver.start(VERSION_1 | MULTIPORT);
    for _ in 0..1000 {
        guest.control(0xffff_ffff, 0, 1);
        guest.control(1, 3, 1);
    }
    // Malformed messages, messages for unknown ports and errors are ignored.
    guest.send(CONTROL_OUT, b"short");
    guest.control(0, 3, 1);
    guest.control(7, 6, 1);
    guest.control(1, 3, 0);
    for index in 0..5 {
        guest.driver.descriptor(CONTROL_IN, index, (buffer(CONTROL_IN, index), 64, WRITE, 0));
        guest.driver.offer(CONTROL_IN, index);
    }
    guest.driver.kick(CONTROL_IN);
    for bytes in [8, 30, 8] {
        assert_eq!(guest.driver.wait_used(CONTROL_IN).1, bytes);
    }
    guest.control(1, 99, 0);
    assert_eq!(guest.driver.used(CONTROL_IN), None);
}

/// A control buffer that is too short for a message stops the device, and a reset closes the port.
#[test]
fn a_short_control_buffer_stops_the_device() {
    let mut guest = Guest::unstarted(memory::create(MEMORY_BYTES).unwrap());
    guest.driver.start(VERSION_1 | MULTIPORT);
    guest.control(1, 6, 1);
    let port = guest.port();
    assert!(port.connect().is_ok());
    guest.control(0, 0, 1);
    guest.driver.descriptor(CONTROL_IN, 0, (buffer(CONTROL_IN, 0), 7, WRITE, 0));
    guest.driver.offer(CONTROL_IN, 0);
    guest.driver.kick(CONTROL_IN);
    wait_until("the guest is found out", || guest.needs_reset());
    guest.driver.start(VERSION_1 | MULTIPORT);
    assert!(port.connect().is_err());
}

/// A chain of gigabytes makes the host allocate at most one megabyte.
#[test]
fn large_chains_are_cut_off() {
    let mut guest = Guest::new();
    guest.open_port();
    let port = guest.port();
    let connection = port.connect().unwrap();
    for index in 0..8 {
        let next = if index < 7 { NEXT } else { 0 };
        guest.driver.descriptor(TRANSMIT, index, (0, 3 << 20, next, index + 1));
    }
    guest.driver.offer(TRANSMIT, 0);
    guest.driver.kick(TRANSMIT);
    guest.driver.wait_used(TRANSMIT);
    assert_eq!(read(&connection).len(), 1 << 20);
}

/// A port that was open at the source is open at the destination, without a message of the guest.
#[test]
fn a_port_stays_open_across_a_migration() {
    let mut guest = Guest::new();
    guest.control(0xffff_ffff, 0, 1);
    guest.wait_received(CONTROL_IN);
    guest.control(1, 6, 1);
    guest.driver.device.pause().unwrap();
    let state = guest.driver.state();
    let mut moved = Guest::unstarted(guest.driver.memory.clone());
    moved.driver.device.pause().unwrap();
    moved.driver.device.restore(1, &state).unwrap();
    assert_eq!(moved.driver.state(), state);
    (moved.driver.seen, moved.driver.next) = (guest.driver.seen.clone(), guest.driver.next.clone());
    moved.driver.device.resume();
    let port = moved.port();
    let connection = port.connect().unwrap();
    connection.send(b"here");
    assert_eq!(moved.wait_received(RECEIVE), b"here");
    moved.transmit(b"there");
    assert_eq!(read(&connection), b"there");
}

/// Pending control messages are part of the state. The image of version 1 is kept for ever.
#[test]
fn the_state_of_version_1_is_still_read_and_written() {
    let golden: &[u8] = include_bytes!("../../../tests/fixtures/virtio-console-v1.bin");
    let image = state::decode(golden).unwrap();
    let section = state::find(&image, kind::VIRTIO_CONSOLE, 6).unwrap();
    let port = Port::new().unwrap();
    let mut device = VirtioConsole::new(Arc::clone(&port));
    let mut fields = state::fields(section, device.kind().section_version).unwrap();
    device.restore(section.version, &mut fields, None).unwrap();
    fields.finish("console").unwrap();
    assert!(port.connect().is_ok());
    let mut out = Encoder::new();
    device.save(&mut out);
    // PORT_NAME and PORT_OPEN are pending, and the port is open.
    assert_eq!(out.into_bytes(), [6, 1]);
    assert_eq!(section.data, [6, 1]);
    assert_eq!(state::encode(&image).unwrap(), golden);
    let wrong = state::section(kind::VIRTIO_CONSOLE, 6, 1, |out| out.raw(&[8, 1]));
    let error = device.restore(1, &mut state::fields(&wrong, 1).unwrap(), None).unwrap_err();
    assert_eq!(error.to_string(), "state: console pending messages is 8; accepted: 0 to 7");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    /// No message and no buffer of the guest ends the worker, and the device works after a reset.
    #[test]
    fn arbitrary_control_messages_do_not_stop_the_worker(
        messages in prop::collection::vec((0u32..3, 0u16..9, 0u16..3, 0u32..40), 1..40),
    ) {
        let mut guest = Guest::new();
        for (id, event, value, length) in messages {
            let at = buffer(CONTROL_OUT, 0);
            guest.driver.memory.write_slice(&message(id, event, value), GuestAddress(at)).unwrap();
            guest.driver.descriptor(CONTROL_OUT, 0, (at, length, 0, 0));
            guest.driver.offer(CONTROL_OUT, 0);
            guest.driver.kick(CONTROL_OUT);
            guest.driver.wait_used(CONTROL_OUT);
            while guest.received(CONTROL_IN).is_some() {}
        }
        prop_assert_eq!(guest.driver.start(VERSION_1 | MULTIPORT), 15);
        guest.control(1, 6, 1);
        prop_assert!(guest.port().connect().is_ok());
    }
}

#[test]
fn fuzz_virtio_console() {
    let make = |memory| -> (TestDriver, fuzz::Host) {
        let Guest { driver, port } = Guest::unstarted(memory);
        (driver, Box::new(move |_| drop(port.connect())))
    };
    let opening = [message(u32::MAX, 0, 1), message(1, 3, 1), message(1, 6, 1)];
    let mut requests = Vec::from(opening.map(|message| (CONTROL_OUT, message, 0)));
    requests.extend([CONTROL_IN, CONTROL_IN, RECEIVE].map(|queue| (queue, vec![], 100)));
    requests.extend([TRANSMIT, PORT_0_TRANSMIT].map(|queue| (queue, b"text".into(), 0)));
    let seeds = [fuzz::seed(&make, &requests, &[])];
    drover_fuzz::run("virtio_console", seeds, |input| fuzz::play(&make, input));
}
