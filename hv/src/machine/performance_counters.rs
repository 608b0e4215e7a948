//! Removes the performance counters, whose state is not saved. CPUID hides them, but it has no bit
//! for AMD's four legacy counters, which KVM therefore provides (`arch/x86/kvm/svm/pmu.c`).

use drover_types::MachineVersion;
use kvm_bindings::{KVM_CAP_PMU_CAPABILITY, KVM_PMU_CAP_DISABLE, kvm_enable_cap};
use kvm_ioctls::{Error, VmFd};

/// Must be called before the first vCPU is created.
pub(super) fn disable(vm: &VmFd, version: MachineVersion) -> Result<(), Error> {
    let offered = vm.check_extension_raw(KVM_CAP_PMU_CAPABILITY.into());
    request(offered, version).map_or(Ok(()), |request| vm.enable_cap(&request))
}

/// A KVM that has no counters for any guest offers nothing, and rejects the request.
fn request(offered: i32, version: MachineVersion) -> Option<kvm_enable_cap> {
    let is_offered = u32::try_from(offered).is_ok_and(|flags| flags & KVM_PMU_CAP_DISABLE != 0);
    (is_offered && version.disables_performance_counters()).then(|| kvm_enable_cap {
        cap: KVM_CAP_PMU_CAPABILITY,
        args: [KVM_PMU_CAP_DISABLE.into(), 0, 0, 0],
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_disabled_from_version_8_where_kvm_has_them() {
        let asked = |offered, version: u32| {
            request(offered, version.into()).map(|request| (request.cap, request.args[0]))
        };
        assert_eq!(asked(1, 8), Some((212, 1)));
        assert_eq!([asked(1, 7), asked(0, 8), asked(-1, 8)], [None; 3]);
    }
}
