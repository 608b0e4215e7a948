//! The rows of the backups that the cluster makes, with their indexes, and the policies that apply
//! to a domain.

use std::sync::LazyLock;

use drover_proto::v1::{
    BackupLimits, BackupPolicy, BackupState, FailoverLimits, FailoverPolicy, Plan,
};
use drover_types::{DomainId, NodeId, PlanId};
use prost_types::Timestamp;
use rpds::RedBlackTreeSetSync;

use super::index::Index;
use super::{
    BackupContent, BackupRecord, BackupSeriesRecord, BackupSummary, BackupTargetRecord,
    DomainRecord, Rows, World,
};
use crate::store::{PackedRows, Row, Versioned, View};

/// The order of backups: the domain's id, the time in Unix milliseconds, and the backup's id.
pub type BackupKey = (String, i64, String);

/// Targets and backups. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Backups {
    /// All targets, by id.
    pub targets: Rows<String, BackupTargetRecord>,
    /// One row for each domain that has backups, by the domain's uid.
    pub series: Rows<String, BackupSeriesRecord>,
    rows: PackedRows,
    /// The backups that are being created, or have a job.
    active: Rows<String, BackupRecord>,
    damaged: RedBlackTreeSetSync<String>,
    by_job_node: Index<NodeId, String>,
}

/// The description of a backup's domain and disks.
#[must_use]
pub fn content_of(backup: &BackupRecord) -> &BackupContent {
    static EMPTY: LazyLock<BackupContent> = LazyLock::new(BackupContent::default);
    backup.content.as_ref().unwrap_or(&EMPTY)
}

/// The time of a backup's snapshot, in Unix milliseconds.
#[must_use]
pub fn backup_ms(backup: &BackupRecord) -> i64 {
    unix_ms(content_of(backup).time.unwrap_or_default())
}

pub(super) fn unix_ms(time: Timestamp) -> i64 {
    time.seconds.saturating_mul(1000).saturating_add(i64::from(time.nanos / 1_000_000))
}

/// Whether a time is further ahead than the clocks of two leaders may differ. Such a time is wrong,
/// or `now_ms` is, so no decision may rely on it.
#[must_use]
pub fn is_future(time_ms: i64, now_ms: i64) -> bool {
    time_ms > now_ms.saturating_add(5 * 60_000)
}

/// Whether the row only records why a scheduled backup could not begin. It has no data in its target.
#[must_use]
pub fn is_refused(backup: &BackupRecord) -> bool {
    backup.state() == BackupState::Failed && content_of(backup).disks.is_empty()
}

/// A backup's position in lists.
#[must_use]
pub fn backup_key(backup: &BackupRecord) -> BackupKey {
    (content_of(backup).domain.clone(), backup_ms(backup), backup.id.clone())
}

/// The node that works on a backup, if any.
fn job_node(backup: &BackupRecord) -> Option<NodeId> {
    backup.job.as_ref().filter(|job| !job.node.is_empty()).map(|job| job.node_id())
}

impl Backups {
    /// Looks up a backup.
    #[must_use]
    pub fn get(&self, id: &str) -> Option<Versioned<BackupRecord>> {
        self.active.get(id).cloned().or_else(|| Some(self.rows.get(id)?.read()))
    }

    /// The backups of all domains that had this id, oldest first.
    fn named(&self, domain: &str) -> Vec<BackupSummary> {
        let mut backups: Vec<_> = self.rows.of(domain).map(BackupSummary::new).collect();
        backups.sort_unstable_by(|a, b| (a.time_ms, &a.id).cmp(&(b.time_ms, &b.id)));
        backups
    }

    /// The backups after this position, in order.
    pub fn after(&self, key: BackupKey) -> impl Iterator<Item = Versioned<BackupRecord>> {
        let domains = self.rows.domains_from(&key.0);
        let all = domains.flat_map(|id| self.named(id).into_iter().map(move |backup| (id, backup)));
        all.filter(move |(id, it)| (*id, it.time_ms, &it.id) > (key.0.as_str(), key.1, &key.2))
            .map(|(_, backup)| backup.read())
    }

    /// All backups, in order.
    pub(crate) fn all(&self) -> impl Iterator<Item = BackupSummary> {
        self.rows.domains_from("").flat_map(|id| self.named(id))
    }

    /// The backups of the domain with this id and uid, oldest first.
    pub(crate) fn summaries(&self, domain: &str, uid: &str) -> Vec<BackupSummary> {
        self.named(domain).into_iter().filter(|backup| backup.domain_uid == uid).collect()
    }

    /// Like [`Self::summaries`], with whole records. Too slow for a scan of all domains.
    pub(crate) fn of(&self, domain: &str, uid: &str) -> Vec<Versioned<BackupRecord>> {
        self.summaries(domain, uid).iter().map(BackupSummary::read).collect()
    }

    /// The domain's backups that are READY, oldest first.
    pub(crate) fn ready(&self, domain: &DomainRecord) -> Vec<BackupSummary> {
        let backups = self.summaries(&domain.id, &domain.uid).into_iter();
        backups.filter(|backup| backup.state == BackupState::Ready).collect()
    }

