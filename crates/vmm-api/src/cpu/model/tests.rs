//! Tests with the registers of server CPUs.
//!
//! Except for Broadwell and those that are derived from another, the values were recorded under Linux
//! 6.18 by the Firecracker project (Apache-2.0; `tests/data/cpu_template_helper/` at commit
//! 81b38b9da). Three of its changes are undone here: it requests the AMX state, and it hides WAITPKG
//! and AMD's ARCH_CAPABILITIES bit.

mod mitigations;

use drover_types::MachineVersion;

use super::*;

const RSBA: u64 = 1 << 2;

#[derive(Debug, Clone, Copy, PartialEq)]
struct Server {
    vendor: &'static [u8; 12],
    signature: u32,
    address_sizes: u32,
    arch_capabilities: u64,
    /// The values of [`REGISTERS`].
    features: [u32; 15],
}

const REGISTERS: [Position; 15] = [
    (0x1, 0, ECX),
    (0x1, 0, EDX),
    (0x7, 0, EBX),
    (0x7, 0, ECX),
    (0x7, 0, EDX),
    (0x7, 1, EAX),
    (0x7, 1, EDX),
    (0x7, 2, EDX),
    (0xd, 0, EAX),
    (0xd, 1, EAX),
    (0x24, 0, EBX),
    (0x8000_0001, 0, ECX),
    (0x8000_0008, 0, EBX),
    (0x8000_0021, 0, EAX),
    (0x8000_0021, 0, ECX),
];
/// A Xeon E5-2650 v4 under KVM, as the libvirt project recorded it before the microcode for Spectre
/// (`tests/cputestdata/x86_64-cpuid-Xeon-E5-2650-v4*.xml`). ARCH_CAPABILITIES with PSCHANGE_MC_NO,
/// which today's KVM emulates on every Intel CPU, is added here.
const BROADWELL_2017: Server = Server {
    vendor: b"GenuineIntel",
    signature: 0x406f1,
    address_sizes: 0x302e,
    arch_capabilities: 0x40,
    features: [
        0xf7fa3203, 0xf8bfbff, 0x1c0fbb, 0x0, 0x20000000, 0x0, 0x0, 0x0, 0x7, 0x1, 0x0, 0x121, 0x0,
        0x0, 0x0,
    ],
};
/// With MD_CLEAR, SPEC_CTRL, STIBP, FLUSH_L1D and SSBD, which later microcode has added.
const BROADWELL: Server =
    BROADWELL_2017.with((7, 0, EDX), 0xbc000400).with((0x8000_0008, 0, EBX), 0x100d000);
