//! The tables, and the trait of their rows.

/// The tables. A number is on disk and in the log: it is never changed nor used again.
///
/// A member that meets a number it does not know keeps and replicates the rows all the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Table {
    /// The store's own rows: which storage each member has.
    Meta = 1,
    /// Hosts that run domains.
    Nodes = 2,
    /// Virtual machines.
    Domains = 3,
    /// Long-running work.
    Operations = 4,
    /// Request ids, with the operation that each one has begun.
    Requests = 5,
    /// Events, for people.
    Events = 6,
    /// State of the cluster as a whole: one row.
    Cluster = 7,
    /// Block devices of domains.
    Volumes = 8,
    /// Immutable sources of volumes.
    Images = 9,
    /// Volumes, images and snapshots that nodes have to remove.
    Garbage = 10,
    /// Subnets from which domains get addresses.
    Networks = 11,
    /// Snapshots of domains' disks.
    Snapshots = 12,
    /// The cluster's clock: one row.
    Clock = 13,
    /// The group of controllers as a whole: one row.
    Group = 14,
    /// Whether calls without TLS and tokens are served: one row.
    Security = 15,
    /// Tokens of people and programs.
    Tokens = 16,
    /// The audit log.
    Audit = 17,
    /// Certificates of nodes and controllers.
    Machines = 18,
    /// Tokens with which nodes join, each for one use.
    Enrolments = 19,
    /// Customers, with their quotas.
    Tenants = 20,
    /// Products that are sold.
    Plans = 21,
    /// Sign-on links, and the tokens that they were redeemed for.
    Consoles = 22,
    /// Each node's last batch of usage.
    Bookings = 23,
    /// Each domain's usage in the open hours and in this month.
    Meters = 24,
    /// The owners of recently deleted domains.
    DeletedDomains = 25,
    /// Usage in the hours that are closed.
    LedgerPages = 26,
    /// Progress of closing usage hours: one row.
    Ledger = 27,
    /// URLs that events are posted to.
    Webhooks = 28,
    /// Events awaiting delivery to a webhook.
    Deliveries = 29,
    /// The cluster's random identity: one row.
    ClusterIdentity = 31,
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
pub trait Record: prost::Message + Default {
    /// Where its rows live.
    const TABLE: Table;
    /// Its key, unique in the table.
    fn key(&self) -> String;
}

/// A row with its revisions.
#[derive(Clone, Debug, PartialEq)]
pub struct Versioned<T> {
    /// The row.
    pub value: T,
    /// The revision that created it; another one after a delete means another row.
    pub create_revision: u64,
    /// The revision that last wrote it.
    pub mod_revision: u64,
}
