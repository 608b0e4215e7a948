//! Alternates measurements between two long-running guests.

use crate::{Error, Result};

/// Number of failed rounds after which the benchmark is aborted.
const FAILED_MAX: u32 = 3;

/// The measurements of both sides, Drover's first.
pub(super) type Pair<const N: usize> = [[f64; N]; 2];

/// The results of all rounds.
pub(super) struct Measured<const N: usize> {
    pub(super) pairs: Vec<Pair<N>>,
    /// Number of rounds discarded because a guest or a migration failed.
    pub(super) failed: u32,
}

/// Collects `runs` pairs. A failed round is reported, discarded and repeated; `round` must restart
/// whatever it needs.
///
/// # Errors
/// Returns the last error if too many rounds fail.
pub(super) fn measure<const N: usize>(
    runs: u32,
    warm_up: u32,
    mut round: impl FnMut(&str) -> Result<Pair<N>>,
) -> Result<Measured<N>> {
    let mut measured = Measured { pairs: Vec::new(), failed: 0 };
    let mut warm_ups_left = warm_up;
    while measured.pairs.len() < runs as usize {
        let label = match warm_ups_left {
            0 => (measured.pairs.len() + 1).to_string(),
            _ => "warm-up".to_owned(),
        };
        match round(&label) {
            Ok(_) if warm_ups_left > 0 => warm_ups_left -= 1,
            Ok(pair) => measured.pairs.push(pair),
            Err(error) => {
                measured.failed += 1;
                println!("{label:>7} FAILED and left out: {error}");
                if measured.failed == FAILED_MAX {
                    return Err(Error::other(format!("{FAILED_MAX} rounds failed: {error}")));
                }
            }
        }
    }
    Ok(measured)
}

/// Runs `work` on the instance in `place`, starting one if needed. Drops the instance if `work`
/// fails.
pub(super) fn with<C, T>(
    place: &mut Option<C>,
    start: impl FnOnce() -> Result<C>,
    work: impl FnOnce(&mut C) -> Result<T>,
) -> Result<T> {
    let mut contestant = match place.take() {
        Some(contestant) => contestant,
        None => start()?,
    };
    let done = work(&mut contestant)?;
    *place = Some(contestant);
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_round_is_left_out_and_done_again() {
        let mut place = None;
        let mut starts = 0;
        let mut calls = 0;
        let measured = measure(3, 1, |_| {
            calls += 1;
            let start = || {
                starts += 1;
                Ok(())
            };
            let fails = calls == 1 || calls == 4;
            with(&mut place, start, |()| match fails {
                true => Err(Error::other("the guest rebooted")),
                false => Ok([[f64::from(calls)], [0.0]]),
            })
        });
        let measured = measured.unwrap();
        assert_eq!((measured.failed, calls, starts), (2, 6, 3));
        let figures: Vec<f64> = measured.pairs.iter().map(|pair| pair[0][0]).collect();
        assert_eq!(figures, [3.0, 5.0, 6.0]);
        let failed = measure::<1>(3, 0, |_| Err(Error::other("always"))).err().unwrap();
        assert!(failed.to_string().contains("3 rounds failed: always"), "{failed}");
    }
}
