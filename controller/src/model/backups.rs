//! The rows of the backups that the cluster makes, with their indexes, and the policies that apply
//! to a domain.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use drover_proto::v1::{
    BackupLimits, BackupPolicy, BackupState, FailoverLimits, FailoverPolicy, Plan,
};
use drover_types::{DomainId, NodeId, PlanId};
use rpds::RedBlackTreeSetSync;

use super::index::Index;
use super::{
    BackupContent, BackupRecord, BackupSeriesRecord, BackupTargetRecord, DomainRecord, Rows, World,
    tenant_of,
};
pub(crate) use crate::store::BackupSummary;
pub(super) use crate::store::unix_ms;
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

/// Orders the backups of a domain, oldest first.
fn by_age(a: &BackupSummary, b: &BackupSummary) -> Ordering {
    a.time_ms.cmp(&b.time_ms).then_with(|| a.id.cmp(&b.id))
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
        let mut backups: Vec<_> = self.rows.of(domain).collect();
        backups.sort_unstable_by(by_age);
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
        let mut backups = self.named(domain);
        backups.retain(|backup| backup.origin.domain_uid == uid);
        backups
    }

    /// The disk sizes of the domains that a tenant has ordered, backed up itself, and deleted.
    pub(crate) fn bytes_of_deleted(&self, tenant: &str) -> u64 {
        let prefix = format!("{tenant}--");
        let ordered = self.rows.domains_from(&prefix).take_while(|id| id.starts_with(&prefix));
        let is_deleted =
            |uid: &String| self.series.get(uid).is_some_and(|row| row.value.deleted_clock_ms != 0);
        let kept = ordered.flat_map(|id| self.named(id)).filter(|backup| {
            let origin = &backup.origin;
            backup.by_tenant
                && backup.state == BackupState::Ready
                && origin.tenant == tenant
                && is_deleted(&origin.domain_uid)
        });
        let newest: BTreeMap<_, _> = kept.map(|it| (it.origin.domain_uid.clone(), it)).collect();
        let records = newest.values().filter_map(|backup| backup.read().value.content);
        records.flat_map(|content| content.disks).map(|disk| disk.size_bytes).sum()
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
        let own = self.rows.of(&domain.id).filter(|backup| backup.origin.domain_uid == domain.uid);
        own.filter(|backup| {
            backup.state == BackupState::Ready && !is_future(backup.time_ms, now_ms)
        })
        .max_by(by_age)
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
        for backup in view.backups().summaries() {
            self.index(&backup);
        }
    }

    /// Returns the node that works on the backup.
    fn index(&mut self, backup: &BackupSummary) -> Option<NodeId> {
        if backup.state == BackupState::Damaged {
            self.damaged.insert_mut(backup.id.clone());
        }
        let row = backup.is_active.then(|| backup.read())?;
        let node = job_node(&row.value);
        self.active.insert_mut(backup.id.clone(), row);
        node.inspect(|node| self.by_job_node.put(node.clone(), backup.id.clone()))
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
            let row = Row { create_revision, mod_revision, value: value.into() };
            self.rows.insert((id.to_owned(), row));
            self.index(&self.rows.summary(id)?)
        });
        before.into_iter().chain(now)
    }
}

