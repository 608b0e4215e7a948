//! The CPU features that are known to be safe for guests and to survive a migration. Machine
//! version 2 hides all others, so adding one here requires a new machine version, and
//! `versions.rs` must hide it from the older ones.
//!
//! Bits and names follow Linux (`arch/x86/include/asm/cpufeatures.h`, `asm/msr-index.h` and
//! `arch/x86/kvm/reverse_cpuid.h`). These features are left out on purpose:
//!
//! | feature | reason |
//! | --- | --- |
//! | AMX | its state needs a permission from the kernel, and more than the 4 KiB that are saved |
//! | AVX10, SGX, processor trace | they are described by leaves that are not compared |
//! | MPX | newer CPUs lack it, so it would only prevent migration |
//! | WAITPKG, MONITOR | a waiting guest would keep its core from the host |
//! | VMX, SVM, CET, performance counters | their state is not saved |

/// The leaf, subleaf and register of a CPUID word.
pub type Position = (u32, u32, u32);
/// Bit numbers with their names.
pub type NamedBits = &'static [(u32, &'static str)];

pub const EAX: u32 = 0;
pub const EBX: u32 = 1;
pub const ECX: u32 = 2;
pub const EDX: u32 = 3;

/// The known bits of CPUID.
#[rustfmt::skip]
pub const CPUID: &[(Position, NamedBits)] = &[
    ((0x1, 0, ECX), &[
        (0, "pni"), (1, "pclmulqdq"), (9, "ssse3"), (12, "fma"), (13, "cx16"), (17, "pcid"),
        (19, "sse4_1"), (20, "sse4_2"), (21, "x2apic"), (22, "movbe"), (23, "popcnt"),
        (24, "tsc_deadline_timer"), (25, "aes"), (26, "xsave"), (28, "avx"), (29, "f16c"),
        (30, "rdrand"), (31, "hypervisor"),
    ]),
    ((0x1, 0, EDX), &[
        (0, "fpu"), (1, "vme"), (2, "de"), (3, "pse"), (4, "tsc"), (5, "msr"), (6, "pae"),
        (7, "mce"), (8, "cx8"), (9, "apic"), (11, "sep"), (12, "mtrr"), (13, "pge"), (14, "mca"),
        (15, "cmov"), (16, "pat"), (17, "pse36"), (19, "clflush"), (23, "mmx"), (24, "fxsr"),
        (25, "sse"), (26, "sse2"), (27, "ss"), (28, "ht"),
    ]),
    ((0x6, 0, EAX), &[
        (2, "arat"),
    ]),
    ((0x7, 0, EBX), &[
        (0, "fsgsbase"), (1, "tsc_adjust"), (3, "bmi1"), (4, "hle"), (5, "avx2"),
        (6, "fdp_excptn_only"), (7, "smep"), (8, "bmi2"), (9, "erms"), (10, "invpcid"), (11, "rtm"),
        (13, "zero_fcs_fds"), (16, "avx512f"), (17, "avx512dq"), (18, "rdseed"), (19, "adx"),
        (20, "smap"), (21, "avx512ifma"), (23, "clflushopt"), (24, "clwb"), (28, "avx512cd"),
        (29, "sha_ni"), (30, "avx512bw"), (31, "avx512vl"),
    ]),
    ((0x7, 0, ECX), &[
        (1, "avx512vbmi"), (2, "umip"), (3, "pku"), (6, "avx512_vbmi2"), (8, "gfni"), (9, "vaes"),
        (10, "vpclmulqdq"), (11, "avx512_vnni"), (12, "avx512_bitalg"), (14, "avx512_vpopcntdq"),
        (16, "la57"), (22, "rdpid"), (25, "cldemote"), (27, "movdiri"), (28, "movdir64b"),
    ]),
    ((0x7, 0, EDX), &[
        (4, "fsrm"), (8, "avx512_vp2intersect"), (10, "md_clear"), (14, "serialize"),
        (16, "tsxldtrk"), (23, "avx512_fp16"), (26, "spec_ctrl"), (27, "intel_stibp"),
        (28, "flush_l1d"), (29, "arch_capabilities"), (31, "spec_ctrl_ssbd"),
    ]),
    ((0x7, 1, EAX), &[
        (0, "sha512"), (1, "sm3"), (2, "sm4"), (4, "avx_vnni"), (5, "avx512_bf16"),
        (7, "cmpccxadd"), (10, "fzrm"), (11, "fsrs"), (12, "fsrc"), (23, "avx_ifma"),
    ]),
    ((0x7, 1, EDX), &[
        (4, "avx_vnni_int8"), (5, "avx_ne_convert"), (10, "avx_vnni_int16"), (14, "prefetchiti"),
    ]),
    ((0x7, 2, EDX), &[
        (0, "intel_psfd"), (1, "ipred_ctrl"), (2, "rrsba_ctrl"), (3, "ddpd_u"), (4, "bhi_ctrl"),
        (5, "mcdt_no"),
    ]),
    ((0xd, 0, EAX), &[
        (0, "x87_state"), (1, "sse_state"), (2, "avx_state"), (5, "opmask_state"),
        (6, "zmm_hi256_state"), (7, "hi16_zmm_state"), (9, "pkru_state"),
    ]),
    ((0xd, 1, EAX), &[
        (0, "xsaveopt"), (1, "xsavec"), (2, "xgetbv1"), (3, "xsaves"),
    ]),
    ((0x4000_0001, 0, EAX), &[
        (0, "kvm_clocksource"), (1, "kvm_nop_io_delay"), (3, "kvm_clocksource2"),
        (5, "kvm_steal_time"), (6, "kvm_pv_eoi"), (7, "kvm_pv_unhalt"), (9, "kvm_pv_tlb_flush"),
        (11, "kvm_pv_send_ipi"), (13, "kvm_pv_sched_yield"), (24, "kvm_clocksource_stable_bit"),
    ]),
    ((0x8000_0001, 0, ECX), &[
        (0, "lahf_lm"), (1, "cmp_legacy"), (4, "cr8_legacy"), (5, "abm"), (6, "sse4a"),
        (7, "misalignsse"), (8, "3dnowprefetch"), (9, "osvw"), (11, "xop"), (16, "fma4"),
        (21, "tbm"), (22, "topoext"),
    ]),
    // AMD repeats most bits of leaf 1 here.
    ((0x8000_0001, 0, EDX), &[
        (0, "fpu"), (1, "vme"), (2, "de"), (3, "pse"), (4, "tsc"), (5, "msr"), (6, "pae"),
        (7, "mce"), (8, "cx8"), (9, "apic"), (11, "syscall"), (12, "mtrr"), (13, "pge"),
        (14, "mca"), (15, "cmov"), (16, "pat"), (17, "pse36"), (20, "nx"), (22, "mmxext"),
        (23, "mmx"), (24, "fxsr"), (25, "fxsr_opt"), (26, "pdpe1gb"), (27, "rdtscp"), (29, "lm"),
    ]),
    ((0x8000_0008, 0, EBX), &[
        (0, "clzero"), (2, "xsaveerptr"), (9, "wbnoinvd"), (12, "amd_ibpb"), (14, "amd_ibrs"),
        (15, "amd_stibp"), (17, "amd_stibp_always_on"), (19, "amd_ibrs_same_mode"),
        (24, "amd_ssbd"), (25, "virt_ssbd"), (26, "amd_ssb_no"), (28, "amd_psfd"), (29, "btc_no"),
        (30, "amd_ibpb_ret"),
    ]),
    ((0x8000_0021, 0, EAX), &[
        (0, "no_nested_data_bp"), (1, "wrmsr_xx_base_ns"), (2, "lfence_rdtsc"), (5, "verw_clear"),
        (6, "null_sel_clr_base"), (8, "autoibrs"), (9, "no_smm_ctl_msr"), (27, "sbpb"),
        (28, "ibpb_brtype"), (29, "srso_no"), (30, "srso_user_kernel_no"),
    ]),
    ((0x8000_0021, 0, ECX), &[
        (1, "tsa_sq_no"), (2, "tsa_l1_no"), (7, "tsa_fill_no"),
    ]),
];

/// The known bits of the MSR `IA32_ARCH_CAPABILITIES`.
#[rustfmt::skip]
pub const ARCH_CAPABILITIES: NamedBits = &[
    (0, "rdcl_no"), (1, "ibrs_all"), (2, "rsba"), (3, "skip_vmentry_l1dflush"), (4, "ssb_no"),
    (5, "mds_no"), (6, "pschange_mc_no"), (7, "tsx_ctrl_msr"), (8, "taa_no"), (13, "sbdr_ssdp_no"),
    (14, "fbsdp_no"), (15, "psdp_no"), (17, "fb_clear"), (19, "rrsba"), (20, "bhi_no"),
    (24, "pbrsb_no"), (26, "gds_no"), (27, "rfds_no"), (28, "rfds_clear"), (62, "its_no"),
];

/// A mask of these bits.
pub fn mask(bits: NamedBits) -> u64 {
    bits.iter().map(|(bit, _)| 1 << bit).sum()
}
