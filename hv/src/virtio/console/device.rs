//! The device: control messages, by which the guest finds the port, and the port's data.

use std::os::fd::RawFd;
use std::sync::Arc;

use vm_memory::Bytes;

use super::port::Port;
use crate::memory::GuestMemory;
use crate::pci::ClassCode;
use crate::state::{Decoder, Encoder, StateError, kind};
use crate::virtio::{DeviceKind, Event, Segment, Turn, TurnEnd, Violation, VirtioDevice};

/// The port's name, by which distributions' qemu-ga finds it in `/dev/virtio-ports`.
pub const AGENT_PORT: &str = "org.qemu.guest_agent.0";

/// The agent's port. Port 0 would be a console for drivers without MULTIPORT, and is not added.
const PORT: u32 = 1;
const PORTS: u32 = 2;
const F_MULTIPORT: u32 = 1;

/// The specification demands port 0's two queues. Nothing is sent to it, and what the guest sends
/// is dropped.
const PORT_0_TRANSMIT: usize = 1;
/// Control messages to the guest and from the guest.
const CONTROL_IN: usize = 2;
const CONTROL_OUT: usize = 3;
/// The agent port's data to the guest and from the guest.
const RECEIVE: usize = 4;
const TRANSMIT: usize = 5;
const QUEUE_SIZE: u16 = 32;
const QUEUE_SIZES: [u16; 6] = [QUEUE_SIZE; 6];

/// Maximum number of chains of one queue in one turn.
const TURN_CHAINS_MAX: usize = 32;
/// Maximum bytes read from one chain; the rest is dropped. Linux's driver uses chains of at most 32
/// KiB, but others put a whole response into one.
const CHAIN_BYTES_MAX: usize = 1 << 20;

/// Control messages (5.3.6.2): id u32, event u16, value u16, optionally followed by a name.
const MESSAGE_BYTES: usize = 8;
mod event {
    pub(super) const DEVICE_READY: u16 = 0;
    pub(super) const PORT_ADD: u16 = 1;
    pub(super) const PORT_READY: u16 = 3;
    pub(super) const PORT_OPEN: u16 = 6;
    pub(super) const PORT_NAME: u16 = 7;
}

/// Control messages waiting for a guest buffer. Using a bitmask bounds their number, however often
/// the guest requests them.
mod pending {
    pub(super) const ADD: u8 = 1;
    pub(super) const NAME: u8 = 2;
    pub(super) const OPEN: u8 = 4;
    pub(super) const ALL: u8 = ADD | NAME | OPEN;
}

/// A virtio console device with one port.
#[derive(Debug)]
pub struct VirtioConsole {
    port: Arc<Port>,
    /// Bits of [`pending`].
    pending: u8,
    segments: Vec<Segment>,
}

impl VirtioConsole {
    /// A device with this port.
    pub fn new(port: Arc<Port>) -> Self {
        Self { port, pending: 0, segments: Vec::new() }
    }

    /// Calls `each` with the chains of a queue, as many as a turn allows. It returns how many bytes
    /// it wrote into the chain, or `None` to leave the chain in the queue.
    fn for_each_chain(
        &mut self,
        turn: &mut Turn<'_>,
        index: usize,
        mut each: impl FnMut(&mut Self, &GuestMemory, u16) -> Result<Option<u32>, Violation>,
    ) -> Result<TurnEnd, Violation> {
        let memory = turn.memory;
        let queue = &mut turn.queues[index];
        if !queue.ready() {
            return Ok(TurnEnd::Idle);
        }
        queue.disable_kicks(memory)?;
        let mut progress = TurnEnd::More;
        for _ in 0..TURN_CHAINS_MAX {
            let Some(head) = queue.pop(memory, &mut self.segments)? else {
                if queue.enable_kicks(memory)? {
                    continue;
                }
                progress = TurnEnd::Idle;
                break;
            };
            let Some(written) = each(self, memory, head)? else {
                queue.rewind(1);
                progress = TurnEnd::Idle;
                break;
            };
            queue.complete(memory, head, written)?;
        }
        queue.notify(memory, turn.interrupt)?;
        Ok(progress)
    }

