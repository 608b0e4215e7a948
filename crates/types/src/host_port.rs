//! The `HOST:PORT` address of a controller or an agent.

use std::{fmt, net::IpAddr, str::FromStr};

use crate::Rejection;

/// The default port of a controller's gRPC API.
pub const CONTROLLER_PORT: u16 = 7400;

/// A host name, an IPv4 address or a bracketed IPv6 address, with a port other than 0.
///
/// The host is only checked for characters that would change the meaning of a URL. Whether it
/// exists is left to the resolver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// Includes the brackets of an IPv6 address.
    host: String,
    port: u16,
}

impl HostPort {
    /// Parses `HOST[:PORT]` as typed by a user. Surrounding spaces and a final `/` are ignored.
    ///
    /// # Errors
    /// The text is not such an address.
    pub fn with_default_port(text: &str, port: u16) -> Result<Self, Rejection> {
        let address = text.trim();
        let address = address.strip_suffix('/').unwrap_or(address);
        if address.contains(':') && !address.ends_with(']') {
            return address.parse();
        }
        Self::new(address, port).ok_or_else(|| rejection(text))
    }

    fn new(host: &str, port: u16) -> Option<Self> {
        let is_bracketed = host.len() > 2 && host.starts_with('[') && host.ends_with(']');
        let is_plain = !host.is_empty() && !host.contains([':', '[', ']']);
        let is_delimiter = |c: char| c.is_whitespace() || c.is_control() || "/@?#".contains(c);
        ((is_bracketed || is_plain) && !host.contains(is_delimiter) && port != 0)
            .then(|| Self { host: host.to_owned(), port })
    }

    /// Whether connections to it stay on this machine. Other names than `localhost` may resolve to
    /// anything.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.host().eq_ignore_ascii_case("localhost")
            || self
                .host()
                .parse::<std::net::IpAddr>()
                .is_ok_and(|ip| ip.to_canonical().is_loopback())
    }

    /// The host, without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }

    /// The port.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Whether the text is a `HOST:PORT` that other machines can connect to.
    #[must_use]
    pub fn is_connectable(text: &str) -> bool {
        text.parse::<Self>().is_ok_and(|address| !address.is_wildcard())
    }

    /// Whether the host is `0.0.0.0` or `[::]`, which other machines cannot connect to.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        self.host().parse::<IpAddr>().is_ok_and(|address| address.is_unspecified())
    }
}

fn rejection(text: &str) -> Rejection {
    let hint = if text.contains("//") { " (not a URL)" } else { "" };
    Rejection::new(text, format!("HOST:PORT{hint}, such as 10.0.0.11:7400 or [2001:db8::1]:7400"))
}

impl FromStr for HostPort {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        text.rsplit_once(':')
            .and_then(|(host, port)| Self::new(host, port.parse().ok()?))
            .ok_or_else(|| rejection(text))
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_port_applies_only_if_none_is_given() {
        for (text, expected) in [
            ("controller_0", "controller_0:7400"),
            (" 10.0.0.1:80/ ", "10.0.0.1:80"),
            ("[::1]", "[::1]:7400"),
            ("[fe80::1%2]:1", "[fe80::1%2]:1"),
        ] {
            assert_eq!(HostPort::with_default_port(text, 7400).unwrap().to_string(), expected);
        }
        assert!("controller".parse::<HostPort>().is_err());
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        for text in ["", ":1", "a:", "a:0", "a:65536", "::1", "[]:1", "a b", "http://a:1", "u@a:1"]
        {
            assert!(HostPort::with_default_port(text, 7400).is_err(), "{text}");
        }
    }

    #[test]
    fn wildcards_are_recognised() {
        for (text, expected) in [("0.0.0.0:1", true), ("[::]:1", true), ("[::1]:1", false)] {
            assert_eq!(text.parse::<HostPort>().unwrap().is_wildcard(), expected, "{text}");
        }
    }
}
