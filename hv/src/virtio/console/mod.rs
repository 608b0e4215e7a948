//! The console device (virtio 1.2, 5.3). It is not used as a console (that is the serial port) but
//! for one named port, [`AGENT_PORT`], on which QEMU's guest agent listens in the guest.
//!
//! `device` implements the device, `port` is the host's end of the port.
//!
//! ```text
//!   GuestAgent ─ send ───► Port ─► receive queue ──► qemu-ga in the guest
//!              ◄ receive ─      ◄─ transmit queue ◄─
//! ```
//!
//! Both directions are bounded. While no [`Connection`] exists, what the guest sends is dropped.
//! While one does, data that it has not read stay in the guest's queue. On the host's side the port
//! is always open: an agent that finds it closed would poll.

mod device;
mod port;
#[cfg(test)]
pub(crate) mod tests;

pub use device::{AGENT_PORT, VirtioConsole};
pub use port::{Connection, Port, PortClosed};
