//! Compares CPUs. The scheduler and the VMM share these rules, so a migration that is planned is
//! not refused by its destination.
//!
//! A *baseline* is the set of features common to a group of nodes. The nodes of one CPU vendor form
//! one group, unless no guest could enable the mitigations of them all. A domain gets its node's
//! baseline at each start and keeps it across migrations.

pub mod known;
mod mitigations;
pub mod paravirtual;
mod versions;

use std::cmp::Reverse;

use crate::v1::{CpuFeatureWord, CpuFeatures};
use known::{NamedBits, Position};

/// The maximum number of features named in a message.
const NAMED_MAX: usize = 4;
/// The bit of `IA32_ARCH_CAPABILITIES` from which guests infer Retbleed, whatever their CPU model.
const RSBA: u64 = 1 << 2;
/// RSBA and RRSBA. Unlike the other bits of `IA32_ARCH_CAPABILITIES`, these announce a weakness,
/// which a guest must expect if any of its hosts has it.
const WEAKNESSES: u64 = RSBA | 1 << 19;
/// TSC frequencies within 1 % count as equal. Hosts with the same CPU measure slightly different
/// values, which the guest's paravirtual clock corrects.
const TSC_TOLERANCE_DIVISOR: u32 = 100;

impl CpuFeatureWord {
    /// The word's place in CPUID.
    pub fn position(&self) -> Position {
        (self.leaf, self.subleaf, self.register)
    }
}

impl CpuFeatures {
    /// The feature bits of one CPUID register.
    pub fn bits_at(&self, at: Position) -> u32 {
        self.words.iter().find(|word| word.position() == at).map_or(0, |word| word.bits)
    }

    /// Divides these CPUs into groups that can share a baseline, and returns the baselines. A host
    /// uses the first that it [can run](Self::choose_baseline).
    pub fn baselines(cpus: impl Iterator<Item = Self>) -> Vec<Self> {
        let mut distinct = Vec::new();
        for cpu in cpus.map(Self::without_tsc) {
            if !distinct.contains(&cpu) {
                distinct.push(cpu);
            }
        }
        // The newest come first, so that a CPU that fits two groups joins the one with more features.
        distinct.sort_by_key(|cpu| Reverse(cpu.generation()));
        let mut groups: Vec<Vec<&Self>> = Vec::new();
        for cpu in &distinct {
            let fits = |group: &&mut Vec<&Self>| {
                Self::common(group.iter().copied().chain([cpu])).is_some()
            };
            match groups.iter_mut().find(fits) {
                Some(group) => group.push(cpu),
                None => groups.push(vec![cpu]),
            }
        }
        groups.into_iter().filter_map(|group| Self::common(group.into_iter())).collect()
    }

    /// The first of these [baselines](Self::baselines) that this host can run.
    pub fn choose_baseline<'a>(&self, baselines: &'a [Self]) -> Option<&'a Self> {
        baselines.iter().find(|baseline| self.incompatibility(baseline).is_none())
    }

    /// The baseline of these CPUs, without a TSC frequency; `None` if they cannot share one.
    ///
    /// It has the family and model of the CPU with the fewest features, among those for which a guest
    /// enables the mitigations of all.
    pub fn common<'a>(cpus: impl Iterator<Item = &'a Self>) -> Option<Self> {
        let mut cpus: Vec<_> = cpus.collect();
        cpus.sort_by_key(|cpu| cpu.generation());
        let oldest = (*cpus.first()?).clone().without_tsc();
        let features = cpus.iter().copied().fold(oldest, Self::intersect);
        let mut candidates =
            cpus.iter().map(|cpu| Self { signature: cpu.signature, ..features.clone() });
        candidates.find(|guest| {
            cpus.iter().all(|cpu| cpu.vendor == guest.vendor && cpu.unmitigated_in(guest).is_none())
        })
    }

    /// Sorts older CPUs first.
    fn generation(&self) -> (u32, u32) {
        (self.words.iter().map(|word| word.bits.count_ones()).sum(), self.signature)
    }

    fn without_tsc(self) -> Self {
        Self { tsc_khz: 0, tsc_scaling: false, ..self }
    }

    fn intersect(mut self, other: &Self) -> Self {
        for word in &mut self.words {
            word.bits &= other.bits_at(word.position());
        }
        self.arch_capabilities = (self.protections() & other.protections()) ^ WEAKNESSES;
        self.physical_address_bits = self.physical_address_bits.min(other.physical_address_bits);
        self
    }

    /// `arch_capabilities`, changed so that each set bit is something that a guest may rely on.
    fn protections(&self) -> u64 {
        self.arch_capabilities ^ WEAKNESSES
    }

    /// The CPU that this host presents to a guest with this baseline. It equals the baseline as far
    /// as the host supports it. A paravirtual host cannot hide its own.
    #[must_use]
    pub fn limited_to(&self, baseline: &Self) -> Self {
        if self.is_paravirtual() {
            return self.clone();
        }
        let mut limited = self.clone().intersect(baseline);
        if self.vendor == baseline.vendor {
            limited.signature = baseline.signature;
        }
        if self.tsc_scaling || self.has_tsc_of(baseline) {
            limited.tsc_khz = baseline.tsc_khz;
        }
        limited
    }

    /// Whether the guest's TSC needs no scaling on this host.
    pub fn has_tsc_of(&self, guest: &Self) -> bool {
        self.tsc_khz.min(guest.tsc_khz) == 0
            || self.tsc_khz.abs_diff(guest.tsc_khz) <= guest.tsc_khz / TSC_TOLERANCE_DIVISOR
    }

    /// Explains why a running guest cannot continue on this host, if it cannot.
    pub fn incompatibility(&self, guest: &Self) -> Option<String> {
        if let Some(difference) = self.paravirtual_difference(guest) {
            return Some(format!("{difference}: stop the domain first"));
        }
        if self.vendor != guest.vendor {
            return Some(format!(
                "its CPU vendor is {}, but the guest runs on {}: stop the domain first",
                self.vendor, guest.vendor
            ));
        }
        if !self.tsc_scaling && !self.has_tsc_of(guest) {
            return Some(format!(
                "its CPU cannot scale its TSC from {} MHz to the guest's {} MHz: stop the domain \
                 first",
                self.tsc_khz / 1000,
                guest.tsc_khz / 1000
            ));
        }
        self.missing_mitigation(guest).or_else(|| {
            let missing = self.missing(guest)?;
            Some(format!(
                "its CPU lacks {missing}, which the guest may be using: restart the domain first"
            ))
        })
    }

    /// The part of [`Self::incompatibility`] that concerns the guest's mitigations.
    pub fn missing_mitigation(&self, guest: &Self) -> Option<String> {
        let names = self.unmitigated_in(guest)?;
        Some(format!(
            "its CPU is affected by {names}, which the guest does not mitigate: stop the domain first"
        ))
    }

    /// Lists the features of `guest` that this host lacks, if any.
    pub fn missing(&self, guest: &Self) -> Option<String> {
        let (mut names, mut count) = (Vec::new(), 0);
        let mut add = |missing: u64, known: NamedBits, suffix: &str| {
            count += missing.count_ones() as usize;
            let known = known.iter().filter(|(bit, _)| missing >> bit & 1 == 1);
            names.extend(known.map(|(_, name)| format!("{name}{suffix}")));
        };
        for word in &guest.words {
            let known = known::CPUID.iter().find(|(at, _)| *at == word.position());
            let missing = word.bits & !self.bits_at(word.position());
            add(missing.into(), known.map_or(&[], |(_, bits)| bits), "");
        }
        let missing = guest.protections() & !self.protections();
        add(missing & !WEAKNESSES, known::ARCH_CAPABILITIES, "");
        add(missing & WEAKNESSES, known::ARCH_CAPABILITIES, " immunity");
        if self.physical_address_bits < guest.physical_address_bits {
            count += 1;
            names.push(format!("{}-bit physical addresses", guest.physical_address_bits));
        }
        list(names, count)
    }
}

