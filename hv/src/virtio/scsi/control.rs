//! The controller: its configuration, task management, and the event that announces a larger disk.
//!
//! The host cannot cancel a request. So every abort and reset returns the requests that have not
//! begun, which drivers retry, and completes when the others have.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use drover_vmm_api::lease::Lease;
use virtio_bindings::virtio_scsi::{
    VIRTIO_SCSI_F_CHANGE, VIRTIO_SCSI_F_HOTPLUG, VIRTIO_SCSI_S_BAD_TARGET,
    VIRTIO_SCSI_S_FUNCTION_REJECTED, VIRTIO_SCSI_S_INCORRECT_LUN, VIRTIO_SCSI_S_OK,
    VIRTIO_SCSI_T_AN_QUERY, VIRTIO_SCSI_T_AN_SUBSCRIBE, VIRTIO_SCSI_T_PARAM_CHANGE,
    VIRTIO_SCSI_T_TMF, VIRTIO_SCSI_T_TMF_ABORT_TASK, VIRTIO_SCSI_T_TMF_ABORT_TASK_SET,
    VIRTIO_SCSI_T_TMF_CLEAR_TASK_SET, VIRTIO_SCSI_T_TMF_I_T_NEXUS_RESET,
    VIRTIO_SCSI_T_TMF_LOGICAL_UNIT_RESET,
};

use super::commands::Sense;
use super::requests::{CDB_BYTES, RequestQueue, SENSE_BYTES};
use super::{CONTROL_QUEUE, FIRST_REQUEST_QUEUE, KIND, Unit, addressed_lun};
use crate::state::{Decoder, Encoder, StateError};
use crate::virtio::blk::{Description, Disk, QUEUE_SIZE, VolumeError, check_volume, segments};
use crate::virtio::{
    DeviceHandle, DeviceKind, Event, Segment, Turn, TurnEnd, Violation, VirtioDevice,
};

/// Maximum number of data buffers of one request: all but its header and its response.
const SEGMENTS_MAX: u32 = QUEUE_SIZE as u32 - 2;
/// Windows ignores `seg_max`. It uses a buffer for each page of this size, and one more if the data
/// do not begin with a page.
pub(super) const TRANSFER_SECTORS_MAX: u32 = (SEGMENTS_MAX - 1) * 8;
const EVENT_BYTES: u32 = 16;
const TURN_REQUESTS_MAX: usize = 64;

/// The control queue or the event queue of a virtio SCSI controller. The first also describes the
/// device.
pub struct Scsi {
    unit: Arc<Unit>,
    queue: usize,
    /// The other queues, until the transport takes them.
    others: Vec<Box<dyn VirtioDevice>>,
    queue_sizes: Vec<u16>,
    features: u64,
    /// The next control request has begun an abort.
    is_aborting: bool,
}

impl Scsi {
    /// A controller with this disk.
    pub fn new(disk: Disk, description: Description) -> Self {
        let unit = Arc::new(Unit {
            volume: Arc::clone(&disk.volume),
            description,
            has_attention: false.into(),
            has_event: false.into(),
            used_queues: 0.into(),
            aborting_queues: 0.into(),
        });
        let queue_sizes = vec![QUEUE_SIZE; FIRST_REQUEST_QUEUE + disk.queues()];
        let shard = |queue| Self {
            unit: Arc::clone(&unit),
            queue,
            others: Vec::new(),
            queue_sizes: queue_sizes.clone(),
            features: 0,
            is_aborting: false,
        };
        let mut first = disk.serve(FIRST_REQUEST_QUEUE, |queue| RequestQueue::new(&unit, queue));
        let further = first.take_shards();
        let mut others: Vec<Box<dyn VirtioDevice>> =
            vec![Box::new(shard(CONTROL_QUEUE + 1)), Box::new(first)];
        others.extend(further);
        Self { others, ..shard(CONTROL_QUEUE) }
    }

    /// Re-reads the volume's size and notifies the guest if it has grown. Returns the old and new
    /// size in bytes, or `None` for another kind of device.
    pub fn grow(device: &DeviceHandle) -> Option<Result<(u64, u64), VolumeError>> {
        let grown = device.with(|scsi: &mut Self, _| {
            let (before, now) = scsi.unit.volume.measure_again()?;
            scsi.unit.has_attention.fetch_or(now > before, SeqCst);
            scsi.unit.has_event.fetch_or(now > before, SeqCst);
            Ok((before, now))
        })?;
        device.check_queues();
        Some(grown)
    }

    /// Whether the device has a use for the queue's next chain.
    fn wants_chain(&self) -> bool {
        self.queue == CONTROL_QUEUE
            || self.features & 1 << VIRTIO_SCSI_F_CHANGE != 0 && self.unit.has_event.load(SeqCst)
    }

    fn take_event(&self) -> Vec<u8> {
        self.unit.has_event.store(false, SeqCst);
        let Sense([_, code, qualifier]) = Sense::CAPACITY_CHANGED;
        let address = [1, 0, 0, 0, 0, 0, 0, 0];
        [&VIRTIO_SCSI_T_PARAM_CHANGE.to_le_bytes()[..], &address, &[code, qualifier, 0, 0]].concat()
    }

