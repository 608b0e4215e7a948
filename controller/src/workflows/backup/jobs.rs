//! Assigns uploads, verifications and deletions to nodes, and applies their results.
//!
//! An upload runs on the node that has its snapshot, and fails with it. A job carries the domain's
//! key, so the others run on the domain's own node, or on the leader if the domain is deleted or its
//! node is lost. A node's job that makes no progress for [`STALL_MS`] fails.
//!
//! The backups that one tenant requests take one of a node's jobs at a time.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::agent::v1::{CreateBackupJob, Job, JobDisk, JobState, ObservedJob, job::Work};
use drover_proto::v1::{BackupState, EventSeverity, OperationError, OperationState, PoolKind};
use drover_types::{DomainId, NodeId, Reason, format_size};
use prost::Message;

use super::{health, series, target};
use crate::model::{
    AgentFeature, BackupJob, BackupRecord, BackupSeriesRecord, OperationRecord, SnapshotPart,
    SnapshotRecord, TENANT_LABEL, World, backup_ms, content_of, tenant_in,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::operation::{end, error, is_overdue, set_deadline, state_after};
use crate::workflows::base::time::timestamp;
use crate::workflows::storage::garbage::discard_snapshot;
use crate::workflows::storage::space::{self, backup_snapshot_id};

const STALL_MS: i64 = 30 * 60_000;
/// The pause after a failed job, so that a broken target is not flooded.
pub(super) const RETRY_MS: i64 = 15 * 60_000;

/// The `node` of the jobs that the leader runs. No node has this id, so an older leader reassigns them.
const LEADER: &str = "(leader)";

/// Counts the nodes' jobs, including those that this pass adds.
pub(super) struct JobSlots<'a> {
    cx: Context<'a>,
    used: BTreeMap<String, u32>,
    /// The nodes and tenants of the counted backups that tenants have requested.
    requested: BTreeSet<(String, String)>,
}

impl<'a> JobSlots<'a> {
    /// Counts the assigned jobs.
    pub(super) fn new(cx: &Context<'a>) -> Self {
        let mut slots = Self { cx: *cx, used: BTreeMap::new(), requested: BTreeSet::new() };
        for backup in cx.world.backups.active().map(|row| &row.value) {
            let Some(job) = &backup.job else { continue };
            slots.count(&job.node);
            slots.take_turn(&job.node, backup);
        }
        slots
    }

    /// Returns false if the backup must wait for another one that its tenant has requested.
    pub(super) fn take_turn(&mut self, node: &str, backup: &BackupRecord) -> bool {
        let content = content_of(backup);
        !(content.by_tenant && backup.state() == BackupState::Creating)
            || self.requested.insert((node.to_owned(), tenant_in(content).to_owned()))
    }

    pub(super) fn count(&mut self, node: &str) {
        *self.used.entry(node.to_owned()).or_default() += 1;
    }

    fn used(&self, node: &str) -> u32 {
        self.used.get(node).copied().unwrap_or_default()
    }

    pub(super) fn is_free(&self, node: &str) -> bool {
        self.used(node) < self.cx.world.backup_limits().jobs_per_node
            && (node == LEADER || self.is_able(node))
    }

    fn is_able(&self, node: &str) -> bool {
        !self.cx.is_lost(node) && self.cx.world.supports(node, AgentFeature::Backups)
    }

    fn take_on(&mut self, node: &str) -> Option<BackupJob> {
        if !self.is_free(node) {
            return None;
        }
        self.count(node);
        let deadline_clock_ms = self.cx.clock_ms() + STALL_MS;
        Some(BackupJob {
            id: self.cx.ids.uuid(),
            node: node.into(),
            deadline_clock_ms,
            done_bytes: 0,
        })
    }

    /// A job that needs no snapshot, if the domain's node or else the leader has a free slot.
    pub(super) fn take_for(&mut self, backup: &BackupRecord) -> Option<BackupJob> {
        let (world, content) = (self.cx.world, content_of(backup));
        let domain = world.same_domain(&content.domain, &content.domain_uid);
        let node = domain.map(|row| row.value.node.as_str()).filter(|node| self.is_able(node));
        self.take_on(node.unwrap_or(LEADER))
    }

    /// Like [`Self::take_for`], if this cluster may delete the backup.
    pub(super) fn take_deletion(&mut self, backup: &BackupRecord) -> Option<BackupJob> {
        target::require_writable(self.cx.world, &backup.target).ok()?;
        self.take_for(backup)
    }
}