/// Names the first few of `count` features, and counts the rest.
fn list(mut names: Vec<String>, count: usize) -> Option<String> {
    names.truncate(NAMED_MAX);
    match (count - names.len(), names.len()) {
        (0, _) => {}
        (1, 0) => names.push("a feature".to_owned()),
        (others, 0) => names.push(format!("{others} features")),
        (others, _) => names.push(format!("{others} more")),
    }
    let last = names.pop()?;
    Some(if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu(vendor: &str, avx: u32, leaf_7: u32) -> CpuFeatures {
        let word = |leaf, register, bits| CpuFeatureWord { leaf, subleaf: 0, register, bits };
        CpuFeatures {
            vendor: vendor.into(),
            words: vec![word(1, 2, avx), word(7, 1, leaf_7)],
            ..Default::default()
        }
    }

    /// For any set of nodes, a guest with their baseline can run on every node.
    #[test]
    fn the_baseline_runs_everywhere() {
        let mut random = 7u32;
        let mut next = || {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            random
        };
        for count in 1..20 {
            let nodes: Vec<_> = (0..count).map(|_| cpu("a", next() | 1, next())).collect();
            let baseline = CpuFeatures::common(nodes.iter()).unwrap();
            assert!(nodes.iter().all(|node| node.incompatibility(&baseline).is_none()));
            assert_eq!(baseline.words[0].bits & 1, 1);
        }
        assert_eq!(CpuFeatures::common([].iter()), None);
    }

    #[test]
    fn missing_features_are_named() {
        let says = |node: CpuFeatures, guest| node.incompatibility(&guest).unwrap_or_default();
        assert_eq!(says(cpu("a", 1, 0), cpu("a", 1, 0)), "");
        let text = says(cpu("a", 1, 0), cpu("a", 1, 1 << 5 | 1 << 16));
        assert!(text.starts_with("its CPU lacks avx2 and avx512f, which"), "{text}");
        let text = says(cpu("a", 0, 0), cpu("a", 1 << 28, u32::MAX));
        assert!(text.contains("lacks avx, fsgsbase, tsc_adjust, bmi1 and 29 more,"), "{text}");
        assert!(says(cpu("a", 0, 0), cpu("a", 1 << 16, 0)).contains("lacks a feature,"));
        assert!(says(cpu("a", 1, 0), cpu("b", 1, 0)).contains("its CPU vendor is a"));
    }

    #[test]
    fn another_tsc_frequency_requires_scaling() {
        let at = |tsc_khz, tsc_scaling| CpuFeatures { tsc_khz, tsc_scaling, ..cpu("a", 1, 1) };
        let guest = at(2_100_000, true);
        for host in [at(2_100_000, false), at(2_095_000, false), at(2_600_000, true)] {
            assert_eq!(host.incompatibility(&guest), None);
            assert_eq!(host.limited_to(&guest).tsc_khz, guest.tsc_khz);
        }
        let host = at(2_200_000, false);
        for cpu in [host.limited_to(&guest), host] {
            assert!(cpu.incompatibility(&guest).unwrap().contains("2200 MHz to the guest's 2100"));
        }
    }
}
