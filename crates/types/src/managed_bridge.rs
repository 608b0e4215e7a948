//! The bridges that agents create for routed and private networks.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

/// The default IPv4 gateway of routed networks, which every node answers for.
pub const ROUTED_GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 1);
/// The IPv6 gateway of routed networks.
pub const ROUTED_IPV6_GATEWAY: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
/// The VXLAN network identifiers of private networks. 1 carries forwarded routed traffic.
pub const PRIVATE_VNIS: RangeInclusive<u32> = 2..=0xff_ffff;

const ROUTED: &str = "dvrouted";
const PRIVATE_PREFIX: &str = "dvp";

/// A bridge that belongs to the agent. An interface's bridge name determines its network's mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ManagedBridge {
    /// The one bridge of all routed networks.
    Routed,
    /// The bridge of the private network with this VXLAN network identifier.
    Private(u32),
}

impl ManagedBridge {
    /// `None` for a bridge of the operator's.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        if name == ROUTED {
            return Some(Self::Routed);
        }
        let digits = name.strip_prefix(PRIVATE_PREFIX)?;
        let vni = digits.parse().ok().filter(|vni| PRIVATE_VNIS.contains(vni))?;
        (!digits.starts_with(['0', '+'])).then_some(Self::Private(vni))
    }

    /// Whether the name is that of the routed networks' bridge.
    #[must_use]
    pub fn is_routed(name: &str) -> bool {
        name == ROUTED
    }

    /// Whether the name is that of a private network's bridge.
    #[must_use]
    pub fn is_private(name: &str) -> bool {
        matches!(Self::from_name(name), Some(Self::Private(_)))
    }
}

impl fmt::Display for ManagedBridge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Routed => f.write_str(ROUTED),
            Self::Private(vni) => write!(f, "{PRIVATE_PREFIX}{vni}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_agents_own_spelling_is_recognised() {
        for bridge in [ManagedBridge::Routed, ManagedBridge::Private(0xff_ffff)] {
            assert_eq!(ManagedBridge::from_name(&bridge.to_string()), Some(bridge));
        }
        for name in ["", "br0", "dvp", "dvp1", "dvp07", "dvp+7", "dvp16777216", "dvprod"] {
            assert_eq!(ManagedBridge::from_name(name), None, "{name}");
        }
    }
}
