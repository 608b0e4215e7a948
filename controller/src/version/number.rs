//! The cluster versions and their numbers. The build script includes this file.

use std::fmt;

/// A cluster version. Each one adds stored data to the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterVersion {
    /// 0: the rows of Drover 0.1.0.
    Initial,
    /// 1: membership changes, restored clusters, node labels, maintenance, dead nodes, placement
    /// rules and the balance policy.
    ClusterManagement,
    /// 2: firewalls, node certificates, join tokens and mandatory TLS.
    Security,
    /// 3: domains on the Xen platform.
    XenPlatform,
    /// 4: device names for the disks of Xen guests.
    XenDiskNames,
    /// 5: tenants, plans, contracts, additional addresses, external ids, token rate limits and
    /// webhooks.
    Billing,
    /// 6: password resets through cloud-init, snapshot restores across nodes, tokens that replace
    /// a node, image owners and visibility, and webhook secret rotation.
    Recovery,
    /// 7: the reusable join tokens of `vpsctl join`.
    ReusableJoinTokens,
    /// 8: machine version 2, and the MTU of networks.
    MachineVersions,
    /// 9: machine version 3, hardware that is added to a domain, and CPU caps.
    HotAdd,
    /// 10: backups made by the cluster, automatic restart, and migrations into another pool.
    Failover,
    /// 11: changed networks, VLANs, DHCP, provider rules and further IP protocols in rules.
    Networks,
    /// 12: routed and private networks, and floating addresses.
    Routing,
    /// 13: machine version 4, CD drives, the image catalogue and imports of running guests.
    Imports,
    /// 14: locations, the limits and add-ons of plans, isolation, OpenID Connect, branding, SSH keys
    /// and self-service operations.
    SelfService,
    /// 15: the takeover by a restored cluster, the nodes' own S3 credentials, suspensions for abuse,
    /// an age limit for rebuilds, and clearing the seed in a reinstall with a restart.
    Lifecycle,
    /// 16: machine version 5, TPMs, changes of the guest system, and removed interfaces.
    Hardware,
    /// 17: orders by tenants, prices, tenants' volumes and metadata, shared firewalls and placement
    /// groups.
    Ordering,
    /// 18: replicas, NAT networks and CPU credits.
    SmallClusters,
    /// 19: domains and plans for paravirtual nodes, and their kernel.
    Paravirtual,
    /// 20: spreading as the placement strategy, and plan changes that migrate their domain.
    Placement,
    /// 21: prepared maintenance, and nodes' bandwidth limits.
    Maintenance,
    /// 22: clearing a TPM in a restart, and rebuilds from a replica that predates a transfer.
    TpmReset,
    /// 23: primary addresses, routes, optional backups, captured images, credits, hourly traffic
    /// allowances and the metadata service.
    Cloud,
    /// 24: machine version 7, the choice of disk buses and network cards, and other guest systems.
    Devices,
    /// 25: settings that keep tenants apart, and machine version 8.
    Tenancy,
    /// A number above [`Self::LATEST`], from a newer member or backup. Build it with `from`.
    Newer(u32),
}

impl ClusterVersion {
    /// The newest version that this controller supports.
    pub const LATEST: Self = Self::Tenancy;

    /// The number that is stored and sent to other members.
    #[must_use]
    pub const fn number(self) -> u32 {
        match self {
            Self::Initial => 0,
            Self::ClusterManagement => 1,
            Self::Security => 2,
            Self::XenPlatform => 3,
            Self::XenDiskNames => 4,
            Self::Billing => 5,
            Self::Recovery => 6,
            Self::ReusableJoinTokens => 7,
            Self::MachineVersions => 8,
            Self::HotAdd => 9,
            Self::Failover => 10,
            Self::Networks => 11,
            Self::Routing => 12,
            Self::Imports => 13,
            Self::SelfService => 14,
            Self::Lifecycle => 15,
            Self::Hardware => 16,
            Self::Ordering => 17,
            Self::SmallClusters => 18,
            Self::Paravirtual => 19,
            Self::Placement => 20,
            Self::Maintenance => 21,
            Self::TpmReset => 22,
            Self::Cloud => 23,
            Self::Devices => 24,
            Self::Tenancy => 25,
            Self::Newer(number) => number,
        }
    }
}

impl From<u32> for ClusterVersion {
    fn from(number: u32) -> Self {
        match number {
            0 => Self::Initial,
            1 => Self::ClusterManagement,
            2 => Self::Security,
            3 => Self::XenPlatform,
            4 => Self::XenDiskNames,
            5 => Self::Billing,
            6 => Self::Recovery,
            7 => Self::ReusableJoinTokens,
            8 => Self::MachineVersions,
            9 => Self::HotAdd,
            10 => Self::Failover,
            11 => Self::Networks,
            12 => Self::Routing,
            13 => Self::Imports,
            14 => Self::SelfService,
            15 => Self::Lifecycle,
            16 => Self::Hardware,
            17 => Self::Ordering,
            18 => Self::SmallClusters,
            19 => Self::Paravirtual,
            20 => Self::Placement,
            21 => Self::Maintenance,
            22 => Self::TpmReset,
            23 => Self::Cloud,
            24 => Self::Devices,
            25 => Self::Tenancy,
            _ => Self::Newer(number),
        }
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.number().fmt(f)
    }
}