const CASCADE_LAKE: Server = Server {
    vendor: b"GenuineIntel",
    signature: 0x50657,
    address_sizes: 0x2e302e,
    arch_capabilities: 0xc0aa0eb,
    features: [
        0xf7fa3203, 0xf8bfbff, 0xd19f67eb, 0x80c, 0xbc000400, 0x0, 0x0, 0x0, 0x2ff, 0xf, 0x0,
        0x121, 0x100d000, 0x0, 0x0,
    ],
};
const ICE_LAKE: Server = Server {
    vendor: b"GenuineIntel",
    signature: 0x606a6,
    address_sizes: 0x2e392e,
    arch_capabilities: 0xc02a0eb,
    features: [
        0xf7fa3207, 0xfabfbff, 0xf1bf27eb, 0x415f4e, 0xbc000410, 0x0, 0x0, 0x1, 0x2e7, 0xf, 0x0,
        0x121, 0x100d200, 0x0, 0x0,
    ],
};
const SAPPHIRE_RAPIDS: Server = Server {
    vendor: b"GenuineIntel",
    signature: 0x806f8,
    address_sizes: 0x2e392e,
    arch_capabilities: 0x400000000c08e0eb,
    features: [
        0xf7fa3207, 0xfabfbff, 0xf1bf27eb, 0x1b415fee, 0xbfd14410, 0x1c30, 0x0, 0x17, 0x2e7, 0x1f,
        0x0, 0x121, 0x100d200, 0x0, 0x0,
    ],
};
const GRANITE_RAPIDS: Server = Server {
    vendor: b"GenuineIntel",
    signature: 0xa06d1,
    address_sizes: 0x343934,
    arch_capabilities: 0x400000000d08e0eb,
    features: [
        0xf7fa3207, 0xfabfbff, 0xf1bf27eb, 0x1b415fee, 0xbfd14410, 0x201c30, 0x84000, 0x3f, 0x2e7,
        0x1f, 0x70001, 0x121, 0x4100d200, 0x0, 0x0,
    ],
};
const MILAN: Server = Server {
    vendor: b"AuthenticAMD",
    signature: 0xa00f11,
    address_sizes: 0x303030,
    arch_capabilities: 0x0,
    features: [
        0xf7fa3203, 0x78bfbff, 0x219c05ab, 0x40068c, 0xa8000000, 0x0, 0x0, 0x0, 0x207, 0xf, 0x0,
        0xc003f3, 0x130ad205, 0x18000265, 0x0,
    ],
};
const GENOA: Server = Server {
    vendor: b"AuthenticAMD",
    signature: 0xa10f11,
    address_sizes: 0x343934,
    arch_capabilities: 0x0,
    features: [
        0xf7fa3203, 0x78bfbff, 0xf1bf07ab, 0x415fce, 0xbc000010, 0x20, 0x0, 0x0, 0x2e7, 0xf, 0x0,
        0xc003f3, 0x530ad205, 0x18000367, 0x0,
    ],
};
const SERVERS: [Server; 7] =
    [BROADWELL, CASCADE_LAKE, ICE_LAKE, SAPPHIRE_RAPIDS, GRANITE_RAPIDS, MILAN, GENOA];

impl Server {
    /// The server with another value in one register.
    const fn with(mut self, (leaf, subleaf, register): Position, value: u32) -> Self {
        let mut index = 0;
        while REGISTERS[index].0 != leaf
            || REGISTERS[index].1 != subleaf
            || REGISTERS[index].2 != register
        {
            index += 1;
        }
        self.features[index] = value;
        self
    }

    /// The result of KVM_GET_SUPPORTED_CPUID.
    fn supported(&self) -> Vec<kvm_cpuid_entry2> {
        let name = |at: usize| u32::from_le_bytes(self.vendor[at..at + 4].try_into().unwrap());
        let others = [
            ((0, 0, EAX), 0x24),
            ((0, 0, EBX), name(0)),
            ((0, 0, EDX), name(4)),
            ((0, 0, ECX), name(8)),
            (SIGNATURE, self.signature),
            (ADDRESS_SIZES, self.address_sizes),
        ];
        let mut entries = std::collections::BTreeMap::new();
        for ((function, index, register), value) in
            REGISTERS.into_iter().zip(self.features).chain(others)
        {
            let entry = kvm_cpuid_entry2 { function, index, ..Default::default() };
            *registers(entries.entry((function, index)).or_insert(entry))[register as usize] =
                value;
        }
        entries.into_values().collect()
    }

    /// The model that the server's agent reports.
    fn reported(&self) -> CpuFeatures {
        of_host(&self.supported(), self.arch_capabilities)
    }

    fn model(&self) -> CpuFeatures {
        self.reported().for_machine(MachineVersion::LATEST)
    }

    /// The CPU of a guest that starts here in a cluster with these other servers.
    fn boot(&self, others: &[Self]) -> (CpuFeatures, Vec<kvm_cpuid_entry2>) {
        self.boot_version(MachineVersion::LATEST, others)
    }

    fn boot_version(
        &self,
        version: MachineVersion,
        others: &[Self],
    ) -> (CpuFeatures, Vec<kvm_cpuid_entry2>) {
        let model = |server: &Self| server.reported().for_machine(version);
        let baselines = CpuFeatures::baselines(others.iter().chain([self]).map(model));
        let model = model(self).limited_to(model(self).choose_baseline(&baselines).unwrap());
        let mut entries = cpuid::adapt(&self.supported(), 0, 1);
        apply(&model, &mut entries);
        (model, entries)
    }

