//! The chains of a request queue (virtio 1.2, 5.6.6.1).
//!
//! A chain consists of a header with the CDB and data for the device, then space for the response
//! and for data from the device. A chain that is too short for the header or the response stops the
//! device; every other error is returned to the driver.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use virtio_bindings::virtio_scsi::{
    VIRTIO_SCSI_CDB_DEFAULT_SIZE, VIRTIO_SCSI_S_BAD_TARGET, VIRTIO_SCSI_S_FAILURE,
    VIRTIO_SCSI_S_OVERRUN, VIRTIO_SCSI_S_RESET, VIRTIO_SCSI_SENSE_DEFAULT_SIZE,
};

use super::commands::{Command, Failure, Outcome, Sense};
use super::{CONTROL_QUEUE, KIND, Unit, addressed_lun};
use crate::state::{Decoder, StateError};
use crate::virtio::blk::{Action, Protocol, Request, Status, segments};
use crate::virtio::{DeviceKind, Segment, Turn};

pub(super) const CDB_BYTES: usize = VIRTIO_SCSI_CDB_DEFAULT_SIZE as usize;
pub(super) const SENSE_BYTES: usize = VIRTIO_SCSI_SENSE_DEFAULT_SIZE as usize;
/// Before the CDB: address 8 bytes, tag u64, task attribute, priority and reference number u8.
const CDB_OFFSET: usize = 19;
/// Offsets in the response.
mod field {
    pub(super) const SENSE_LENGTH: usize = 0;
    pub(super) const RESIDUAL: std::ops::Range<usize> = 4..8;
    pub(super) const STATUS: usize = 10;
    pub(super) const RESPONSE: usize = 11;
    pub(super) const SENSE: usize = 12;
}
const RESPONSE_BYTES: usize = field::SENSE + SENSE_BYTES;
const CHECK_CONDITION: u8 = 2;

/// The protocol of one request queue.
pub(super) struct RequestQueue {
    unit: Arc<Unit>,
    /// The queue's bit in the unit's sets of queues.
    bit: u32,
}

/// The response to a request, as far as it is known before the volume is accessed.
pub(super) struct Reply {
    response: Vec<Segment>,
    /// The length of the data buffers.
    buffer_bytes: u64,
    /// The data buffers follow the response.
    is_input: bool,
    /// The number of bytes that the command transfers.
    result: Result<u64, Failure>,
    /// The command succeeds on a volume that does not support it.
    is_advice: bool,
}

impl RequestQueue {
    pub(super) fn new(unit: &Arc<Unit>, queue: usize) -> Self {
        Self { unit: Arc::clone(unit), bit: 1 << queue }
    }
}

impl Protocol for RequestQueue {
    type Reply = Reply;
    const KIND: DeviceKind = KIND;

    fn parse(
        &mut self,
        turn: &Turn<'_>,
        _head: u16,
        chain: &[Segment],
    ) -> Result<(Reply, Action), &'static str> {
        if self.unit.used_queues.load(SeqCst) & self.bit == 0 {
            self.unit.used_queues.fetch_or(self.bit, SeqCst);
        }
        let [mut output, mut response] = segments::by_direction(chain)?;
        let mut header = [0; CDB_OFFSET + CDB_BYTES];
        if !segments::take_front(turn.memory, &mut output, &mut header) {
            return Err("is shorter than a request's header");
        }
        let input = segments::split_off(&mut response, RESPONSE_BYTES as u64);
        if segments::length(&response) < RESPONSE_BYTES as u64 {
            return Err("has no space for the response");
        }
        let buffer_bytes = segments::length(&output) + segments::length(&input);
        let (is_input, cdb) = (!input.is_empty(), &header[CDB_OFFSET..]);
        let outcome = match addressed_lun(&header) {
            None => Err(Failure::Response(VIRTIO_SCSI_S_BAD_TARGET)),
            Some(_) if is_input && !output.is_empty() => {
                Err(Failure::Response(VIRTIO_SCSI_S_FAILURE))
            }
            Some(lun) => {
                Command { unit: &self.unit, memory: turn.memory, cdb, output, input }.run(lun)
            }
        };
        let (result, action) = match outcome {
            Ok(Outcome { bytes, action }) => (Ok(bytes), action),
            Err(failure) => (Err(failure), Action::Complete(Status::Ok)),
        };
        let is_advice = matches!(action, Action::Execute { request: Request::Discard(_), .. });
        Ok((Reply { response, buffer_bytes, is_input, result, is_advice }, action))
    }

    fn reply(&mut self, turn: &Turn<'_>, reply: Reply, status: Status) -> u32 {
        let result = match status {
            Status::Ok => reply.result,
            Status::Unsupported if reply.is_advice => reply.result,
            Status::Unsupported | Status::IoError => Err(Failure::Sense(Sense::IO_ERROR)),
            Status::Aborted => Err(Failure::Response(VIRTIO_SCSI_S_RESET)),
        };
        let mut response = [0; RESPONSE_BYTES];
        match result {
            Ok(_) => {}
            Err(Failure::Sense(sense)) => {
                let data = sense.data();
                response[field::SENSE_LENGTH] = data.len() as u8;
                response[field::STATUS] = CHECK_CONDITION;
                response[field::SENSE..][..data.len()].copy_from_slice(&data);
            }
            Err(Failure::Overrun) => response[field::RESPONSE] = VIRTIO_SCSI_S_OVERRUN as u8,
            Err(Failure::Response(code)) => response[field::RESPONSE] = code as u8,
        }
        let moved = result.unwrap_or(0);
        let residual = u32::try_from(reply.buffer_bytes - moved).unwrap_or(u32::MAX);
        response[field::RESIDUAL].copy_from_slice(&residual.to_le_bytes());
        let written = segments::write(turn.memory, &reply.response, &response);
        (written + if reply.is_input { moved } else { 0 }) as u32
    }

    fn is_abort_requested(&self) -> bool {
        self.unit.aborting_queues.load(SeqCst) & self.bit != 0
    }

    fn end_abort(&mut self, turn: &Turn<'_>) {
        self.unit.aborting_queues.fetch_and(!self.bit, SeqCst);
        // Fails only when the counter is full, and then the worker wakes anyway.
        let _ = turn.kicks[CONTROL_QUEUE].write(1);
    }

    fn restore(&mut self, fields: &mut Decoder<'_>) -> Result<(), StateError> {
        self.unit.restore(fields)
    }
}
