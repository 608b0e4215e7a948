//! The mitigations that a guest's kernel enables for the CPU that it sees.
//!
//! A guest chooses them once, at its boot, and partly by family and model. Fewer features therefore
//! do not make it safe everywhere: a guest may run on a host only if it has every mitigation that it
//! would have chosen for that host's own CPU.
//!
//! The rules are those of Linux 6.12 (`cpu_set_bug_bits` in `arch/x86/kernel/cpu/common.c`, and
//! `bugs.c` there) with its defaults, in a guest that has one thread in each core. GDS and SRBDS are
//! missing because only the host's microcode mitigates them. Spectre v1 and BHI are mitigated in
//! every guest.

use super::known::{EAX, EBX, ECX, EDX, Position};
use super::{RSBA, list};
use crate::v1::CpuFeatures;

type Flag = (Position, u32);

const RTM: Flag = ((7, 0, EBX), 1 << 11);
const SPEC_CTRL: Flag = ((7, 0, EDX), 1 << 26);
const SPEC_CTRL_SSBD: Flag = ((7, 0, EDX), 1 << 31);
const BHI_CTRL: Flag = ((7, 2, EDX), 1 << 4);
const AMD_IBPB: Flag = ((0x8000_0008, 0, EBX), 1 << 12);
const AMD_SSBD: Flag = ((0x8000_0008, 0, EBX), 1 << 24);
const VIRT_SSBD: Flag = ((0x8000_0008, 0, EBX), 1 << 25);
const AMD_SSB_NO: Flag = ((0x8000_0008, 0, EBX), 1 << 26);
const BTC_NO: Flag = ((0x8000_0008, 0, EBX), 1 << 29);
const IBPB_BRTYPE: Flag = ((0x8000_0021, 0, EAX), 1 << 28);
const SRSO_NO: Flag = ((0x8000_0021, 0, EAX), 1 << 29);
const SRSO_USER_KERNEL_NO: Flag = ((0x8000_0021, 0, EAX), 1 << 30);
const TSA_SQ_NO: Flag = ((0x8000_0021, 0, ECX), 1 << 1);
const TSA_L1_NO: Flag = ((0x8000_0021, 0, ECX), 1 << 2);
pub(super) const TSA_FILL_NO: Flag = ((0x8000_0021, 0, ECX), 1 << 7);

// Bits of `IA32_ARCH_CAPABILITIES`.
const RDCL_NO: u64 = 1;
const IBRS_ALL: u64 = 1 << 1;
const SSB_NO: u64 = 1 << 4;
const MDS_NO: u64 = 1 << 5;
const TAA_NO: u64 = 1 << 8;
/// SBDR_SSDP_NO, FBSDP_NO and PSDP_NO.
const MMIO_NO: u64 = 7 << 13;
pub(super) const RFDS_NO: u64 = 1 << 27;
pub(super) const RFDS_CLEAR: u64 = 1 << 28;
const ITS_NO: u64 = 1 << 62;

// Models of Intel's family 6.
/// Affected by Retbleed even if they lack RSBA.
const RETBLEED_MODELS: &[u32] = &[
    0x4e, 0x5e, 0x55, // Skylake, Cascade Lake and Cooper Lake
    0x8e, 0x9e, // Kaby Lake and Coffee Lake
    0xa5, 0xa6, // Comet Lake
    0x66, // Cannon Lake
    0x7e, // Ice Lake for laptops
    0x8a, // Lakefield
    0xa7, // Rocket Lake
];
const MMIO_MODELS: &[u32] = &[
    0x3f, 0x4f, 0x56, // Haswell and Broadwell for servers
    0x4e, 0x5e, 0x55, 0x8e, 0x9e, 0xa5, 0xa6, // Skylake to Comet Lake
    0x6a, 0x6c, 0x7e, 0xa7, // Ice Lake and Rocket Lake
    0x86, 0x8a, 0x96, 0x9c, // Tremont and Lakefield
];
/// Silvermont, Airmont and Xeon Phi, which lack SWAPGS, L1TF and Speculative Store Bypass.
const SILVERMONT_MODELS: &[u32] = &[0x37, 0x4a, 0x4d, 0x4c, 0x5a, 0x75, 0x57, 0x85];
/// These lack SWAPGS, L1TF and MDS.
const GOLDMONT_MODELS: &[u32] = &[0x5c, 0x5f, 0x7a];

#[derive(Clone, Copy, Debug)]
enum Mitigation {
    SpectreV2,
    StoreBypass,
    Meltdown,
    L1tf,
    Swapgs,
    Mds,
    Taa,
    Mmio,
    Rfds,
    Its,
    Retbleed,
    /// "Safe RET" for all but AMD's family 0x19.
    Srso,
    /// "Safe RET" for family 0x19, on which the other sequence has no effect.
    SrsoAlias,
    DivisionByZero,
    Tsa,
}

const MITIGATIONS: [(Mitigation, &str); 15] = [
    (Mitigation::SpectreV2, "Spectre v2"),
    (Mitigation::StoreBypass, "Speculative Store Bypass"),
    (Mitigation::Meltdown, "Meltdown"),
    (Mitigation::L1tf, "L1TF"),
    (Mitigation::Swapgs, "SWAPGS"),
    (Mitigation::Mds, "MDS"),
    (Mitigation::Taa, "TAA"),
    (Mitigation::Mmio, "MMIO Stale Data"),
    (Mitigation::Rfds, "RFDS"),
    (Mitigation::Its, "ITS"),
    (Mitigation::Retbleed, "Retbleed"),
    (Mitigation::Srso, "SRSO"),
    (Mitigation::SrsoAlias, "SRSO"),
    (Mitigation::DivisionByZero, "DIV0"),
    (Mitigation::Tsa, "TSA"),
];

