//! Tests of the mitigations that Linux chooses in a guest, for every pair of generations.
//!
//! The CPUs in this file were not recorded. Each is a recorded one with another signature, and with
//! the differences that matter here.

use std::collections::BTreeSet;

use super::*;

const LEAF_21_EAX: Position = (0x8000_0021, 0, EAX);
const LEAF_21_ECX: Position = (0x8000_0021, 0, ECX);
/// TSA_SQ_NO, TSA_L1_NO and TSA_FILL_NO, as Linux 6.12.124 sets them on Zen 1 and 2.
const TSA_NO: u32 = 0x86;

/// Without INVPCID, PKU, VAES, PSFD and SBPB, but with IBPB_BRTYPE.
const ROME: Server = Server { signature: 0x830f10, ..MILAN }
    .with((7, 0, EBX), 0x219c01ab)
    .with((7, 0, ECX), 0x400004)
    .with((0xd, 0, EAX), 0x7)
    .with((0x8000_0008, 0, EBX), 0x302d205)
    .with(LEAF_21_EAX, 0x10000245)
    .with(LEAF_21_ECX, TSA_NO);
/// Also without CLWB, UMIP, RDPID, IBRS and STIBP.
const NAPLES: Server = Server { signature: 0x800f12, ..ROME }
    .with((7, 0, EBX), 0x209c01ab)
    .with((7, 0, ECX), 0)
    .with((7, 0, EDX), 0x20000000)
    .with((0x8000_0008, 0, EBX), 0x2001005);
/// With AVX-VNNI and SRSO_USER_KERNEL_NO.
const TURIN: Server =
    Server { signature: 0xb00f21, ..GENOA }.with((7, 1, EAX), 0x30).with(LEAF_21_EAX, 0x58000367);
const SKYLAKE: Server = Server { signature: 0x50654, arch_capabilities: 0xc00004c, ..CASCADE_LAKE }
    .with((7, 0, ECX), 0xc);
/// Without AVX-512, and with RFDS_CLEAR instead of RFDS_NO.
const RAPTOR_LAKE: Server =
    Server { signature: 0xb0671, arch_capabilities: 0x400000001408e0eb, ..SAPPHIRE_RAPIDS }
        .with((7, 0, EBX), 0x219c27eb)
        .with((7, 0, ECX), 0x1840078c)
        .with((7, 0, EDX), 0xbc004410)
        .with((0xd, 0, EAX), 0x207);
/// An Atom C3000, without AVX2, and with RFDS_CLEAR.
const DENVERTON: Server = Server { signature: 0x506f1, arch_capabilities: 0x14000069, ..BROADWELL }
    .with((7, 0, EBX), 0x140283);

/// Each generation, with the mitigations that its guests need and that not every guest enables.
const GENERATIONS: [(Server, &[&str]); 13] = [
    (DENVERTON, &["ibpb", "verw"]),
    (BROADWELL, &["ibpb", "swapgs", "pti", "verw"]),
    (SKYLAKE, &["ibpb", "swapgs", "pti", "verw", "ibrs", "its"]),
    (CASCADE_LAKE, &["ibpb", "swapgs", "ibrs", "its"]),
    (ICE_LAKE, &["ibpb", "swapgs", "its"]),
    (RAPTOR_LAKE, &["ibpb", "swapgs", "verw"]),
    (SAPPHIRE_RAPIDS, &["ibpb", "swapgs"]),
    (GRANITE_RAPIDS, &["ibpb", "swapgs"]),
    (NAPLES, &["ibpb", "untrained return", "div0"]),
    (ROME, &["ibpb", "untrained return"]),
    (MILAN, &["ibpb", "safe ret for family 0x19", "verw"]),
    (GENOA, &["ibpb", "safe ret for family 0x19", "verw"]),
    (TURIN, &["ibpb", "verw"]),
];

