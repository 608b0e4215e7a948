//! The CPU that a guest sees (CPUID): the features that KVM supports, without those whose state
//! cannot be migrated, and with the machine's own topology.
//!
//! Leaf and bit numbers are those of AMD's APM volume 3 appendix E, Intel's SDM volume 2 (CPUID),
//! and Linux's `Documentation/virt/kvm/x86/cpuid.rst`.

use drover_types::CpuName;
use kvm_bindings::kvm_cpuid_entry2;

/// Leaf 1: features and the initial APIC id.
const FEATURES: u32 = 0x1;
const CACHES: u32 = 0x4;
/// Leaf 7, subleaf 0: more features.
const STRUCTURED_FEATURES: u32 = 0x7;
const PERFORMANCE: u32 = 0xa;
const TOPOLOGY: u32 = 0xb;
/// XSAVE state components. Subleaf 1 lists the XSS components; each component's size is in its own
/// subleaf.
const EXTENDED_STATES: u32 = 0xd;
const TOPOLOGY_V2: u32 = 0x1f;
const KVM_FEATURES: u32 = 0x4000_0001;
const EXTENDED_FEATURES: u32 = 0x8000_0001;
/// The first of the three leaves of the brand string.
const NAME: u32 = 0x8000_0002;
const POWER: u32 = 0x8000_0007;
const SIZES: u32 = 0x8000_0008;
/// The same fields as in [`CACHES`].
const AMD_CACHES: u32 = 0x8000_001d;
const AMD_TOPOLOGY: u32 = 0x8000_001e;
const AMD_PERFORMANCE: u32 = 0x8000_0022;
const AMD_SVM: u32 = 0x8000_000a;

/// Paravirtual features that are stateless or keep their state in vCPU MSRs: clock sources (0, 3,
/// 24), no I/O delay (1), steal time (5), EOI (6), unhalt (7), TLB flush (9), IPI (11), yield (13).
/// Asynchronous page faults are [added](add_name_and_async_faults) by the machine version.
const KVM_FEATURES_KEPT: u32 =
    1 | 1 << 1 | 1 << 3 | 1 << 5 | 1 << 6 | 1 << 7 | 1 << 9 | 1 << 11 | 1 << 13 | 1 << 24;

/// Bits of XSS, and subleaves of [`EXTENDED_STATES`]: the MSRs of shadow stacks and indirect branch
/// tracking.
const CET_USER: u32 = 11;
const CET_SUPERVISOR: u32 = 12;

/// Builds the CPUID of vCPU `id` of `vcpus` from KVM's supported entries.
pub fn adapt(supported: &[kvm_cpuid_entry2], id: u32, vcpus: u32) -> Vec<kvm_cpuid_entry2> {
    // Number of bits for a vCPU's id in the package.
    let id_bits = vcpus.next_power_of_two().trailing_zeros();
    let mut entries: Vec<_> = supported
        .iter()
        .filter(|entry| {
            // Hide nested virtualization, performance counters and shadow stacks, whose state is
            // not saved. Topology is added below.
            !matches!(
                (entry.function, entry.index),
                (AMD_SVM | AMD_PERFORMANCE | TOPOLOGY | TOPOLOGY_V2, _)
                    | (EXTENDED_STATES, CET_USER | CET_SUPERVISOR)
            )
        })
        .copied()
        .collect();
    for entry in &mut entries {
        match entry.function {
            FEATURES => features(entry, id, vcpus),
            CACHES => {
                entry.eax = cache(entry.eax, vcpus) | (vcpus - 1).min(0x3f) << 26;
            }
            AMD_CACHES => entry.eax = cache(entry.eax, vcpus),
            STRUCTURED_FEATURES if entry.index == 0 => {
                // No shadow stacks (ECX 7): Linux 6.18 has their pointer in a register of its own
                // (KVM_REG_GUEST_SSP), which is not saved. No indirect branch tracking (EDX 20),
                // which shares their MSRs.
                entry.ecx &= !(1 << 7);
                entry.edx &= !(1 << 20);
            }
            EXTENDED_STATES if entry.index == 1 => {
                entry.ecx &= !(1 << CET_USER | 1 << CET_SUPERVISOR);
            }
            PERFORMANCE => {
                // No performance counters, as their state is not saved.
                (entry.eax, entry.ebx, entry.ecx, entry.edx) = (0, 0, 0, 0);
            }
            KVM_FEATURES => {
                entry.eax &= KVM_FEATURES_KEPT;
                entry.edx = 0;
            }
            EXTENDED_FEATURES => {
                // Hide SVM (2) and performance counters (23, 24, 28). Bit 1 indicates a multi-core
                // package.
                entry.ecx &= !(1 << 2 | 1 << 23 | 1 << 24 | 1 << 28 | 1 << 1);
                if vcpus > 1 {
                    entry.ecx |= 1 << 1;
                }
            }
            POWER => {
                // Hide the invariant TSC, because its rate may change on migration.
                entry.edx &= !(1 << 8);
            }
            SIZES => entry.ecx = (id_bits << 12) | (vcpus - 1),
            AMD_TOPOLOGY => {
                // APIC id; core id with one thread a core; node 0 of 1.
                (entry.eax, entry.ebx, entry.ecx, entry.edx) = (id, id, 0, 0);
            }
            _ => {}
        }
    }
    let leaf_max = entries.iter().map(|e| e.function).filter(|f| *f < 0x4000_0000).max();
    for leaf in [TOPOLOGY, TOPOLOGY_V2] {
        if supported.iter().any(|e| e.function == leaf) || leaf_max.is_some_and(|max| max >= leaf) {
            entries.extend(topology(leaf, id, vcpus, id_bits));
        }
    }
    entries
}

