//! Turns off KVM's halt polling. By default a halted vCPU spins for up to 200 µs before it sleeps.
//! That counts as its thread's CPU time, so caps, credits, usage and the balancer would take an idle
//! guest that wakes 5,000 times a second for a busy one.

use kvm_bindings::{KVM_CAP_HALT_POLL, kvm_enable_cap};
use kvm_ioctls::{Error, VmFd};

/// Overrides the host's `halt_poll_ns` for this VM. Linux before 5.8 cannot.
pub(super) fn disable(vm: &VmFd) -> Result<(), Error> {
    let support = vm.check_extension_raw(KVM_CAP_HALT_POLL.into());
    request(support).map_or(Ok(()), |request| vm.enable_cap(&request))
}

/// The first argument is the longest time to poll, in nanoseconds.
fn request(support: i32) -> Option<kvm_enable_cap> {
    (support > 0).then(|| kvm_enable_cap {
        cap: KVM_CAP_HALT_POLL,
        args: [0; 4],
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_is_set_to_zero_where_kvm_allows_it() {
        assert!(request(0).is_none() && request(-1).is_none());
        assert_eq!(request(1).map(|request| (request.cap, request.args[0])), Some((182, 0)));
    }
}
