//! The name that an operator gives a cluster (`--cluster-id`).

use std::{fmt, str::FromStr};

use crate::Rejection;

/// The length of a DNS label, as for other ids.
const BYTES_MAX: usize = 63;

/// A cluster's name. Controllers and agents reject peers that have a different one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterId(String);

impl ClusterId {
    /// The id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ClusterId {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if (1..=BYTES_MAX).contains(&text.len()) && text.chars().all(is_allowed) {
            return Ok(Self(text.to_owned()));
        }
        Err(Rejection::new(text, format!("1 to {BYTES_MAX} letters, digits, '-', '_' and '.'")))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_and_characters_are_checked() {
        for text in ["a", "Prod_1.eu-west", &"x".repeat(63)] {
            assert_eq!(text.parse::<ClusterId>().unwrap().as_str(), text);
        }
        for text in ["", "a b", "a/b", "é", &"x".repeat(64)] {
            assert!(text.parse::<ClusterId>().is_err(), "{text}");
        }
    }
}