    /// Handles the guest's control messages.
    fn control(&mut self, turn: &mut Turn<'_>) -> Result<TurnEnd, Violation> {
        let progress = self.for_each_chain(turn, CONTROL_OUT, |device, memory, _| {
            let message = device.read(memory, MESSAGE_BYTES);
            let mut fields = Decoder::new(&message);
            // A message that is too short is ignored.
            if let (Ok(id), Ok(event), Ok(value)) =
                (fields.u32("id"), fields.u16("event"), fields.u16("value"))
            {
                device.handle_message(id, event, value);
            }
            Ok(Some(0))
        })?;
        self.send_pending(turn)?;
        Ok(progress)
    }

    fn handle_message(&mut self, id: u32, event: u16, value: u16) {
        match (id, event, value) {
            (_, event::DEVICE_READY, 1) => self.pending |= pending::ADD,
            (PORT, event::PORT_READY, 1) => self.pending |= pending::NAME | pending::OPEN,
            (PORT, event::PORT_OPEN, value) => self.port.set_open(value != 0),
            // Includes PORT_READY with value 0: the guest could not add the port.
            _ => {}
        }
    }

    /// Sends pending control messages, as far as the guest has buffers for them.
    fn send_pending(&mut self, turn: &mut Turn<'_>) -> Result<TurnEnd, Violation> {
        if self.pending == 0 {
            return Ok(TurnEnd::Idle);
        }
        self.for_each_chain(turn, CONTROL_IN, |device, memory, head| {
            let (bit, event, name) = match device.pending {
                0 => return Ok(None),
                bits if bits & pending::ADD != 0 => (pending::ADD, event::PORT_ADD, ""),
                bits if bits & pending::NAME != 0 => (pending::NAME, event::PORT_NAME, AGENT_PORT),
                _ => (pending::OPEN, event::PORT_OPEN, ""),
            };
            let mut message = Encoder::new();
            message.u32(PORT);
            message.u16(event);
            message.u16(1);
            message.raw(name.as_bytes());
            let message = message.into_bytes();
            if device.writable_bytes() < message.len() {
                let what = "is too short for a control message";
                return Err(Violation::Shape { queue: CONTROL_IN, head, what });
            }
            device.pending &= !bit;
            Ok(Some(device.write(memory, &message)))
        })
    }

    /// Writes the connection's data into the guest's buffers.
    fn send_data(&mut self, turn: &mut Turn<'_>) -> Result<TurnEnd, Violation> {
        self.for_each_chain(turn, RECEIVE, |device, memory, _| {
            if device.port.unsent() == 0 {
                return Ok(None);
            }
            let bytes = device.port.take(device.writable_bytes());
            Ok(Some(device.write(memory, &bytes)))
        })
    }

    /// Reads the guest's data, as far as the port has space for them.
    fn receive_data(&mut self, turn: &mut Turn<'_>) -> Result<TurnEnd, Violation> {
        self.for_each_chain(turn, TRANSMIT, |device, memory, _| {
            if !device.port.has_room() {
                return Ok(None);
            }
            if device.port.is_connected() {
                let bytes = device.read(memory, CHAIN_BYTES_MAX);
                device.port.push(&bytes);
            }
            Ok(Some(0))
        })
    }

    /// How many bytes can be written into the chain in `segments`.
    fn writable_bytes(&self) -> usize {
        let writable = self.segments.iter().filter(|segment| segment.writable);
        writable.fold(0, |sum, segment| sum.saturating_add(segment.len as usize))
    }