    /// The response to a control request, or `None` while it waits for the request queues.
    fn control(&mut self, turn: &Turn<'_>, mut request: Vec<Segment>) -> Option<Vec<u8>> {
        // Both kinds of request have at least 16 bytes.
        let (mut kind, mut function, mut address) = ([0; 4], [0; 4], [0; 8]);
        let is_complete = [&mut kind[..], &mut function, &mut address]
            .into_iter()
            .all(|field| segments::take_front(turn.memory, &mut request, field));
        let response = match (is_complete, u32::from_le_bytes(kind)) {
            (true, VIRTIO_SCSI_T_TMF) => {
                self.manage_tasks(turn, u32::from_le_bytes(function), addressed_lun(&address))?
            }
            // A disk supports none of the asynchronous notifications.
            (true, VIRTIO_SCSI_T_AN_QUERY | VIRTIO_SCSI_T_AN_SUBSCRIBE) => {
                return Some(vec![0, 0, 0, 0, VIRTIO_SCSI_S_OK as u8]);
            }
            _ => VIRTIO_SCSI_S_FUNCTION_REJECTED,
        };
        Some(vec![response as u8])
    }

    fn manage_tasks(&mut self, turn: &Turn<'_>, function: u32, lun: Option<u16>) -> Option<u32> {
        match (lun, function) {
            (None, _) => return Some(VIRTIO_SCSI_S_BAD_TARGET),
            (_, VIRTIO_SCSI_T_TMF_I_T_NEXUS_RESET)
            | (
                Some(0),
                VIRTIO_SCSI_T_TMF_ABORT_TASK
                | VIRTIO_SCSI_T_TMF_ABORT_TASK_SET
                | VIRTIO_SCSI_T_TMF_CLEAR_TASK_SET
                | VIRTIO_SCSI_T_TMF_LOGICAL_UNIT_RESET,
            ) => {}
            (Some(0), _) => return Some(VIRTIO_SCSI_S_FUNCTION_REJECTED),
            _ => return Some(VIRTIO_SCSI_S_INCORRECT_LUN),
        }
        if !self.is_aborting {
            self.unit.aborting_queues.store(self.unit.used_queues.load(SeqCst), SeqCst);
            // A write fails only when the counter is full, and then the worker wakes anyway.
            turn.kicks[FIRST_REQUEST_QUEUE..].iter().for_each(|kick| _ = kick.write(1));
        }
        self.is_aborting = self.unit.aborting_queues.load(SeqCst) != 0;
        (!self.is_aborting).then_some(VIRTIO_SCSI_S_OK)
    }

    fn serve(&mut self, turn: &mut Turn<'_>) -> Result<TurnEnd, Violation> {
        let mut chain = Vec::new();
        for _ in 0..TURN_REQUESTS_MAX {
            if !self.wants_chain() {
                return Ok(TurnEnd::Idle);
            }
            let Some(head) = turn.queues[0].pop(turn.memory, &mut chain)? else {
                if turn.queues[0].enable_kicks(turn.memory)? {
                    continue;
                }
                return Ok(TurnEnd::Idle);
            };
            let [request, space] = segments::by_direction(&chain)
                .map_err(|what| Violation::Shape { queue: self.queue, head, what })?;
            let response = match self.queue {
                CONTROL_QUEUE => self.control(turn, request),
                _ => Some(self.take_event()),
            };
            let Some(response) = response else {
                turn.queues[0].rewind(1);
                return Ok(TurnEnd::Idle);
            };
            let written = segments::write(turn.memory, &space, &response);
            turn.queues[0].complete(turn.memory, head, written as u32)?;
        }
        Ok(TurnEnd::More)
    }
}

impl VirtioDevice for Scsi {
    fn kind(&self) -> DeviceKind {
        KIND
    }

    fn queue_sizes(&self) -> &[u16] {
        &self.queue_sizes
    }

    /// Linux provides buffers for events only with HOTPLUG.
    fn features(&self) -> u64 {
        1 << VIRTIO_SCSI_F_HOTPLUG | 1 << VIRTIO_SCSI_F_CHANGE
    }

    /// `virtio_scsi_config`.
    fn config(&self) -> Vec<u8> {
        let mut out = Encoder::new();
        out.u32((self.queue_sizes.len() - FIRST_REQUEST_QUEUE) as u32);
        out.u32(SEGMENTS_MAX);
        out.u32(TRANSFER_SECTORS_MAX);
        // cmd_per_lun.
        out.u32(QUEUE_SIZE.into());
        out.u32(EVENT_BYTES);
        out.u32(SENSE_BYTES as u32);
        out.u32(CDB_BYTES as u32);
        // The highest channel, target and LUN. Windows takes the last two for counts.
        out.u16(0);
        out.u16(1);
        out.u32(1);
        out.into_bytes()
    }

    fn activate(&mut self, features: u64) {
        self.features = features;
    }

    fn reset(&mut self) {
        (self.features, self.is_aborting) = (0, false);
        self.unit.reset();
    }

    fn run(&mut self, turn: &mut Turn<'_>, event: Event) -> Result<TurnEnd, Violation> {
        let Event::Queue(_) = event else { return Ok(TurnEnd::Idle) };
        let end = self.serve(turn)?;
        turn.queues[0].notify(turn.memory, turn.interrupt)?;
        Ok(end)
    }

    fn lease(&self) -> Lease {
        self.unit.volume.lease().clone()
    }

    fn take_shards(&mut self) -> Vec<Box<dyn VirtioDevice>> {
        std::mem::take(&mut self.others)
    }

    fn save(&self, out: &mut Encoder) {
        self.unit.save(out);
    }

    fn restore(
        &mut self,
        _version: u32,
        fields: &mut Decoder<'_>,
        features: Option<u64>,
    ) -> Result<(), StateError> {
        check_volume(&self.unit.volume, fields)?;
        self.features = features.unwrap_or(0);
        self.unit.restore(fields)
    }
}
