//! The events that stop a guest. Devices and vCPUs report them to the supervisor.

use drover_vmm_api::exit::{ExitReason, ExitRecord};

/// The reason why a guest stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuestExit {
    /// The guest powered off.
    Shutdown,
    /// The guest reset the machine.
    Reboot,
    /// A Xen guest is about to start another kernel (kexec or kdump). It is rebooted instead, even
    /// after a panic: kdump would have ended in a reboot, too.
    SoftReset,
    /// The guest panicked or triple-faulted; the text is for the operator.
    Crash(String),
    /// KVM failed to run the guest.
    Error(String),
}

impl From<GuestExit> for ExitRecord {
    fn from(exit: GuestExit) -> Self {
        match exit {
            GuestExit::Shutdown => Self::new(ExitReason::Shutdown, "the guest powered off"),
            GuestExit::Reboot | GuestExit::SoftReset => {
                Self::new(ExitReason::Reboot, "the guest rebooted")
            }
            GuestExit::Crash(text) => Self::new(ExitReason::Crash, text),
            GuestExit::Error(text) => Self::new(ExitReason::Error, text),
        }
    }
}
