//! Conversions between milliseconds and the protobuf time types.

use prost_types::Timestamp;

/// Converts Unix milliseconds to a protobuf timestamp.
#[must_use]
pub fn timestamp(wall_ms: i64) -> Timestamp {
    let nanos = i32::try_from(wall_ms.rem_euclid(1000) * 1_000_000).unwrap_or(0);
    Timestamp { seconds: wall_ms.div_euclid(1000), nanos }
}

/// Converts a protobuf timestamp to Unix milliseconds.
#[must_use]
pub fn millis(time: &Timestamp) -> i64 {
    time.seconds.saturating_mul(1000).saturating_add(i64::from(time.nanos / 1_000_000))
}

/// Converts milliseconds to a protobuf duration.
#[must_use]
pub fn duration(ms: u64) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(ms / 1000).unwrap_or(i64::MAX),
        nanos: i32::try_from(ms % 1000 * 1_000_000).unwrap_or(0),
    }
}

pub(crate) fn ms(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
