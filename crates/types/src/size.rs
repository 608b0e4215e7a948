//! Parsing and formatting of sizes in bytes.
//!
//! Tools disagree about units: `10G` is 10 GiB for qemu-img, lvcreate and docker, while `10GB` is
//! 10^10 bytes for virsh and truncate. Memory and disks are multiples of 1 MiB, which a decimal
//! unit almost never yields, so both spellings are read as binary. A rate could be either, so it
//! needs an unambiguous unit.

use std::str::FromStr;

use crate::{DiskBytes, MemoryBytes, Rejection};

const SYNTAX: &str = "a number with KiB, MiB, GiB or TiB, such as 512MiB";

/// Unit prefixes, in ascending order.
const PREFIXES: [char; 4] = ['k', 'm', 'g', 't'];

/// Parses `512MiB`, `1.5G`, `4GB` or a number of bytes. All units are binary.
///
/// # Errors
/// The text is not a size, or not a whole number of bytes that fits in 64 bits.
pub fn parse_size(text: &str) -> Result<u64, Rejection> {
    Size::parse(text)?.bytes(1024)
}

/// Parses a size that might be meant as decimal, such as a rate or a traffic allowance.
///
/// # Errors
/// As for [`parse_size`]. Ambiguous units (`100M`, `100MB`) are also rejected.
pub fn parse_size_strict(text: &str) -> Result<u64, Rejection> {
    let size = Size::parse(text)?;
    match size.unit {
        Unit::None | Unit::Binary => size.bytes(1024),
        Unit::Short | Unit::Decimal => Err(size.ambiguous_unit()),
    }
}

/// Formats a size as `512 MiB` or `1.5 GiB`: a whole number if exact, otherwise one decimal.
#[must_use]
pub fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut unit = 0;
    let mut value = bytes as f64;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if value.fract() == 0.0 {
        format!("{value:.0} {}", UNITS[unit])
    } else {
        format!("{value:.1} {}", UNITS[unit])
    }
}

impl FromStr for MemoryBytes {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        whole_mebibytes(text)
    }
}

impl FromStr for DiskBytes {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        whole_mebibytes(text)
    }
}

fn whole_mebibytes<T: TryFrom<u64, Error = Rejection>>(text: &str) -> Result<T, Rejection> {
    let size = Size::parse(text)?;
    if size.unit == Unit::Decimal && T::try_from(size.bytes(1000)?).is_ok() {
        return Err(size.ambiguous_unit());
    }
    T::try_from(size.bytes(1024)?).map_err(|rejection| {
        let hint = if size.unit == Unit::None { " (a number alone is in bytes)" } else { "" };
        Rejection::new(text, rejection.accepted + hint)
    })
}

/// A number with its unit.
struct Size<'a> {
    text: &'a str,
    number: &'a str,
    unit: Unit,
    /// The exponent of 1024 or 1000.
    power: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    /// Bytes: none, or `B`.
    None,
    /// `GiB` or `Gi`.
    Binary,
    /// `G`.
    Short,
    /// `GB`.
    Decimal,
}

impl<'a> Size<'a> {
    fn parse(text: &'a str) -> Result<Self, Rejection> {
        let text = text.trim();
        let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (number, unit) = text.split_at(end);
        let unit = unit.trim().to_ascii_lowercase();
        let refuse = || Rejection::new(text, SYNTAX);
        if number.is_empty() {
            return Err(refuse());
        }
        let mut rest = unit.chars();
        let power = match rest.next().and_then(|first| PREFIXES.iter().position(|p| *p == first)) {
            Some(place) => place as u32 + 1,
            None if matches!(unit.as_str(), "" | "b") => {
                return Ok(Self { text, number, unit: Unit::None, power: 0 });
            }
            None => return Err(refuse()),
        };
        let unit = match rest.as_str() {
            "ib" | "i" => Unit::Binary,
            "" => Unit::Short,
            "b" => Unit::Decimal,
            _ => return Err(refuse()),
        };
        Ok(Self { text, number, unit, power })
    }