/// The mitigations that Linux 6.12 enables with these registers, for the signatures in this file.
fn linux_enables((model, cpuid): &(CpuFeatures, Vec<kvm_cpuid_entry2>)) -> BTreeSet<&'static str> {
    let flag = |at, bit: u32| read(cpuid, at) >> bit & 1 == 1;
    let msr = |bit: u32| flag((7, 0, EDX), 29) && model.arch_capabilities >> bit & 1 == 1;
    let (signature, spec_ctrl) = (read(cpuid, SIGNATURE), flag((7, 0, EDX), 26));
    let mut chosen = vec![("ibpb", spec_ctrl || flag((0x8000_0008, 0, EBX), 12))];
    if model.vendor == "GenuineIntel" {
        let is_atom = signature == DENVERTON.signature;
        let has_retbleed = signature >> 4 == 0x5065 || msr(2);
        chosen.extend([
            ("swapgs", !is_atom),
            ("pti", !msr(0)),
            // For MDS or RFDS.
            ("verw", !is_atom && !msr(5) || !msr(27) && msr(28)),
            ("ibrs", msr(1) || has_retbleed && spec_ctrl),
            ("its", !msr(62) && !flag((7, 2, EDX), 4)),
        ]);
    } else {
        let family = 0xf + (signature >> 20);
        let has_srso = !flag(LEAF_21_EAX, 29) && !flag(LEAF_21_EAX, 30);
        chosen.extend([
            ("untrained return", family == 0x17 && !flag((0x8000_0008, 0, EBX), 29)),
            ("div0", signature == NAPLES.signature),
            ("safe ret for family 0x19", family == 0x19 && has_srso),
            // For TSA.
            ("verw", read(cpuid, LEAF_21_ECX) & TSA_NO != TSA_NO),
        ]);
    }
    chosen.into_iter().filter_map(|(name, is_enabled)| is_enabled.then_some(name)).collect()
}

fn versions() -> impl Iterator<Item = MachineVersion> {
    (2..=MachineVersion::LATEST.number()).map(MachineVersion::from)
}

#[test]
fn a_guest_has_the_mitigations_of_every_node_on_which_it_may_run() {
    let servers = GENERATIONS.map(|(server, _)| server);
    // Each server alone, with one other, and with all; and with one whose microcode is outdated.
    let pairs = servers.iter().chain([&BROADWELL_2017]).map(std::slice::from_ref);
    let clusters = Vec::from_iter(pairs.chain([&servers[..]]));
    for (version, (from, own_needs)) in versions().flat_map(|it| GENERATIONS.map(|one| (it, one))) {
        let models = GENERATIONS.map(|(to, needs)| (to.reported().for_machine(version), needs));
        for others in &clusters {
            let guest = from.boot_version(version, others);
            let enabled = linux_enables(&guest);
            let allowed = models.iter().filter(|(to, _)| to.incompatibility(&guest.0).is_none());
            for need in allowed.flat_map(|(_, needs)| *needs).chain(own_needs) {
                let others = Vec::from_iter(others.iter().map(|other| other.signature));
                let from = from.signature;
                assert!(enabled.contains(need), "{need}: {from:x}, {others:x?}, version {version}");
            }
        }
    }
}

#[test]
fn only_zen_1_and_2_cannot_share_a_baseline_with_zen_3_and_4() {
    let servers = GENERATIONS.map(|(server, _)| server);
    for (from, to) in servers.into_iter().flat_map(|from| servers.map(|to| (from, to))) {
        let is_among = |group: [Server; 2]| group.contains(&from) || group.contains(&to);
        let is_apart =
            from.vendor != to.vendor || is_among([NAPLES, ROME]) && is_among([MILAN, GENOA]);
        let obstacle = to.model().incompatibility(&from.boot(&[to]).0);
        assert_eq!(obstacle.is_some(), is_apart, "{from:x?} to {to:x?}: {obstacle:?}");
    }
    let all = [NAPLES, ROME, MILAN, GENOA, TURIN];
    let shown = all.map(|server| server.boot(&all).0.signature);
    assert_eq!(shown, [NAPLES, NAPLES, MILAN, MILAN, MILAN].map(|server| server.signature));
}

/// 0.5.0 gave such a guest the signature of Rome on both.
#[test]
fn a_running_guest_with_the_features_of_rome_and_milan_is_safe_on_only_one() {
    for version in versions() {
        let [rome, milan] = [ROME, MILAN].map(|server| server.reported().for_machine(version));
        let (as_rome, as_milan) = (milan.limited_to(&rome), rome.limited_to(&milan));
        assert_eq!(
            (rome.incompatibility(&as_rome), milan.incompatibility(&as_milan)),
            (None, None)
        );
        assert!(milan.incompatibility(&as_rome).unwrap().contains("affected by SRSO,"));
        assert!(rome.incompatibility(&as_milan).unwrap().contains("affected by Retbleed,"));
    }
}

#[test]
fn before_version_7_a_guest_sees_cascade_lake_instead_of_broadwell() {
    let (model, _) = BROADWELL.boot_version(6.into(), &[CASCADE_LAKE]);
    assert_eq!(model.signature, CASCADE_LAKE.signature);
    assert_eq!(BROADWELL.reported().incompatibility(&model), None);
}

#[test]
fn zen_2_guests_are_free_of_tsa_from_version_8() {
    let bits =
        |version: u32, others| read(&ROME.boot_version(version.into(), others).1, LEAF_21_ECX);
    assert_eq!([bits(7, &[]), bits(8, &[]), bits(8, &[TURIN])], [0x6, TSA_NO, 0]);
}
