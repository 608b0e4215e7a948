//! The device: features and configuration, frames in both directions, and the driver's commands.

use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;
use std::time::{Duration, Instant};

use drover_types::MacAddress;
use drover_vmm_api::lease::Lease;
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_net::{
    VIRTIO_NET_CTRL_ANNOUNCE, VIRTIO_NET_CTRL_ANNOUNCE_ACK, VIRTIO_NET_CTRL_GUEST_OFFLOADS,
    VIRTIO_NET_CTRL_GUEST_OFFLOADS_SET, VIRTIO_NET_CTRL_MAC, VIRTIO_NET_CTRL_MAC_ADDR_SET,
    VIRTIO_NET_CTRL_MQ, VIRTIO_NET_CTRL_MQ_VQ_PAIRS_SET, VIRTIO_NET_CTRL_RX, VIRTIO_NET_ERR,
    VIRTIO_NET_F_CSUM, VIRTIO_NET_F_CTRL_GUEST_OFFLOADS, VIRTIO_NET_F_CTRL_MAC_ADDR,
    VIRTIO_NET_F_CTRL_RX, VIRTIO_NET_F_CTRL_VQ, VIRTIO_NET_F_GUEST_ANNOUNCE,
    VIRTIO_NET_F_GUEST_CSUM, VIRTIO_NET_F_GUEST_ECN, VIRTIO_NET_F_GUEST_TSO4,
    VIRTIO_NET_F_GUEST_TSO6, VIRTIO_NET_F_GUEST_USO4, VIRTIO_NET_F_GUEST_USO6,
    VIRTIO_NET_F_HOST_ECN, VIRTIO_NET_F_HOST_TSO4, VIRTIO_NET_F_HOST_TSO6, VIRTIO_NET_F_HOST_USO,
    VIRTIO_NET_F_MAC, VIRTIO_NET_F_MQ, VIRTIO_NET_F_MRG_RXBUF, VIRTIO_NET_F_MTU,
    VIRTIO_NET_F_SPEED_DUPLEX, VIRTIO_NET_F_STATUS, VIRTIO_NET_OK,
};
use virtio_queue::QueueT;
use vm_memory::{Bytes, GuestAddress};

use super::Vhost;
use crate::memory::GuestMemory;
use crate::net::HostLink;
use crate::net::frame::{FRAME_BYTES_MAX, HEADER_BYTES};
use crate::net::tap::Offloads;
use crate::pci::ClassCode;
use crate::state::{Decoder, Encoder, StateError, kind};
use crate::virtio::buffers::{gather, mark_written};
use crate::virtio::{
    DeviceKind, Event, GuestQueue, Interrupt, Segment, Turn, TurnEnd, Violation, VirtioDevice,
};

/// A legacy driver without mergeable buffers has no buffer count in its header.
const SHORT_HEADER_BYTES: usize = 10;
/// Maximum frames per turn in each direction.
const TURN_FRAMES_MAX: usize = 64;
/// Maximum number of buffers of one system call (the kernel's UIO_MAXIOV).
const BUFFERS_MAX: usize = 1024;

/// Longest frame with its virtio header.
const PACKET_BYTES_MAX: usize = HEADER_BYTES + FRAME_BYTES_MAX;
/// Offset of `num_buffers` in the virtio header: how many chains the frame fills.
const BUFFER_COUNT_OFFSET: u32 = 10;
/// Longest time that a frame waits for more receive buffers. Some drivers never offer as many as
/// their queue holds.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Size of the longest supported command: class, command and offload bits.
const COMMAND_BYTES: usize = 10;
/// Maximum commands per turn.
const TURN_COMMANDS_MAX: usize = 64;
const ANNOUNCE_ACK: (u32, u32) = (VIRTIO_NET_CTRL_ANNOUNCE, VIRTIO_NET_CTRL_ANNOUNCE_ACK);

