//! A driver for the card, whose tap is a socket pair.

mod drivers;
mod frames;
mod fuzz;
mod lifecycle;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use vm_memory::{Bytes, GuestAddress};

use super::E1000;
use super::receive::status;
use super::registers::*;
use super::ring::{DESCRIPTOR_BYTES, HEAD, LENGTH, TAIL};
use super::transmit::{IXSM, TXSM, command::*};
use crate::memory::{self, GuestMemory};
use crate::net::frame::{ETHERNET_BYTES, HEADER_BYTES, Header, set_field};
use crate::net::tests::{MAC, PEER, Packet, SocketLink, TCP as TCP_PROTOCOL, UDP, with_checksum};
use crate::net::{HostLink, NetCounters};
use crate::pci::{self, PciFunction, PinLines};
use crate::platform::{TestLine, ThreadedDevice};
use crate::state::MachineState;
use crate::virtio::tests::wait_until;

const SLOT: u8 = 3;
const MEMORY_BYTES: u64 = 4 << 20;
const PCI_COMMAND: usize = 4;
const ENABLED: u16 = pci::command::PORTS | pci::command::MEMORY | pci::command::BUS_MASTER;
/// The number of descriptors in each ring.
const RING: u32 = 64;
const TRANSMIT_RING: u64 = 0x1000;
const RECEIVE_RING: u64 = 0x8000;
const TRANSMIT_BUFFERS: u64 = 0x1_0000;
const RECEIVE_BUFFERS: u64 = 0x20_0000;
const BUFFER_STRIDE: u64 = 0x4000;
const RECEIVING: u32 = rctl::EN | rctl::BAM | rctl::SECRC;

struct Driver {
    card: E1000,
    memory: GuestMemory,
    network: SocketLink,
    line: TestLine,
    counters: Arc<NetCounters>,
    /// The next descriptor to fill for sending, and the next that receives a frame.
    next: (u32, u32),
}

/// A frame as the driver finds it in the ring.
#[derive(Debug, PartialEq, Eq)]
struct Received {
    frame: Vec<u8>,
    descriptors: usize,
    tag: Option<u16>,
}

impl Driver {
    /// A paused card.
    fn with_link((link, network): (HostLink, SocketLink), memory: GuestMemory) -> Self {
        let (line, counters) = (TestLine::default(), Arc::clone(&link.counters));
        let pin = PinLines::new(|_| Box::new(line.clone())).pin(SLOT);
        let card = E1000::new(link, MAC, SLOT, pin, memory.clone()).unwrap();
        Self { card, memory, network, line, counters, next: (0, 0) }
    }

    /// A card that the guest has enabled on the bus.
    fn enabled_with(link: (HostLink, SocketLink)) -> Self {
        let driver = Self::with_link(link, memory::create(MEMORY_BYTES).unwrap());
        driver.card.resume();
        driver.card.write_config(PCI_COMMAND, &ENABLED.to_le_bytes());
        driver
    }

    fn enabled() -> Self {
        Self::enabled_with(SocketLink::pair())
    }

    /// A card with both rings, and buffers in all but one receive descriptor.
    fn started(receive_control: u32) -> Self {
        let mut driver = Self::enabled();
        driver.start(receive_control);
        driver
    }

    fn start(&mut self, receive_control: u32) {
        self.place_rings();
        self.write(TCTL, TCTL_EN);
        self.write(RCTL, receive_control);
        self.post(RING - 1);
    }

    fn read(&self, register: usize) -> u32 {
        let mut bytes = [0; 4];
        self.card.read_window(register as u64, &mut bytes);
        u32::from_le_bytes(bytes)
    }

    fn write(&self, register: usize, value: u32) {
        self.card.write_window(register as u64, &value.to_le_bytes());
    }

    fn set_bits(&self, register: usize, bits: u32) {
        self.write(register, self.read(register) | bits);
    }

    fn place_rings(&mut self) {
        self.next = (0, 0);
        for (first, start) in [(TDBAL, TRANSMIT_RING), (RDBAL, RECEIVE_RING)] {
            let length = RING * DESCRIPTOR_BYTES as u32;
            for (offset, value) in
                [(LENGTH, length), (4, 0), (0, start as u32), (TAIL, 0), (HEAD, 0)]
            {
                self.write(first + offset, value);
            }
        }
    }

    /// Gives the card further receive buffers.
    fn post(&self, count: u32) {
        let tail = self.read(RDBAL + TAIL);
        for index in (tail..tail + count).map(|index| u64::from(index % RING)) {
            let descriptor = [RECEIVE_BUFFERS + index * BUFFER_STRIDE, 0];
            self.memory.write_obj(descriptor, at(RECEIVE_RING, index as u32)).unwrap();
        }
        self.write(RDBAL + TAIL, (tail + count) % RING);
    }

    fn put(&mut self, descriptor: [u32; 4]) {
        self.memory.write_obj(descriptor, at(TRANSMIT_RING, self.next.0)).unwrap();
        self.next.0 = (self.next.0 + 1) % RING;
    }

    /// Adds the descriptors of a frame. All have `command` and `options`, and the last ends it.
    fn put_frame(&mut self, parts: &[&[u8]], command: u32, options: u32) {
        for (number, part) in parts.iter().enumerate() {
            let address = TRANSMIT_BUFFERS + u64::from(self.next.0) * BUFFER_STRIDE;
            self.memory.write_slice(part, GuestAddress(address)).unwrap();
            let end = if number + 1 == parts.len() { EOP | RS } else { 0 };
            self.put([address as u32, 0, command | end | part.len() as u32, options]);
        }
    }

