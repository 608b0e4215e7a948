//! Scales the lab's deadlines with the measured speed of this machine.
//!
//! Emulated hosts are CPU-bound, so the same step takes several times longer on a slow machine.
//! Deadlines in the source are those of the reference machine. Limits that Drover promises, such
//! as the longest gap that a client may see, are not scaled.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Duration of [`workload`] on the reference machine, an idle AMD EPYC.
const REFERENCE: Duration = Duration::from_millis(42);
/// Keeps a hung scenario from waiting for hours after one unlucky measurement.
const SCALE_MAX: f64 = 8.0;
const SAMPLES: usize = 5;

/// The factor for deadlines, from 1 to 8. It is measured at the first call.
pub fn time_scale() -> f64 {
    static SCALE: LazyLock<f64> = LazyLock::new(|| scale_of([(); SAMPLES].map(|()| workload())));
    *SCALE
}

/// Converts a deadline of the reference machine to one of this machine.
pub fn scaled(timeout: Duration) -> Duration {
    timeout.mul_f64(time_scale())
}

fn scale_of(mut samples: [Duration; SAMPLES]) -> f64 {
    samples.sort();
    samples[SAMPLES / 2].div_duration_f64(REFERENCE).clamp(1.0, SCALE_MAX)
}

/// Dependent lookups in a table larger than the L2 cache, like an emulator's address translation.
fn workload() -> Duration {
    const ENTRIES: usize = 1 << 19;
    let mut table: Vec<usize> = (0..ENTRIES).collect();
    let started = Instant::now();
    // In assembly, because the time of Rust code would depend on the optimisation level.
    // SAFETY: the index is masked to the length of the table, which is not otherwise borrowed.
    unsafe {
        std::arch::asm!(
            "2:",
            "mov {index}, {state}",
            "shr {index}, 32",
            "and {index}, {mask}",
            "imul {state}, {factor}",
            "mov {entry}, [{table} + {index} * 8]",
            "or {entry}, 1",
            "add {state}, {entry}",
            "mov [{table} + {index} * 8], {state}",
            "dec {left}",
            "jnz 2b",
            table = in(reg) table.as_mut_ptr(),
            factor = in(reg) 0x9e37_79b9_7f4a_7c15_u64,
            mask = const ENTRIES - 1,
            state = inout(reg) 1_u64 => _,
            left = inout(reg) 4 * ENTRIES => _,
            index = out(reg) _,
            entry = out(reg) _,
            options(nostack),
        );
    }
    started.elapsed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scale_follows_the_median_within_its_bounds() {
        assert_eq!(scale_of([3, 1, 3, 100, 3].map(|times| REFERENCE * times)), 3.0);
        assert_eq!(scale_of([REFERENCE / 2; SAMPLES]), 1.0);
        assert_eq!(scale_of([REFERENCE * 100; SAMPLES]), SCALE_MAX);
    }
}
