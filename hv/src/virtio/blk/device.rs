//! The virtio block device: its features, its configuration, and the status of its requests.

use std::sync::Arc;

use drover_vmm_api::config::DiskTopology;
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_F_BLK_SIZE, VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_MQ,
    VIRTIO_BLK_F_RO, VIRTIO_BLK_F_SEG_MAX, VIRTIO_BLK_F_TOPOLOGY, VIRTIO_BLK_F_WRITE_ZEROES,
};
use vm_memory::{Bytes, GuestAddress};

use super::description::usable_topology;
use super::engine::{Action, Disk, Engine, Protocol, QUEUE_SIZE};
use super::requests::{
    Content, DISCARD_SECTORS_MAX, ID_BYTES, ParsedChain, RANGES_MAX, Request, Rules, Status,
    ZERO_SECTORS_MAX, parse,
};
use super::segments;
use super::volume::{SECTOR_BYTES, Volume, VolumeError};
use crate::pci::ClassCode;
use crate::state::{Encoder, kind};
use crate::virtio::{DeviceKind, GuestQueue, Interrupt, Segment, Turn};

/// Maximum number of data buffers of one request: all but its header and its status.
const SEGMENTS_MAX: u32 = QUEUE_SIZE as u32 - 2;

/// One queue of a virtio block device. The first also describes the device.
pub type Blk = Engine<BlkProtocol>;

/// The protocol of [`Blk`].
#[derive(Clone)]
pub struct BlkProtocol {
    volume: Arc<Volume>,
    /// The logical sector size that the guest sees. The volume emulates it if the host's is larger.
    block_bytes: u32,
    topology: Option<DiskTopology>,
    discard_ranges_max: u32,
    serial: [u8; ID_BYTES],
    queues: u16,
    features: u64,
}

/// The end of a request's chain.
pub(crate) struct Reply {
    /// Address of the status byte.
    status: GuestAddress,
    /// Length of the writable buffers without the status.
    writable_bytes: u64,
    /// How many of these bytes are written when the request succeeds.
    response_bytes: u64,
}

impl Blk {
    /// The device of a disk. `serial` is cut to 20 bytes.
    pub fn with_disk(disk: Disk, serial: &str) -> Self {
        let mut id = [0; ID_BYTES];
        for (to, from) in id.iter_mut().zip(serial.bytes()) {
            *to = from;
        }
        let protocol = BlkProtocol {
            volume: Arc::clone(&disk.volume),
            block_bytes: SECTOR_BYTES as u32,
            topology: None,
            discard_ranges_max: RANGES_MAX as u32,
            serial: id,
            queues: disk.queues() as u16,
            features: 0,
        };
        disk.serve(0, |_| protocol.clone())
    }

    /// Gives the guest the volume's own sector size, as machine version 1 does.
    pub fn expose_host_sector_size(&mut self) {
        self.protocol.block_bytes = self.volume.block_bytes();
    }

    /// Reports the units of the volume's storage.
    pub fn report_topology(&mut self, topology: DiskTopology) {
        self.protocol.topology = Some(usable_topology(topology));
    }

    /// Offers one range for each discard. Before February 2026, Windows' driver kept the ranges of
    /// all its discards in one array, where concurrent requests overwrote each other.
    pub fn offer_single_discard_range(&mut self) {
        self.protocol.discard_ranges_max = 1;
    }

    /// Re-reads the volume's size and notifies the guest if it has grown. Returns the old and new
    /// size in bytes.
    ///
    /// # Errors
    /// Fails without changing anything if the volume has shrunk.
    pub fn grow(&mut self, interrupt: &Interrupt) -> Result<(u64, u64), VolumeError> {
        let (before, now) = self.volume.measure_again()?;
        if now > before {
            interrupt.raise_config();
        }
        Ok((before, now))
    }
}

impl BlkProtocol {
    fn has(&self, feature: u32) -> bool {
        self.features & 1 << feature != 0
    }

    /// The validation rules for `queue`. A foreign (Xen) queue has no discard limit, because its
    /// protocol cannot advertise one.
    fn rules(&self, queue: &GuestQueue) -> Rules {
        Rules {
            sectors: self.volume.sectors(),
            read_only: self.volume.is_read_only(),
            discard: self.has(VIRTIO_BLK_F_DISCARD),
            write_zeroes: self.has(VIRTIO_BLK_F_WRITE_ZEROES),
            discard_sectors_max: if queue.is_foreign() { u32::MAX } else { DISCARD_SECTORS_MAX },
        }
    }
}

