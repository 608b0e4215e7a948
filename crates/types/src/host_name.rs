//! Validation and normalisation of guest host names.

use std::fmt;

use crate::Rejection;

/// A short or fully qualified host name: `web1` or `web1.example.org`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostName(String);

impl HostName {
    /// Maximum length: Linux's `HOST_NAME_MAX`. Some distributions use the fully qualified name as
    /// the kernel host name.
    pub const BYTES_MAX: usize = 64;
    /// Maximum label length (RFC 1035).
    const LABEL_BYTES_MAX: usize = 63;

    /// Parses a name, converting it to lowercase and removing a trailing dot.
    ///
    /// # Errors
    /// The name is empty, too long, or has a label that RFC 1123 does not allow.
    pub fn parse(name: &str) -> Result<Self, Rejection> {
        let is_label = |label: &str| {
            (1..=Self::LABEL_BYTES_MAX).contains(&label.len())
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        let given = name.trim();
        let given = given.strip_suffix('.').unwrap_or(given);
        if given.len() <= Self::BYTES_MAX && given.split('.').all(is_label) {
            return Ok(Self(given.to_ascii_lowercase()));
        }
        let accepted = format!(
            "a host name such as web1.example.org: at most {} characters, in dot-separated labels of \
             letters, digits and '-' that begin and end with a letter or digit",
            Self::BYTES_MAX
        );
        Err(Rejection::new(name, accepted))
    }

    /// Like [`Self::parse`], for a name that a customer chose for a guest: underscores and spaces
    /// become hyphens, and hyphens at the ends of a label are dropped.
    ///
    /// # Errors
    /// The result is not a host name either.
    pub fn normalize(name: &str) -> Result<Self, Rejection> {
        let hyphenated = name.trim().replace(['_', ' '], "-");
        let labels: Vec<_> = hyphenated.split('.').map(|label| label.trim_matches('-')).collect();
        Self::parse(&labels.join(".")).map_err(|rejection| Rejection::new(name, rejection.accepted))
    }

    /// The name in lowercase.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_people_type_them() {
        let longest = format!("{}.a", "h".repeat(62));
        for (typed, name) in [
            ("web1", "web1"),
            ("Web1.Example.ORG", "web1.example.org"),
            (" web1.example.org.\n", "web1.example.org"),
            ("3com", "3com"),
            (&longest, &longest),
        ] {
            assert_eq!(HostName::parse(typed).unwrap().as_str(), name);
        }
        let long = format!("{}.aa", "h".repeat(62));
        for bad in ["", ".", "a..b", "-a", "a-", "a_b", "a b", "a\nb", "münchen.de", &long] {
            let rejection = HostName::parse(bad).unwrap_err();
            assert!(rejection.accepted.contains("such as web1.example.org"), "{bad:?}");
        }
        assert!(HostName::parse(&"h".repeat(64)).is_err(), "a part has at most 63 bytes");
    }
}
