//! The lines that `vpsctl` and the guest exchange on the serial console.
//!
//! A request is `ID time` or `ID check [ADDRESS GATEWAY]`. The guest answers with any number of
//! lines `@ID STATUS CHECK MESSAGE`, followed by `@ID end`. It prints `@0 end` once it has booted.
//! Other console output, such as the echo of a request, is not part of the protocol.

use std::fmt;

/// The id under which the guest reports that it has booted.
pub const BOOT_ID: u32 = 0;
/// Printed by init if the checks cannot continue.
pub const FATAL: &str = "the test guest has failed";

/// The outcome of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// Passed.
    Ok,
    /// Passed, with something that deserves attention.
    Warning,
    /// Failed.
    Error,
}

impl Status {
    fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckResult {
    /// The outcome.
    pub status: Status,
    /// The name of the check: one word.
    pub check: String,
    /// One line of text.
    pub message: String,
}

/// One line of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResponseLine {
    /// The id of the request.
    pub id: u32,
    /// `None` ends the response.
    pub result: Option<CheckResult>,
}

impl ResponseLine {
    /// Returns `None` for other console output.
    #[must_use]
    pub fn parse(line: &str) -> Option<Self> {
        let mut words = line.trim().strip_prefix('@')?.splitn(4, ' ');
        let (id, word) = (words.next()?.parse().ok()?, words.next()?);
        if word == "end" {
            return Some(Self { id, result: None });
        }
        let mut statuses = [Status::Ok, Status::Warning, Status::Error].into_iter();
        let status = statuses.find(|status| status.word() == word)?;
        let (check, message) = (words.next()?.to_owned(), words.next()?.to_owned());
        Some(Self { id, result: Some(CheckResult { status, check, message }) })
    }
}

impl fmt::Display for ResponseLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.result {
            None => write!(f, "@{} end", self.id),
            Some(CheckResult { status, check, message }) => {
                write!(f, "@{} {} {check} {message}", self.id, status.word())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_distinguished_from_other_output() {
        let (check, message) = ("disk".into(), "block 3 is wrong".into());
        for result in [None, Some(CheckResult { status: Status::Error, check, message })] {
            let line = ResponseLine { id: 7, result };
            assert_eq!(ResponseLine::parse(&format!("{line}\r")), Some(line));
        }
        for other in ["", "7 check", "@7", "@x end", "@7 fine cpu yes", "[ 1.0] @7 end"] {
            assert_eq!(ResponseLine::parse(other), None, "{other}");
        }
    }
}
