//! The limits of a live migration, and their defaults.

use std::time::Duration;

use crate::{FieldError, Rejection};

/// A migration token with this prefix is also the encryption key. Other tokens only authenticate,
/// for nodes whose operator has turned encryption off.
pub const SEALED_TOKEN: &str = "sealed-";

/// Requested limits. Zero selects the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MigrationRequest {
    /// Target downtime.
    pub downtime: Duration,
    /// Maximum number of copy rounds over disks and memory, including the final one.
    pub rounds_max: u32,
    /// Maximum number of memory and disk bytes sent.
    pub bytes_max: u64,
    /// Maximum time until the guest is paused.
    pub total_time: Duration,
    /// Bandwidth limit in bytes per second, or 0 for none.
    pub bandwidth_max: u64,
    /// See [`MigrationLimits::no_throttle`].
    pub no_throttle: bool,
}

/// Bounds of one migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MigrationLimits {
    /// Target downtime.
    pub downtime: Duration,
    /// Maximum number of copy rounds over disks and memory, including the final one.
    pub rounds_max: u32,
    /// Maximum number of memory and disk bytes sent.
    pub bytes_max: u64,
    /// Maximum time until the guest is paused.
    pub total_time: Duration,
    /// Bandwidth limit in bytes per second, or 0 for none.
    pub bandwidth_max: u64,
    /// Disables auto-converge. The migration fails if the guest writes faster than data can be
    /// sent.
    pub no_throttle: bool,
}

impl MigrationLimits {
    /// A domain's downtime target when none is given.
    pub const DOWNTIME_DEFAULT: Duration = Duration::from_millis(100);
    /// Maximum target downtime. The guest's clients would time out during a longer one.
    pub const DOWNTIME_MAX: Duration = Duration::from_secs(10);
    /// Default limit on copy rounds.
    pub const ROUNDS_DEFAULT: u32 = 30;
    /// Highest accepted limit on copy rounds.
    pub const ROUNDS_MAX: u32 = 1000;
    /// Default time limit, excluding the transfer time of memory and disks.
    pub const TOTAL_TIME_DEFAULT: Duration = Duration::from_secs(600);
    /// The longest that a migration may take.
    pub const TOTAL_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
    /// The transfer rate assumed for the default time limit, unless the bandwidth limit is lower.
    pub const RATE_MIN: u64 = 10 << 20;
    /// The default transfer limit, as a multiple of the domain's memory and disk size.
    const BYTES_DEFAULT_FACTOR: u64 = 8;

    /// The limits for a domain of this size.
    ///
    /// # Errors
    /// `downtime`, `rounds_max` or `total_time` is out of range.
    pub fn new(
        request: MigrationRequest,
        memory_bytes: u64,
        disk_bytes: u64,
    ) -> Result<Self, FieldError> {
        let MigrationRequest {
            downtime,
            rounds_max,
            bytes_max,
            total_time,
            bandwidth_max,
            no_throttle,
        } = request;
        let up_to = |field, asked: Duration, default: Duration, max: Duration| match asked {
            Duration::ZERO => Ok(default),
            _ if asked > max => {
                let accepted = format!(
                    "a duration above 0 and up to {} s (default: {} s)",
                    max.as_secs_f64(),
                    default.as_secs_f64()
                );
                Err(Rejection::new(format!("{} s", asked.as_secs_f64()), accepted).at(field))
            }
            _ => Ok(asked),
        };
        if rounds_max > Self::ROUNDS_MAX {
            let accepted = format!("0 to {}; 0 means {}", Self::ROUNDS_MAX, Self::ROUNDS_DEFAULT);
            return Err(FieldError::new("rounds_max", rounds_max, accepted));
        }
        let bytes = memory_bytes.saturating_add(disk_bytes);
        let time_default = Self::total_time_default(bytes, bandwidth_max);
        Ok(Self {
            downtime: up_to("downtime", downtime, Self::DOWNTIME_DEFAULT, Self::DOWNTIME_MAX)?,
            rounds_max: if rounds_max == 0 { Self::ROUNDS_DEFAULT } else { rounds_max },
            bytes_max: match bytes_max {
                0 => bytes.saturating_mul(Self::BYTES_DEFAULT_FACTOR),
                asked => asked,
            },
            total_time: up_to("total_time", total_time, time_default, Self::TOTAL_TIME_MAX)?,
            bandwidth_max,
            no_throttle,
        })
    }

    /// The default time limit for copying `bytes` of memory and disks.
    #[must_use]
    pub fn total_time_default(bytes: u64, bandwidth_max: u64) -> Duration {
        let rate = match bandwidth_max {
            0 => Self::RATE_MIN,
            rate => rate.min(Self::RATE_MIN),
        };
        let copying = Duration::from_secs(bytes / rate);
        Self::TOTAL_TIME_DEFAULT.saturating_add(copying).min(Self::TOTAL_TIME_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_limits_use_defaults() {
        let limits = MigrationLimits::new(MigrationRequest::default(), 1 << 30, 10 << 30).unwrap();
        assert_eq!(limits.downtime, Duration::from_millis(100));
        assert_eq!(limits.rounds_max, 30);
        assert_eq!(limits.bytes_max, 88 << 30);
        assert_eq!(limits.total_time, Duration::from_secs(600 + 1126));
        let huge = MigrationLimits::total_time_default(u64::MAX, 1);
        assert_eq!(huge, MigrationLimits::TOTAL_TIME_MAX);
    }

    #[test]
    fn range_errors_name_the_field() {
        let field = |request| MigrationLimits::new(request, 0, 0).unwrap_err().field;
        let none = MigrationRequest::default();
        assert_eq!(
            field(MigrationRequest { downtime: Duration::from_secs(11), ..none }),
            "downtime"
        );
        assert_eq!(field(MigrationRequest { rounds_max: 1001, ..none }), "rounds_max");
        assert_eq!(
            field(MigrationRequest { total_time: Duration::from_secs(86_401), ..none }),
            "total_time"
        );
    }
}