/// The name of this host's CPU. KVM does not report it.
pub fn host_name() -> Option<CpuName> {
    CpuName::from_registers([0, 1, 2].map(|offset| {
        let leaf = std::arch::x86_64::__cpuid(NAME + offset);
        [leaf.eax, leaf.ebx, leaf.ecx, leaf.edx]
    }))
}

/// Adds what machine version 5 has beyond its CPU model. Every kernel that can run this version has
/// asynchronous page faults, so nodes need not compare them. After a migration KVM wakes all tasks
/// that wait for a page, when the MSR that enables them is restored.
pub fn add_name_and_async_faults(entries: &mut [kvm_cpuid_entry2], name: Option<&CpuName>) {
    /// The faults themselves, and the interrupt that reports a page as ready.
    const ASYNC_FAULTS: u32 = 1 << 4 | 1 << 14;
    let name = name.map(CpuName::registers).unwrap_or_default();
    for entry in entries {
        if entry.function == KVM_FEATURES {
            entry.eax |= ASYNC_FAULTS;
        } else if let Some(leaf) = name.get(entry.function.wrapping_sub(NAME) as usize) {
            [entry.eax, entry.ebx, entry.ecx, entry.edx] = *leaf;
        }
    }
}

fn features(entry: &mut kvm_cpuid_entry2, id: u32, vcpus: u32) {
    /// The TSC-deadline timer: KVM implements it, but does not list it as supported.
    const TSC_DEADLINE: u32 = 1 << 24;
    const HYPERVISOR: u32 = 1 << 31;
    const VMX: u32 = 1 << 5;
    /// Performance capabilities MSR and 64-bit debug store.
    const PDCM: u32 = 1 << 15;
    const DTES64: u32 = 1 << 2;
    const DEBUG_STORE: u32 = 1 << 21;
    const MANY_THREADS: u32 = 1 << 28;

    entry.ebx = entry.ebx & 0xffff | vcpus << 16 | id << 24;
    entry.ecx = entry.ecx & !(VMX | PDCM | DTES64) | TSC_DEADLINE | HYPERVISOR;
    entry.edx &= !(MANY_THREADS | DEBUG_STORE);
    if vcpus > 1 {
        entry.edx |= MANY_THREADS;
    }
}

/// EAX of a cache leaf, without the core count. Each vCPU has private caches but shares the L3,
/// because Linux wakes threads on idle CPUs that share the last-level cache.
fn cache(eax: u32, vcpus: u32) -> u32 {
    let level = eax >> 5 & 7;
    let sharing = if level >= 3 { vcpus - 1 } else { 0 };
    eax & 0x3fff | sharing << 14
}

