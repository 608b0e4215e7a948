//! Ethernet addresses.

use std::fmt;
use std::str::FromStr;

use crate::Rejection;

/// An Ethernet address. One that is parsed from text is unicast, and not zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MacAddress([u8; 6]);

impl MacAddress {
    /// The IPv6 link-local address that is derived from it (RFC 4291, appendix A).
    #[must_use]
    pub fn link_local(self) -> std::net::Ipv6Addr {
        let [a, b, c, d, e, f] = self.bytes();
        [0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f].into()
    }

    /// The address with these bytes in network order, such as one that a guest has chosen.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 6]) -> Self {
        Self(bytes)
    }

    /// The six bytes in network order.
    #[must_use]
    pub const fn bytes(self) -> [u8; 6] {
        self.0
    }

    /// An address of the range that KVM guests use, 52:54:00.
    #[must_use]
    pub const fn of_kvm([a, b, c]: [u8; 3]) -> Self {
        Self([0x52, 0x54, 0, a, b, c])
    }
}

impl FromStr for MacAddress {
    type Err = Rejection;

    /// Six bytes in hexadecimal, joined by `:` or, as Windows and switches write them, by `-`.
    fn from_str(text: &str) -> Result<Self, Rejection> {
        let rejection = || Rejection::new(text, "a unicast address such as 52:54:00:12:34:56");
        let separator = if text.contains('-') { '-' } else { ':' };
        let mut bytes = [0u8; 6];
        let mut parts = text.trim().split(separator);
        for byte in &mut bytes {
            let part = parts.next().ok_or_else(rejection)?;
            if part.len() != 2 || !part.bytes().all(|b| b.is_ascii_hexdigit()) {
                return Err(rejection());
            }
            *byte = u8::from_str_radix(part, 16).map_err(|_| rejection())?;
        }
        if parts.next().is_some() || bytes[0] & 1 != 0 || bytes == [0; 6] {
            return Err(rejection());
        }
        Ok(Self(bytes))
    }
}

impl fmt::Display for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_made_of_hex_digits_alone() {
        for text in ["52:54:00:AB:00:01", "52-54-00-ab-00-01", " 52:54:00:ab:00:01"] {
            assert_eq!(text.parse::<MacAddress>().unwrap().to_string(), "52:54:00:ab:00:01");
        }
        for bad in [
            "",
            "52:54:00:+1:00:01",
            "52:54:00:-1:00:01",
            "52:54:00:é:00:01",
            "52:54:00:1:00:01",
            "52:54:00:00:00:01:02",
            "01:00:5e:00:00:01",
            "00:00:00:00:00:00",
        ] {
            assert!(bad.parse::<MacAddress>().is_err(), "{bad}");
        }
    }
}
