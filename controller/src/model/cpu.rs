//! CPU baselines, which hide features from guests that would prevent live migration.
//!
//! A *baseline* is the set of features common to all nodes of one CPU vendor; guests never migrate
//! live between vendors. A domain gets its node's baseline at each start and keeps it across
//! migrations. Nodes that do not report their CPU features are ignored.

use drover_proto::v1::{CpuFeatureWord, CpuFeatures};

/// Names of the features in a register.
struct FeatureNames {
    leaf: u32,
    register: u32,
    /// Pairs of bit number and name.
    features: &'static [(u32, &'static str)],
}

/// The features that programs look for, as Linux names them (`arch/x86/include/asm/cpufeatures.h`).
const NAMES: [FeatureNames; 5] = [
    FeatureNames {
        leaf: 1,
        register: 2,
        features: &[
            (0, "pni"),
            (1, "pclmulqdq"),
            (9, "ssse3"),
            (12, "fma"),
            (13, "cx16"),
            (17, "pcid"),
            (19, "sse4_1"),
            (20, "sse4_2"),
            (22, "movbe"),
            (23, "popcnt"),
            (25, "aes"),
            (26, "xsave"),
            (28, "avx"),
            (29, "f16c"),
            (30, "rdrand"),
        ],
    },
    FeatureNames {
        leaf: 7,
        register: 1,
        features: &[
            (0, "fsgsbase"),
            (3, "bmi1"),
            (4, "hle"),
            (5, "avx2"),
            (7, "smep"),
            (8, "bmi2"),
            (9, "erms"),
            (10, "invpcid"),
            (11, "rtm"),
            (16, "avx512f"),
            (17, "avx512dq"),
            (18, "rdseed"),
            (19, "adx"),
            (20, "smap"),
            (21, "avx512ifma"),
            (23, "clflushopt"),
            (24, "clwb"),
        ],
    },
    FeatureNames {
        leaf: 0x8000_0001,
        register: 2,
        features: &[(0, "lahf_lm"), (5, "abm"), (6, "sse4a"), (8, "3dnowprefetch")],
    },
    FeatureNames {
        leaf: 0x8000_0001,
        register: 3,
        features: &[(20, "nx"), (26, "pdpe1gb"), (27, "rdtscp")],
    },
    FeatureNames { leaf: 1, register: 3, features: &[(25, "sse"), (26, "sse2")] },
];
/// The maximum number of features named in a message.
const NAMED_MAX: usize = 4;

fn cpuid_position(word: &CpuFeatureWord) -> (u32, u32, u32) {
    (word.leaf, word.subleaf, word.register)
}

fn bits_at(cpu: &CpuFeatures, at: (u32, u32, u32)) -> u32 {
    cpu.words.iter().find(|word| cpuid_position(word) == at).map_or(0, |word| word.bits)
}

/// The features common to all these CPUs; `None` if there are no CPUs.
pub(super) fn common<'a>(mut cpus: impl Iterator<Item = &'a CpuFeatures>) -> Option<CpuFeatures> {
    let first = cpus.next()?.clone();
    Some(cpus.fold(first, |mut common, cpu| {
        for word in &mut common.words {
            word.bits &= bits_at(cpu, cpuid_position(word));
        }
        common
    }))
}

/// Explains why a guest with the features `guest` cannot run on `node`, if it cannot.
#[must_use]
pub fn cpu_lacks(node: &CpuFeatures, guest: &CpuFeatures) -> Option<String> {
    if node.vendor != guest.vendor {
        return Some(format!(
            "its CPU vendor is {}, but the guest runs on {}: stop the domain first",
            node.vendor, guest.vendor
        ));
    }
    let missing = cpu_missing(node, guest);
    (!missing.is_empty()).then(|| {
        let what = names(&missing);
        format!("its CPU lacks {what}, which the guest may be using: restart the domain first")
    })
}

/// The features of `guest` that `node` lacks.
#[must_use]
pub fn cpu_missing(node: &CpuFeatures, guest: &CpuFeatures) -> Vec<CpuFeatureWord> {
    let missing = guest.words.iter().map(|word| CpuFeatureWord {
        bits: word.bits & !bits_at(node, cpuid_position(word)),
        ..*word
    });
    missing.filter(|word| word.bits != 0).collect()
}

/// Formats features for a message, naming the known ones and counting the rest.
pub(crate) fn names(words: &[CpuFeatureWord]) -> String {
    let count: u32 = words.iter().map(|word| word.bits.count_ones()).sum();
    let mut named = Vec::new();
    for FeatureNames { leaf, register, features } in NAMES {
        let here = words.iter().find(|word| cpuid_position(word) == (leaf, 0, register));
        let bits = here.map_or(0, |word| word.bits);
        named
            .extend(features.iter().filter(|(bit, _)| bits & 1 << bit != 0).map(|(_, name)| *name));
    }
    named.truncate(NAMED_MAX);
    let others = count as usize - named.len();
    let others = match (others, named.len()) {
        (0, _) => None,
        (1, 0) => Some("a feature".to_owned()),
        (others, 0) => Some(format!("{others} features")),
        (others, _) => Some(format!("{others} more")),
    };
    let mut parts: Vec<String> = named.into_iter().map(str::to_owned).collect();
    parts.extend(others);
    match parts.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, first)) => format!("{} and {last}", first.join(", ")),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu(vendor: &str, avx: u32, leaf_7: u32) -> CpuFeatures {
        let word = |leaf, register, bits| CpuFeatureWord { leaf, subleaf: 0, register, bits };
        CpuFeatures { vendor: vendor.into(), words: vec![word(1, 2, avx), word(7, 1, leaf_7)] }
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
            let baseline = common(nodes.iter()).unwrap();
            assert!(nodes.iter().all(|node| cpu_lacks(node, &baseline).is_none()));
            assert_eq!(baseline.words[0].bits & 1, 1);
        }
        assert_eq!(common([].iter()), None);
    }

    #[test]
    fn missing_features_are_named() {
        let says = |node, guest| cpu_lacks(&node, &guest).unwrap_or_default();
        assert_eq!(says(cpu("a", 1, 0), cpu("a", 1, 0)), "");
        let text = says(cpu("a", 1, 0), cpu("a", 1, 1 << 5 | 1 << 16));
        assert!(text.starts_with("its CPU lacks avx2 and avx512f, which"), "{text}");
        let text = says(cpu("a", 0, 0), cpu("a", 1 << 28, u32::MAX));
        assert!(text.contains("lacks avx, fsgsbase, bmi1, hle and 29 more,"), "{text}");
        assert!(says(cpu("a", 0, 0), cpu("a", 1 << 31, 0)).contains("lacks a feature,"));
        assert!(says(cpu("a", 1, 0), cpu("b", 1, 0)).contains("its CPU vendor is a"));
    }
}
