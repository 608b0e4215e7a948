//! Checks that every vCPU executes the instruction sets that it announces.

use std::arch::asm;
use std::arch::x86_64::__cpuid_count;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::{Result, context};

/// The CPUID leaves and subleaves that announce features.
const LEAVES: [(u32, u32); 6] = [(1, 0), (7, 0), (7, 1), (0xd, 0), (0xd, 1), (0x8000_0001, 0)];

/// The registers of each of these leaves.
pub(crate) type Features = [[u32; 4]; LEAVES.len()];

pub(crate) fn features() -> Features {
    LEAVES.map(|(leaf, subleaf)| {
        let result = __cpuid_count(leaf, subleaf);
        // Elsewhere, EBX holds the vCPU's id or a size.
        [result.eax, if leaf == 7 { result.ebx } else { 0 }, result.ecx, result.edx]
    })
}

/// Runs `work` on each vCPU in turn, and returns their number.
pub(crate) fn on_each(mut work: impl FnMut(usize) -> Result<()>) -> Result<u32> {
    let pin = |set: &CpuSet| sched_setaffinity(None, set).map_err(context("CPU affinity"));
    let all = sched_getaffinity(None).map_err(context("CPU affinity"))?;
    let result = (0..CpuSet::MAX_CPU).filter(|cpu| all.is_set(*cpu)).try_for_each(|cpu| {
        let mut one = CpuSet::new();
        one.set(cpu);
        pin(&one).and_then(|()| work(cpu))
    });
    pin(&all).and(result).map(|()| all.count())
}

pub(crate) fn check(at_boot: &Features) -> Result<String> {
    let mut sets = Vec::new();
    let count = on_each(|cpu| {
        compare(at_boot, &features()).map_err(context(format!("vCPU {cpu}")))?;
        sets = execute_announced_sets();
        Ok(())
    })?;
    let present = crate::read_text("/sys/devices/system/cpu/present")?;
    let online = crate::read_text("/sys/devices/system/cpu/online")?;
    if online != present {
        return Err(format!("of vCPUs {present}, only {online} started"));
    }
    Ok(format!("{count} vCPUs executed {}", sets.join(" ")))
}

fn compare(before: &Features, now: &Features) -> Result<()> {
    let Some(at) = (0..LEAVES.len()).find(|at| before[*at] != now[*at]) else { return Ok(()) };
    let (leaf, subleaf) = LEAVES[at];
    Err(format!("CPUID {leaf:#x}.{subleaf} has changed from {:x?} to {:x?}", before[at], now[at]))
}

/// Executes one instruction of each set. SIGILL ends the process if the host lacks one.
fn execute_announced_sets() -> Vec<&'static str> {
    let mut executed = Vec::new();
    macro_rules! execute {
        ($($set:tt: $instruction:literal,)*) => {$(
            if is_x86_feature_detected!($set) {
                // SAFETY: the CPU announces the instruction, which writes only clobbered registers.
                unsafe { asm!($instruction, clobber_abi("C"), options(nomem, nostack)) };
                executed.push($set);
            }
        )*};
    }
    execute! {
        "sse2": "paddq xmm0, xmm0",
        "sse4.2": "crc32 eax, ecx",
        "aes": "aesenc xmm0, xmm1",
        "sha": "sha256msg1 xmm0, xmm1",
        "rdrand": "rdrand eax",
        "bmi2": "pdep eax, ecx, edx",
        "adx": "adcx eax, ecx",
        "fma": "vfmadd132ps ymm0, ymm1, ymm2",
        "avx2": "vpaddq ymm0, ymm0, ymm0",
        "vaes": "vaesenc ymm0, ymm1, ymm2",
        "gfni": "gf2p8mulb xmm0, xmm1",
        "avx512f": "vpaddq zmm0, zmm0, zmm0",
        "avx512vnni": "vpdpbusd zmm0, zmm1, zmm2",
        "avx512vbmi2": "vpshldvq zmm0, zmm1, zmm2",
        "avx512bf16": "vdpbf16ps zmm0, zmm1, zmm2",
        "avx512fp16": "vaddph zmm0, zmm1, zmm2",
    }
    executed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_cpu_passes_and_a_changed_feature_is_reported() {
        assert!(execute_announced_sets().contains(&"sse2"));
        let mut other = features();
        other[1][1] ^= 1 << 5;
        assert!(check(&other).unwrap_err().contains("CPUID 0x7.0 has changed"));
    }
}
