//! The network device (virtio 1.2, 5.1): frames go between the guest's queues and a tap of the
//! host, without a copy.
//!
//! `device` implements the device, and [`crate::net`] the host's side. Guest and tap use the same
//! virtio header of 12 bytes (checksum and segmentation offloads), so that one `readv` or `writev`
//! transfers a frame with its header.
//!
//! Frames wait in the tap's queue while the guest has no receive buffers. A frame's length is known
//! only when it has been read, so a frame that does not fit the available buffers is held in the
//! device and blocks later frames.
//!
//! # Queues and vhost-net
//!
//! Where the host allows it, the kernel serves the data queues instead (`vhost`), with one thread
//! and one tap queue for each pair. The VMM's own code then runs only around boots, pauses and
//! migrations. It transmits from all queues, but receives only on the first. If the driver has
//! accepted UDP segmentation and the tap lacks it, the VMM keeps the queues and segments the frames.

mod device;
#[cfg(test)]
pub(crate) mod tests;
mod vhost;

pub use device::Net;
pub use vhost::{Vhost, VhostQueuePair};