    /// Writes `bytes`, which must fit, into the chain in `segments`. Returns the length written.
    fn write(&self, memory: &GuestMemory, bytes: &[u8]) -> u32 {
        let mut left = bytes;
        for segment in self.segments.iter().filter(|segment| segment.writable) {
            let (now, later) = left.split_at(left.len().min(segment.len as usize));
            // The buffer was checked when it was taken.
            let _ = memory.write_slice(now, segment.addr);
            left = later;
        }
        bytes.len() as u32
    }

    /// Reads the first bytes of the chain in `segments`.
    fn read(&self, memory: &GuestMemory, bytes_max: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        for segment in self.segments.iter().filter(|segment| !segment.writable) {
            let begin = bytes.len();
            bytes.resize(begin + (bytes_max - begin).min(segment.len as usize), 0);
            // The buffer was checked when it was taken.
            let _ = memory.read_slice(&mut bytes[begin..], segment.addr);
        }
        bytes
    }
}

impl Drop for VirtioConsole {
    /// Ends calls that wait for data from the guest.
    fn drop(&mut self) {
        self.port.set_open(false);
    }
}

impl VirtioDevice for VirtioConsole {
    fn kind(&self) -> DeviceKind {
        DeviceKind {
            number: 3,
            transitional_id: None,
            name: "virtio-console",
            class: ClassCode(0x07, 0x80, 0x00),
            section: kind::VIRTIO_CONSOLE,
            section_version: 1,
        }
    }

    fn queue_sizes(&self) -> &'static [u16] {
        &QUEUE_SIZES
    }

    fn features(&self) -> u64 {
        1 << F_MULTIPORT
    }

    /// `virtio_console_config`: columns and rows are 0, as there is no console; then the number of
    /// ports.
    fn config(&self) -> Vec<u8> {
        [[0; 4], PORTS.to_le_bytes()].concat()
    }

    fn activate(&mut self, _features: u64) {}

    fn reset(&mut self) {
        self.pending = 0;
        self.port.set_open(false);
    }

    fn run(&mut self, turn: &mut Turn<'_>, event: Event) -> Result<TurnEnd, Violation> {
        match event {
            Event::Queue(PORT_0_TRANSMIT) => {
                self.for_each_chain(turn, PORT_0_TRANSMIT, |_, _, _| Ok(Some(0)))
            }
            Event::Queue(CONTROL_IN) => self.send_pending(turn),
            Event::Queue(CONTROL_OUT) => self.control(turn),
            Event::Queue(RECEIVE) => self.send_data(turn),
            Event::Queue(TRANSMIT) => self.receive_data(turn),
            Event::Queue(_) | Event::Timer => Ok(TurnEnd::Idle),
            Event::Backend => {
                self.port.clear_wake();
                let ends = [self.send_data(turn)?, self.receive_data(turn)?];
                Ok(if ends == [TurnEnd::Idle; 2] { TurnEnd::Idle } else { TurnEnd::More })
            }
        }
    }

    /// FreeBSD polls for the use of its first control message, without a timeout.
    fn early_queues(&self) -> u64 {
        1 << CONTROL_IN | 1 << CONTROL_OUT
    }

    fn backend_fd(&self) -> Option<RawFd> {
        Some(self.port.fd())
    }

    fn wants_backend_event(&self) -> bool {
        true
    }

    /// In-transit data is not saved. A guest agent call interrupted by a migration times out, and
    /// the next call resynchronizes.
    fn save(&self, out: &mut Encoder) {
        out.u8(self.pending);
        out.bool(self.port.is_open());
    }

    fn restore(
        &mut self,
        _version: u32,
        fields: &mut Decoder<'_>,
        _features: Option<u64>,
    ) -> Result<(), StateError> {
        let pending = fields.u8("console pending messages")?;
        if pending & !pending::ALL != 0 {
            let accepted = format!("0 to {}", pending::ALL);
            return Err(StateError::value("console pending messages", pending, accepted));
        }
        self.pending = pending;
        self.port.set_open(fields.bool("console open")?);
        Ok(())
    }
}
