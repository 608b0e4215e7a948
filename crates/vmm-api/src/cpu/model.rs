//! The CPU of machine version 2, in which all that a guest may rely on comes from a *CPU model*
//! that the scheduler can compare between nodes. Leaves and features that are not known are hidden.

#[cfg(test)]
mod tests;

use drover_proto::cpu::known::{self, EAX, EBX, ECX, EDX, Position};
use drover_proto::v1::{CpuFeatureWord, CpuFeatures};
use kvm_bindings::kvm_cpuid_entry2;

use super::cpuid;

/// The MSR in which Intel CPUs list the vulnerabilities that they do not have.
pub const MSR_ARCH_CAPABILITIES: u32 = 0x10a;
/// The VERW instruction clears the fill buffers.
const FB_CLEAR: u64 = 1 << 17;
/// MDS_NO, SBDR_SSDP_NO, FBSDP_NO and PSDP_NO.
const NO_STALE_DATA: u64 = 1 << 5 | 1 << 13 | 1 << 14 | 1 << 15;

const SIGNATURE: Position = (1, 0, EAX);
const ADDRESS_SIZES: Position = (0x8000_0008, 0, EAX);
const XSAVE_STATES: Position = (0xd, 0, EAX);
const HAS_ARCH_CAPABILITIES: (Position, u32) = ((7, 0, EDX), 1 << 29);
const HAS_FIVE_LEVEL_PAGING: (Position, u32) = ((7, 0, ECX), 1 << 16);
/// The legacy area and the header, which precede all other XSAVE states.
const XSAVE_BYTES_MIN: u32 = 576;

fn registers(entry: &mut kvm_cpuid_entry2) -> [&mut u32; 4] {
    [&mut entry.eax, &mut entry.ebx, &mut entry.ecx, &mut entry.edx]
}

fn read(entries: &[kvm_cpuid_entry2], (leaf, subleaf, register): Position) -> u32 {
    let entry = entries.iter().find(|entry| (entry.function, entry.index) == (leaf, subleaf));
    entry.map_or(0, |entry| [entry.eax, entry.ebx, entry.ecx, entry.edx][register as usize])
}

fn has(model: &CpuFeatures, (at, bit): (Position, u32)) -> bool {
    model.bits_at(at) & bit != 0
}

/// The vendor's name, such as `GenuineIntel`.
pub(crate) fn vendor(entries: &[kvm_cpuid_entry2]) -> String {
    let name = [EBX, EDX, ECX].map(|register| read(entries, (0, 0, register)).to_le_bytes());
    String::from_utf8_lossy(&name.concat()).into_owned()
}

/// The largest model that a host supports, without its TSC. The arguments are KVM's values.
pub(crate) fn of_host(supported: &[kvm_cpuid_entry2], arch_capabilities: u64) -> CpuFeatures {
    // Two vCPUs, so that the bits for a multi-core package are set.
    let entries = cpuid::adapt(supported, 0, 2);
    let vendor = vendor(&entries);
    let words = known::CPUID.iter().map(|&(at, bits)| {
        let mut bits = read(&entries, at) & known::mask(bits) as u32;
        // KVM also emulates this MSR on AMD, where Windows does not expect it and may crash.
        if at == HAS_ARCH_CAPABILITIES.0 && vendor != "GenuineIntel" {
            bits &= !HAS_ARCH_CAPABILITIES.1;
        }
        CpuFeatureWord { leaf: at.0, subleaf: at.1, register: at.2, bits }
    });
    // The third byte, if set, is the width that the host's nested page tables can map.
    let [physical, _, mappable, _] = read(&entries, ADDRESS_SIZES).to_le_bytes();
    let mut model = CpuFeatures {
        words: words.collect(),
        vendor,
        signature: read(&entries, SIGNATURE),
        physical_address_bits: if mappable == 0 { physical } else { physical.min(mappable) }.into(),
        ..CpuFeatures::default()
    };
    if has(&model, HAS_ARCH_CAPABILITIES) {
        model.arch_capabilities = arch_capabilities & known::mask(known::ARCH_CAPABILITIES);
    }
    // A CPU that leaks nothing from its fill buffers is safe for a guest that clears them.
    if model.arch_capabilities & NO_STALE_DATA == NO_STALE_DATA {
        model.arch_capabilities |= FB_CLEAR;
    }
    model
}

/// Limits a vCPU's CPUID, as built by [`cpuid::adapt`], to a model that the host supports.
pub fn apply(model: &CpuFeatures, entries: &mut Vec<kvm_cpuid_entry2>) {
    entries.retain_mut(|entry| {
        let (leaf, subleaf) = (entry.function, entry.index);
        let Some(kept) = descriptive_registers(model, leaf, subleaf) else { return false };
        for (register, value) in (EAX..).zip(registers(entry)) {
            if !kept.contains(&register) {
                *value &= model.bits_at((leaf, subleaf, register));
            }
        }
        true
    });
    let states = entries.iter().filter(|entry| entry.function == 0xd && entry.index >= 2);
    let xsave_bytes = states.map(|state| state.ebx + state.eax).fold(XSAVE_BYTES_MIN, u32::max);
    let virtual_bits = if has(model, HAS_FIVE_LEVEL_PAGING) { 57 } else { 48 };
    for entry in entries {
        match (entry.function, entry.index) {
            // The highest leaves and subleaves.
            (0, _) => entry.eax = entry.eax.min(0xd),
            (7, 0) => entry.eax = entry.eax.min(2),
            (0x8000_0000, _) => entry.eax = entry.eax.min(0x8000_0021),
            // Only AMD repeats the signature in the extended leaf.
            (1 | 0x8000_0001, _) if entry.eax != 0 => entry.eax = model.signature,
            (0xd, 0) => entry.ecx = xsave_bytes,
            (0x8000_0008, _) => entry.eax = virtual_bits << 8 | model.physical_address_bits,
            _ => {}
        }
    }
}

/// The registers of a known leaf that hold names, sizes or topology rather than feature bits.
/// `None` for a leaf that is hidden.
fn descriptive_registers(model: &CpuFeatures, leaf: u32, subleaf: u32) -> Option<&'static [u32]> {
    const ALL: &[u32] = &[EAX, EBX, ECX, EDX];
    Some(match (leaf, subleaf) {
        // Vendor, hypervisor and brand names.
        (0 | 0x4000_0000 | 0x8000_0000 | 0x8000_0002..=0x8000_0004, _) => ALL,
        // Caches, TLBs and topology.
        (2 | 4 | 0xb | 0x8000_0005 | 0x8000_0006 | 0x8000_0019 | 0x8000_001d | 0x8000_001e, _) => {
            ALL
        }
        (1 | 0x8000_0001, _) => &[EAX, EBX],
        (7, 0) => &[EAX],
        // KVM updates these sizes as the guest enables states.
        (0xd, 0 | 1) => &[EBX],
        (0xd, 2..32) if has(model, (XSAVE_STATES, 1 << subleaf)) => ALL,
        (0x8000_0008, _) => &[ECX],
        (6 | 0x4000_0001 | 0x8000_0021, _) | (7, 1 | 2) => &[],
        _ => return None,
    })
}