    /// Whether all that a guest was told is true here, judged by the raw registers.
    fn is_safe_for(&self, (model, entries): &(CpuFeatures, Vec<kvm_cpuid_entry2>)) -> bool {
        const RRSBA: u64 = 1 << 19;
        let (told, real) = (model.arch_capabilities, self.arch_capabilities);
        let is_mmio_immune = real >> 13 & 7 == 7;
        // Linux knows from this model's number that it is affected by Retbleed.
        let real = if *self == CASCADE_LAKE { real | RSBA } else { real };
        let harmless = RSBA | RRSBA | if is_mmio_immune { FB_CLEAR } else { 0 };
        // RFDS_CLEAR is harmless with RFDS_NO.
        let harmless = harmless | (real & 1 << 27) << 1;
        model.vendor.as_bytes() == self.vendor
            && REGISTERS
                .into_iter()
                .zip(self.features)
                .all(|(at, has)| read(entries, at) & !has == 0)
            && read(entries, ADDRESS_SIZES) & 0xff <= self.address_sizes & 0xff
            && read(entries, ADDRESS_SIZES) & 0xff00 <= self.address_sizes & 0xff00
            && told & !real & !harmless == 0
            && real & !told & (RSBA | RRSBA) == 0
    }
}

fn pairs() -> impl Iterator<Item = (Server, Server)> {
    SERVERS.into_iter().flat_map(|from| SERVERS.map(|to| (from, to)))
}

#[test]
fn a_move_to_a_node_that_joined_later_is_refused_exactly_if_it_is_unsafe() {
    let mut allowed = Vec::new();
    for (from, to) in pairs() {
        let guest = from.boot(&[]);
        let planned = to.model().incompatibility(&guest.0);
        assert_eq!(planned.is_none(), to.is_safe_for(&guest), "{from:x?} to {to:x?}: {planned:?}");
        let at_destination = to.model().limited_to(&guest.0).incompatibility(&guest.0);
        assert_eq!(at_destination.is_some(), planned.is_some());
        allowed.extend((planned.is_none() && from != to).then_some((from, to)));
    }
    assert!(allowed.contains(&(MILAN, GENOA)) && allowed.contains(&(CASCADE_LAKE, ICE_LAKE)));
}

#[test]
fn a_guest_with_the_baseline_of_two_servers_is_the_same_and_safe_on_both() {
    for (from, to) in pairs().filter(|(from, to)| from.vendor == to.vendor) {
        let guest = from.boot(&[to]);
        assert_eq!(guest, to.boot(&[from]));
        assert!(to.is_safe_for(&guest), "{from:x?} to {to:x?}");
        assert_eq!(to.model().incompatibility(&guest.0), None);
    }
}

#[test]
fn a_guest_expects_the_vulnerabilities_of_every_server() {
    let bits = |model: CpuFeatures| [14, 62, 19, 17].map(|bit| model.arch_capabilities >> bit & 1);
    // FBSDP_NO, ITS_NO, RRSBA and FB_CLEAR.
    assert_eq!(bits(SAPPHIRE_RAPIDS.boot(&[]).0), [1, 1, 1, 1]);
    assert_eq!(bits(ICE_LAKE.boot(&[]).0), [0, 0, 0, 1]);
    let (mixed, entries) = SAPPHIRE_RAPIDS.boot(&[ICE_LAKE]);
    assert_eq!(bits(mixed), [0, 0, 1, 1]);
    assert_eq!(read(&entries, SIGNATURE), ICE_LAKE.signature);
    assert_eq!(SAPPHIRE_RAPIDS.model().missing(&ICE_LAKE.model()).unwrap(), "rrsba immunity");
}

/// Linux does not expect Retbleed on a Broadwell, unless it has RSBA.
#[test]
fn a_guest_that_sees_a_broadwell_expects_the_retbleed_of_a_cascade_lake() {
    for server in SERVERS {
        assert_eq!(server.model().arch_capabilities & RSBA != 0, server == CASCADE_LAKE);
    }
    let (mixed, entries) = CASCADE_LAKE.boot(&[BROADWELL]);
    assert_eq!(read(&entries, SIGNATURE), BROADWELL.signature);
    assert_eq!(mixed.arch_capabilities & RSBA, RSBA);
    let missing = CASCADE_LAKE.model().missing(&BROADWELL.boot(&[]).0).unwrap();
    assert!(missing.contains("rsba immunity"), "{missing}");
}

