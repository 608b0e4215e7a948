//! Errors from creating and starting a machine.

use std::io;
use std::path::PathBuf;

use vm_memory::GuestMemoryError;

use super::vcpu_state::VcpuStateError;
use crate::memory::MemoryError;
use crate::migratable::MigratableError;
use crate::saved::RestoreError;
use drover_types::FieldError;

/// Why a machine could not be created or started.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// A configuration field is invalid.
    #[error(transparent)]
    Field(#[from] FieldError),
    /// A KVM ioctl failed.
    #[error("{step}: {source}")]
    Kvm {
        /// The operation.
        step: &'static str,
        /// KVM's error.
        source: kvm_ioctls::Error,
    },
    /// A vCPU could not be set up.
    #[error(transparent)]
    Vcpu(#[from] VcpuStateError),
    /// The guest was booted with a CPU model for which it omits mitigations that this host needs.
    #[error(
        "this node's CPU is affected by {0}, which the guest does not mitigate: use another node, or \
         let the guest boot here"
    )]
    Unmitigated(String),
    /// Guest memory could not be allocated or registered.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// The ACPI tables do not fit into guest memory.
    #[error("writing the ACPI tables: {0}")]
    Acpi(#[from] GuestMemoryError),
    /// The saved guest could not be restored.
    #[error("restore: {path}: {source}", path = .path.display())]
    Restore {
        /// The file or device with the saved state.
        path: PathBuf,
        /// Why it could not be restored.
        source: RestoreError,
    },
    /// The vCPUs and devices could not be started.
    #[error("starting the guest: {0}")]
    Start(#[source] MigratableError),
    /// A device could not be created.
    #[error("creating {device}: {source}")]
    Device {
        /// The device.
        device: String,
        /// The system's error.
        source: io::Error,
    },
}

/// Adds the operation to an error of KVM.
pub(super) fn kvm<T>(
    step: &'static str,
    result: Result<T, kvm_ioctls::Error>,
) -> Result<T, MachineError> {
    result.map_err(|source| MachineError::Kvm { step, source })
}