    /// The size in bytes, with prefixes read as powers of `base`.
    fn bytes(&self, base: u64) -> Result<u64, Rejection> {
        let factor = base.pow(self.power);
        if let Ok(whole) = self.number.parse::<u64>() {
            return whole
                .checked_mul(factor)
                .ok_or_else(|| Rejection::new(self.text, "less than 16 EiB"));
        }
        let parts: f64 = self.number.parse().map_err(|_| Rejection::new(self.text, SYNTAX))?;
        let bytes = parts * factor as f64;
        if bytes.fract() != 0.0 || bytes >= u64::MAX as f64 {
            return Err(Rejection::new(self.text, "a whole number of bytes, less than 16 EiB"));
        }
        Ok(bytes as u64)
    }

    /// `100M` and `100MB` may be millions of bytes or mebibytes.
    fn ambiguous_unit(&self) -> Rejection {
        let prefix = PREFIXES[self.power as usize - 1].to_ascii_uppercase();
        let accepted =
            format!("an unambiguous unit: write {}{prefix}iB, or a number of bytes", self.number);
        Rejection::new(self.text, accepted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn memory(text: &str) -> Result<MemoryBytes, String> {
        MemoryBytes::from_str(text).map_err(|rejection| rejection.accepted)
    }

    fn disk_bytes(text: &str) -> Result<u64, String> {
        text.parse().map(DiskBytes::get).map_err(|rejection| rejection.accepted)
    }

    #[test]
    fn sizes_are_formatted_with_the_largest_unit() {
        assert_eq!(format_size(0), "0 B");
        assert_eq!(format_size(1023), "1023 B");
        assert_eq!(format_size(512 << 20), "512 MiB");
        assert_eq!(format_size(3 << 29), "1.5 GiB");
        assert_eq!(format_size(u64::MAX), "16384 PiB");
    }

    #[test]
    fn memory_and_disks_are_binary_whatever_the_unit() {
        for text in ["4GiB", "4gib", "4 GiB", "4Gi", "4G", "4g", "4GB", "4096M", "4096mb", " 4G "] {
            assert_eq!(parse_size(text), Ok(4 * GIB), "{text}");
            assert_eq!(disk_bytes(text), Ok(4 * GIB), "{text}");
            assert_eq!(memory(text).map(MemoryBytes::get), Ok(4 * GIB), "{text}");
        }
        assert_eq!(disk_bytes("1.5G"), Ok(3 * GIB / 2));
        assert_eq!(disk_bytes("1048576"), Ok(1 << 20));
        // A rare ambiguous case: 2,048 * 10^9 is also a multiple of 1 MiB.
        assert_eq!(disk_bytes("2048G"), Ok(2048 * GIB));
        assert!(disk_bytes("2048GB").unwrap_err().contains("write 2048GiB"));
    }

    #[test]
    fn an_invalid_size_is_rejected_with_the_accepted_range() {
        for (text, expected) in [
            ("512", "a multiple of 1 MiB"),
            ("16MiB", "at least 32 MiB"),
            ("1TiB", "at most 512 GiB"),
            ("0", "a multiple"),
            ("", "a number with KiB"),
            ("G", "a number with KiB"),
            ("4X", "a number with KiB"),
            ("4GiBs", "a number with KiB"),
            ("-1GiB", "a number with KiB"),
            ("1.2.3G", "a number with KiB"),
            ("0.0000000001G", "a whole number of bytes"),
            ("99999999999TiB", "less than 16 EiB"),
        ] {
            let refused = memory(text).unwrap_err();
            assert!(refused.contains(expected), "{text}: {refused}");
        }
        assert!(memory("512").unwrap_err().ends_with("(a number alone is in bytes)"));
    }

    /// A rate of 100 MB is 4.9% less than one of 100 MiB.
    #[test]
    fn a_rate_needs_an_unambiguous_unit() {
        assert_eq!(parse_size_strict("100MiB"), Ok(100 << 20));
        assert_eq!(parse_size_strict("100Mi"), Ok(100 << 20));
        assert_eq!(parse_size_strict("1000"), Ok(1000));
        for text in ["100M", "100MB"] {
            let refused = parse_size_strict(text).unwrap_err().accepted;
            assert!(refused.ends_with("write 100MiB, or a number of bytes"), "{refused}");
        }
    }
}
