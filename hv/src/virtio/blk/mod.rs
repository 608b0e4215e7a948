//! The block device (virtio 1.2, 5.2). Its content is a *volume* of the host: a raw file or a block
//! device, which the VMM opens and locks.
//!
//! `device` implements the device, and `requests` parses the guest's requests. The rest also serves
//! [virtio-scsi](super::scsi) and [AHCI](crate::ahci): `engine` runs a queue, `admission` delays
//! requests, as for the disk's rate `limits`, `backend` executes them, `volume` is the open file.
//! `moderation` groups the interrupts of deep queues.
//! [`tracker`] records for live migration and disk copies which blocks are written.
//!
//! ```text
//!   queue ─► Protocol::parse ─► Job ─► Backend ─► io_uring, or a thread with preadv and pwritev,
//!                                        │        or the worker itself, for cached reads
//!   used ◄─ status, dirty marks ◄─ FinishedJob ◄┘  or a descriptor wakes the worker
//! ```
//!
//! Requests that begin in the same turn are submitted together, up to 256 KiB: so the first request
//! need not wait until the last one's data are copied.
//!
//! Each queue has its own engine, with a backend, a worker thread and a lock.
//!
//! # Durability
//!
//! A volume either bypasses the host's page cache or uses it. In both cases the guest sees a disk
//! with a volatile write cache: a completed write is durable after the next FLUSH, which is an
//! `fdatasync`. For a driver that did not accept FLUSH each write is made durable before it
//! completes.
//!
//! # Requests in flight
//!
//! A job holds pointers into guest memory from its start to its end, and is never dropped while the
//! kernel may use them. So a device can be paused, reset or dropped only when no job is in flight.
//! A reset finishes later: until then its vCPU stays out of the guest, and the status is not 0. A
//! pause waits for 20 s and then fails. Dropping a device waits as long as it takes; a machine
//! therefore pauses its devices before it drops them. How long it takes depends on the host's disk
//! alone, as the bytes in flight are bounded.

mod admission;
mod backend;
mod description;
mod device;
mod engine;
pub(crate) mod health;
mod limits;
mod moderation;
mod overlap;
mod requests;
pub(crate) mod segments;
#[cfg(test)]
pub(crate) mod tests;
pub mod tracker;
mod volume;

pub use description::Description;
pub use device::{Blk, BlkProtocol};
pub(crate) use engine::{Action, Protocol, QUEUE_SIZE, check_volume, save_volume};
pub use engine::{Disk, Engine};
pub(crate) use requests::{
    DISCARD_SECTORS_MAX, RANGES_MAX, REQUEST_BYTES_MAX, Request, Span, Status, ZERO_SECTORS_MAX,
};
pub(crate) use volume::{ClosedVolume, DirectIo, SECTOR_BYTES, is_zero};
pub use volume::{Volume, VolumeError};