const RECEIVE: usize = 0;
const CONTROL_QUEUE_SIZE: u16 = 64;
/// The size of the data queues of a single-queue device, and of a multi-queue device.
const SMALL_QUEUE_SIZE: u16 = 256;
const LARGE_QUEUE_SIZE: u16 = 1024;
/// The nominal link speed in Mbit/s. It limits nothing, but bonding needs a value.
const SPEED: u32 = 10_000;
const FULL_DUPLEX: u8 = 1;

const STATUS_LINK_UP: u16 = 1;
/// Asks the guest to announce its addresses and acknowledge with a command.
const STATUS_ANNOUNCE: u16 = 2;

const FEATURES: u64 = 1 << VIRTIO_NET_F_CSUM
    | 1 << VIRTIO_NET_F_GUEST_CSUM
    | 1 << VIRTIO_NET_F_GUEST_TSO4
    | 1 << VIRTIO_NET_F_GUEST_TSO6
    | 1 << VIRTIO_NET_F_GUEST_ECN
    | 1 << VIRTIO_NET_F_HOST_TSO4
    | 1 << VIRTIO_NET_F_HOST_TSO6
    | 1 << VIRTIO_NET_F_HOST_ECN
    | 1 << VIRTIO_NET_F_MAC
    | 1 << VIRTIO_NET_F_MRG_RXBUF
    | 1 << VIRTIO_NET_F_STATUS
    | 1 << VIRTIO_NET_F_CTRL_VQ
    | 1 << VIRTIO_NET_F_CTRL_RX
    | 1 << VIRTIO_NET_F_CTRL_MAC_ADDR
    | 1 << VIRTIO_NET_F_GUEST_ANNOUNCE;

/// The additional features of a multi-queue device.
const MULTI_QUEUE_FEATURES: u64 = 1 << VIRTIO_NET_F_MQ
    | 1 << VIRTIO_NET_F_CTRL_GUEST_OFFLOADS
    | 1 << VIRTIO_NET_F_GUEST_USO4
    | 1 << VIRTIO_NET_F_GUEST_USO6
    | 1 << VIRTIO_NET_F_HOST_USO
    | 1 << VIRTIO_NET_F_SPEED_DUPLEX;

/// A virtio network device.
pub struct Net {
    link: HostLink,
    mac: MacAddress,
    initial_mac: MacAddress,
    mtu: Option<u16>,
    /// A receive and a transmit queue for each pair, then the control queue.
    queue_sizes: Vec<u16>,
    is_multi_queue: bool,
    /// The number of pairs that the driver uses.
    active_pairs: u16,
    vhost: Option<Vhost>,
    features: u64,
    /// The bits of `features` without the receive offloads that the driver has switched off.
    offloads: u64,
    status: u16,
    /// Whether the receive queue had buffers for the next frame when it was last checked.
    has_buffers: bool,
    /// The frame in `bounce`, until the guest has enough buffers for it.
    waiting: Option<WaitingFrame>,
    is_disconnected: bool,
    segments: Vec<Segment>,
    buffers: Buffers,
    bounce: Vec<u8>,
}

/// `iovec`s into guest memory for one system call. Kept between calls only to reuse the allocation.
#[derive(Default)]
struct Buffers(Vec<libc::iovec>);

// SAFETY: the pointers are valid only during the turn that collected them; each turn clears
// them first, on whichever thread.
unsafe impl Send for Buffers {}

/// Chains that were taken from the queue and not filled yet.
#[derive(Default)]
struct TakenChains {
    chains: VecDeque<Chain>,
    bytes: usize,
}

struct Chain {
    head: u16,
    segments: Vec<Segment>,
    bytes: usize,
}

/// A frame that was read from the tap when the guest had too few buffers for it.
#[derive(Clone, Copy)]
struct WaitingFrame {
    /// Its length with the header.
    length: usize,
    since: Instant,
}

impl TakenChains {
    /// Whether the driver still has free descriptors with which to add buffers for the same frame.
    fn can_grow(&self, mergeable: bool, queue_size: u16) -> bool {
        let descriptors: usize = self.chains.iter().map(|chain| chain.segments.len().max(1)).sum();
        self.chains.is_empty() || mergeable && descriptors < usize::from(queue_size)
    }
}

