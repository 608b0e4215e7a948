//! The four page directory pointers of a vCPU that uses 32-bit PAE paging.
//!
//! Intel CPUs load them from memory when CR3 is written, and keep them in registers (SDM volume 3,
//! "PDPTE Registers"). A guest may change that memory afterwards. Without the saved registers, as
//! on a host that lacks `KVM_CAP_SREGS2`, KVM reads them from memory again.

use kvm_bindings::{KVM_CAP_SREGS2, KVM_SREGS2_FLAGS_PDPTRS_VALID, kvm_sregs2};
use kvm_ioctls::{Error, Kvm, VcpuFd};
use vmm_sys_util::ioctl::{ioctl_with_mut_ref, ioctl_with_ref};

pub(super) type DirectoryPointers = [u64; 4];

const HAS_POINTERS: u64 = KVM_SREGS2_FLAGS_PDPTRS_VALID as u64;

/// Requests that `kvm-ioctls` does not wrap.
mod request {
    use kvm_bindings::{KVMIO, kvm_sregs2};
    use vmm_sys_util::{ioctl_ior_nr, ioctl_iow_nr};

    ioctl_ior_nr!(KVM_GET_SREGS2, KVMIO, 0xcc, kvm_sregs2);
    ioctl_iow_nr!(KVM_SET_SREGS2, KVMIO, 0xcd, kvm_sregs2);
}

/// Whether KVM can read and write the pointers.
pub(super) fn is_supported(system: &Kvm) -> bool {
    system.check_extension_raw(KVM_CAP_SREGS2.into()) > 0
}

/// Reads the pointers; `None` in the other paging modes.
pub(super) fn get(fd: &VcpuFd) -> Result<Option<DirectoryPointers>, Error> {
    let registers = special_registers(fd)?;
    Ok((registers.flags & HAS_POINTERS != 0).then_some(registers.pdptrs))
}

/// Writes the pointers of a vCPU that already has its other special registers.
pub(super) fn set(fd: &VcpuFd, pointers: DirectoryPointers) -> Result<(), Error> {
    let registers = kvm_sregs2 { flags: HAS_POINTERS, pdptrs: pointers, ..special_registers(fd)? };
    // SAFETY: KVM only reads the argument, whose type matches this ioctl.
    let status = unsafe { ioctl_with_ref(fd, request::KVM_SET_SREGS2(), &registers) };
    if status == 0 { Ok(()) } else { Err(Error::last()) }
}

fn special_registers(fd: &VcpuFd) -> Result<kvm_sregs2, Error> {
    let mut registers = kvm_sregs2::default();
    // SAFETY: KVM writes only the argument, whose type matches this ioctl.
    let status = unsafe { ioctl_with_mut_ref(fd, request::KVM_GET_SREGS2(), &mut registers) };
    if status == 0 { Ok(registers) } else { Err(Error::last()) }
}
