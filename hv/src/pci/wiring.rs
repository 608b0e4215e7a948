//! The hypervisor services that PCI functions need: interrupt routes and ioeventfds.

use std::io;

use vmm_sys_util::eventfd::EventFd;

/// A message signalled interrupt: an address that selects a local APIC, and data with the vector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MsiMessage {
    /// The address that is written.
    pub address: u64,
    /// The value that is written.
    pub data: u32,
}

/// Connects eventfds to the guest: irqfds raise interrupts, ioeventfds receive notifications.
///
/// Each VM has one, which owns the interrupt routing table. As replacing KVM's table is slow (it
/// waits for an RCU grace period), changes are staged and committed together.
pub trait Wiring: Send + Sync {
    /// Assigns an interrupt line to an eventfd and returns it. Writing the eventfd raises the
    /// message that [`stage_msi`](Self::stage_msi) set for the line, and nothing before that.
    fn add_irqfd(&self, fd: &EventFd) -> io::Result<u32>;

    /// Frees the eventfd's line.
    fn remove_irqfd(&self, fd: &EventFd, line: u32) -> io::Result<()>;

    /// Sets the message of a line, from the next commit on.
    fn stage_msi(&self, line: u32, message: MsiMessage);

    /// Removes the message of a line, from the next commit on.
    fn unstage_msi(&self, line: u32);

    /// Commits the staged changes; does nothing when there are none.
    fn commit_msi(&self) -> io::Result<()>;

    /// Signals the eventfd on guest writes of any length to this address.
    fn add_ioeventfd(&self, fd: &EventFd, address: u64) -> io::Result<()>;

    /// Undoes [`add_ioeventfd`](Self::add_ioeventfd).
    fn remove_ioeventfd(&self, fd: &EventFd, address: u64) -> io::Result<()>;

    /// Signals the eventfd when the guest writes this 16-bit value to this port.
    fn add_port_ioeventfd(&self, fd: &EventFd, port: u64, value: u16) -> io::Result<()>;

    /// Undoes [`add_port_ioeventfd`](Self::add_port_ioeventfd).
    fn remove_port_ioeventfd(&self, fd: &EventFd, port: u64, value: u16) -> io::Result<()>;
}