#[test]
fn only_amd_guests_see_cmp_legacy() {
    for server in SERVERS {
        let mut entries = cpuid::adapt(&server.supported(), 0, 2);
        apply(&server.model(), &mut entries);
        let has_flag = read(&entries, (0x8000_0001, 0, ECX)) & 1 << 1 != 0;
        assert_eq!(has_flag, server.vendor == b"AuthenticAMD", "{server:x?}");
    }
}

/// Their running guests have both the flag and the missing bit, and must keep migrating.
#[test]
fn machine_versions_before_7_keep_cmp_legacy_and_lack_rsba() {
    for version in (2..7).map(MachineVersion::from) {
        let model = CASCADE_LAKE.reported().for_machine(version);
        assert_eq!(model.arch_capabilities, CASCADE_LAKE.arch_capabilities);
        assert_eq!(model.bits_at((0x8000_0001, 0, ECX)), 0x123);
    }
}

/// Skylake's KVM rejects the MSR with which such a guest has switched TSX off.
#[test]
fn a_guest_that_controls_tsx_needs_a_host_that_does() {
    let older =
        Server { arch_capabilities: CASCADE_LAKE.arch_capabilities & !(1 << 7), ..CASCADE_LAKE };
    assert_eq!(older.model().missing(&CASCADE_LAKE.boot(&[]).0).unwrap(), "tsx_ctrl_msr");
    assert_eq!(older.model().missing(&CASCADE_LAKE.boot(&[older]).0), None);
}

#[test]
fn amd_guests_do_not_see_arch_capabilities() {
    let (model, entries) = Server { arch_capabilities: 0x69, ..GENOA }.boot(&[]);
    assert_eq!((read(&entries, (7, 0, EDX)) >> 29 & 1, model.arch_capabilities), (0, 0));
}

#[test]
fn amx_avx10_and_waitpkg_are_hidden() {
    let (supported, (_, entries)) = (GRANITE_RAPIDS.supported(), GRANITE_RAPIDS.boot(&[]));
    for (at, bits) in [
        ((7, 0, EDX), 1 << 22 | 1 << 24 | 1 << 25),
        ((7, 1, EAX), 1 << 21),
        ((0xd, 1, EAX), 1 << 4),
        ((7, 1, EDX), 1 << 19),
        ((0x24, 0, EBX), 0x70001),
        ((7, 0, ECX), 1 << 5),
    ] {
        assert_eq!((read(&supported, at) & bits, read(&entries, at) & bits), (bits, 0), "{at:x?}");
    }
}

#[test]
fn a_future_cpu_exposes_only_known_leaves_and_states() {
    let leaves = (0..0x40).chain(0x8000_0000..0x8000_0040);
    let subleaves = leaves.flat_map(|leaf| {
        (0..if matches!(leaf, 7 | 0xd) { 64 } else { 1 }).map(move |index| (leaf, index))
    });
    let entry = |(function, index)| {
        let (eax, ebx) = if function == 0xd && index >= 2 { (64, 1000 * index) } else { (!0, !0) };
        kvm_cpuid_entry2 { function, index, eax, ebx, ecx: !0, edx: !0, ..Default::default() }
    };
    let mut entries: Vec<_> = subleaves.map(entry).collect();
    apply(&of_host(&entries, !0), &mut entries);
    let subleaves =
        |leaf| Vec::from_iter(entries.iter().filter(|e| e.function == leaf).map(|e| e.index));
    assert_eq!((subleaves(7), subleaves(0xd)), (vec![0, 1, 2], vec![0, 1, 2, 5, 6, 7, 9]));
    assert_eq!(read(&entries, (0xd, 0, ECX)), 9064, "the end of the last state");
    for at in [(7, 1, EBX), (0xd, 0, EDX), (0xd, 1, ECX), (0x1d, 0, EAX), (0x8000_001f, 0, EAX)] {
        assert_eq!(read(&entries, at), 0, "{at:x?}");
    }
}