/// Two levels: one thread in each core, all cores in the package.
fn topology(leaf: u32, id: u32, vcpus: u32, id_bits: u32) -> [kvm_cpuid_entry2; 3] {
    const THREAD: u32 = 1;
    const CORE: u32 = 2;
    let level = |index: u32, shift: u32, count: u32, kind: u32| kvm_cpuid_entry2 {
        function: leaf,
        index,
        // KVM_CPUID_FLAG_SIGNIFCANT_INDEX: the leaf has subleaves.
        flags: 1,
        eax: shift,
        ebx: count,
        ecx: index | kind << 8,
        edx: id,
        ..Default::default()
    };
    [level(0, 0, 1, THREAD), level(1, id_bits, vcpus, CORE), level(2, 0, 0, 0)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(function: u32, eax: u32, ebx: u32, ecx: u32, edx: u32) -> kvm_cpuid_entry2 {
        kvm_cpuid_entry2 { function, eax, ebx, ecx, edx, ..Default::default() }
    }

    /// A cache of this level, shared by 16 host CPUs. Both cache leaves have the same layout.
    fn cache(function: u32, index: u32, level: u32) -> kvm_cpuid_entry2 {
        kvm_cpuid_entry2 { index, ..entry(function, 3 << 26 | 15 << 14 | level << 5 | 3, 0, 0, 0) }
    }

    fn host() -> Vec<kvm_cpuid_entry2> {
        let mut entries = vec![
            entry(0, 0xd, 0, 0, 0),
            entry(FEATURES, 0, 0x1234_0800, !(1 << 24), u32::MAX),
            entry(TOPOLOGY, 1, 2, 3, 4),
            entry(KVM_FEATURES, u32::MAX, 0, 0, 0),
            entry(EXTENDED_FEATURES, 0, 0, u32::MAX, u32::MAX),
            entry(POWER, 0, 0, 0, u32::MAX),
            entry(SIZES, 0x3028, 0, 0xf00f, 0),
            entry(AMD_SVM, 1, 1, 1, 1),
            entry(7, 2, u32::MAX, u32::MAX, u32::MAX),
        ];
        for leaf in [4, 0x8000_001d] {
            entries.extend([cache(leaf, 0, 1), cache(leaf, 1, 2), cache(leaf, 2, 3)]);
        }
        // Extended states: those that XCR0 and XSS enable, and the size of two of them.
        let ecx = [u32::MAX, u32::MAX, 0, 1, 1];
        for (index, ecx) in [0, 1, 2, 11, 12].into_iter().zip(ecx) {
            entries.push(kvm_cpuid_entry2 { index, ..entry(0xd, 0, 0, ecx, 0) });
        }
        entries
    }

    fn find(entries: &[kvm_cpuid_entry2], function: u32, index: u32) -> kvm_cpuid_entry2 {
        *entries.iter().find(|e| e.function == function && e.index == index).unwrap()
    }

    /// All leaves report the vCPU's own id and the same vCPU count.
    #[test]
    fn topology_matches_the_vcpu_count() {
        for (vcpus, bits) in [(1, 0), (2, 1), (3, 2), (8, 3)] {
            for id in 0..vcpus {
                let entries = adapt(&host(), id, vcpus);
                assert_eq!(find(&entries, FEATURES, 0).ebx, 0x0800 | vcpus << 16 | id << 24);
                assert_eq!(find(&entries, FEATURES, 0).edx >> 28 & 1 == 1, vcpus > 1);
                assert_eq!(find(&entries, SIZES, 0).ecx, bits << 12 | (vcpus - 1));
                let cores = find(&entries, TOPOLOGY, 1);
                assert_eq!((cores.eax, cores.ebx, cores.ecx, cores.edx), (bits, vcpus, 0x201, id));
                assert_eq!(find(&entries, TOPOLOGY, 0).edx, id);
            }
        }
    }

    /// Linux searches for an idle CPU among those that share the last-level cache.
    #[test]
    fn all_vcpus_share_the_l3_and_nothing_else() {
        for leaf in [4, 0x8000_001d] {
            for vcpus in [1, 3, 8] {
                let entries = adapt(&host(), 0, vcpus);
                let sharing = |index| (find(&entries, leaf, index).eax >> 14 & 0xfff) + 1;
                assert_eq!([0, 1, 2].map(sharing), [1, 1, vcpus], "{leaf:#x}");
                assert_eq!(find(&entries, leaf, 2).eax & 0x3fff, 3 << 5 | 3);
            }
        }
    }

    /// KVM has the shadow-stack pointer in a register that is not saved.
    #[test]
    fn shadow_stacks_are_hidden() {
        let entries = adapt(&host(), 0, 1);
        let features = find(&entries, 7, 0);
        assert_eq!((features.ecx, features.edx), (!(1 << 7), !(1 << 20)));
        assert_eq!(find(&entries, 0xd, 1).ecx, !(1 << 11 | 1 << 12));
        let states: Vec<_> =
            entries.iter().filter(|e| e.function == 0xd).map(|e| e.index).collect();
        assert_eq!(states, [0, 1, 2]);
    }

    #[test]
    fn version_5_adds_a_name_and_asynchronous_page_faults() {
        let mut entries = adapt(&host(), 0, 1);
        entries.extend((NAME..NAME + 4).map(|leaf| entry(leaf, 7, 7, 7, 7)));
        let name = CpuName::parse("A CPU whose name needs all of the three leaves").unwrap();
        add_name_and_async_faults(&mut entries, Some(&name));
        let leaves = [0, 1, 2].map(|offset| find(&entries, NAME + offset, 0));
        let shown = CpuName::from_registers(leaves.map(|e| [e.eax, e.ebx, e.ecx, e.edx]));
        assert_eq!((shown, find(&entries, NAME + 3, 0).eax), (Some(name), 7));
        assert_eq!(find(&entries, KVM_FEATURES, 0).eax, KVM_FEATURES_KEPT | 0x4010);
        assert!(host_name().is_some());
    }

    #[test]
    fn non_migratable_features_are_hidden() {
        let entries = adapt(&host(), 0, 1);
        assert!(entries.iter().all(|e| e.function != AMD_SVM));
        assert_eq!(find(&entries, EXTENDED_FEATURES, 0).ecx & 1 << 2, 0);
        assert_eq!(find(&entries, POWER, 0).edx & 1 << 8, 0);
        assert_eq!(find(&entries, FEATURES, 0).ecx & 1 << 5, 0);
        assert_ne!(find(&entries, FEATURES, 0).ecx & 1 << 24, 0, "KVM has the deadline timer");
        assert_eq!(find(&entries, KVM_FEATURES, 0).eax, KVM_FEATURES_KEPT);
    }
}