    /// The domain's newest backup that is READY, and not dated in the future.
    pub(crate) fn newest(&self, domain: &DomainRecord, now_ms: i64) -> Option<BackupSummary> {
        self.ready(domain).into_iter().rfind(|backup| !is_future(backup.time_ms, now_ms))
    }

    /// The backups that are being created, or have a job.
    pub fn active(&self) -> impl Iterator<Item = &Versioned<BackupRecord>> {
        self.active.values()
    }

    /// The ids of the damaged backups.
    pub(crate) fn damaged(&self) -> impl Iterator<Item = &String> {
        self.damaged.iter()
    }

    /// The backups that a node works on.
    pub fn jobs_on(&self, node: &NodeId) -> impl Iterator<Item = &Versioned<BackupRecord>> {
        self.by_job_node.of(node).filter_map(|id| self.active.get(id))
    }

    /// Replaces the rows with the equal ones of a view of the same revision, so that they are in
    /// memory only once.
    pub(crate) fn share_rows(&mut self, view: &View) {
        self.rows = view.backups().clone();
    }

    pub(super) fn load(&mut self, view: &View) {
        self.share_rows(view);
        for row in view.backups().after(None) {
            self.index(BackupSummary::new(row));
        }
    }

    /// Returns the node that works on the backup.
    fn index(&mut self, backup: BackupSummary) -> Option<NodeId> {
        if backup.state == BackupState::Damaged {
            self.damaged.insert_mut(backup.id.clone());
        }
        let row = backup.is_active.then(|| backup.read())?;
        let node = job_node(&row.value);
        self.active.insert_mut(backup.id.clone(), row);
        node.inspect(|node| self.by_job_node.put(node.clone(), backup.id))
    }

    /// Writes or deletes an encoded row. Returns the nodes that had or have its job.
    pub(super) fn change(
        &mut self,
        id: &str,
        value: Option<&[u8]>,
        mod_revision: u64,
    ) -> impl Iterator<Item = NodeId> + use<> {
        let before = self.active.get(id).and_then(|row| job_node(&row.value));
        before.iter().for_each(|node| self.by_job_node.remove(node, id));
        self.active.remove_mut(id);
        self.damaged.remove_mut(id);
        let create_revision = self.rows.remove(id).map_or(mod_revision, |row| row.create_revision);
        let now = value.and_then(|value| {
            let row = (id.to_owned(), Row { create_revision, mod_revision, value: value.into() });
            self.rows.add([row.clone()]);
            self.index(BackupSummary::new(row))
        });
        before.into_iter().chain(now)
    }
}

impl World {
    /// The domain's plan version or, if a restored cluster does not know it, the plan's newest one.
    #[must_use]
    pub fn nearest_plan(&self, domain: &DomainRecord) -> Option<&Plan> {
        self.sales.plan_of(domain).or_else(|| {
            let id = PlanId::in_name(&domain.contract.as_ref()?.plan)?;
            self.sales.plans.get(id)?.value.versions.iter().max_by_key(|plan| plan.version)
        })
    }

    /// The backup policy of the domain or else of its plan; `None` if it names no target.
    #[must_use]
    pub fn backup_policy<'a>(&'a self, domain: &'a DomainRecord) -> Option<&'a BackupPolicy> {
        let own = domain.spec.as_ref().and_then(|spec| spec.backup.as_deref());
        let policy = own.or_else(|| self.nearest_plan(domain)?.backup.as_ref());
        policy.filter(|policy| !policy.target.is_empty())
    }

    /// The failover policy of the domain or else of its plan.
    #[must_use]
    pub fn failover_policy(&self, domain: &DomainRecord) -> FailoverPolicy {
        let own = domain.spec.as_ref().and_then(|spec| spec.failover);
        own.or_else(|| self.nearest_plan(domain)?.failover).unwrap_or_default()
    }

    /// The limits of backups, with defaults applied.
    #[must_use]
    pub fn backup_limits(&self) -> BackupLimits {
        let policy = self.cluster.as_ref().and_then(|row| row.value.policy.as_ref());
        let limits = policy.and_then(|policy| policy.backups).unwrap_or_default();
        BackupLimits { jobs_per_node: or_default(limits.jobs_per_node, 2), ..limits }
    }

    /// The limits of automatic restart, with defaults applied.
    #[must_use]
    pub fn failover_limits(&self) -> FailoverLimits {
        let policy = self.cluster.as_ref().and_then(|row| row.value.policy.as_ref());
        let limits = policy.and_then(|policy| policy.failover).unwrap_or_default();
        let tenth = u32::try_from(self.nodes.size() / 10).unwrap_or(u32::MAX);
        FailoverLimits {
            lost_nodes_max: or_default(limits.lost_nodes_max, tenth.max(1)),
            starts_per_node: or_default(limits.starts_per_node, 4),
            ..limits
        }
    }

    /// The domain with this id and uid, if it still exists.
    #[must_use]
    pub fn same_domain(&self, id: &str, uid: &str) -> Option<&Versioned<DomainRecord>> {
        self.domains.get(&DomainId::trusted(id)).filter(|row| row.value.uid == uid)
    }
}

fn or_default(value: u32, default: u32) -> u32 {
    if value == 0 { default } else { value }
}
