//! The maximum transmission unit of a network.

use crate::Rejection;

/// The size limit of an IP packet, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mtu(u16);

impl Mtu {
    /// The MTU that a guest assumes unless it is given one.
    pub const ETHERNET: u32 = 1500;
    /// The minimum for IPv6 (RFC 8200).
    const MIN: u16 = 1280;
    /// The largest jumbo frames that switches commonly support.
    const MAX: u16 = 9216;

    /// Parses an API field, in which 0 means that no MTU is set.
    ///
    /// # Errors
    /// The value is out of range.
    pub fn optional(bytes: u32) -> Result<Option<Self>, Rejection> {
        match u16::try_from(bytes) {
            Ok(0) => Ok(None),
            Ok(bytes @ Self::MIN..=Self::MAX) => Ok(Some(Self(bytes))),
            _ => Err(Rejection::new(bytes, format!("{} to {} bytes", Self::MIN, Self::MAX))),
        }
    }

    /// The limit in bytes.
    #[must_use]
    pub fn bytes(self) -> u16 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_mtu_is_absent_or_in_range() {
        let parsed = [0, 1280, 9216].map(|bytes| Mtu::optional(bytes).unwrap().map(Mtu::bytes));
        assert_eq!(parsed, [None, Some(1280), Some(9216)]);
        assert!([1279, 9217, 65536 + 1500].into_iter().all(|bytes| Mtu::optional(bytes).is_err()));
    }
}
