//! The inputs of every decision: rows, agent reports and the time.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{EventSeverity, NodeState};
use drover_types::{DomainId, NodeId, Reason};

use super::time::timestamp;
use crate::model::{
    DomainRecord, DomainReport, EventRecord, NodeRecord, Observed, World, tenant_name,
};
use crate::scheduler::ClusterView;
use crate::store::{Txn, Versioned};

/// The current time on three clocks, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// This member's Unix time. It is not used for deadlines.
    pub wall_ms: i64,
    /// This member's monotonic clock. Used for leases, which do not outlive its leadership.
    pub mono_ms: u64,
    /// The cluster clock, for deadlines that outlive a leader.
    pub clock_ms: i64,
}

/// A source of unguessable identifiers. Simulations provide a deterministic one.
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

/// The report interval and lease duration of agents.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// With more operations than this, those of successful scheduled backups are removed early.
    pub long_history: usize,
    /// A node becomes LOST after this long without a report.
    pub lease_ms: u64,
    /// How often an agent reports when nothing changes.
    pub report_interval_ms: u64,
    /// How long a guest with automatic restart may run after its node's last confirmed report.
    pub guest_lease_ms: u64,
    /// How long a fenced node's leases take to expire; see `node/failover/fence.rs`.
    pub fence_wait_ms: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            long_history: 100_000,
            lease_ms: 15_000,
            report_interval_ms: 1_000,
            guest_lease_ms: 30_000,
            fence_wait_ms: 55_000,
        }
    }
}

/// All inputs of a decision. Decisions never read a clock, randomness or the store directly.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The rows.
    pub world: &'a World,
    /// The agents' last reports.
    pub observed: &'a Observed,
    /// The scheduler's view of the nodes, if the caller maintains one.
    pub cached_view: Option<&'a ClusterView>,
    /// The time.
    pub now: Now,
    /// The Raft term that this member leads.
    pub term: u64,
    /// The monotonic time at which this member became leader.
    pub leader_since_ms: u64,
    /// Leases and intervals.
    pub settings: &'a Settings,
    /// The generator of new identifiers.
    pub ids: &'a dyn Ids,
}

impl<'a> Context<'a> {
    /// The nodes as the scheduler sees them, without their domains.
    pub fn cluster_view(&self) -> Cow<'a, ClusterView> {
        let made = || self.world.cluster_view(self.observed, std::iter::empty());
        self.cached_view.map_or_else(|| Cow::Owned(made()), Cow::Borrowed)
    }

    /// The nodes as the scheduler sees them, and these domains.
    pub fn cluster_view_with<'d>(
        &self,
        domains: impl Iterator<Item = &'d Versioned<DomainRecord>>,
    ) -> ClusterView {
        let mut view = self.cluster_view().into_owned();
        self.world.add_domains(&mut view, self.observed, domains);
        view
    }

    /// The cluster time. Never less than the stored value, which a newly started member may not
    /// have applied yet.
    pub fn clock_ms(&self) -> i64 {
        self.now.clock_ms.max(self.world.clock_ms)
    }

    /// A new event, for the caller's transaction.
    pub fn event(
        &self,
        severity: EventSeverity,
        subject: String,
        reason: Reason,
        message: String,
    ) -> EventRecord {
        let id = DomainId::in_name(&subject).map(DomainId::trusted);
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
            changes: Vec::new(),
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

    /// Whether an administrator has declared the node dead.
    pub fn is_dead(&self, id: &str) -> bool {
        self.node(id).is_some_and(|node| node.value.state() == NodeState::Dead)
    }

    /// A node's report of a domain: see [`Observed::side`]. Domains count as absent from a dead
    /// node while it is disconnected.
    pub fn side(&self, node: &str, uid: &str, mod_revision: u64) -> DomainReport<'a> {
        let id = NodeId::trusted(node);
        let speaks = || self.observed.nodes.get(&id).is_some_and(|seen| seen.connected);
        match self.is_dead(node) && !speaks() {
            true => DomainReport::Absent,
            false => self.observed.side(node, uid, mod_revision),
        }
    }

    /// The boot id of a node's host.
    pub fn boot_id(&self, node: &str) -> String {
        self.node(node).map(|node| node.value.boot_id.clone()).unwrap_or_default()
    }
}

/// The tenant and external id that identify a domain in its events.
pub(crate) fn event_data(domain: &DomainRecord) -> BTreeMap<String, String> {
    let data = [("tenant", tenant_name(domain)), ("external_id", domain.external_id.clone())];
    data.into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| (key.to_owned(), value))
        .collect()
}

/// A transaction that the workflows want to commit.
#[derive(Clone, Debug)]
pub struct Step {
    /// The affected resource, for logging.
    pub subject: String,
    /// Guarded by the leader's term and the rows that the decision depends on.
    pub txn: Txn,
}

/// The step of an operation that moves domains.
pub(crate) struct MovesStep {
    pub(crate) step: Step,
    /// Domains whose rows the step writes.
    pub(crate) claimed: BTreeSet<DomainId>,
}