impl std::fmt::Debug for Net {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Net").field("mac", &self.mac).finish_non_exhaustive()
    }
}

impl Net {
    /// A device with this address, whose frames go through `link`.
    pub fn new(link: HostLink, mac: MacAddress) -> Self {
        Self {
            link,
            mac,
            initial_mac: mac,
            mtu: None,
            queue_sizes: vec![SMALL_QUEUE_SIZE, SMALL_QUEUE_SIZE, CONTROL_QUEUE_SIZE],
            is_multi_queue: false,
            active_pairs: 1,
            vhost: None,
            features: 0,
            offloads: 0,
            is_disconnected: false,
            status: STATUS_LINK_UP,
            has_buffers: false,
            waiting: None,
            segments: Vec::new(),
            buffers: Buffers::default(),
            bounce: Vec::new(),
        }
    }

    /// Reports this MTU to the driver, which then uses it as its default and its maximum.
    #[must_use]
    pub fn with_mtu(self, mtu: Option<u16>) -> Self {
        Self { mtu, ..self }
    }

    /// Makes this the multi-queue device of machine version 3, with this many queue pairs.
    #[must_use]
    pub fn with_queue_pairs(self, pairs: usize) -> Self {
        let mut queue_sizes = vec![LARGE_QUEUE_SIZE; 2 * pairs];
        queue_sizes.push(CONTROL_QUEUE_SIZE);
        Self { queue_sizes, is_multi_queue: true, ..self }
    }

    /// Gives the receive queues the size that they have in a single-queue device, if `are_small`.
    #[must_use]
    pub fn with_small_receive_queues(mut self, are_small: bool) -> Self {
        if are_small {
            let pairs = self.queue_sizes.as_chunks_mut::<2>().0.iter_mut();
            pairs.for_each(|pair| pair[RECEIVE] = SMALL_QUEUE_SIZE);
        }
        self
    }

    /// Delegates the data queues to the kernel whenever possible.
    #[must_use]
    pub fn with_vhost(self, vhost: Option<Vhost>) -> Self {
        Self { vhost, ..self }
    }

    fn pairs(&self) -> u16 {
        self.queue_sizes.len() as u16 / 2
    }

    /// A driver without multi-queue support finds the control queue after the first pair.
    fn control_queue(&self) -> usize {
        if self.has(VIRTIO_NET_F_MQ) { self.queue_sizes.len() - 1 } else { 2 }
    }

    fn has(&self, feature: u32) -> bool {
        self.features & 1 << feature != 0
    }

    /// Sends the frames in a transmit queue.
    fn transmit(&mut self, turn: &mut Turn<'_>, index: usize) -> Result<TurnEnd, Violation> {
        let memory = turn.memory;
        let queue = &mut turn.queues[index];
        queue.disable_kicks(memory)?;
        let mut end = TurnEnd::More;
        for _ in 0..TURN_FRAMES_MAX {
            let Some(head) = queue.pop(memory, &mut self.segments)? else {
                if queue.enable_kicks(memory)? {
                    continue;
                }
                end = TurnEnd::Idle;
                break;
            };
            let readable = self.segments.iter().filter(|segment| !segment.writable);
            let length: u64 = readable.map(|segment| u64::from(segment.len)).sum();
            if length < self.link.header_bytes as u64 {
                let what = "is shorter than a frame's header";
                return Err(Violation::Shape { queue: index, head, what });
            }
            self.send(memory);
            queue.complete(memory, head, 0)?;
        }
        queue.notify(memory, turn.interrupt)?;
        Ok(end)
    }

    /// Sends the frame whose buffers are in `segments`. Drops it when the tap refuses it.
    fn send(&mut self, memory: &GuestMemory) {
        self.buffers.0.clear();
        let mut readable = self.segments.iter().filter(|segment| !segment.writable);
        let gathered = readable.all(|segment| gather(memory, *segment, &mut self.buffers.0));
        if gathered && self.buffers.0.len() <= BUFFERS_MAX {
            // SAFETY: `gather` made the buffers from slices of guest memory, which stays mapped.
            unsafe { self.link.send(&self.buffers.0) };
        } else {
            self.link.counters.count_dropped();
        }
    }

