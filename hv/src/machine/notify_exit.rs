//! Intel's notify VM exit, which interrupts a guest that blocks all events for too long. Without
//! it, such a guest could keep a core from the host indefinitely (I6).

use kvm_bindings::{KVM_CAP_X86_NOTIFY_VMEXIT, KVM_X86_NOTIFY_VMEXIT_ENABLED, kvm_enable_cap};
use kvm_ioctls::{Error, VmFd};

/// Enables the exit if the CPU supports it. Must be called before the first vCPU is created.
pub(super) fn enable(vm: &VmFd) -> Result<(), Error> {
    let support = vm.check_extension_raw(KVM_CAP_X86_NOTIFY_VMEXIT.into());
    request(support).map_or(Ok(()), |request| vm.enable_cap(&request))
}

/// The argument's upper half is a time window, where 0 selects the CPU's own threshold. KVM
/// re-enters the guest by itself, and exits to the VMM only if the vCPU's context is corrupt.
fn request(support: i32) -> Option<kvm_enable_cap> {
    (support > 0).then(|| kvm_enable_cap {
        cap: KVM_CAP_X86_NOTIFY_VMEXIT,
        args: [KVM_X86_NOTIFY_VMEXIT_ENABLED.into(), 0, 0, 0],
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_is_requested_only_where_kvm_offers_it() {
        assert!(request(0).is_none() && request(-1).is_none());
        assert_eq!(request(1).map(|request| (request.cap, request.args[0])), Some((219, 1)));
    }
}
