//! Alternates measurements between two long-running guests.

use crate::{Error, Result};

/// The measurements of both sides, Drover's first.
pub(super) type Pair<const N: usize> = [[f64; N]; 2];

/// Collects `runs` pairs, after `warm_up` pairs that are discarded.
///
/// # Errors
/// A round has failed. Leaving it out would publish the figures of a VMM that has lost data.
pub(super) fn measure<const N: usize>(
    runs: u32,
    warm_up: u32,
    mut round: impl FnMut(&str) -> Result<Pair<N>>,
) -> Result<Vec<Pair<N>>> {
    let mut round =
        |label: &str| round(label).map_err(|error| Error::other(format!("round {label}: {error}")));
    (0..warm_up).try_for_each(|_| round("warm-up").map(drop))?;
    (1..=runs).map(|number| round(&number.to_string())).collect()
}

/// Runs `work` on the instance in `place`, which the first call starts.
pub(super) fn with<C, T>(
    place: &mut Option<C>,
    start: impl FnOnce() -> Result<C>,
    work: impl FnOnce(&mut C) -> Result<T>,
) -> Result<T> {
    work(match place {
        Some(contestant) => contestant,
        None => place.insert(start()?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_failed_round_fails_the_benchmark() {
        let run = |failing: &str| {
            measure(3, 1, |label| match label == failing {
                true => Err(Error::other("the guest's memory is corrupt")),
                false => Ok([[label.parse().unwrap_or(0.0)], [0.0]]),
            })
        };
        assert_eq!(run("none").unwrap(), [[[1.0], [0.0]], [[2.0], [0.0]], [[3.0], [0.0]]]);
        for failing in ["warm-up", "3"] {
            assert!(run(failing).unwrap_err().to_string().contains("corrupt"));
        }
    }
}