/// The backups that the leader must delete or verify itself.
pub(crate) fn of_leader(world: &World) -> Vec<BackupRecord> {
    world.backups.jobs_on(&NodeId::trusted(LEADER)).map(|row| row.value.clone()).collect()
}

/// Applies the result of the leader's job on a backup. Empty if that job has ended since.
pub(crate) fn conclude(cx: &Context<'_>, backup: &BackupRecord, result: &ObservedJob) -> Txn {
    let row = cx.world.backups.get(&backup.id).filter(|row| row.value.job == backup.job);
    let txn = row.as_ref().zip(backup.job.as_ref()).and_then(|(row, job)| {
        Some(JobUpdate::new(cx, row).apply(job, result)?.term_is(cx.term).unchanged(row))
    });
    txn.unwrap_or_default()
}

/// Names the runner of a job.
fn runner(job: &BackupJob) -> String {
    if job.node == LEADER { "the leader".to_owned() } else { job.node_id().name() }
}

/// The backup jobs in a node's desired state.
pub(crate) fn desired(world: &World, node: &NodeId) -> Vec<Job> {
    let job = |backup: &BackupRecord| {
        let location = target::location(world, backup)?;
        let work = match backup.state() {
            BackupState::Creating => {
                let location = Some(location);
                Work::CreateBackup(CreateBackupJob { location, ..upload(world, node, backup)? })
            }
            BackupState::Deleting => Work::DeleteBackup(location),
            _ => Work::VerifyBackup(location),
        };
        let (id, bytes_per_second) =
            (backup.job.as_ref()?.id.clone(), world.backup_limits().bytes_per_second);
        Some(Job { id, work: Some(work), bytes_per_second })
    };
    world.backups.jobs_on(node).filter_map(|row| job(&row.value)).collect()
}

fn upload(world: &World, node: &NodeId, backup: &BackupRecord) -> Option<CreateBackupJob> {
    let here = |backup: &str| {
        let snapshot = &world.snapshots.get(&backup_snapshot_id(backup))?.value;
        (snapshot.node == node.as_str()).then_some(snapshot)
    };
    let reads_all = backup.full_read_ms == backup_ms(backup);
    let base_parts = here(&backup.base).filter(|_| !reads_all).map_or(&[][..], |base| &base.parts);
    let disk = |part: &SnapshotPart| {
        let is_same = |base: &&SnapshotPart| {
            (&base.volume, &base.volume_uid) == (&part.volume, &part.volume_uid)
        };
        JobDisk {
            id: part.volume.clone(),
            pool: part.pool.clone(),
            volume_uid: part.volume_uid.clone(),
            snapshot_uid: part.uid.clone(),
            size_bytes: part.size_bytes,
            base_snapshot_uid: base_parts
                .iter()
                .find(is_same)
                .map(|base| base.uid.clone())
                .unwrap_or_default(),
        }
    };
    let content = content_of(backup);
    let tenant = content.spec.as_ref().and_then(|spec| spec.labels.get(TENANT_LABEL));
    Some(CreateBackupJob {
        location: None,
        base: backup.base.clone(),
        disks: here(&backup.id)?.parts.iter().map(disk).collect(),
        description: content.encode_to_vec().into(),
        domain: content.domain.clone(),
        tenant: tenant.cloned().unwrap_or_default(),
        time_seconds: backup_ms(backup) / 1000,
    })
}

/// Whether a backup's snapshot is being uploaded, or can still spare a backup a full read.
pub(crate) fn needs_snapshot(world: &World, snapshot: &SnapshotRecord) -> bool {
    let Some(domain) = world.same_domain(&snapshot.domain, &snapshot.domain_uid) else {
        return false;
    };
    let domain = &domain.value;
    let backups = world.backups.summaries(&domain.id, &domain.uid);
    let running = backups.iter().find(|row| row.state == BackupState::Creating);
    // By the order of creation, because the clock may have been wrong.
    let ready = backups.iter().filter(|row| row.state == BackupState::Ready);
    let last_made = ready.max_by_key(|row| row.create_revision);
    let is_current = |part: &SnapshotPart| {
        world.volumes_of(domain).any(|volume| volume.value.uid == part.volume_uid)
    };
    // A migration hands shared snapshots over only at its end.
    let is_usable = domain.migration.is_some()
        || snapshot.node == domain.node && snapshot.parts.iter().any(is_current);
    running.is_some_and(|row| [&row.id, &row.read().value.base].contains(&&snapshot.backup))
        || is_usable && last_made.is_some_and(|row| row.id == snapshot.backup)
}

