//! The tables, and the trait of their rows.

macro_rules! tables {
    ($($(#[$doc:meta])* $name:ident = $number:literal: $row:literal,)*) => {
        /// The tables. Their numbers are stored on disk and in the log, and must never be changed or
        /// reused.
        ///
        /// A member stores and replicates the rows of unknown tables unchanged.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum Table {
            $($(#[$doc])* $name = $number,)*
        }

        /// The message type of each table.
        pub(crate) const ROW_TYPES: &[(Table, &str)] = &[$((Table::$name, $row),)*];
    };
}

tables! {
    /// Raft member records, including each member's storage id.
    Meta = 1: "drover.raft.v1.MemberRecord",
    /// Hosts that run domains.
    Nodes = 2: "drover.store.v1.NodeRecord",
    /// Virtual machines.
    Domains = 3: "drover.store.v1.DomainRecord",
    /// Long-running work.
    Operations = 4: "drover.store.v1.OperationRecord",
    /// Request ids, with the operation that each one has begun.
    Requests = 5: "drover.store.v1.RequestRecord",
    /// Cluster events.
    Events = 6: "drover.store.v1.EventRecord",
    /// State of the cluster as a whole: one row.
    Cluster = 7: "drover.store.v1.ClusterRecord",
    /// Block devices of domains.
    Volumes = 8: "drover.store.v1.VolumeRecord",
    /// Immutable sources of volumes.
    Images = 9: "drover.store.v1.ImageRecord",
    /// Volumes, images and snapshots that nodes have to remove.
    Garbage = 10: "drover.store.v1.GarbageRecord",
    /// Subnets from which domains get addresses.
    Networks = 11: "drover.store.v1.NetworkRecord",
    /// Snapshots of domains' disks.
    Snapshots = 12: "drover.store.v1.SnapshotRecord",
    /// The cluster's clock: one row.
    Clock = 13: "drover.store.v1.ClockRecord",
    /// The group of controllers as a whole: one row.
    Group = 14: "drover.raft.v1.GroupRecord",
    /// Whether calls without TLS and tokens are served: one row.
    Security = 15: "drover.store.v1.SecurityRecord",
    /// API tokens.
    Tokens = 16: "drover.store.v1.TokenRecord",
    /// The audit log.
    Audit = 17: "drover.store.v1.AuditRecord",
    /// Certificates of nodes and controllers.
    Machines = 18: "drover.store.v1.MachineRecord",
    /// Join tokens.
    Enrolments = 19: "drover.store.v1.EnrolmentRecord",
    /// Customers, with their quotas.
    Tenants = 20: "drover.store.v1.TenantRecord",
    /// Products that are sold.
    Plans = 21: "drover.store.v1.PlanRecord",
    /// Sign-on links, and the tokens that they were redeemed for.
    Consoles = 22: "drover.store.v1.ConsoleRecord",
    /// Each node's last batch of usage.
    Bookings = 23: "drover.store.v1.BookingRecord",
    /// Each domain's usage in the open hours and in this month.
    Meters = 24: "drover.store.v1.MeterRecord",
    /// The owners of recently deleted domains.
    DeletedDomains = 25: "drover.store.v1.DeletedDomainRecord",
    /// Usage in the hours that are closed.
    LedgerPages = 26: "drover.store.v1.LedgerPageRecord",
    /// Progress of closing usage hours: one row.
    Ledger = 27: "drover.store.v1.LedgerRecord",
    /// URLs that events are posted to.
    Webhooks = 28: "drover.store.v1.WebhookRecord",
    /// Events awaiting delivery to a webhook.
    Deliveries = 29: "drover.store.v1.DeliveryRecord",
    /// The cluster's random identity: one row.
    ClusterIdentity = 31: "drover.raft.v1.ClusterIdentityRecord",
    /// Storage for backups.
    BackupTargets = 32: "drover.store.v1.BackupTargetRecord",
    /// The key of each domain that has backups.
    BackupSeries = 33: "drover.store.v1.BackupSeriesRecord",
    /// Backups of domains.
    Backups = 34: "drover.store.v1.BackupRecord",
    /// The past holders of IP addresses.
    Addresses = 35: "drover.store.v1.AddressRecord",
    /// IP addresses that move between domains.
    FloatingAddresses = 36: "drover.store.v1.FloatingAddressRecord",
    /// Custom entries of the image catalogue, and the outcome of each entry's last pull.
    CatalogEntries = 37: "drover.store.v1.CatalogEntryRecord",
    /// The settings of the image catalogue: one row.
    Catalog = 38: "drover.store.v1.CatalogRecord",
    /// The sites in which domains are sold.
    Locations = 39: "drover.store.v1.LocationRecord",
    /// The OpenID Connect provider: one row.
    Oidc = 40: "drover.store.v1.OidcRecord",
    /// The provider's branding and defaults: one row.
    Settings = 41: "drover.store.v1.SettingsRecord",
    /// Tenants' public SSH keys.
    SshKeys = 42: "drover.store.v1.SshKeyRecord",
    /// Each domain's past traffic periods.
    TrafficHistories = 43: "drover.store.v1.TrafficHistoryRecord",
    /// Background work that was reported as overdue.
    Overdue = 44: "drover.store.v1.OverdueRecord",
    /// Firewalls that several domains of a tenant share.
    SharedFirewalls = 45: "drover.store.v1.SharedFirewallRecord",
    /// Groups of a tenant's domains that run on different nodes.
    PlacementGroups = 46: "drover.store.v1.PlacementGroupRecord",
    /// The prices of everything except plans: one row.
    PriceList = 47: "drover.store.v1.PriceListRecord",
    /// For how long tenants have had priced resources.
    Charges = 48: "drover.store.v1.ChargeRecord",
}

impl Table {
    /// The number on disk and in the log.
    #[must_use]
    pub fn number(self) -> u8 {
        self as u8
    }
}

/// A row type: a protobuf message that belongs to one table and knows its key.
///
/// One table holds one record type; that is what makes reading a row infallible.
pub trait Record: prost::Message + Default + 'static {
    /// The table that stores this record type.
    const TABLE: Table;
    /// Its key, unique in the table.
    fn key(&self) -> String;
}

/// A row with its revisions.
#[derive(Clone, Debug, PartialEq)]
pub struct Versioned<T> {
    /// The row.
    pub value: T,
    /// The revision that created the row. It changes if the row is deleted and recreated.
    pub create_revision: u64,
    /// The revision that last wrote it.
    pub mod_revision: u64,
}

impl<T> Versioned<T> {
    /// A row that has not been stored yet.
    pub(crate) fn unsaved(value: T) -> Self {
        Self { value, create_revision: 0, mod_revision: 0 }
    }
}
