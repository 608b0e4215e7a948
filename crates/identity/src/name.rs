//! The SPIFFE ID that identifies a machine in its certificate.

use std::fmt;
use std::str::FromStr;

/// A machine of a cluster. Written as `spiffe://CLUSTER/controller/2` or
/// `spiffe://CLUSTER/node/host1/UID`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Identity {
    /// The cluster's id.
    pub cluster: String,
    /// The machine.
    pub machine: Machine,
}

/// A machine within its cluster. Displayed as `controller 2` or `node host1`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Machine {
    /// A member of the controllers' Raft group.
    Controller {
        /// The member id.
        member: u64,
    },
    /// A host that runs domains.
    Node {
        /// Its id, without `nodes/`.
        node: String,
        /// The UUID stored in the node's state directory.
        uid: String,
    },
}

impl Identity {
    /// The identity of a controller.
    #[must_use]
    pub fn controller(cluster: &str, member: u64) -> Self {
        Self { cluster: cluster.to_owned(), machine: Machine::Controller { member } }
    }

    /// The identity of a node.
    #[must_use]
    pub fn node(cluster: &str, node: &str, uid: &str) -> Self {
        let machine = Machine::Node { node: node.to_owned(), uid: uid.to_owned() };
        Self { cluster: cluster.to_owned(), machine }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.machine {
            Machine::Controller { member } => {
                write!(f, "spiffe://{}/controller/{member}", self.cluster)
            }
            Machine::Node { node, uid } => write!(f, "spiffe://{}/node/{node}/{uid}", self.cluster),
        }
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Controller { member } => write!(f, "controller {member}"),
            Self::Node { node, .. } => write!(f, "node {node}"),
        }
    }
}

/// A URI that is not a valid machine identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not the SPIFFE ID of a node or controller")]
pub struct NotAnIdentity(String);

impl FromStr for Identity {
    type Err = NotAnIdentity;

    fn from_str(uri: &str) -> Result<Self, NotAnIdentity> {
        let wrong = || NotAnIdentity(uri.to_owned());
        let path = uri.strip_prefix("spiffe://").ok_or_else(wrong)?;
        let parts: Vec<_> = path.split('/').collect();
        if parts.iter().any(|part| part.is_empty()) {
            return Err(wrong());
        }
        match parts[..] {
            [cluster, "controller", member] => {
                let number: u64 = member.parse().map_err(|_| wrong())?;
                // Accept only the canonical form, not "+2" or "02".
                if number.to_string() != member {
                    return Err(wrong());
                }
                Ok(Self::controller(cluster, number))
            }
            [cluster, "node", node, uid] => Ok(Self::node(cluster, node, uid)),
            _ => Err(wrong()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identities_round_trip() {
        for identity in [Identity::controller("lab", 2), Identity::node("lab", "host1", "u-1")] {
            assert_eq!(identity.to_string().parse(), Ok(identity));
        }
    }

    #[test]
    fn invalid_uris_are_rejected() {
        for uri in [
            "",
            "https://lab/controller/1",
            "spiffe://lab",
            "spiffe://lab/controller/x",
            "spiffe://lab/controller/+1",
            "spiffe://lab/controller/01",
            "spiffe://lab/node/host1",
            "spiffe://lab/node//u",
            "spiffe://lab/node/host1/u/more",
            "spiffe:///controller/1",
        ] {
            assert!(uri.parse::<Identity>().is_err(), "{uri}");
        }
    }
}
