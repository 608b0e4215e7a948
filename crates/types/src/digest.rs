//! Parses file checksums in the formats that common tools print.

use std::fmt;
use std::str::FromStr;

use crate::Rejection;

/// SHA-256 of a file, as `sha256sum` prints it.
pub type Sha256Sum = Checksum<32>;
/// SHA-512 of a file, as `sha512sum` prints it.
pub type Sha512Sum = Checksum<64>;

/// The checksum of a file, `BYTES` long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Checksum<const BYTES: usize>([u8; BYTES]);

impl<const BYTES: usize> Checksum<BYTES> {
    /// Two digits a byte.
    const DIGITS: usize = 2 * BYTES;
    /// SHA-256 or SHA-512.
    const BITS: usize = 8 * BYTES;

    /// The bytes.
    #[must_use]
    pub const fn bytes(&self) -> &[u8; BYTES] {
        &self.0
    }
}

impl<const BYTES: usize> From<[u8; BYTES]> for Checksum<BYTES> {
    fn from(bytes: [u8; BYTES]) -> Self {
        Self(bytes)
    }
}

impl<const BYTES: usize> fmt::Display for Checksum<BYTES> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl<const BYTES: usize> FromStr for Checksum<BYTES> {
    type Err = Rejection;

    /// Reads the digits in either case, and what tools print around them:
    ///
    /// - `DIGITS  debian.qcow2` (sha256sum; the file name is ignored)
    /// - `SHA256 (debian.qcow2) = DIGITS` (`sha256sum --tag`, BSD, Fedora)
    /// - `SHA256  DIGITS  C:\debian.qcow2` (PowerShell's Get-FileHash)
    /// - `sha256:DIGITS` (registries, releases on GitHub)
    /// - digits in pairs (certutil of older Windows)
    fn from_str(text: &str) -> Result<Self, Rejection> {
        let rejection = |why: &str| {
            let value = match text.trim() {
                "" => String::new(),
                text => format!("{text}{why}"),
            };
            let accepted =
                format!("the {} hexadecimal digits of a SHA-{}", Self::DIGITS, Self::BITS);
            Rejection::new(value, accepted)
        };
        let line = text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
        if line.contains(['\n', '\r']) {
            return Err(rejection(" (several lines)"));
        }
        let mut words = without_label(line, Self::BITS).split_whitespace().peekable();
        let digits: String = match words.peek() {
            Some(word) if word.len() == 2 => words.take(BYTES).collect(),
            _ => words.next().unwrap_or_default().to_owned(),
        };
        if !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(rejection(""));
        }
        if digits.len() != Self::DIGITS {
            return Err(rejection(algorithm_hint(digits.len())));
        }
        let mut sum = [0; BYTES];
        hex::decode_to_slice(digits, &mut sum).map_err(|_| rejection(""))?;
        Ok(Self(sum))
    }
}

/// Whether a line of a checksum file has this name, which may contain spaces.
#[must_use]
pub fn line_names_file(line: &str, name: &str) -> bool {
    !name.is_empty()
        && line.match_indices(name).any(|(at, _)| {
            let (before, after) = (&line[..at], &line[at + name.len()..]);
            // A neighbouring word that is neither a checksum nor a size is part of another name.
            let is_sum = |word: &str| word.len() >= 64;
            let starts = before.is_empty()
                || before.ends_with(['*', '(', '/', '\\'])
                || (before.ends_with(char::is_whitespace)
                    && before
                        .split_whitespace()
                        .next_back()
                        .is_none_or(|word| is_sum(word) || word.parse::<u64>().is_ok()));
            let ends = after.starts_with(')') || after.split_whitespace().next().is_none_or(is_sum);
            starts && ends
        })
}

/// Strips a leading `SHA256 (…) =`, `SHA256 ` or `sha256:`.
fn without_label(line: &str, bits: usize) -> &str {
    let labels = [format!("SHA{bits}"), format!("SHA-{bits}")];
    let label = labels.iter().find(|label| {
        line.get(..label.len()).is_some_and(|start| start.eq_ignore_ascii_case(label))
    });
    let Some(rest) = label.and_then(|label| line.get(label.len()..)) else { return line };
    match rest.trim_start().strip_prefix('(') {
        // A file's name may have parentheses and '=' in it: the digits have neither.
        Some(named) => named.rsplit_once('=').map_or(line, |(_, digits)| digits),
        None => rest.strip_prefix([':', '=']).or_else(|| rest.strip_prefix(' ')).unwrap_or(line),
    }
}

/// A hint that names the algorithm whose digests have this length.
fn algorithm_hint(digits: usize) -> &'static str {
    match digits {
        32 => " (an MD5)",
        40 => " (a SHA-1)",
        64 => " (a SHA-256)",
        128 => " (a SHA-512)",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHA256: &str = "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824";

    #[test]
    fn a_checksum_is_read_as_tools_print_it() {
        let upper = SHA256.to_uppercase();
        let pairs: Vec<&str> = (0..32).map(|byte| &SHA256[2 * byte..2 * byte + 2]).collect();
        for text in [
            SHA256.to_owned(),
            format!(" {upper}\r\n"),
            format!("\u{feff}{SHA256}"),
            format!("{SHA256}  debian-13.qcow2\n"),
            format!("{SHA256} *debian-13.qcow2"),
            format!("SHA256 (a (1) = b.qcow2) = {SHA256}"),
            format!("SHA256          {upper}       C:\\images\\debian.qcow2"),
            format!("sha256:{SHA256}"),
            format!("SHA-256: {SHA256}"),
            pairs.join(" "),
        ] {
            assert_eq!(text.parse::<Sha256Sum>().unwrap().to_string(), SHA256, "{text:?}");
        }
        let sha512 = SHA256.repeat(2);
        assert_eq!(sha512.parse::<Sha512Sum>().unwrap().to_string(), sha512);
    }

    #[test]
    fn invalid_checksums_are_rejected_with_a_hint() {
        let sha512 = SHA256.repeat(2);
        for (text, says) in [
            ("", "(empty)"),
            ("debian.qcow2", "debian.qcow2"),
            (&SHA256[..63], "64 hexadecimal digits"),
            (&format!("{}  debian.qcow2", &SHA256[..40]), "a SHA-1"),
            (&SHA256[..32], "an MD5"),
            (&sha512, "a SHA-512"),
            (&format!("{SHA256}0"), "64 hexadecimal digits"),
            (&format!("+{}", &SHA256[1..]), "64 hexadecimal digits"),
            (&format!("{SHA256}  a\n{SHA256}  b"), "several lines"),
        ] {
            let rejection = text.parse::<Sha256Sum>().unwrap_err().to_string();
            assert!(rejection.contains(says), "{text:?}: {rejection}");
        }
        let rejection = SHA256.parse::<Sha512Sum>().unwrap_err().to_string();
        assert!(rejection.contains("a SHA-256") && rejection.contains("128"), "{rejection}");
    }
}
