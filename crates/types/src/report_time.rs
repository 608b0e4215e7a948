//! Times as abuse reports, mail headers and server logs write them.

use std::str::FromStr;

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;

use crate::Rejection;

const ACCEPTED: &str = "a date and time with UTC or a numeric offset, such as 2026-11-03T14:05:00Z \
    or \"Tue, 3 Nov 2026 15:05:00 +0100\"";
/// The other zone names of RFC 2822. Its parsers take any unknown name, such as CET, for UTC.
const AMERICAN_ZONES: [&str; 8] = ["EST", "EDT", "CST", "CDT", "MST", "MDT", "PST", "PDT"];
/// The Common Log Format of web servers.
const LOG_FORMAT: &str = "%d/%b/%Y:%H:%M:%S %z";

/// A time in RFC 3339, RFC 2822 or the Common Log Format. It must have a time zone, because a wrong
/// guess could blame the wrong customer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportTime(Timestamp);

impl FromStr for ReportTime {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        parse(text).map(Self).ok_or_else(|| Rejection::new(text, ACCEPTED))
    }
}

impl ReportTime {
    /// The Unix time.
    #[must_use]
    pub fn seconds(self) -> i64 {
        self.0.as_second()
    }
}

fn parse(text: &str) -> Option<Timestamp> {
    // Mail headers end with a comment, such as "(CET)", and logs use brackets.
    let text = text.split('(').next()?.trim();
    let text = text.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')).unwrap_or(text);
    if let Ok(time) = text.parse() {
        return Some(time);
    }
    let mut words: Vec<&str> = text.split_whitespace().collect();
    let zone = words.pop()?.to_ascii_uppercase();
    let zone = match zone.as_str() {
        "UTC" | "UT" | "GMT" | "Z" => "+0000",
        zone if zone.starts_with(['+', '-']) || AMERICAN_ZONES.contains(&zone) => zone,
        _ => return None,
    };
    let local = words.join(" ");
    let spaced = format!("{local} {zone}");
    let rfc3339 = format!("{local}{zone}").parse();
    let rfc2822 = |_| DateTimeParser::new().parse_timestamp(&spaced);
    rfc3339.or_else(rfc2822).or_else(|_| Timestamp::strptime(LOG_FORMAT, &spaced)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_formats_give_the_same_time() {
        let expected = ReportTime("2026-11-03T14:05:00Z".parse().unwrap());
        for text in [
            "2026-11-03T15:05:00+01:00",
            " 2026-11-03 14:05:00.000z\r\n",
            "2026-11-03 14:05 UTC",
            "2026-11-03\u{a0}15:05:00 +0100",
            "2026-11-03 09:05:00 -05:00",
            "Tue, 3 Nov 2026 15:05:00 +0100",
            "Tue,  3 Nov 2026 15:05:00 +0100 (CET)",
            "Tue, 03 Nov 2026 14:05:00 GMT",
            "3 Nov 2026 09:05 EST",
            "[03/Nov/2026:15:05:00 +0100]",
        ] {
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn a_time_zone_is_never_guessed() {
        for text in [
            "",
            "2026-11-03",
            "2026-11-03 UTC",
            "2026-11-03 14:05:00",
            "2026-11-03 15:05:00 CET",
            "Tue, 3 Nov 2026 14:05:00",
            "Tue, 3 Nov 2026 15:05:00 CET",
            "Tue, 3 Nov 2026 15:05:00 (CET)",
        ] {
            assert!(text.parse::<ReportTime>().is_err(), "{text}");
        }
    }
}
