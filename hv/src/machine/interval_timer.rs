//! KVM's interval timer (PIT).

use std::os::fd::AsRawFd;

use drover_types::MachineVersion;
use kvm_bindings::{KVM_PIT_SPEAKER_DUMMY, kvm_pit_config, kvm_reinject_control};
use kvm_ioctls::{Error, VmFd};

const KVM_REINJECT_CONTROL: libc::Ioctl = 0xae71;

/// Creates the timer. By default KVM repeats the ticks that a guest has missed, for which it must see
/// each acknowledgement and so turns AMD's AVIC off.
pub(super) fn create(vm: &VmFd, version: MachineVersion) -> Result<(), Error> {
    vm.create_pit2(kvm_pit_config { flags: KVM_PIT_SPEAKER_DUMMY, ..Default::default() })?;
    if !version.keeps_apic_virtualization() {
        return Ok(());
    }
    let off = kvm_reinject_control::default();
    // SAFETY: the request reads this structure, which outlives the call.
    match unsafe { libc::ioctl(vm.as_raw_fd(), KVM_REINJECT_CONTROL, &raw const off) } {
        0 => Ok(()),
        _ => Err(Error::last()),
    }
}
