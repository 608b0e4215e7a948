//! The limits on the CPU time of a domain's vCPUs.

use std::str::FromStr;

use crate::{FieldError, Rejection, Vcpus};

/// A percentage of one host CPU for all vCPUs together, like Xen's `cap`. 0 is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CpuCap(u32);

impl CpuCap {
    /// Below this, a guest's own watchdogs expire.
    const MIN: u32 = 5;
    const MAX: u32 = 100 * Vcpus::MAX;

    /// The percentage.
    #[must_use]
    pub fn percent(self) -> u32 {
        self.0
    }

    fn reject(value: impl std::fmt::Display) -> Rejection {
        let accepted =
            format!("{} to {} percent of one CPU, or 0 for no cap", Self::MIN, Self::MAX);
        Rejection::new(value.to_string(), accepted)
    }
}

impl TryFrom<u32> for CpuCap {
    type Error = Rejection;

    fn try_from(percent: u32) -> Result<Self, Rejection> {
        match percent {
            0 | Self::MIN..=Self::MAX => Ok(Self(percent)),
            _ => Err(Self::reject(percent)),
        }
    }
}

impl FromStr for CpuCap {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        let percent: Result<u32, _> = text.strip_suffix('%').unwrap_or(text).trim().parse();
        percent.map_err(|_| Self::reject(text))?.try_into()
    }
}

/// Validates the CPU credits in `field`.
///
/// # Errors
/// The baseline or the budget is out of range.
pub fn check_cpu_credits(
    field: &str,
    baseline_percent: u32,
    budget_seconds: u32,
) -> Result<(), FieldError> {
    const BUDGET_SECONDS_MAX: u32 = 30 * 86_400;
    if !(CpuCap::MIN..=CpuCap::MAX).contains(&baseline_percent) {
        let accepted = format!("{} to {} percent of one CPU", CpuCap::MIN, CpuCap::MAX);
        return Err(FieldError::new(
            format!("{field}.baseline_percent"),
            baseline_percent,
            accepted,
        ));
    }
    if !(1..=BUDGET_SECONDS_MAX).contains(&budget_seconds) {
        let accepted = format!("1 to {BUDGET_SECONDS_MAX} seconds (30 days) of one CPU");
        return Err(FieldError::new(format!("{field}.budget_seconds"), budget_seconds, accepted));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cap_is_zero_or_a_percentage_in_range() {
        let parse = |text: &str| text.parse().ok().map(CpuCap::percent);
        assert_eq!(["0", "5", "150%", "6400"].map(parse), [0, 5, 150, 6400].map(Some));
        assert_eq!(["4", "6401", "-1", "1.5", ""].map(parse), [None; 5]);
    }
}
