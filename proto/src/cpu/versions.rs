//! Adapts a node's CPU model to a machine version. Nodes report it unadapted, so that guests of older
//! versions keep their CPU, and nodes of older releases can be compared.

use drover_types::MachineVersion;

use super::RSBA;
use super::known::{ECX, Position};
use super::mitigations::{RFDS_CLEAR, RFDS_NO, TSA_FILL_NO};
use crate::v1::CpuFeatures;

/// AMD's flag for a multi-core package. Intel reserves this bit.
const CMP_LEGACY: (Position, u32) = ((0x8000_0001, 0, ECX), 1 << 1);

impl CpuFeatures {
    /// This host's CPU as guests of a machine version may see it.
    #[must_use]
    pub fn for_machine(mut self, version: MachineVersion) -> Self {
        if !version.has_tsa_fill_no() {
            self.hide(TSA_FILL_NO);
        }
        if version.corrects_intel_cpu() && self.is_intel() {
            self.hide(CMP_LEGACY);
            // A baseline may have the signature of an older model that is not affected.
            if self.is_retbleed_model() {
                self.arch_capabilities |= RSBA;
            }
        }
        // A CPU that leaks nothing from its registers is safe for a guest that clears them.
        if version.keeps_rfds_clear() && self.arch_capabilities & RFDS_NO != 0 {
            self.arch_capabilities |= RFDS_CLEAR;
        }
        self
    }

    fn hide(&mut self, (at, bit): (Position, u32)) {
        for word in self.words.iter_mut().filter(|word| word.position() == at) {
            word.bits &= !bit;
        }
    }
}
