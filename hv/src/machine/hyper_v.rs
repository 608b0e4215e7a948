//! Hyper-V enlightenments for Windows guests, as implemented by KVM. Without the Hyper-V clock and
//! timers, Windows programs the legacy PC devices thousands of times per second.
//!
//! Leaves, bits and registers are those of Microsoft's "Hypervisor Top-Level Functional
//! Specification". KVM's own leaves move up, as in QEMU: Linux finds them there and prefers them.

use drover_types::MachineVersion;
use drover_vmm_api::config::HyperVHint;
use kvm_bindings::{
    KVM_CAP_HYPERV_SYNIC2, KVM_EXIT_HYPERV_HCALL, kvm_cpuid_entry2, kvm_enable_cap, kvm_run,
};
use kvm_ioctls::{Error, VcpuFd};

/// The first hypervisor leaf, and the offset of KVM's leaves from Hyper-V's.
const FIRST: u32 = 0x4000_0000;
const KVM_OFFSET: u32 = 0x100;
const LAST: u32 = FIRST + 5;

/// Guest privileges (EAX of the third leaf): run time, reference counter, synthetic interrupt
/// controller and timers, APIC MSRs, hypercalls, vCPU index, reference TSC page and frequency MSRs.
const ACCESS: u32 = 1 | 1 << 1 | 1 << 2 | 1 << 3 | 1 << 4 | 1 << 5 | 1 << 6 | 1 << 9 | 1 << 11;
/// EDX of the same leaf: the frequency MSRs are available.
const FREQUENCIES: u32 = 1 << 8;
/// Recommendations to the guest. Writes to the APIC's MSRs always exit, even with APICv or AVIC.
const USE_APIC_MSRS: u32 = 1 << 3;
const RELAX_TIMING: u32 = 1 << 5;
/// The guest should never report spinlock waits.
const NO_SPIN_NOTICE: u32 = u32::MAX;
/// Further recommendations from machine version 4. Every kernel that can run this version handles
/// the hypercalls, and they have no state.
const FLUSH_TLBS_BY_HYPERCALL: u32 = 1 << 2;
const SEND_IPIS_BY_HYPERCALL: u32 = 1 << 10;
/// KVM turns APIC virtualisation off for AutoEOI. This does not depend on the node's CPU, because
/// the guest may migrate.
const AVOID_AUTO_EOI: u32 = 1 << 9;
/// Attempts to take a spinlock before the guest yields to KVM, as in Hyper-V 2016.
const SPIN_ATTEMPTS: u32 = 0xfff;

/// MSRs of the synthetic interrupt controller and timers; KVM lists only two of them for saving.
/// They are restored in this order, because timers send messages through the controller.
const REGISTERS: [std::ops::RangeInclusive<u32>; 4] = [
    0x4000_0080..=0x4000_0080,
    0x4000_0082..=0x4000_0083,
    0x4000_0090..=0x4000_009f,
    0x4000_00b0..=0x4000_00b7,
];

/// Adds the Hyper-V leaves to a vCPU's CPUID.
pub(super) fn show(
    cpuid: &mut Vec<kvm_cpuid_entry2>,
    vcpus: u32,
    version: MachineVersion,
    disabled: &[HyperVHint],
) {
    for entry in cpuid.iter_mut().filter(|entry| (FIRST..=LAST).contains(&entry.function)) {
        if entry.function == FIRST {
            // EAX holds the number of KVM's highest leaf.
            entry.eax += KVM_OFFSET;
        }
        entry.function += KVM_OFFSET;
    }
    let word = |text: &[u8; 4]| u32::from_le_bytes(*text);
    let has = |hint| version.has_hyper_v_hints() && !disabled.contains(&hint);
    let recommendations = [
        (RELAX_TIMING, true),
        (USE_APIC_MSRS, !version.keeps_apic_virtualization()),
        (AVOID_AUTO_EOI, version.has_hyper_v_hints()),
        (FLUSH_TLBS_BY_HYPERCALL, has(HyperVHint::TlbFlush)),
        (SEND_IPIS_BY_HYPERCALL, has(HyperVHint::Ipi)),
    ];
    let recommendations = recommendations.iter().filter(|(_, is_on)| *is_on).map(|(bit, _)| bit);
    let spins = if has(HyperVHint::Spinlocks) { SPIN_ATTEMPTS } else { NO_SPIN_NOTICE };
    let leaves = [
        [LAST, word(b"Micr"), word(b"osof"), word(b"t Hv")],
        [word(b"Hv#1"), 0, 0, 0],
        // Report the version of Windows Server 2016.
        [14393, 10 << 16, 0, 0],
        [ACCESS, 0, 0, FREQUENCIES],
        [recommendations.sum(), spins, 0, 0],
        [vcpus, vcpus, 0, 0],
    ];
    cpuid.extend((FIRST..).zip(leaves).map(|(function, [eax, ebx, ecx, edx])| kvm_cpuid_entry2 {
        function,
        eax,
        ebx,
        ecx,
        edx,
        ..Default::default()
    }));
}