    /// Reads frames from the tap directly into the guest's buffers. As a frame's length is not
    /// known before, this takes enough chains for the longest frame from the queue, and puts back
    /// those that the frame did not need.
    fn receive(&mut self, turn: &mut Turn<'_>) -> Result<TurnEnd, Violation> {
        let mut taken = TakenChains::default();
        let result = self.receive_into(turn, &mut taken);
        let queue = &mut turn.queues[RECEIVE];
        queue.rewind(taken.chains.len() as u16);
        queue.notify(turn.memory, turn.interrupt)?;
        result
    }

    fn receive_into(
        &mut self,
        turn: &mut Turn<'_>,
        taken: &mut TakenChains,
    ) -> Result<TurnEnd, Violation> {
        let mergeable = self.has(VIRTIO_NET_F_MRG_RXBUF);
        turn.queues[RECEIVE].disable_kicks(turn.memory)?;
        for _ in 0..TURN_FRAMES_MAX {
            self.take_chains(turn, taken, mergeable)?;
            let read = match taken.chains.is_empty() {
                true => Ok(None),
                false => self.read_frame(turn, taken),
            };
            match read {
                Ok(Some(length)) => self.complete_frame(turn, taken, length)?,
                Ok(None) if taken.can_grow(mergeable, turn.queues[RECEIVE].size()) => {
                    if turn.queues[RECEIVE].enable_kicks(turn.memory)? {
                        continue;
                    }
                    self.has_buffers = false;
                    return Ok(TurnEnd::Idle);
                }
                Ok(None) => self.drop_waiting_frame(),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(TurnEnd::Idle);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    self.link.stop_reading(&error, self.mac);
                    return Ok(TurnEnd::Idle);
                }
            }
        }
        Ok(TurnEnd::More)
    }

    /// Takes chains until the longest frame fits. Only one, when the driver did not accept
    /// MRG_RXBUF.
    fn take_chains(
        &mut self,
        turn: &mut Turn<'_>,
        taken: &mut TakenChains,
        mergeable: bool,
    ) -> Result<(), Violation> {
        while taken.bytes < PACKET_BYTES_MAX && (mergeable || taken.chains.is_empty()) {
            let mut segments = Vec::new();
            let Some(head) = turn.queues[RECEIVE].pop(turn.memory, &mut segments)? else { break };
            segments.retain(|segment| segment.writable);
            let bytes: u64 = segments.iter().map(|segment| u64::from(segment.len)).sum();
            if bytes < self.link.header_bytes as u64 {
                let what = "is too short for a frame header";
                return Err(Violation::Shape { queue: RECEIVE, head, what });
            }
            let bytes = bytes as usize;
            taken.bytes += bytes;
            taken.chains.push_back(Chain { head, segments, bytes });
        }
        Ok(())
    }

    /// Reads the next frame into the taken chains and returns its length including the header. If
    /// they are too short, returns `None` and keeps the frame in the bounce buffer.
    fn read_frame(&mut self, turn: &Turn<'_>, taken: &TakenChains) -> io::Result<Option<usize>> {
        let memory = turn.memory;
        let segments = || taken.chains.iter().flat_map(|chain| &chain.segments);
        let frame = match self.waiting {
            Some(frame) => frame,
            None => {
                self.buffers.0.clear();
                let gathered = taken.bytes >= PACKET_BYTES_MAX
                    && segments().all(|segment| gather(memory, *segment, &mut self.buffers.0))
                    && self.buffers.0.len() <= BUFFERS_MAX;
                if gathered {
                    // SAFETY: `gather` made the buffers from slices of guest memory, which stays
                    // mapped; nothing here holds a reference into it.
                    let length = unsafe { self.link.backend.read(&self.buffers.0) }?;
                    mark_written(memory, segments(), length);
                    return Ok(Some(length));
                }
                // The chains may be too short for the next frame, whose length is not known.
                WaitingFrame { length: self.read_into_bounce()?, since: turn.now }
            }
        };
        let fits =
            frame.length <= taken.bytes && copy(memory, segments(), &self.bounce[..frame.length]);
        self.waiting = if fits { None } else { Some(frame) };
        Ok(fits.then_some(frame.length))
    }

    fn read_into_bounce(&mut self) -> io::Result<usize> {
        self.bounce.resize(PACKET_BYTES_MAX, 0);
        self.link.backend.read_bytes(&mut self.bounce)
    }

    /// Drops the frame that waits for buffers, if there is one, so that the next can be received.
    fn drop_waiting_frame(&mut self) {
        if self.waiting.take().is_some() {
            self.link.counters.count_dropped();
            self.has_buffers = true;
        }
    }

    /// The deadline after which the waiting frame is dropped.
    fn drop_deadline(&self) -> Option<Instant> {
        self.waiting.map(|frame| frame.since + WAIT_MAX)
    }

    /// Returns the chains that a frame of this length has filled to the guest.
    fn complete_frame(
        &mut self,
        turn: &mut Turn<'_>,
        taken: &mut TakenChains,
        length: usize,
    ) -> Result<(), Violation> {
        let mut used = 0;
        let mut covered = 0;
        while covered < length.max(1) && used < taken.chains.len() {
            covered += taken.chains[used].bytes;
            used += 1;
        }
        let count = (used as u16).to_le_bytes();
        if let (Some(first), HEADER_BYTES) = (taken.chains.front(), self.link.header_bytes) {
            copy_at(turn.memory, &first.segments, BUFFER_COUNT_OFFSET, &count);
        }
        let mut left = length;
        let chains = taken.chains.drain(..used).map(|chain| {
            let written = left.min(chain.bytes);
            left -= written;
            taken.bytes -= chain.bytes;
            (chain.head, written as u32)
        });
        complete_together(&mut turn.queues[RECEIVE], turn.memory, chains)?;
        let frame = length.saturating_sub(self.link.header_bytes) as u64;
        self.link.counters.add_received(frame);
        Ok(())
    }

    /// Executes the commands in the control queue (virtio 1.2, 5.1.6.5).
    fn control(&mut self, turn: &mut Turn<'_>, index: usize) -> Result<TurnEnd, Violation> {
        let memory = turn.memory;
        let mut end = TurnEnd::More;
        turn.queues[index].disable_kicks(memory)?;
        for _ in 0..TURN_COMMANDS_MAX {
            let Some(head) = turn.queues[index].pop(memory, &mut self.segments)? else {
                if turn.queues[index].enable_kicks(memory)? {
                    continue;
                }
                end = TurnEnd::Idle;
                break;
            };
            let answer = self.segments.iter().find(|segment| segment.writable);
            let Some(answer) = answer.map(|segment| segment.addr) else {
                let what = "has no byte for the command's status";
                return Err(Violation::Shape { queue: index, head, what });
            };
            let done = self.command(turn);
            let ack = if done { VIRTIO_NET_OK } else { VIRTIO_NET_ERR } as u8;
            // The buffer was checked when it was taken.
            let _ = memory.write_obj(ack, answer);
            turn.queues[index].complete(memory, head, 1)?;
        }
        turn.queues[index].notify(memory, turn.interrupt)?;
        Ok(end)
    }

    /// Executes the command in `segments`. Returns false if it is unsupported.
    fn command(&mut self, turn: &mut Turn<'_>) -> bool {
        let (bytes, length) = command_bytes(turn.memory, &self.segments);
        let argument = u64::from_le_bytes(std::array::from_fn(|i| bytes[2 + i]));
        let class_and_command = (u32::from(bytes[0]), u32::from(bytes[1]));
        match class_and_command {
            _ if length < 3 => {
                class_and_command == ANNOUNCE_ACK && length == 2 && {
                    self.announcement_acknowledged();
                    true
                }
            }
            // Receive modes. The tap passes every frame in each of them, and the guest filters.
            (VIRTIO_NET_CTRL_RX, _) => true,
            (VIRTIO_NET_CTRL_MAC, VIRTIO_NET_CTRL_MAC_ADDR_SET) if length >= 8 => {
                let mac: [u8; 6] = std::array::from_fn(|i| bytes[2 + i]);
                let unicast = mac[0] & 1 == 0 && mac != [0; 6];
                if unicast {
                    self.mac = MacAddress::from_bytes(mac);
                }
                unicast
            }
            // The MAC filter table is ignored for the same reason.
            (VIRTIO_NET_CTRL_MAC, _) => true,
            (VIRTIO_NET_CTRL_MQ, VIRTIO_NET_CTRL_MQ_VQ_PAIRS_SET)
                if self.has(VIRTIO_NET_F_MQ) && (1..=self.pairs().into()).contains(&argument) =>
            {
                self.reclaim(turn);
                self.active_pairs = argument as u16;
                true
            }
            (VIRTIO_NET_CTRL_GUEST_OFFLOADS, VIRTIO_NET_CTRL_GUEST_OFFLOADS_SET)
                if self.has(VIRTIO_NET_F_CTRL_GUEST_OFFLOADS) && argument & !self.features == 0 =>
            {
                if std::mem::replace(&mut self.offloads, argument) != argument {
                    self.link.configure(self.tap_offloads());
                }
                true
            }
            ANNOUNCE_ACK => {
                self.announcement_acknowledged();
                true
            }
            _ => false,
        }
    }

    /// The guest has acknowledged that it announced its addresses.
    fn announcement_acknowledged(&mut self) {
        self.status &= !STATUS_ANNOUNCE;
    }

    fn accept(&mut self, features: u64) {
        (self.features, self.offloads) = (features, features);
        let has_count = self.has(VIRTIO_F_VERSION_1) || self.has(VIRTIO_NET_F_MRG_RXBUF);
        self.link.header_bytes = if has_count { HEADER_BYTES } else { SHORT_HEADER_BYTES };
    }

    /// Reports the link as down, because the interface was removed from the domain.
    pub fn disconnect(&mut self, interrupt: &Interrupt) {
        self.is_disconnected = true;
        interrupt.raise_config();
    }

    fn tap_offloads(&self) -> Offloads {
        let has = |feature: u32| self.offloads & 1 << feature != 0;
        Offloads {
            checksum: has(VIRTIO_NET_F_GUEST_CSUM),
            tso4: has(VIRTIO_NET_F_GUEST_TSO4),
            tso6: has(VIRTIO_NET_F_GUEST_TSO6),
            ecn: has(VIRTIO_NET_F_GUEST_ECN),
            uso: has(VIRTIO_NET_F_GUEST_USO4) && has(VIRTIO_NET_F_GUEST_USO6),
        }
    }

    /// Whether the driver may send frames that the tap would reject, so that the VMM must see each.
    pub(super) fn segments_udp(&self) -> bool {
        self.has(VIRTIO_NET_F_HOST_USO) && !self.link.has_udp_segmentation
    }
}

