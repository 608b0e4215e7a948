//! What decisions are made from: the rows, the agents' reports and the time.

use std::borrow::Cow;
use std::collections::BTreeMap;

use drover_proto::v1::{EventSeverity, NodeState};
use prost_types::Timestamp;

use crate::model::{DomainRecord, EventRecord, NodeRecord, Observed, Side, World, tenant_name};
use crate::scheduler::ClusterView;
use crate::store::{Txn, Versioned};
use drover_types::{DomainId, NodeId};

/// Now, on three clocks, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// This member's Unix time: written for people to read, never compared.
    pub wall_ms: i64,
    /// This member's monotonic clock: leases, which end with its leadership.
    pub mono_ms: u64,
    /// The cluster's clock: whatever waits longer than one leader may lead.
    pub clock_ms: i64,
}

/// Source of names that nobody can guess. A simulator brings its own.
pub trait Ids: Send + Sync {
    /// A new UUID.
    fn uuid(&self) -> String;
    /// A one-time token.
    fn token(&self) -> String;
}

/// The operating system's randomness.
#[derive(Clone, Copy, Debug, Default)]
pub struct RandomIds;

impl Ids for RandomIds {
    fn uuid(&self) -> String {
        uuid::Uuid::new_v4().to_string()
    }
    fn token(&self) -> String {
        format!("{}{}", uuid::Uuid::new_v4().simple(), uuid::Uuid::new_v4().simple())
    }
}

/// How often agents report, and how long they may be silent.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// A node is lost after so long without a report.
    pub lease_ms: u64,
    /// How often an agent reports when nothing changes.
    pub report_interval_ms: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self { lease_ms: 15_000, report_interval_ms: 1_000 }
    }
}

/// Everything that a decision is made from: no decision reads a clock, randomness or the store
/// itself.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The rows.
    pub world: &'a World,
    /// The agents' last reports.
    pub observed: &'a Observed,
    /// The nodes as the scheduler sees them, where somebody keeps that picture up to date.
    pub room: Option<&'a ClusterView>,
    /// The time.
    pub now: Now,
    /// The Raft term that this member leads.
    pub term: u64,
    /// When it began to lead, on its monotonic clock.
    pub leader_since_ms: u64,
    /// Leases and intervals.
    pub settings: &'a Settings,
    /// For new names.
    pub ids: &'a dyn Ids,
}

impl<'a> Context<'a> {
    /// The nodes as the scheduler sees them, without their domains.
    pub fn room(&self) -> Cow<'a, ClusterView> {
        let made = || self.world.cluster_view(self.observed, std::iter::empty());
        self.room.map_or_else(|| Cow::Owned(made()), Cow::Borrowed)
    }

    /// The nodes as the scheduler sees them, and these domains.
    pub fn room_with<'d>(
        &self,
        domains: impl Iterator<Item = &'d Versioned<DomainRecord>>,
    ) -> ClusterView {
        let mut view = self.room().into_owned();
        self.world.add_domains(&mut view, self.observed, domains);
        view
    }

    /// The cluster's clock. A member that has just started may not have counted on from the row
    /// yet.
    pub fn clock_ms(&self) -> i64 {
        self.now.clock_ms.max(self.world.clock_ms)
    }

    /// A new event, for the caller's transaction.
    pub fn event(
        &self,
        severity: EventSeverity,
        subject: String,
        reason: &str,
        message: String,
    ) -> EventRecord {
        let id = subject.strip_prefix("domains/").map(DomainId::trusted);
        let domain = id.and_then(|id| self.world.domains.get(&id));
        EventRecord {
            data: domain.map(|row| event_data(&row.value)).unwrap_or_default(),
            // Sorts by time; the revision is what orders events for readers.
            id: format!("{:013}-{}", self.now.wall_ms, self.ids.uuid()),
            time: Some(timestamp(self.now.wall_ms)),
            severity: severity.into(),
            subject,
            reason: reason.into(),
            message,
        }
    }

    /// A node's row.
    pub fn node(&self, id: &str) -> Option<&Versioned<NodeRecord>> {
        self.world.nodes.get(&NodeId::trusted(id))
    }

    /// Whether a node is lost, or no longer known at all.
    pub fn is_lost(&self, id: &str) -> bool {
        self.node(id).is_none_or(|node| node.value.state() != NodeState::Ready)
    }

    /// Whether a person has said that the node is off for good.
    pub fn is_dead(&self, id: &str) -> bool {
        self.node(id).is_some_and(|node| node.value.state() == NodeState::Dead)
    }

    /// What a node reports about a domain: see [`Observed::side`]. One that was declared dead has nothing, as
    /// long as it is silent.
    pub fn side(&self, node: &str, uid: &str, mod_revision: u64) -> Side<'a> {
        let id = NodeId::trusted(node);
        let speaks = || self.observed.nodes.get(&id).is_some_and(|seen| seen.connected);
        match self.is_dead(node) && !speaks() {
            true => Side::Absent,
            false => self.observed.side(node, uid, mod_revision),
        }
    }

    /// The boot id of a node's host.
    pub fn boot_id(&self, node: &str) -> String {
        self.node(node).map(|node| node.value.boot_id.clone()).unwrap_or_default()
    }
}

/// What a billing system finds a domain by, for the domain's events.
pub(super) fn event_data(domain: &DomainRecord) -> BTreeMap<String, String> {
    let data = [("tenant", tenant_name(domain)), ("external_id", domain.external_id.clone())];
    data.into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| (key.to_owned(), value))
        .collect()
}

/// A transaction that the workflows want to commit.
#[derive(Clone, Debug)]
pub struct Step {
    /// The resource that it is about, for the log.
    pub subject: String,
    /// Guarded by the leader's term and the rows that the decision rests on.
    pub txn: Txn,
}

/// A protobuf timestamp of Unix milliseconds.
#[must_use]
pub fn timestamp(wall_ms: i64) -> Timestamp {
    let nanos = i32::try_from(wall_ms.rem_euclid(1000) * 1_000_000).unwrap_or(0);
    Timestamp { seconds: wall_ms.div_euclid(1000), nanos }
}

/// Unix milliseconds of a protobuf timestamp.
#[must_use]
pub fn millis(time: &Timestamp) -> i64 {
    time.seconds.saturating_mul(1000).saturating_add(i64::from(time.nanos / 1_000_000))
}
