//! Time zones for guests whose hardware clock uses local time.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::tz::{self, TimeZoneDatabase};

use crate::Rejection;

/// A time zone from the bundled IANA database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimeZone(tz::TimeZone);

impl TimeZone {
    /// UTC.
    #[must_use]
    pub const fn utc() -> Self {
        Self(tz::TimeZone::UTC)
    }

    /// The UTC offset in seconds at the Unix time `at`.
    #[must_use]
    pub fn ahead_s(&self, at: i64) -> i64 {
        let at = Timestamp::from_second(at).unwrap_or(Timestamp::UNIX_EPOCH);
        self.0.to_offset(at).seconds().into()
    }
}

impl FromStr for TimeZone {
    type Err = Rejection;

    /// Parses an IANA name, ignoring case.
    fn from_str(text: &str) -> Result<Self, Rejection> {
        TimeZoneDatabase::bundled().get(text.trim()).map(Self).map_err(|_| {
            Rejection::new(text, "a time zone's IANA name such as Europe/Berlin or UTC")
        })
    }
}

impl fmt::Display for TimeZone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.iana_name().unwrap_or("UTC"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_are_parsed_and_apply_daylight_saving_time() {
        let berlin: TimeZone = " europe/berlin".parse().unwrap();
        assert_eq!(berlin.to_string(), "Europe/Berlin");
        // 2026-01-01 and 2026-07-01.
        assert_eq!((berlin.ahead_s(1_767_225_600), berlin.ahead_s(1_782_864_000)), (3600, 7200));
        assert_eq!("UTC".parse::<TimeZone>().unwrap().ahead_s(1_782_864_000), 0);
        assert_eq!(berlin.ahead_s(i64::MAX), TimeZone::utc().ahead_s(0) + 3600);
        for bad in ["", "Berlin", "W. Europe Standard Time", "+01:00", "../etc/passwd"] {
            assert!(bad.parse::<TimeZone>().is_err(), "{bad}");
        }
    }
}