impl VirtioDevice for Net {
    fn kind(&self) -> DeviceKind {
        DeviceKind {
            number: 1,
            transitional_id: Some(0x1000),
            name: "virtio-net",
            class: ClassCode(0x02, 0x00, 0x00),
            section: kind::VIRTIO_NET,
            section_version: if self.is_multi_queue { 2 } else { 1 },
        }
    }

    fn queue_sizes(&self) -> &[u16] {
        &self.queue_sizes
    }

    fn features(&self) -> u64 {
        let multi_queue = if self.is_multi_queue { MULTI_QUEUE_FEATURES } else { 0 };
        FEATURES | multi_queue | u64::from(self.mtu.is_some()) << VIRTIO_NET_F_MTU
    }

    /// `virtio_net_config`, up to the last field of an offered feature.
    fn config(&self) -> Vec<u8> {
        let mut out = Encoder::new();
        out.raw(&self.mac.bytes());
        out.u16(if self.is_disconnected { 0 } else { self.status });
        if self.is_multi_queue || self.mtu.is_some() {
            out.u16(self.pairs());
            out.u16(self.mtu.unwrap_or(0));
        }
        if self.is_multi_queue {
            out.u32(SPEED);
            out.u8(FULL_DUPLEX);
        }
        out.into_bytes()
    }

