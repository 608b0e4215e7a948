//! The features that older agents lack. Only this file interprets the fields in which an agent's
//! `Hello` announces them. Virtual hardware follows the machine version instead (`hardware.rs`).

use super::records::NodeRecord;

/// A feature that needs an agent of a certain release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AgentFeature {
    Backups,
    AutomaticRestart,
    PoolChange,
    SnapshotRelocation,
    NetworkSettings,
    Routing,
    FloatingAddresses,
    Isolation,
    WholeContracts,
    DomainImports,
    ImageFormats,
    ImagesFromSnapshots,
    FreeBsd,
    Replicas,
    Nat,
    CpuCredits,
    Bases,
    ImageCopies,
    GuestRoutes,
    Metadata,
    NetworkConversion,
}

impl AgentFeature {
    /// Whether the node's agent has the feature.
    pub(crate) fn is_on(self, node: &NodeRecord) -> bool {
        let has = |name: &str| node.features.iter().any(|feature| feature == name);
        match self {
            Self::Replicas => has("replicas"),
            Self::Nat => has("nat"),
            Self::CpuCredits => has("cpu-credits"),
            Self::Bases => has("bases"),
            Self::ImageCopies => has("image-copies"),
            Self::GuestRoutes => has("guest-routes"),
            Self::Metadata => has("metadata"),
            Self::NetworkConversion => has("network-conversion"),
            Self::Backups
            | Self::AutomaticRestart
            | Self::PoolChange
            | Self::SnapshotRelocation => node.supports_failover,
            Self::NetworkSettings => node.network_version >= 1,
            Self::Routing | Self::FloatingAddresses => node.network_version >= 2,
            Self::Isolation | Self::WholeContracts => node.network_version >= 3,
            Self::DomainImports
            | Self::ImageFormats
            | Self::ImagesFromSnapshots
            | Self::FreeBsd => node.import_version >= 1,
        }
    }

    /// The reason for rejecting a node without the feature. It follows the node's name.
    pub(crate) fn missing(self) -> String {
        let name = match self {
            Self::Backups => "backups",
            Self::AutomaticRestart => "automatic restart",
            Self::PoolChange => "moving disks into another pool",
            Self::SnapshotRelocation => "moving snapshots",
            Self::NetworkSettings => "VLANs, DHCP or these firewall rules",
            Self::Routing => "routed and private networks",
            Self::FloatingAddresses => "floating addresses",
            Self::Isolation => "isolation",
            Self::WholeContracts => "storing add-ons, reset days and locations",
            Self::DomainImports => "importing domains",
            Self::ImageFormats => "importing other formats than raw and qcow2",
            Self::ImagesFromSnapshots => "creating images",
            Self::FreeBsd => "FreeBSD guests",
            Self::Replicas => "replicas",
            Self::Nat => "NAT networks",
            Self::CpuCredits => "CPU credits",
            Self::Bases => "copies in advance and bandwidth limits",
            Self::ImageCopies => "spare copies of images",
            Self::GuestRoutes => "routes in private networks",
            Self::Metadata => "the metadata service",
            Self::NetworkConversion => "encrypting an existing private network",
        };
        format!("does not support {name}: upgrade its agent")
    }

    /// The reason for rejecting this node, if it lacks the feature.
    pub(crate) fn missing_on(self, node: &NodeRecord) -> Option<String> {
        (!self.is_on(node)).then(|| self.missing())
    }
}
