//! Calendar months in UTC.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use jiff::civil::Date;
use jiff::tz::Offset;

use crate::Rejection;

/// A month, counted from January of the year 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Month(pub i32);

impl Month {
    /// The month of a Unix time in milliseconds.
    #[must_use]
    pub fn at(ms: i64) -> Self {
        let time = jiff::Timestamp::from_millisecond(ms).unwrap_or_default();
        Self::of(Offset::UTC.to_datetime(time).date())
    }

    fn of(date: Date) -> Self {
        Self(i32::from(date.year()) * 12 + i32::from(date.month()) - 1)
    }

    /// The month's Unix times in milliseconds.
    #[must_use]
    pub fn span_ms(self) -> Range<i64> {
        let start = |number: i32| {
            let (year, month) = (i16::try_from(number / 12).ok()?, i8::try_from(number % 12).ok()?);
            let date = Date::new(year, month + 1, 1).ok()?;
            Some(Offset::UTC.to_timestamp(date.into()).ok()?.as_millisecond())
        };
        start(self.0).unwrap_or_default()..start(self.0 + 1).unwrap_or_default()
    }
}

impl FromStr for Month {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        let date = Date::strptime("%Y-%m-%d", format!("{}-01", text.trim()));
        date.map(Self::of).map_err(|_| Rejection::new(text, "a month such as 2026-12"))
    }
}

impl fmt::Display for Month {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04}-{:02}", self.0 / 12, self.0 % 12 + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_month_ends_where_the_next_begins() {
        for (text, days) in [("2026-12", 31), ("2027-02", 28), ("2028-02", 29)] {
            let month: Month = text.parse().unwrap();
            let span = month.span_ms();
            assert_eq!(
                (month.to_string(), span.end - span.start),
                (text.into(), days * 86_400_000)
            );
            assert_eq!((Month::at(span.end - 1), Month::at(span.end).0), (month, month.0 + 1));
        }
        assert!(["2026-13", "2026", "2026-12-01"].iter().all(|bad| bad.parse::<Month>().is_err()));
    }
}