impl World {
    /// Like [`Self::is_owners_backup`], but reads the row only if the domain was transferred since.
    pub(crate) fn is_owners_summary(&self, backup: &BackupSummary, domain: &DomainRecord) -> bool {
        let origin = &backup.origin;
        origin.domain_uid == domain.uid
            && origin.tenant == tenant_of(domain)
            && (origin.transfer_clock_ms == domain.transfer_clock_ms
                || self.is_owners_backup(&backup.read().value, domain))
    }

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
        policy.filter(|policy| !policy.target.is_empty() && !self.has_backups_off(domain))
    }

    /// Whether the domain would get its backups from a plan that sells them, and they are switched off.
    #[must_use]
    pub fn has_backups_off(&self, domain: &DomainRecord) -> bool {
        domain.spec.as_ref().is_none_or(|spec| spec.backup.is_none())
            && domain.contract.as_ref().is_some_and(|contract| !contract.scheduled_backups)
            && self.sales.plan_of(domain).is_some_and(|plan| plan.backup_price.is_some())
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

#[cfg(test)]
mod tests {
    use drover_proto::store::v1::BackupContentDisk;
    use drover_proto::v1::DomainSpec;
    use prost::Message as _;
    use prost_types::Timestamp;
    use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

    use super::super::{BackupJob, TENANT_LABEL};
    use super::*;
    use crate::store::{State, StateLoader, Txn};

    fn pick(random: &mut SmallRng, words: &[&str]) -> String {
        words[random.random_range(0..words.len())].to_owned()
    }

    fn time(random: &mut SmallRng) -> Option<Timestamp> {
        let seconds = 200 * random.random_range(0..4);
        random.random_bool(0.8).then_some(Timestamp { seconds, nanos: 5_000_000 })
    }

    fn domain(random: &mut SmallRng) -> DomainRecord {
        let label = (pick(random, &[TENANT_LABEL, "team"]), pick(random, &["acme", "zeta"]));
        DomainRecord {
            id: pick(random, &["web", "web1"]),
            uid: pick(random, &["first", "second"]),
            transfer_clock_ms: random.random_range(0..2),
            spec: Some(DomainSpec { labels: [label].into(), ..Default::default() }),
            ..Default::default()
        }
    }

    fn backup(random: &mut SmallRng, id: &str) -> BackupRecord {
        let domain = domain(random);
        let labels = domain.spec.map(|spec| spec.labels).unwrap_or_default();
        let content = BackupContent {
            domain: domain.id,
            domain_uid: domain.uid,
            transfer_clock_ms: domain.transfer_clock_ms,
            spec: Some(DomainSpec { labels, ..Default::default() }),
            system: Some(Default::default()),
            tenant_identity: pick(random, &["", "deleted"]),
            time: time(random),
            scheduled: random.random(),
            by_tenant: random.random(),
            disks: vec![BackupContentDisk::default(); random.random_range(0..3)],
            ..Default::default()
        };
        let job = BackupJob { node: pick(random, &["", "host1"]), ..Default::default() };
        BackupRecord {
            id: id.to_owned(),
            target: pick(random, &["s3", "nfs"]),
            content: Some(content),
            state: random.random_range(0..6),
            job: random.random_bool(0.3).then_some(job),
            verify_time: time(random),
            retry_clock_ms: random.random_range(0..3),
            ..Default::default()
        }
    }

    fn assert_summarises(it: &BackupSummary, row: &Versioned<BackupRecord>) {
        let (backup, content) = (&row.value, content_of(&row.value));
        assert_eq!(it.read(), *row);
        assert_eq!((&it.id, &it.origin.target), (&backup.id, &backup.target));
        assert_eq!((it.state, it.create_revision), (backup.state(), row.create_revision));
        assert_eq!(
            (it.time_ms, it.verify_ms),
            (backup_ms(backup), backup.verify_time.map(unix_ms))
        );
        assert_eq!((it.retry_clock_ms, it.is_refused), (backup.retry_clock_ms, is_refused(backup)));
        assert_eq!((it.scheduled, it.by_tenant), (content.scheduled, content.by_tenant));
        assert_eq!(it.is_active, backup.job.is_some() || it.state == BackupState::Creating);
    }

    #[test]
    fn summaries_equal_a_scan_of_the_records_after_changes_and_after_a_load() {
        let (mut state, mut live, world) = (State::default(), Backups::default(), World::default());
        let (mut records, mut random) = (BTreeMap::new(), SmallRng::seed_from_u64(1));
        for mod_revision in 1..400 {
            let id = random.random_range(0..24).to_string();
            let create_revision = records
                .remove(&id)
                .map_or(mod_revision, |row: Versioned<BackupRecord>| row.create_revision);
            let record = random.random_bool(0.8).then(|| backup(&mut random, &id));
            let txn = match &record {
                Some(record) => Txn::new().put(record),
                None => Txn::new().delete::<BackupRecord>(id.as_str()),
            };
            state.apply(1, &txn, |_, _| {});
            let encoded = record.as_ref().map(|record| record.encode_to_vec());
            live.change(&id, encoded.as_deref(), mod_revision).for_each(drop);
            records.extend(
                record.map(|value| (id, Versioned { value, create_revision, mod_revision })),
            );

            // The disk returns the rows in the order of their keys.
            let (mut loader, mut loaded) = (StateLoader::default(), Backups::default());
            for (key, row) in BTreeMap::from_iter(state.rows_after(None)) {
                loader.add(key, row);
            }
            let restarted = loader.finish(mod_revision);
            assert_eq!(restarted.content_hash(), state.content_hash());
            loaded.load(&restarted.into());
            assert!(loaded == live);

            let domain = domain(&mut random);
            let mut rows = Vec::from_iter(records.values());
            rows.sort_by_key(|row| backup_key(&row.value));
            let newest = rows.iter().map(|row| &row.value).rfind(|backup| {
                let content = content_of(backup);
                (&content.domain, &content.domain_uid) == (&domain.id, &domain.uid)
                    && backup.state() == BackupState::Ready
                    && !is_future(backup_ms(backup), 0)
            });
            for backups in [&live, &loaded] {
                assert_eq!(backups.all().count(), rows.len());
                for (summary, row) in backups.all().zip(&rows) {
                    assert_summarises(&summary, row);
                    let is_owners = world.is_owners_backup(&row.value, &domain);
                    assert_eq!(world.is_owners_summary(&summary, &domain), is_owners);
                }
                assert_eq!(backups.newest(&domain, 0).map(|it| it.read().value).as_ref(), newest);
            }
        }
    }
}
