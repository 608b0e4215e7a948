//! Detects PVM, a KVM module for hosts without VT-x or AMD-V, and limits its guests' CPU.
//!
//! The MSRs are those of `Documentation/virt/kvm/x86/pvm-spec.rst` in PVM's Linux tree.

use drover_proto::cpu::known::{ECX, Position};
use drover_proto::v1::{CpuFeatures, Paravirtual};

/// The first of PVM's 16 MSRs. In a new vCPU it holds the addresses that guest kernels may use.
pub(crate) const MSR_ADDRESS_RANGE: u32 = 0x4b56_4df0;
const MSR_COUNT: u32 = 16;
/// A guest reads the host's TSC, so a deadline would mean another time after a migration.
const TSC_DEADLINE: (Position, u32) = ((1, 0, ECX), 1 << 24);
/// A guest's kernel maps at most 8 TiB.
const PHYSICAL_ADDRESS_BITS_MAX: u32 = 43;

/// Describes PVM, if KVM lists its MSRs.
pub(crate) fn detect(listed: &[u32], address_range: impl FnOnce() -> u64) -> Option<Paravirtual> {
    let offsets = (0..MSR_COUNT).filter(|offset| listed.contains(&(MSR_ADDRESS_RANGE + offset)));
    let msrs = offsets.fold(0, |msrs, offset| msrs | 1 << offset);
    (msrs != 0).then(|| Paravirtual { msrs, address_range: address_range() })
}

/// Makes a host's CPU model that of a paravirtual node. On another KVM, tests get the same settings.
pub fn limit(mut host: CpuFeatures) -> CpuFeatures {
    host.paravirtual.get_or_insert_default();
    for word in host.words.iter_mut().filter(|word| word.position() == TSC_DEADLINE.0) {
        word.bits &= !TSC_DEADLINE.1;
    }
    host.physical_address_bits = host.physical_address_bits.min(PHYSICAL_ADDRESS_BITS_MAX);
    host.tsc_scaling = false;
    host
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::CpuFeatureWord;

    use super::*;

    #[test]
    fn only_the_msrs_of_pvm_make_a_host_paravirtual() {
        let mut listed = vec![0x10, 0x4b56_4d00, 0x4b56_4d07, 0xc000_0081];
        assert_eq!(detect(&listed, || 7), None);
        listed.extend([0x4b56_4df0, 0x4b56_4df1, 0x4b56_4df4, 0x4b56_4df5]);
        assert_eq!(detect(&listed, || 7), Some(Paravirtual { msrs: 0b11_0011, address_range: 7 }));
    }

    #[test]
    fn a_guest_gets_no_deadline_timer_and_43_address_bits() {
        let words = vec![CpuFeatureWord { leaf: 1, subleaf: 0, register: ECX, bits: u32::MAX }];
        let model = limit(CpuFeatures { words, physical_address_bits: 52, ..Default::default() });
        assert_eq!((model.words[0].bits, model.physical_address_bits), (0xfeff_ffff, 43));
    }
}