/// Enables the synthetic interrupt controller (SynIC), which KVM's synthetic timers require.
pub(super) fn enable(vcpu: &VcpuFd) -> Result<(), Error> {
    vcpu.enable_cap(&kvm_enable_cap { cap: KVM_CAP_HYPERV_SYNIC2, ..Default::default() })
}

/// Adds the Hyper-V MSRs to the list saved with a vCPU's state.
pub(super) fn add_registers(saved: &mut Vec<u32>) {
    saved.retain(|register| !REGISTERS.iter().any(|range| range.contains(register)));
    saved.extend(REGISTERS.into_iter().flatten());
}

/// Handles a Hyper-V exit: either the guest moved the interrupt controller's pages, which KVM has
/// handled, or it made a hypercall that was not advertised.
pub(super) fn answer(run: &mut kvm_run) {
    /// HV_STATUS_INVALID_HYPERCALL_CODE.
    const NO_SUCH_CALL: u64 = 2;
    // SAFETY: for this exit reason, KVM has initialized this union member and, for a hypercall, the
    // nested one. Both contain only integers.
    unsafe {
        let exit = &mut run.__bindgen_anon_1.hyperv;
        if exit.type_ == KVM_EXIT_HYPERV_HCALL {
            exit.u.hcall.result = NO_SUCH_CALL;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hyper_v_leaves_precede_kvm_leaves() {
        let kvm = |function, eax| kvm_cpuid_entry2 { function, eax, ..Default::default() };
        let mut cpuid = vec![kvm(1, 7), kvm(FIRST, FIRST + 1), kvm(FIRST + 1, 99)];
        show(&mut cpuid, 4, MachineVersion::LATEST, &[]);
        let eax =
            |leaf| cpuid.iter().filter(|e| e.function == leaf).map(|e| e.eax).collect::<Vec<_>>();
        assert_eq!(eax(1), [7]);
        assert_eq!(eax(FIRST), [0x4000_0005]);
        assert_eq!(eax(FIRST + 1), [u32::from_le_bytes(*b"Hv#1")]);
        assert_eq!(eax(FIRST + 3), [0xa7f]);
        assert_eq!(eax(0x4000_0100), [0x4000_0101]);
        assert_eq!(eax(0x4000_0101), [99]);
    }

    #[test]
    fn hints_follow_the_machine_version_and_the_switches() {
        let recommendations = |number: u32, disabled: &[HyperVHint]| {
            let mut cpuid = Vec::new();
            show(&mut cpuid, 4, number.into(), disabled);
            assert_eq!(cpuid[4].function, 0x4000_0004);
            (cpuid[4].eax, cpuid[4].ebx)
        };
        let expected = [(0x28, u32::MAX), (0x62c, 0xfff), (0x624, 0xfff)];
        assert_eq!([3, 4, 5].map(|number| recommendations(number, &[])), expected);
        assert_eq!(recommendations(4, &[HyperVHint::TlbFlush]), (0x628, 0xfff));
        let others = [HyperVHint::Ipi, HyperVHint::Spinlocks];
        assert_eq!(recommendations(5, &others), (0x224, u32::MAX));
    }

    #[test]
    fn each_register_is_saved_once() {
        let mut saved = vec![0x10, 0x4000_0080, 0x4000_0000, 0x4000_00b0];
        add_registers(&mut saved);
        assert_eq!(saved[..4], [0x10, 0x4000_0000, 0x4000_0080, 0x4000_0082]);
        assert_eq!((saved.len(), saved.last()), (2 + 1 + 2 + 16 + 8, Some(&0x4000_00b7)));
    }
}
