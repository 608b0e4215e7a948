//! Corrects the model of an Intel CPU for newer machine versions. Nodes report it uncorrected, so
//! that guests of older versions keep their CPU, and nodes of older releases can be compared.

use drover_types::MachineVersion;

use super::RSBA;
use super::known::{ECX, Position};
use crate::v1::CpuFeatures;

/// AMD's flag for a multi-core package. Intel reserves this bit.
const CMP_LEGACY: (Position, u32) = ((0x8000_0001, 0, ECX), 1 << 1);
/// The models of family 6 that Linux treats as affected by Retbleed even if they lack RSBA
/// (`cpu_vuln_blacklist` in `arch/x86/kernel/cpu/common.c`).
const RETBLEED_MODELS: [u32; 11] = [
    0x4e, 0x5e, 0x55, // Skylake, Cascade Lake and Cooper Lake
    0x8e, 0x9e, // Kaby Lake and Coffee Lake
    0xa5, 0xa6, // Comet Lake
    0x66, // Cannon Lake
    0x7e, // Ice Lake for laptops
    0x8a, // Lakefield
    0xa7, // Rocket Lake
];

impl CpuFeatures {
    /// This host's CPU as guests of a machine version may see it.
    #[must_use]
    pub fn for_machine(mut self, version: MachineVersion) -> Self {
        if !version.corrects_intel_cpu() || self.vendor != "GenuineIntel" {
            return self;
        }
        for word in self.words.iter_mut().filter(|word| word.position() == CMP_LEGACY.0) {
            word.bits &= !CMP_LEGACY.1;
        }
        // A baseline may have the signature of an older model that is not affected.
        if has_retbleed(self.signature) {
            self.arch_capabilities |= RSBA;
        }
        self
    }
}

fn has_retbleed(signature: u32) -> bool {
    let nibble = |at: u32| signature >> at & 0xf;
    let (family, model) = (nibble(8), nibble(16) << 4 | nibble(4));
    family == 6 && RETBLEED_MODELS.contains(&model)
}