    fn activate(&mut self, features: u64) {
        self.accept(features);
        self.has_buffers = true;
        self.link.configure(self.tap_offloads());
    }

    fn reset(&mut self) {
        self.features = 0;
        self.active_pairs = 1;
        self.status = STATUS_LINK_UP;
        self.mac = self.initial_mac;
        // The frame's header may use offloads that the next driver does not accept.
        self.drop_waiting_frame();
        self.has_buffers = false;
        self.link.stop_announcing();
    }

    fn run(&mut self, turn: &mut Turn<'_>, event: Event) -> Result<TurnEnd, Violation> {
        match event {
            Event::Queue(RECEIVE) => {
                // The guest added receive buffers: the tap can be read again.
                self.has_buffers = true;
                match self.waiting {
                    Some(_) => self.receive(turn),
                    None => Ok(TurnEnd::Idle),
                }
            }
            Event::Queue(index) if index == self.control_queue() => self.control(turn, index),
            Event::Queue(index) if index % 2 == 1 => self.transmit(turn, index),
            Event::Queue(_) => Ok(TurnEnd::Idle),
            Event::Backend if self.delegated() != 0 => Ok(TurnEnd::Idle),
            Event::Backend if turn.queues[RECEIVE].ready() => self.receive(turn),
            Event::Backend => {
                self.has_buffers = false;
                Ok(TurnEnd::Idle)
            }
            Event::Timer => {
                if self.drop_deadline().is_some_and(|due| due <= turn.now) {
                    self.drop_waiting_frame();
                }
                if self.link.announce_if_due(self.mac, turn.now)
                    && self.has(VIRTIO_NET_F_GUEST_ANNOUNCE)
                    && self.status & STATUS_ANNOUNCE != 0
                {
                    turn.interrupt.raise_config();
                }
                self.vhost.iter_mut().for_each(|vhost| vhost.handle_timer(turn.now));
                Ok(TurnEnd::Idle)
            }
        }
    }

