//! A daily time range, such as the load balancer's quiet hours.

use std::fmt;
use std::str::FromStr;

use crate::Rejection;

const DAY_MINUTES: i64 = 24 * 60;

/// A range between two times of day. It may span midnight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DayHours {
    from: i64,
    to: i64,
}

impl DayHours {
    /// The minute of the day at which the range begins, and its length in minutes.
    #[must_use]
    pub fn span(&self) -> (i64, i64) {
        (self.from, (self.to - self.from - 1).rem_euclid(DAY_MINUTES) + 1)
    }

    /// Whether the range includes this minute of the day.
    #[must_use]
    pub fn contains(&self, minute: i64) -> bool {
        match self.from <= self.to {
            true => (self.from..self.to).contains(&minute),
            false => minute >= self.from || minute < self.to,
        }
    }
}

/// Parses `22` or `22:30` into minutes since midnight.
fn time(text: &str) -> Option<i64> {
    let (hour, minute) = text.trim().split_once(':').unwrap_or_else(|| (text.trim(), "0"));
    let (hour, minute): (i64, i64) = (hour.parse().ok()?, minute.parse().ok()?);
    let time = hour.checked_mul(60)?.checked_add(minute)?;
    ((0..60).contains(&minute) && (0..=DAY_MINUTES).contains(&time) && hour >= 0).then_some(time)
}

impl FromStr for DayHours {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        // Also accept an en dash or em dash.
        let ends = text.split_once(['-', '–', '—']).and_then(|(a, b)| Some((time(a)?, time(b)?)));
        match ends {
            Some((from @ 0, to @ DAY_MINUTES)) => Ok(Self { from, to }),
            Some((from, to)) if from != to => Ok(Self { from, to: to % DAY_MINUTES }),
            _ => Err(Rejection::new(text, "a time range, such as 22:00-06:00")),
        }
    }
}

impl fmt::Display for DayHours {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, to } = self;
        write!(f, "{:02}:{:02}-{:02}:{:02}", from / 60, from % 60, to / 60, to % 60)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_day_is_not_an_empty_range() {
        let day: DayHours = "0-24".parse().unwrap();
        assert!((0..DAY_MINUTES).all(|minute| day.contains(minute)));
        assert_eq!(day.to_string().parse::<DayHours>().unwrap(), day);
    }

    #[test]
    fn hours_go_past_midnight() {
        for (text, shown, inside, outside) in [
            ("22:00-06:00", "22:00-06:00", [22 * 60, 0, 359], [360, 1319]),
            (" 8 – 17:30 ", "08:00-17:30", [480, 481, 1049], [479, 1050]),
            ("18-24", "18:00-00:00", [1080, 1439, 1200], [0, 1079]),
        ] {
            let hours: DayHours = text.parse().unwrap();
            assert_eq!(hours.to_string(), shown);
            assert!(inside.iter().all(|minute| hours.contains(*minute)), "{text}");
            assert!(!outside.iter().any(|minute| hours.contains(*minute)), "{text}");
        }
        for text in ["", "22", "8-8", "25-3", "8:60-9", "-1-5", "a-b", "999999999999999999-1"] {
            assert!(text.parse::<DayHours>().is_err(), "{text}");
        }
    }
}
