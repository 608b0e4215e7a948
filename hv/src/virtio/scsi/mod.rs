//! The SCSI host device (virtio 1.2, 5.6) with one disk, which is LUN 0 of target 0.
//!
//! ```text
//!   control and event queue ─► control ──► Unit: unit attention, aborts
//!                                           ▲
//!   request queues ─► the disk's engines ─► requests ─► commands ─► pages
//! ```
//!
//! Each queue has its own worker. The request queues are served by the same
//! [engine](super::blk::Engine) as those of virtio-blk.
//!
//! The sizes of CDBs and sense data keep their defaults, which all known drivers use.

mod commands;
mod control;
mod pages;
mod requests;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};

pub use control::Scsi;

use super::DeviceKind;
use super::blk::{Description, Volume, save_volume};
use crate::pci::ClassCode;
use crate::state::{Decoder, Encoder, StateError, kind};

const KIND: DeviceKind = DeviceKind {
    number: 8,
    transitional_id: Some(0x1004),
    name: "virtio-scsi",
    class: ClassCode(0x01, 0x00, 0x00),
    section: kind::VIRTIO_SCSI,
    section_version: 1,
};
const CONTROL_QUEUE: usize = 0;
const FIRST_REQUEST_QUEUE: usize = 2;

/// The disk's state that all queues share.
struct Unit {
    volume: Arc<Volume>,
    description: Description,
    /// The disk has grown, and no command has reported that yet.
    has_attention: AtomicBool,
    /// The same for the event queue.
    has_event: AtomicBool,
    /// The request queues that the driver has used, one bit each. The others may be disabled.
    used_queues: AtomicU32,
    /// The request queues for which a task management function waits.
    aborting_queues: AtomicU32,
}

impl Unit {
    fn reset(&self) {
        self.has_attention.store(false, SeqCst);
        self.has_event.store(false, SeqCst);
        self.used_queues.store(0, SeqCst);
        self.aborting_queues.store(0, SeqCst);
    }

    /// A task management function that waits stays in its queue, and so begins again.
    fn save(&self, out: &mut Encoder) {
        save_volume(&self.volume, out);
        out.bool(self.has_attention.load(SeqCst));
        out.bool(self.has_event.load(SeqCst));
        out.u32(self.used_queues.load(SeqCst));
    }

    /// Reads the fields after those of the volume.
    fn restore(&self, fields: &mut Decoder<'_>) -> Result<(), StateError> {
        self.has_attention.store(fields.bool("scsi attention")?, SeqCst);
        self.has_event.store(fields.bool("scsi event")?, SeqCst);
        self.used_queues.store(fields.u32("scsi used queues")?, SeqCst);
        Ok(())
    }
}

/// The logical unit that the address field of a request selects, or `None` for another target.
fn addressed_lun(address: &[u8]) -> Option<u16> {
    // The two highest bits select a method of addressing, in which drivers differ.
    (address[..2] == [1, 0]).then(|| u16::from_be_bytes([address[2] & 0x3f, address[3]]))
}