/// Whether a backup's row will end this operation.
pub(crate) fn will_end(world: &World, operation: &OperationRecord) -> bool {
    world.backups.get(&operation.backup).is_some_and(|row| row.value.operation == operation.id)
}

/// Advances all jobs. Those of `busy` domains wait for the next pass.
pub(crate) fn steps(cx: &Context<'_>, busy: &BTreeSet<&DomainId>) -> Vec<Step> {
    let mut slots = JobSlots::new(cx);
    let rows = cx.world.backups.active();
    let rows =
        rows.filter(|row| !busy.contains(&DomainId::trusted(&content_of(&row.value).domain)));
    // A step may write the series and the other backups of its domain.
    let (mut steps, mut changed) = (Vec::new(), BTreeSet::new());
    for row in rows {
        let uid = &content_of(&row.value).domain_uid;
        if !changed.contains(uid)
            && let Some(step) = JobUpdate::new(cx, row).step(&mut slots)
        {
            changed.insert(uid);
            steps.push(step);
        }
    }
    steps
}

/// The row of a backup that was not completed.
pub(super) fn failed(cx: &Context<'_>, backup: &BackupRecord, why: &str) -> BackupRecord {
    BackupRecord {
        state: BackupState::Failed.into(),
        state_reason: why.to_owned(),
        operation: String::new(),
        job: None,
        base: String::new(),
        retry_clock_ms: cx.clock_ms() + RETRY_MS,
        ..backup.clone()
    }
}

/// One pass over a backup's job.
struct JobUpdate<'a> {
    cx: Context<'a>,
    row: &'a Versioned<BackupRecord>,
    operation: Option<&'a Versioned<OperationRecord>>,
}

impl<'a> JobUpdate<'a> {
    fn new(cx: &Context<'a>, row: &'a Versioned<BackupRecord>) -> Self {
        let operation = cx.world.operations.get(&row.value.operation_id());
        Self { cx: *cx, row, operation }
    }

    fn step(&self, slots: &mut JobSlots<'_>) -> Option<Step> {
        let txn = self.decide(slots)?.term_is(self.cx.term).unchanged(self.row);
        Some(Step { subject: self.row.value.name(), txn })
    }

    fn decide(&self, slots: &mut JobSlots<'_>) -> Option<Txn> {
        let (cx, backup) = (&self.cx, &self.row.value);
        let Some(job) = &backup.job else {
            // The operation is taking the snapshot, unless its domain has disappeared.
            let why = error(Reason::BackupFailed, "the snapshot was not taken");
            let domain =
                cx.world.same_domain(&content_of(backup).domain, &content_of(backup).domain_uid);
            let is_held = domain.is_some_and(|row| row.value.operation == backup.operation);
            return (!is_held || self.operation.is_none()).then(|| self.fail(why));
        };
        let reported = cx.observed.job(&job.node, &job.id);
        if let Some(txn) = reported.and_then(|reported| self.apply(job, reported)) {
            return Some(txn);
        }
        if matches!(backup.state(), BackupState::Creating | BackupState::Deleting)
            && let Err(refusal) = target::require_writable(cx.world, &backup.target)
        {
            return Some(self.fail(error(Reason::BackupTargetTakenOver, refusal.to_string())));
        }
        if self.operation.is_some_and(|row| row.value.cancel_requested) {
            return Some(self.fail(error(Reason::Cancelled, "cancelled on request")));
        }
        if job.node == LEADER {
            // Each of its requests has a deadline, and a new leader begins the job again.
            return None;
        }
        let node = match backup.state() {
            BackupState::Creating => match self.upload_node() {
                Ok(node) => Some(node),
                Err(why) => return Some(self.fail(why)),
            },
            _ => None,
        };
        let is_placed = !job.node.is_empty() && !cx.is_lost(&job.node);
        if !is_placed || node.is_some_and(|node| node != job.node) {
            let job = match node {
                Some(node) => slots.take_turn(node, backup).then(|| slots.take_on(node)).flatten(),
                None => slots.take_for(backup),
            };
            return match job {
                Some(job) => Some(self.run(job)),
                None => {
                    let is_late =
                        self.operation.is_some_and(|row| is_overdue(&row.value, cx.now, 0));
                    let why =
                        error(Reason::DeadlineExceeded, "no node was free for the job in time");
                    is_late.then(|| self.fail(why))
                }
            };
        }
        if cx.clock_ms() < job.deadline_clock_ms {
            return None;
        }
        let done_bytes = reported.map_or(job.done_bytes, |reported| reported.done_bytes);
        Some(if done_bytes == job.done_bytes {
            let message =
                format!("nodes/{} made no progress for {} minutes", job.node, STALL_MS / 60_000);
            self.fail(error(Reason::DeadlineExceeded, message))
        } else {
            let deadline_clock_ms = cx.clock_ms() + STALL_MS;
            self.run(BackupJob { deadline_clock_ms, done_bytes, ..job.clone() })
        })
    }

