//! The host devices that a VMM uses: KVM and the taps. They are not visible in the jail, so they
//! are opened once at startup and reused when the guest reboots, even if the node agent is down.

use drover_vmm_api::config::{DomainConfig, InterfaceConfig};
use kvm_ioctls::Kvm;

use super::MachineError;
use super::error::kvm;
use crate::virtio::net::{Tap, TapError};
use drover_types::FieldError;

/// Open handles to KVM and to one domain's taps.
#[derive(Debug)]
pub struct HostDevices {
    pub(super) kvm: Kvm,
    /// In the order of the domain's interfaces.
    taps: Vec<Tap>,
}

impl HostDevices {
    /// Opens `/dev/kvm` and the domain's taps.
    ///
    /// # Errors
    /// Fails if KVM or a tap is unavailable.
    pub fn open(config: &DomainConfig) -> Result<Self, MachineError> {
        let tap = |(index, interface): (usize, &InterfaceConfig)| {
            Tap::open(&interface.tap).map_err(|error| tap_error(index, &error))
        };
        let taps = config.interfaces.iter().enumerate().map(tap).collect::<Result<_, _>>()?;
        Ok(Self { kvm: kvm("opening /dev/kvm", Kvm::new())?, taps })
    }

    /// The tap of the interface at this index, for a new machine.
    pub(super) fn tap(&self, index: usize) -> Result<Tap, FieldError> {
        self.taps[index].share().map_err(|error| tap_error(index, &error))
    }
}

fn tap_error(index: usize, error: &TapError) -> FieldError {
    let field = format!("interfaces[{index}].tap");
    FieldError::new(field, error, "an existing tap device that is not in use")
}

#[cfg(test)]
impl HostDevices {
    /// A placeholder for tests that do not create a machine.
    pub(crate) fn unusable() -> Self {
        let file = std::fs::File::open("/dev/null").unwrap();
        // SAFETY: the descriptor is valid, and ownership is transferred. It is not a KVM
        // descriptor, so every ioctl on it fails.
        let kvm = unsafe {
            std::os::fd::FromRawFd::from_raw_fd(std::os::fd::IntoRawFd::into_raw_fd(file))
        };
        Self { kvm, taps: Vec::new() }
    }
}
