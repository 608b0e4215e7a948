//! The host's side of the network cards, virtio-net and the e1000.
//!
//! A card sends and receives through its [`HostLink`], which holds the [`tap`], the lease and the
//! traffic counters. Each frame on a tap has a virtio header, by which a card leaves checksums
//! and segmentation to the host's kernel. Firewalls and rate limits are rules on the tap, so they
//! are the same for all cards.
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
//! [`announce`]: drover_vmm_api::announce
//! [`redirect_traffic`]: crate::platform::ThreadedDevice::redirect_traffic

mod counters;
pub(crate) mod frame;
mod link;
pub mod tap;
#[cfg(test)]
pub(crate) mod tests;
mod udp_segmentation;

pub use counters::{NetCounters, TapStatistics};
pub use link::HostLink;
pub use tap::{Tap, TapError};