    fn lease(&self) -> Lease {
        self.link.lease.clone()
    }

    fn backend_fd(&self) -> Option<RawFd> {
        Some(self.link.backend.fd())
    }

    fn wants_backend_event(&self) -> bool {
        self.has_buffers && !self.link.has_failed && self.delegated() == 0
    }

    fn deadline(&self) -> Option<Instant> {
        let vhost = self.vhost.as_ref().and_then(Vhost::deadline);
        [self.drop_deadline(), self.link.announcement_due(), vhost].into_iter().flatten().min()
    }

    fn delegate(&mut self, turn: &mut Turn<'_>) {
        // The kernel can only raise MSI-X vectors. The tap's statistics would count announcements
        // as the guest's traffic.
        let is_ready = !turn.interrupt.uses_pin()
            && self.waiting.is_none()
            && self.link.announcement_due().is_none()
            && !self.segments_udp();
        if let Some(vhost) = self.vhost.as_mut().filter(|_| is_ready) {
            vhost.start(turn, self.active_pairs.into(), self.features, &self.link.counters);
        }
    }

    fn delegated(&self) -> u64 {
        self.vhost.as_ref().map_or(0, Vhost::queues)
    }

    fn log_kernel_writes(&mut self, turn: &mut Turn<'_>, is_on: bool) {
        let Some(vhost) = &mut self.vhost else { return };
        if vhost.log_writes(turn.memory, self.features, is_on).is_err() {
            // The next start reports the error.
            self.reclaim(turn);
        }
    }

    fn reclaim(&mut self, turn: &mut Turn<'_>) {
        self.vhost.iter_mut().for_each(|vhost| vhost.stop(turn, &self.link.counters));
        self.has_buffers = true;
    }

    fn redirect_traffic(&mut self) {
        self.link.redirect_traffic(self.mac);
    }

    fn announce(&mut self, turn: &mut Turn<'_>) {
        if self.has(VIRTIO_NET_F_GUEST_ANNOUNCE) && self.has(VIRTIO_NET_F_CTRL_VQ) {
            self.status |= STATUS_ANNOUNCE;
        }
        self.link.start_announcing(turn.now);
    }