impl Mitigation {
    /// Whether a guest that sees this CPU enables the mitigation.
    fn is_enabled(self, cpu: &CpuFeatures) -> bool {
        let lacks = |bits: u64| cpu.is_intel() && cpu.arch_capabilities & bits != bits;
        let is_atom = cpu.is_model(SILVERMONT_MODELS) || cpu.is_model(GOLDMONT_MODELS);
        let family = cpu.amd_family();
        let has_srso = || !cpu.has(SRSO_NO) && !cpu.has(SRSO_USER_KERNEL_NO);
        match self {
            // These two need controls that come with microcode.
            Self::SpectreV2 => cpu.has(SPEC_CTRL) || cpu.has(AMD_IBPB),
            Self::StoreBypass => {
                (cpu.has(SPEC_CTRL_SSBD) || cpu.has(AMD_SSBD) || cpu.has(VIRT_SSBD))
                    && cpu.arch_capabilities & SSB_NO == 0
                    && !cpu.has(AMD_SSB_NO)
                    && !cpu.is_model(SILVERMONT_MODELS)
            }
            Self::Meltdown => lacks(RDCL_NO),
            Self::L1tf => lacks(RDCL_NO) && !is_atom,
            Self::Swapgs => cpu.is_intel() && !is_atom,
            Self::Mds => lacks(MDS_NO) && !cpu.is_model(GOLDMONT_MODELS),
            Self::Taa => lacks(TAA_NO) && cpu.has(RTM),
            Self::Mmio => lacks(MMIO_NO) && cpu.is_model(MMIO_MODELS),
            Self::Rfds => lacks(RFDS_NO) && cpu.arch_capabilities & RFDS_CLEAR != 0,
            Self::Its => lacks(ITS_NO) && !cpu.has(BHI_CTRL),
            Self::Retbleed if cpu.is_intel() => {
                (cpu.is_retbleed_model() || cpu.arch_capabilities & RSBA != 0) && cpu.has(SPEC_CTRL)
            }
            Self::Retbleed => (0x15..=0x18).contains(&family) && !cpu.has(BTC_NO),
            // Without SMT, Linux relies on the microcode of Zen 1 and 2.
            Self::Srso if matches!(family, 0x17 | 0x18) => has_srso() && !cpu.has(IBPB_BRTYPE),
            Self::Srso => family == 0x1a && has_srso(),
            Self::SrsoAlias => family == 0x19 && has_srso(),
            Self::DivisionByZero => family == 0x17 && matches!(cpu.model(), 0..0x30 | 0x50..0x60),
            Self::Tsa => {
                (family == 0x17 || family >= 0x19)
                    && !(cpu.has(TSA_SQ_NO) && cpu.has(TSA_L1_NO) && cpu.has(TSA_FILL_NO))
            }
        }
    }

    /// Whether something else protects a guest that sees this CPU.
    fn is_replaced(self, guest: &CpuFeatures) -> bool {
        match self {
            // The same instruction clears all of these buffers.
            Self::Mmio | Self::Rfds => Self::Mds.is_enabled(guest),
            // KVM disables TSX for such a guest, except on CPUs that also need MDS's mitigation.
            Self::Taa => !guest.has(RTM) || Self::Mds.is_enabled(guest),
            Self::Retbleed => guest.arch_capabilities & IBRS_ALL != 0,
            _ => false,
        }
    }
}

impl CpuFeatures {
    /// Names the vulnerabilities of this host against which `guest` does not protect itself, if any.
    pub fn unmitigated_in(&self, guest: &Self) -> Option<String> {
        let omitted = MITIGATIONS.into_iter().filter(|(one, _)| {
            one.is_enabled(self) && !one.is_enabled(guest) && !one.is_replaced(guest)
        });
        let names: Vec<_> = omitted.map(|(_, name)| name.to_owned()).collect();
        let count = names.len();
        list(names, count)
    }

    pub(super) fn is_intel(&self) -> bool {
        self.vendor == "GenuineIntel"
    }

    pub(super) fn is_retbleed_model(&self) -> bool {
        self.is_model(RETBLEED_MODELS)
    }

    fn has(&self, (at, bit): Flag) -> bool {
        self.bits_at(at) & bit != 0
    }

    fn is_model(&self, intel_models: &[u32]) -> bool {
        self.is_intel() && self.family() == 6 && intel_models.contains(&self.model())
    }

    /// 0 for other vendors. Hygon's only family, 0x18, is derived from Zen 1.
    fn amd_family(&self) -> u32 {
        if matches!(&*self.vendor, "AuthenticAMD" | "HygonGenuine") { self.family() } else { 0 }
    }

    fn family(&self) -> u32 {
        match self.signature >> 8 & 0xf {
            0xf => 0xf + (self.signature >> 20 & 0xff),
            family => family,
        }
    }

    fn model(&self) -> u32 {
        self.signature >> 12 & 0xf0 | self.signature >> 4 & 0xf
    }
}