    /// Applies a job's result; `None` while it runs.
    fn apply(&self, job: &BackupJob, reported: &ObservedJob) -> Option<Txn> {
        match reported.state() {
            JobState::Succeeded => Some(self.succeed(job, reported)),
            JobState::Damaged => Some(self.damaged(&reported.error)),
            JobState::Failed => {
                let message = format!("{}: {}", runner(job), reported.error);
                let blocked = self.blocked(&reported.damaged_backup, &message);
                Some(blocked.unwrap_or_else(|| self.fail(error(Reason::BackupFailed, message))))
            }
            JobState::Running | JobState::Unspecified => None,
        }
    }

    /// The domain's other backups in the same place.
    fn siblings(&self) -> impl Iterator<Item = Versioned<BackupRecord>> + use<'a> {
        let (own, content) = (&self.row.value, content_of(&self.row.value));
        let rows = self.cx.world.backups.of(&content.domain, &content.domain_uid);
        rows.into_iter().filter(move |row| {
            row.value.id != own.id && (&row.value.target, &row.value.key) == (&own.target, &own.key)
        })
    }

    /// Ends a deletion that the damaged manifest of the backup `id` has stopped, and marks that one.
    fn blocked(&self, id: &str, why: &str) -> Option<Txn> {
        if id.is_empty() || self.row.value.state() != BackupState::Deleting {
            return None;
        }
        let Some(row) = &self.siblings().find(|row| row.value.id == id) else {
            let message = format!(
                "a damaged manifest that this cluster does not know may need its data: remove that \
                 object from the target ({why})"
            );
            return Some(self.fail(error(Reason::BackupFailed, message)));
        };
        let message = format!(
            "backups/{id} has a damaged manifest, and may need its data: run vpsctl backup delete {id}"
        );
        let txn = self.fail(error(Reason::BackupFailed, message));
        Some(match row.value.state() {
            BackupState::Ready => {
                let why =
                    format!("its manifest is damaged, which stops the domain's deletions ({why})");
                txn.unchanged(row).and(JobUpdate::new(&self.cx, row).damaged(&why))
            }
            _ => txn,
        })
    }

    /// After a successful deletion, the next failed one need not wait: its obstacle may be gone.
    fn unblock_sibling(&self, txn: Txn) -> Txn {
        let is_waiting = |row: &Versioned<BackupRecord>| {
            let backup = &row.value;
            backup.state() == BackupState::Deleting
                && backup.job.is_none()
                && backup.retry_clock_ms != 0
        };
        let Some(row) = &self.siblings().find(is_waiting) else { return txn };
        txn.unchanged(row).put(&BackupRecord { retry_clock_ms: 0, ..row.value.clone() })
    }

    fn snapshot(&self) -> Option<&'a Versioned<SnapshotRecord>> {
        self.cx.world.snapshots.get(&backup_snapshot_id(&self.row.value.id))
    }

    fn upload_node(&self) -> Result<&'a str, OperationError> {
        let gone = || error(Reason::BackupFailed, "the domain was deleted during the backup");
        let snapshot = &self.snapshot().ok_or_else(gone)?.value;
        if let Some(pool) = space::full_pool(&self.cx, snapshot) {
            let message =
                format!("{pool} is almost full, and its guests need the snapshot's space");
            return Err(error(Reason::BackupFailed, message));
        }
        let node = &snapshot.node;
        match self.cx.is_lost(node) {
            true => Err(error(Reason::NodeLost, format!("nodes/{node} is unreachable"))),
            false => Ok(node),
        }
    }

    /// Starts or continues a job.
    fn run(&self, job: BackupJob) -> Txn {
        let mut txn = Txn::new();
        if let Some(row) = self.operation {
            let mut operation = row.value.clone();
            let verb = if self.row.value.state() == BackupState::Creating {
                "uploading"
            } else {
                "verifying"
            };
            operation.status_message =
                format!("{verb} backups/{} on {}", self.row.value.id, runner(&job));
            operation.update_time = Some(timestamp(self.cx.now.wall_ms));
            set_deadline(&self.cx, &mut operation, STALL_MS);
            txn = txn.unchanged(row).put(&operation);
        }
        txn.put(&BackupRecord { job: Some(job), ..self.row.value.clone() })
    }

    fn succeed(&self, job: &BackupJob, reported: &ObservedJob) -> Txn {
        let (cx, stored) = (&self.cx, &self.row.value);
        let mut backup = BackupRecord { state_reason: String::new(), ..self.without_job() };
        backup.set_state(BackupState::Ready);
        let mut txn = self.end_operation(None);
        match stored.state() {
            BackupState::Deleting => {
                let txn = self.event(txn, EventSeverity::Info, Reason::BackupDeleted, "deleted");
                return self.unblock_sibling(txn).delete::<BackupRecord>(stored.id.clone());
            }
            BackupState::Creating => {
                (backup.read_bytes, backup.uploaded_bytes) =
                    (reported.read_bytes, reported.uploaded_bytes);
                let [read, uploaded] = [backup.read_bytes, backup.uploaded_bytes].map(format_size);
                let message =
                    format!("read {read}, uploaded {uploaded} to backupTargets/{}", stored.target);
                txn = self.event(txn, EventSeverity::Info, Reason::BackupCreated, &message);
                if let Some(snapshot) =
                    self.snapshot().filter(|row| !self.can_compare(job, &row.value))
                {
                    txn = discard_snapshot(cx, txn, snapshot);
                }
            }
            _ => backup.verify_time = Some(timestamp(cx.now.wall_ms)),
        }
        txn.put(&backup)
    }

    /// Whether a pool can list the changes since this snapshot. A directory cannot.
    fn can_compare(&self, job: &BackupJob, snapshot: &SnapshotRecord) -> bool {
        let seen = self.cx.observed.nodes.get(&job.node_id());
        let mut pools = snapshot.parts.iter().filter_map(|part| seen?.pools.get(&part.pool));
        pools.any(|pool| pool.kind() != PoolKind::Dir)
    }

    fn damaged(&self, why: &str) -> Txn {
        let cx = &self.cx;
        let mut backup = BackupRecord { state_reason: why.to_owned(), ..self.without_job() };
        backup.set_state(BackupState::Damaged);
        let series = BackupSeriesRecord {
            damaged_ms: cx.now.wall_ms,
            ..series::of(cx, content_of(&backup))
        };
        let txn = self.end_operation(Some(error(Reason::BackupDamaged, why)));
        let txn = self.event(txn, EventSeverity::Error, Reason::BackupDamaged, why);
        series::write(cx, txn.put(&backup), &series)
    }

    /// Ends the job. The schedule repeats a verification or deletion later.
    fn fail(&self, why: OperationError) -> Txn {
        let stored = &self.row.value;
        let mut backup = failed(&self.cx, stored, &why.message);
        if stored.state() != BackupState::Creating {
            backup.state = stored.state;
        }
        if stored.state() == BackupState::Damaged {
            backup.state_reason.clone_from(&stored.state_reason);
        }
        let mut txn = Txn::new().put(&backup);
        if why.reason != Reason::Cancelled && !health::is_retry(self.cx.world, stored) {
            txn = self.event(txn, EventSeverity::Error, Reason::BackupFailed, &why.message);
        }
        txn.and(self.end_operation(Some(why)))
    }

    fn without_job(&self) -> BackupRecord {
        let (operation, base) = (String::new(), String::new());
        BackupRecord { job: None, operation, base, ..self.row.value.clone() }
    }

    fn end_operation(&self, why: Option<OperationError>) -> Txn {
        let Some(row) = self.operation else { return Txn::new() };
        let mut operation = row.value.clone();
        let state = why.as_ref().map_or(OperationState::Succeeded, state_after);
        end(&mut operation, state, why, self.cx.now);
        Txn::new().unchanged(row).put(&operation)
    }

    fn event(&self, txn: Txn, severity: EventSeverity, reason: Reason, message: &str) -> Txn {
        let (backup, content) = (&self.row.value, content_of(&self.row.value));
        let subject = content.domain_id().name();
        let mut event =
            self.cx.event(severity, subject, reason, format!("backups/{}: {message}", backup.id));
        // Another tenant's domain may have the name by now.
        if self.cx.world.same_domain(&content.domain, &content.domain_uid).is_none() {
            event.data.clear();
        }
        event.data.insert("backup".into(), backup.name());
        txn.put(&event)
    }
}