impl Protocol for BlkProtocol {
    type Reply = Reply;
    const KIND: DeviceKind = DeviceKind {
        number: 2,
        transitional_id: Some(0x1001),
        name: "virtio-blk",
        class: ClassCode(0x01, 0x80, 0x00),
        section: kind::VIRTIO_BLK,
        section_version: 1,
    };

    fn parse(
        &mut self,
        turn: &Turn<'_>,
        _head: u16,
        segments: &[Segment],
    ) -> Result<(Reply, Action), &'static str> {
        let ParsedChain { status, writable_bytes, content } =
            parse(turn.memory, segments, &self.rules(&turn.queues[0]))?;
        let is_durable = !self.has(VIRTIO_BLK_F_FLUSH);
        let (action, response_bytes) = match content {
            Ok(Content::Id(buffers)) => {
                let written = segments::write(turn.memory, &buffers, &self.serial);
                (Action::Complete(Status::Ok), written)
            }
            Ok(Content::Request(request)) => {
                let is_read = matches!(request, Request::Read { .. });
                (Action::Execute { request, is_durable }, if is_read { writable_bytes } else { 0 })
            }
            Err(status) => (Action::Complete(status), 0),
        };
        Ok((Reply { status, writable_bytes, response_bytes }, action))
    }

    fn reply(&mut self, turn: &Turn<'_>, reply: Reply, status: Status) -> u32 {
        // Cannot fail: the byte's address was checked with its chain.
        let _ = turn.memory.write_obj(status.byte(), reply.status);
        // The used length counts the bytes that are certainly written, from the chain's beginning on.
        // The status is its last byte, and counts only when all before it was written.
        let response_bytes = if status == Status::Ok { reply.response_bytes } else { 0 };
        let written = response_bytes + u64::from(response_bytes == reply.writable_bytes);
        u32::try_from(written).unwrap_or(u32::MAX)
    }

    fn features(&self) -> u64 {
        let common = 1 << VIRTIO_BLK_F_SEG_MAX
            | 1 << VIRTIO_BLK_F_BLK_SIZE
            | 1 << VIRTIO_BLK_F_FLUSH
            | 1 << VIRTIO_BLK_F_MQ;
        let rest = if self.volume.is_read_only() {
            1 << VIRTIO_BLK_F_RO
        } else {
            1 << VIRTIO_BLK_F_DISCARD | 1 << VIRTIO_BLK_F_WRITE_ZEROES
        };
        common | rest | u64::from(self.topology.is_some()) << VIRTIO_BLK_F_TOPOLOGY
    }

    /// `virtio_blk_config`. Fields of features that are not offered are 0.
    fn config(&self) -> Vec<u8> {
        let block_bytes = self.block_bytes;
        let mut out = Encoder::new();
        out.u64(self.volume.sectors());
        // size_max; then seg_max, geometry, blk_size.
        out.u32(0);
        out.u32(SEGMENTS_MAX);
        out.u32(0);
        out.u32(block_bytes);
        // The physical block as a power of two, its alignment, and the smallest and the best size
        // of a request. Then writeback and one unused byte.
        let blocks = self.topology.map_or(0, |it| it.physical_block_bytes / block_bytes);
        out.raw(&[blocks.checked_ilog2().unwrap_or(0) as u8, 0]);
        out.u16(blocks as u16);
        out.u32(0);
        out.u16(0);
        out.u16(self.queues);
        if !self.volume.is_read_only() {
            out.u32(DISCARD_SECTORS_MAX);
            out.u32(self.discard_ranges_max);
            out.u32(self.topology.map_or(block_bytes, |it| it.discard_bytes) / SECTOR_BYTES as u32);
            out.u32(ZERO_SECTORS_MAX);
            out.u32(RANGES_MAX as u32);
            out.bool(self.volume.zeroes_may_unmap());
        }
        out.into_bytes()
    }

    fn set_features(&mut self, features: u64) {
        self.features = features;
    }
}