    fn save(&self, out: &mut Encoder) {
        out.raw(&self.mac.bytes());
        out.u16(self.status);
        out.bool(self.has_buffers);
        if self.is_multi_queue {
            out.u16(self.active_pairs);
            out.u64(self.offloads);
        }
    }

    fn restore(
        &mut self,
        version: u32,
        fields: &mut Decoder<'_>,
        features: Option<u64>,
    ) -> Result<(), StateError> {
        self.mac = MacAddress::from_bytes(fields.array("net mac")?);
        self.status = fields.u16("net status")?;
        self.has_buffers = fields.bool("net has_buffers")?;
        features.into_iter().for_each(|features| self.accept(features));
        self.offloads = self.features;
        if version > 1 {
            self.active_pairs = fields.u16("net active_pairs")?.clamp(1, self.pairs());
            self.offloads &= fields.u64("net offloads")?;
        }
        if features.is_some() {
            self.link.restore(self.tap_offloads());
        }
        Ok(())
    }
}

/// Returns the chains of one frame to the driver, each with the bytes written into it. The driver
/// sees all of them or none: Linux drops a frame of which a chain is missing (virtio 1.2,
/// 5.1.6.4.1).
fn complete_together(
    queue: &mut GuestQueue,
    memory: &GuestMemory,
    mut chains: impl ExactSizeIterator<Item = (u16, u32)>,
) -> Result<(), Violation> {
    if chains.len() == 1
        && let Some((head, length)) = chains.next()
    {
        return queue.complete(memory, head, length);
    }
    let registers = queue.registers();
    let (ring, size, first) = (registers.used_ring(), registers.size(), registers.next_used());
    let count = chains.len() as u16;
    for ((head, length), number) in chains.zip(0..) {
        let index = first.wrapping_add(number);
        if number + 1 < count {
            let element = GuestAddress(ring + 4 + 8 * u64::from(index % size));
            // The ring was checked when the driver set it up.
            let _ = memory.write_obj(u64::from(length) << 32 | u64::from(head), element);
            continue;
        }
        // The first call publishes all chains. The others only advance the queue's count of used
        // chains, which decides whether the driver gets an interrupt.
        for _ in 0..count {
            queue.registers().set_next_used(index);
            queue.complete(memory, head, length)?;
        }
    }
    Ok(())
}

/// Copies bytes into the segments, one after the other; false when they do not fit.
fn copy<'a>(
    memory: &GuestMemory,
    segments: impl Iterator<Item = &'a Segment>,
    mut bytes: &[u8],
) -> bool {
    for segment in segments {
        let (head, rest) = bytes.split_at(bytes.len().min(segment.len as usize));
        if memory.write_slice(head, segment.addr).is_err() {
            return false;
        }
        bytes = rest;
    }
    bytes.is_empty()
}

/// Writes bytes at an offset of the segments, counted over all of them.
fn copy_at(memory: &GuestMemory, segments: &[Segment], offset: u32, bytes: &[u8]) {
    let mut start = 0;
    for segment in segments {
        for (at, byte) in (offset..).zip(bytes) {
            if (start..start + segment.len).contains(&at) {
                let address = GuestAddress(segment.addr.0 + u64::from(at - start));
                // The segment was checked when it was taken.
                let _ = memory.write_obj(*byte, address);
            }
        }
        start = start.saturating_add(segment.len);
    }
}

/// The first bytes of the readable segments, and how many there were.
fn command_bytes(memory: &GuestMemory, segments: &[Segment]) -> ([u8; COMMAND_BYTES], usize) {
    let mut bytes = [0; COMMAND_BYTES];
    let mut length = 0;
    for segment in segments.iter().filter(|segment| !segment.writable) {
        let copy_bytes = (COMMAND_BYTES - length).min(segment.len as usize);
        if memory.read_slice(&mut bytes[length..length + copy_bytes], segment.addr).is_err() {
            break;
        }
        length += copy_bytes;
    }
    (bytes, length)
}