    /// Adds a context with the packet's checksums. With an `mss` it is one for segmentation.
    fn put_context(&mut self, packet: Packet, mss: Option<u32>) {
        let start = packet.transport_start() as u32;
        let ip = 14 | 24 << 8 | if packet.is_ipv4 { (start - 1) << 16 } else { 0 };
        let transport = start | (start + packet.checksum_offset() as u32) << 8;
        let (command, sizes) = mss.map_or((0, 0), |mss| {
            let headers = packet.payload_start() as u32;
            (TSE | TCP | packet.payload_bytes as u32, mss << 16 | headers << 8)
        });
        self.put([ip, transport, DEXT | command, sizes]);
    }

    /// Adds a packet for segmentation as Linux and FreeBSD do: without lengths in its headers, and
    /// with its last four bytes in a descriptor of their own.
    fn put_segmented(&mut self, packet: Packet, mss: u32, tag: Option<u16>) {
        let mut frame = packet.frame();
        let sum = packet.pseudo_sum(&frame, 0);
        set_field(&mut frame, packet.transport_start() + packet.checksum_offset(), sum).unwrap();
        for offset in if packet.is_ipv4 { &[2, 10][..] } else { &[4] } {
            set_field(&mut frame, ETHERNET_BYTES + offset, 0).unwrap();
        }
        self.put_context(packet, Some(mss));
        let (body, last) = frame.split_at(frame.len() - 4);
        let parts: Vec<_> = body.chunks(4096).chain([last]).collect();
        let options =
            TXSM | if packet.is_ipv4 { IXSM } else { 0 } | u32::from(tag.unwrap_or(0)) << 16;
        self.put_frame(&parts, DEXT | DATA | TSE | tag.map_or(0, |_| VLE), options);
    }

    fn kick(&self) {
        self.write(TDT, self.next.0);
    }

    /// Sends a frame with a legacy descriptor.
    fn send(&mut self, frame: &[u8]) {
        self.put_frame(&[frame], 0, 0);
        self.kick();
    }

    /// Whether the card has written the last transmit descriptor back.
    fn is_done(&self) -> bool {
        let last = at(TRANSMIT_RING, (self.next.0 + RING - 1) % RING);
        self.memory.read_obj::<[u32; 4]>(last).unwrap()[3] & super::transmit::DD != 0
    }

    fn arrive(&self, frame: &[u8]) {
        self.network.wire.send(&plain(frame)).unwrap();
    }

    /// Waits for the next frame in the receive ring.
    fn received(&mut self) -> Received {
        let mut received = Received { frame: Vec::new(), descriptors: 0, tag: None };
        loop {
            let descriptor = at(RECEIVE_RING, self.next.1);
            let result = || {
                self.memory.load::<u64>(GuestAddress(descriptor.0 + 8), Ordering::Acquire).unwrap()
            };
            wait_until("a received frame", || (result() >> 32) as u8 & status::DD != 0);
            let (result, buffer) = (result(), self.memory.read_obj(descriptor).unwrap());
            let mut part = vec![0; (result as u16).into()];
            self.memory.read_slice(&mut part, GuestAddress(buffer)).unwrap();
            self.memory.write_obj([0u64; 2], descriptor).unwrap();
            self.next.1 = (self.next.1 + 1) % RING;
            received.frame.extend(part);
            received.descriptors += 1;
            let flags = (result >> 32) as u8;
            if flags & status::EOP != 0 {
                assert_eq!((flags & status::IXSM, (result >> 40) as u8), (status::IXSM, 0));
                received.tag = (flags & status::VP != 0).then_some((result >> 48) as u16);
                return received;
            }
        }
    }

    /// Waits for the interrupt, and returns its causes.
    fn interrupt(&self) -> u32 {
        wait_until("an interrupt", || self.line.is_active());
        self.read(ICR)
    }

    fn state(&self) -> MachineState {
        MachineState { sections: self.card.save(SLOT.into()) }
    }

    /// Pauses the card, and returns a paused one with its state and another tap.
    fn migrated(&self) -> Self {
        self.card.pause().unwrap();
        let moved = Self::with_link(SocketLink::pair(), self.memory.clone());
        moved.card.restore(SLOT.into(), &self.state()).unwrap();
        assert_eq!(moved.state(), self.state());
        Self { next: self.next, ..moved }
    }
}

fn at(ring: u64, index: u32) -> GuestAddress {
    GuestAddress(ring + u64::from(index) * DESCRIPTOR_BYTES)
}

/// A frame of this length to this address.
fn frame_to(destination: [u8; 6], length: usize) -> Vec<u8> {
    let header = [&destination[..], &PEER, &[0x88, 0xb5]].concat();
    header.into_iter().chain((1..=251).cycle()).take(length).collect()
}

fn frame(length: usize) -> Vec<u8> {
    frame_to(MAC.bytes(), length)
}

/// The frame with a header that requests nothing.
fn plain(frame: &[u8]) -> Vec<u8> {
    [&[0; HEADER_BYTES], frame].concat()
}

fn tagged(frame: &[u8], tag: u16) -> Vec<u8> {
    [&frame[..12], &[0x81, 0], &tag.to_be_bytes(), &frame[12..]].concat()
}

fn tcp(is_ipv4: bool, payload_bytes: usize) -> Packet {
    Packet { is_ipv4, protocol: TCP_PROTOCOL, payload_bytes }
}
