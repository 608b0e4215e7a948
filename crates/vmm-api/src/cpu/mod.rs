//! CPU features as guests see them. The agent reports the features of its node, the controller
//! chooses those of each domain, and the VMM hides all others so that the guest can migrate.
//!
//! Machine version 1 masks the registers that this file lists, and passes all others through.
//! Later versions use a [`model`].

pub mod cpuid;
pub mod model;
pub mod paravirtual;

use drover_proto::v1::CpuFeatureWord;
use kvm_bindings::kvm_cpuid_entry2;
use serde::{Deserialize, Serialize};

/// A register of CPUID whose bits are features.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FeatureWord {
    /// The leaf (EAX of the CPUID instruction).
    pub leaf: u32,
    /// The subleaf (ECX of the CPUID instruction).
    pub subleaf: u32,
    /// The register: 0 to 3 for EAX, EBX, ECX, EDX.
    pub register: u8,
    /// The feature bits.
    pub bits: u32,
}

impl From<CpuFeatureWord> for FeatureWord {
    fn from(word: CpuFeatureWord) -> Self {
        let CpuFeatureWord { leaf, subleaf, register, bits } = word;
        Self { leaf, subleaf, register: u8::try_from(register).unwrap_or(u8::MAX), bits }
    }
}

/// The registers whose bits are features. Others contain numbers, which are part of the vCPU's
/// state.
const FEATURE_REGISTERS: [(u32, u32, u8); 18] = [
    (0x0000_0001, 0, 2),
    (0x0000_0001, 0, 3),
    (0x0000_0007, 0, 1),
    (0x0000_0007, 0, 2),
    (0x0000_0007, 0, 3),
    (0x0000_0007, 1, 0),
    (0x0000_000d, 0, 0),
    (0x0000_000d, 1, 0),
    (0x4000_0001, 0, 0),
    (0x8000_0001, 0, 2),
    (0x8000_0001, 0, 3),
    (0x8000_0007, 0, 1),
    (0x8000_0007, 0, 3),
    (0x8000_0008, 0, 1),
    (0x8000_000a, 0, 3),
    (0x8000_0021, 0, 0),
    (0x0000_0007, 2, 3),
    // KVM's feature leaf, relocated when the Hyper-V leaves come first.
    (0x4000_0101, 0, 0),
];
/// Bits of these registers that are not compared.
const NOT_FEATURES: [(u32, u32, u8, u32); 2] = [
    // MONITOR follows MISC_ENABLE, OSXSAVE follows CR4, and the VMM sets HYPERVISOR. KVM's irqchip
    // always has x2APIC and the TSC deadline timer, whether it lists them or not.
    (1, 0, 2, 1 << 3 | 1 << 27 | 1 << 31 | 1 << 21 | 1 << 24),
    // OSPKE follows CR4.
    (7, 0, 2, 1 << 4),
];

/// The feature words among these CPUID entries.
pub fn cpu_features(entries: &[kvm_cpuid_entry2]) -> Vec<FeatureWord> {
    let word = |(leaf, subleaf, register)| {
        let entry = entries.iter().find(|e| e.function == leaf && e.index == subleaf)?;
        let shown = [entry.eax, entry.ebx, entry.ecx, entry.edx][usize::from(register)];
        let here = |not: &&(u32, u32, u8, u32)| (not.0, not.1, not.2) == (leaf, subleaf, register);
        let bits = shown & !NOT_FEATURES.iter().find(here).map_or(0, |not| not.3);
        Some(FeatureWord { leaf, subleaf, register, bits })
    };
    FEATURE_REGISTERS.into_iter().filter_map(word).collect()
}

/// Masks all features not in `shown`, so that the guest can migrate to other CPUs. Never adds a
/// feature.
pub fn limit_features(entries: &mut [kvm_cpuid_entry2], shown: &[FeatureWord]) {
    for (leaf, subleaf, register) in FEATURE_REGISTERS {
        let is_it = |e: &&mut kvm_cpuid_entry2| e.function == leaf && e.index == subleaf;
        let Some(entry) = entries.iter_mut().find(is_it) else { continue };
        let here = (leaf, subleaf, register);
        let allowed = shown.iter().find(|word| (word.leaf, word.subleaf, word.register) == here);
        let others = NOT_FEATURES.iter().find(|not| (not.0, not.1, not.2) == here);
        let bits = allowed.map_or(0, |word| word.bits) | others.map_or(0, |not| not.3);
        let registers = [&mut entry.eax, &mut entry.ebx, &mut entry.ecx, &mut entry.edx];
        for (at, value) in registers.into_iter().enumerate() {
            if at == usize::from(register) {
                *value &= bits;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A guest limited to the common features of two hosts can run on both.
    #[test]
    fn a_guest_is_shown_no_more_than_the_baseline() {
        let entry =
            |function, ecx, edx| kvm_cpuid_entry2 { function, ecx, edx, ..Default::default() };
        let newer =
            || vec![entry(0, 7, 7), entry(1, 0xf000_000f, 0xff), entry(0x8000_0001, 0xff, 1)];
        let older = vec![entry(1, 0x0000_0103, 0xf0)];
        let mut shown = newer();
        limit_features(&mut shown, &cpu_features(&older));
        assert_eq!((shown[0].ecx, shown[0].edx), (7, 7), "no features are there");
        // Bits such as HYPERVISOR (31) are not CPU features.
        assert_eq!((shown[1].ecx, shown[1].edx), (0x8000_0003 | 1 << 3, 0xf0));
        assert_eq!((shown[2].ecx, shown[2].edx), (0, 0));
        let mut same = newer();
        limit_features(&mut same, &cpu_features(&newer()));
        assert_eq!(cpu_features(&same), cpu_features(&newer()));
    }

    /// OSXSAVE and OSPKE are set once the guest enables XSAVE and protection keys.
    #[test]
    fn guest_controlled_bits_are_not_features() {
        let entry = |function, ecx| kvm_cpuid_entry2 { function, ecx, ..Default::default() };
        let given = cpu_features(&[entry(1, 1), entry(7, 8)]);
        let running = cpu_features(&[entry(1, 1 | 1 << 27), entry(7, 8 | 1 << 4)]);
        assert_eq!(given, running);
        assert!(given.iter().any(|word| word.bits == 8));
    }
}
