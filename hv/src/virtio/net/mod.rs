//! The network device (virtio 1.2, 5.1): frames go between the guest's queues and a tap of the
//! host, without a copy.
//!
//! `device` implements the device, [`tap`] is its backend. Guest and tap use the same virtio
//! header of 12 bytes (checksum and segmentation offloads), so that one `readv` or `writev`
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
//! migrations. It transmits from all queues, but receives only on the first.
//!
//! # Live migration
//!
//! The network has to learn that the guest's addresses are at another port now, and no frame may
//! get lost in between. When the source has paused the guest, the destination announces the
//! addresses with the frames of [`announce`] ([`redirect_traffic`]): from then on frames for the
//! guest arrive in the destination's tap and wait there until it runs. Then they are announced in
//! five more rounds, as switches and neighbours may have missed the first. A source that resumes
//! the guest after a failure announces them likewise.
//!
//! Frames that still wait at the source, in the tap or in the device, are not part of the state:
//! they are lost with the source's tap, and sent again as after any loss.
//!
//! [`redirect_traffic`]: crate::virtio::VirtioDevice::redirect_traffic

mod counters;
mod device;
pub mod tap;
#[cfg(test)]
pub(crate) mod tests;
mod vhost;

pub use counters::{NetCounters, TapStatistics};
pub use device::Net;
pub use drover_vmm_api::announce;
pub use tap::{Tap, TapError};
pub use vhost::{Vhost, VhostQueuePair};
