//! The rate of a restored guest's TSC, on hosts that can scale it and on those that cannot.
//!
//! A host without scaling must not be given the rate. KVM accepts one above the host's, and then
//! updates kvmclock at every VM exit (`set_tsc_khz` in `arch/x86/kvm/x86.c`). That makes exits
//! slower, and the guest still measures the host's rate.

use kvm_ioctls::{Error, VcpuFd};

/// Rates that differ by less than 1/4000 (250 ppm) count as equal, as in QEMU and KVM.
const TOLERANCE: u64 = 4000;

/// The ioctls for a vCPU's TSC rate.
pub(super) trait TscControl {
    /// The rate at which the TSC counts; 0 if it is not constant.
    fn khz(&self) -> u32;
    fn set_khz(&self, khz: u32) -> Result<(), Error>;
}

impl TscControl for VcpuFd {
    fn khz(&self) -> u32 {
        self.get_tsc_khz().unwrap_or(0)
    }

    fn set_khz(&self, khz: u32) -> Result<(), Error> {
        self.set_tsc_khz(khz)
    }
}

/// The TSC rate that a guest expects.
#[derive(Debug, Clone, Copy)]
pub(super) struct TscRate {
    can_scale: bool,
    /// The rate in the state from which the vCPU was restored.
    restored_khz: Option<u32>,
}

impl TscRate {
    pub(super) fn new(can_scale: bool) -> Self {
        Self { can_scale, restored_khz: None }
    }

    /// The rate for the guest's next host, which may be able to provide it if this one is not.
    pub(super) fn expected_khz(self, vcpu: &impl TscControl) -> u32 {
        self.restored_khz.unwrap_or_else(|| vcpu.khz())
    }

    /// Gives a vCPU the rate of its saved state, where 0 means unknown.
    pub(super) fn restore(&mut self, vcpu: &impl TscControl, index: u32, khz: u32) {
        if let Err(reason) = self.apply(vcpu, khz) {
            tracing::warn!(
                vcpu = index,
                khz,
                here = vcpu.khz(),
                reason,
                "the CPU cannot scale the TSC to the guest's frequency: a guest that uses the TSC \
                 as its clock source will drift"
            );
        }
    }

    fn apply(&mut self, vcpu: &impl TscControl, khz: u32) -> Result<(), String> {
        self.restored_khz = (khz != 0).then_some(khz);
        if khz == 0 || u64::from(khz.abs_diff(vcpu.khz())) * TOLERANCE <= u64::from(khz) {
            return Ok(());
        }
        if !self.can_scale {
            return Err("KVM has no TSC scaling".into());
        }
        vcpu.set_khz(khz).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const HOST_KHZ: u32 = 2_095_000;

    /// A vCPU that accepts any rate, as KVM accepts any higher one.
    impl TscControl for Cell<u32> {
        fn khz(&self) -> u32 {
            self.get()
        }

        fn set_khz(&self, khz: u32) -> Result<(), Error> {
            self.set(khz);
            Ok(())
        }
    }

    /// Whether there is a warning, the vCPU's rate, and the rate for the next host.
    fn restore(can_scale: bool, khz: u32) -> (bool, u32, u32) {
        let (mut rate, vcpu) = (TscRate::new(can_scale), Cell::new(HOST_KHZ));
        (rate.apply(&vcpu, khz).is_err(), vcpu.get(), rate.expected_khz(&vcpu))
    }

    #[test]
    fn without_scaling_another_rate_is_only_kept_for_the_next_host() {
        for khz in [2_100_000, 2_090_000] {
            assert_eq!(restore(false, khz), (true, HOST_KHZ, khz));
            assert_eq!(restore(true, khz), (false, khz, khz));
        }
    }

    #[test]
    fn an_equal_or_unknown_rate_is_not_set() {
        for can_scale in [false, true] {
            assert_eq!(restore(can_scale, HOST_KHZ + 500), (false, HOST_KHZ, HOST_KHZ + 500));
            assert_eq!(restore(can_scale, 0), (false, HOST_KHZ, HOST_KHZ));
        }
    }
}
