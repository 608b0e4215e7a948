//! The resolution of each range of a domain's metrics.

use std::time::Duration;

use crate::v1::MetricsRange;

impl MetricsRange {
    /// The length of one interval.
    pub const fn step(self) -> Duration {
        Duration::from_secs(match self {
            Self::Live => 5,
            Self::Unspecified | Self::Hour | Self::Day => 60,
            Self::Month => 3600,
        })
    }

    /// The number of intervals, including the current one.
    pub const fn intervals(self) -> u32 {
        match self {
            Self::Live | Self::Hour => 60,
            Self::Unspecified | Self::Day => 24 * 60,
            Self::Month => 31 * 24,
        }
    }
}
