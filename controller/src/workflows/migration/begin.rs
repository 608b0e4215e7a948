//! Accepting migrations: one, or many in one transaction, as drains and balances do.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{
    DomainState, EventSeverity, MigrationLimits, MigrationPhase, MigrationReport, OperationKind,
    OperationState, Placement,
};
use drover_types::{DomainId, NodeId, Reason, SEALED_TOKEN};
use prost::Message;

use super::{PoolChange, home};
use crate::model::{
    AgentFeature, DomainRecord, EventRecord, GarbageRecord, Migration, MigrationStage, NodeRecord,
    OperationRecord, SourceEncryption, is_at_rest, needs,
};
use crate::scheduler::{
    ClusterView, Decision, DomainView, Member, Mobility, PlaceOptions, PoolNeeds, Resources, Rules,
    Strategy, Unit, place,
};
use crate::store::{Txn, Versioned};
use crate::version::ClusterVersion;
use crate::workflows::base::checks::{known_node, require_idle_domain, wrong_state};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{AcceptedOperation, end, new_operation};
use crate::workflows::base::ownership;
use crate::workflows::base::placement::{placement, reserve};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::{duration, ms, timestamp};
use crate::workflows::domain::test_guest;
use crate::workflows::storage::garbage;

/// The time allowed for preparation and switchover, in addition to copying.
const MIGRATE_WAIT_MS: i64 = 60_000;

/// Starts a migration: live if the domain is running, cold otherwise. Domains that a hard affinity
/// rule ties to it get migrations of their own.
///
/// # Errors
/// The domain or node does not exist, the domain is busy, already on that node or cannot move now
/// (see [`World::mobility`](crate::model::World::mobility)), or no node has capacity.
pub fn migrate_domain(
    cx: &Context<'_>,
    id: &DomainId,
    to: Option<&NodeId>,
    limits: &MigrationLimits,
) -> Result<AcceptedOperation, Refusal> {
    migrate_to_pool(cx, id, to, limits, PoolChange::default())
}

/// Like [`migrate_domain`], and moves disks into another pool.
///
/// # Errors
/// Also if the disks are in that pool already, or an agent or VMM is too old.
pub fn migrate_to_pool(
    cx: &Context<'_>,
    id: &DomainId,
    to: Option<&NodeId>,
    limits: &MigrationLimits,
    change: PoolChange,
) -> Result<AcceptedOperation, Refusal> {
    let row = require_idle_domain(cx, id)?;
    if let Some(to) = to {
        known_node(cx, to)?;
        if to.as_str() == row.value.node {
            return Err(Refusal::precondition(
                id.name(),
                Reason::AlreadyThere,
                format!(
                    "to_node: {} is already on {}: specify another node, or omit it to let the \
                     scheduler choose",
                    id.name(),
                    to.name()
                ),
            ));
        }
    }
    let refuse = |reason, message| Refusal::precondition(id.name(), reason, message);
    match cx.world.mobility(&row.value, cx.observed) {
        Mobility::Live | Mobility::Cold => {}
        Mobility::Unreachable(why) => {
            return Err(refuse(
                Reason::NodeLost,
                format!("{} cannot be migrated: {why}", id.name()),
            ));
        }
        Mobility::Busy(why) | Mobility::Fixed(why) if is_at_rest(&row.value) => {
            let message = format!("{} cannot be copied: {why}", id.name());
            return Err(refuse(Reason::VolumeNotReady, message));
        }
        Mobility::Busy(why) if row.value.state() == DomainState::Running => {
            return Err(wrong_state(id, &row.value, &format!("{why}: try again in a moment")));
        }
        Mobility::Busy(_) | Mobility::Fixed(_) => {
            let accepted = "only a RUNNING, STOPPED, SAVED or FAILED domain can be migrated";
            return Err(wrong_state(id, &row.value, accepted));
        }
    }
    let mut target = Target {
        node: to.cloned(),
        ignores_cordon: test_guest::ignores_cordon(cx, row.value.spec.as_ref(), to),
        ..Target::default()
    };
    let mut moving = MigrationBatch::with_companions(cx, row);
    moving.pool_change = change;
    let operation = match moving.add(row, &target, limits, None, "") {
        Err(Refusal::NoRoom { .. }) if moving.unit(row).len() > 1 => {
            target.node = Some(moving.common_node(
                row,
                (to, BTreeSet::new()),
                (Resources::default(), &PoolNeeds::new()),
            )?);
            moving.add_unit(row, target, limits, "")?
        }
        result => result?,
    };
    Ok(AcceptedOperation { txn: moving.finish(Txn::new().term_is(cx.term)), operation })
}

/// Where a migration may go.
#[derive(Clone, Debug, Default)]
pub(crate) struct Target {
    /// `None` lets the scheduler choose.
    pub(crate) node: Option<NodeId>,
    /// Allows a cordoned or drained node.
    pub(crate) ignores_cordon: bool,
    /// The caller moves the rest of the domain's affinity groups there too.
    pub(crate) takes_groups: bool,
}

/// Migrations that start in one transaction. Each reserves capacity before the next is placed.
pub(crate) struct MigrationBatch<'a> {
    cx: Context<'a>,
    view: ClusterView,
    domains: Vec<(&'a Versioned<DomainRecord>, DomainRecord)>,
    operations: Vec<OperationRecord>,
    events: Vec<EventRecord>,
    destinations: BTreeMap<NodeId, &'a Versioned<NodeRecord>>,
    /// Earlier copies that the destinations must remove first.
    garbage: Vec<GarbageRecord>,
    bytes: usize,
    pool_change: PoolChange,
    /// The cause of these migrations.
    pub(crate) why: MoveCause,
    /// The explanation shown for the next migration that is added.
    pub(crate) reason: String,
}

/// The cause of a migration, which determines whether the domain's home node is recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MoveCause {
    /// An API request, which ends the domain's home.
    #[default]
    Requested,
    /// An ordinary drain.
    Drain,
    /// Node maintenance, after which the domain migrates back.
    Maintenance,
    /// The end of maintenance.
    MigrateBack,
    /// Load balancing.
    Balance,
}

impl<'a> MigrationBatch<'a> {
    pub(crate) fn new(cx: &Context<'a>, view: ClusterView) -> Self {
        Self {
            cx: *cx,
            view,
            domains: Vec::new(),
            operations: Vec::new(),
            events: Vec::new(),
            destinations: BTreeMap::new(),
            garbage: Vec::new(),
            bytes: 0,
            pool_change: PoolChange::default(),
            why: MoveCause::default(),
            reason: String::new(),
        }
    }

    /// A batch for one domain, and for those that may have to move with it.
    pub(crate) fn with_companions(cx: &Context<'a>, row: &Versioned<DomainRecord>) -> Self {
        let has_groups = |row: &Versioned<DomainRecord>| {
            cx.world.rules_of(&row.value).is_some_and(|own| own.affinity_groups().next().is_some())
        };
        let node = row.value.node_id();
        let others = cx.world.owned(&node).take_while(|_| has_groups(row));
        let rows = others.filter(|other| has_groups(other)).chain([row]);
        Self::new(cx, cx.cluster_view_with(rows))
    }

    /// The domain and those that hard affinity rules tie to it.
    fn unit(&self, row: &Versioned<DomainRecord>) -> Vec<Member<'_>> {
        let first = self.view.domains.get_key_value(&row.value.id());
        first.map(|first| Unit::of(&self.view.domains, &self.view, first).0).unwrap_or_default()
    }

    /// Chooses a node for the domain and its affinity groups, with capacity for `growth` too.
    pub(crate) fn common_node(
        &self,
        row: &Versioned<DomainRecord>,
        (only, avoided): (Option<&NodeId>, BTreeSet<NodeId>),
        (growth, more): (Resources, &PoolNeeds),
    ) -> Result<NodeId, Refusal> {
        let unit = Unit(self.unit(row));
        for (other, member) in unit.0.iter().skip(1) {
            if let Some(why) = member.mobility.obstacle() {
                let (name, other) = (row.value.name(), other.name());
                let message = format!("{name} must move together with {other}, but {why}");
                return Err(Refusal::precondition(name, Reason::WrongState, message));
            }
        }
        let mut options =
            PlaceOptions { only: only.cloned(), avoided, ..unit.place_options(&self.view) };
        if growth != Resources::default() || !more.is_empty() {
            // Nothing is reserved for the growth, so the node with the most to spare is safest.
            options.strategy = Some(Strategy::Spread);
        }
        for (pool, bytes) in more {
            *options.disks.entry(pool.clone()).or_default() += bytes;
        }
        Ok(self.place(row, unit.needs().plus(growth), &options)?.node)
    }

    /// Adds the migrations of the domain and its affinity groups, and returns the domain's.
    pub(crate) fn add_unit(
        &mut self,
        row: &'a Versioned<DomainRecord>,
        target: Target,
        limits: &MigrationLimits,
        parent: &str,
    ) -> Result<OperationRecord, Refusal> {
        let (target, world) = (Target { takes_groups: true, ..target }, self.cx.world);
        let others = self.unit(row).into_iter().skip(1).filter_map(|(id, _)| world.domains.get(id));
        let others: Vec<_> = others.collect();
        if self.reason.is_empty() && !others.is_empty() {
            self.reason = "the other domains of its affinity groups move too".into();
        }
        let operation = self.add(row, &target, limits, None, parent)?;
        self.pool_change = PoolChange::default();
        self.reason = format!("moves together with {}", row.value.name());
        for other in others {
            self.add(other, &target, limits, None, parent)?;
        }
        Ok(operation)
    }

    fn place(
        &self,
        row: &Versioned<DomainRecord>,
        needs: Resources,
        options: &PlaceOptions,
    ) -> Result<Decision, Refusal> {
        place(&self.view, needs, options).map_err(|mut no_room| {
            // Omit the domain's own node, unless it is the only one.
            if no_room.rejected.len() > 1 {
                no_room.rejected.retain(|rejection| rejection.node.as_str() != row.value.node);
            }
            Refusal::NoRoom { needs, no_room }
        })
    }

    /// The domains whose rows the batch writes.
    pub(crate) fn claimed(&self) -> BTreeSet<DomainId> {
        self.domains.iter().map(|(row, _)| row.value.id()).collect()
    }

    /// The cluster, including the capacity reserved by this batch.
    pub(crate) fn view(&self) -> &ClusterView {
        &self.view
    }

    /// Adds a migration. The domain must be able to move, and no operation may hold it. The
    /// migration ends within `wait_max_ms`, if given, whatever its limits allow.
    pub(crate) fn add(
        &mut self,
        row: &'a Versioned<DomainRecord>,
        target: &Target,
        limits: &MigrationLimits,
        wait_max_ms: Option<i64>,
        parent: &str,
    ) -> Result<OperationRecord, Refusal> {
        let cx = self.cx;
        let needs = needs(&row.value);
        let origin = cx.world.origin(&row.value);
        let seen = self.view.domains.get(&row.value.id());
        let mut options = PlaceOptions {
            only: target.node.clone(),
            ignores_cordon: target.ignores_cordon,
            ..seen.map(DomainView::place_options).unwrap_or_default()
        };
        // A domain without a location leaves its node's location only for a node that an operator has named,
        // or to return to its own.
        if options.only.is_some() && (parent.is_empty() || self.why == MoveCause::MigrateBack) {
            let id = row.value.id();
            options.rules = row.value.spec.as_ref().and_then(|spec| Rules::of_spec(&id, spec));
        }
        if let Some(rules) = options.rules.as_mut().filter(|_| target.takes_groups) {
            *rules = rules.leaving(&row.value.node_id());
        }
        let moved = self.pool_change.volumes(&cx, &row.value)?;
        self.pool_change.adjust(&cx, &self.view, (&row.value, &moved), &mut options);
        let decision = self.place(row, needs, &options)?;
        let node = known_node(&cx, &decision.node)?;
        let to = decision.node.clone();
        let data_bytes = seen.map_or(0, |seen| self.view.copy_size(seen, &to).disk_bytes);
        self.view.allocate(&to, needs, &options);
        let mut copied = options.disks.clone();
        if let Some(target) = self.view.nodes.get_mut(&to) {
            copied = target.copied(&options.disks, &origin);
            target.migrations += 1;
        }
        for volume in &moved {
            *copied.entry(self.pool_change.pool.clone()).or_default() += volume.size_bytes;
        }
        let memory_bytes = if origin.live { needs.memory_bytes } else { 0 };
        let follows_progress = limits.total_time.is_none() && wait_max_ms.is_none();
        let mut limits = with_total_time(limits, memory_bytes, &copied);
        let wait_ms = duration_ms(limits.total_time.as_ref()).saturating_add(MIGRATE_WAIT_MS);
        if follows_progress {
            // The operation's deadline ends a stalled migration, so the VMM needs no earlier one.
            limits.total_time = Some(duration(ms(drover_types::MigrationLimits::TOTAL_TIME_MAX)));
        }
        self.destinations.insert(to.clone(), node);
        let earlier_copies = garbage::earlier_copies(&cx, &row.value, &to);
        let clears = !earlier_copies.is_empty() || cx.world.removes_copies_of(&row.value, &to);
        let first = |stage| if clears { MigrationStage::Clearing } else { stage };
        self.garbage.extend(earlier_copies);

        let id = row.value.id();
        let wait_ms = wait_ms.min(wait_max_ms.unwrap_or(i64::MAX));
        let mut operation = new_operation(&cx, OperationKind::MigrateDomain, id.name(), wait_ms);
        operation.parent = parent.to_owned();
        operation.follows_progress = follows_progress;
        operation.limits = (limits.bandwidth_max > 0).then_some(limits);
        operation.trace_parent = cx.world.span_of(parent);
        operation.migration = Some(MigrationReport {
            from_node: row.value.node_id().name(),
            to_node: to.name(),
            data_bytes: memory_bytes.saturating_add(data_bytes),
            ..MigrationReport::default()
        });
        let mut domain = row.value.clone();
        let reason = self.reason.clone();
        domain.placement = Some(Placement { reason, ..placement(&cx, &decision) });
        self.record_move(&mut domain);
        let to_epoch = ownership::reserve_epoch(&mut domain);
        let snapshots = cx.world.snapshots_follow(&row.value, &row.value.node, to.as_str());
        let disk_bytes = copied.values().sum::<u64>();
        // Volumes in shared pools are not copied, but the destination must see them first.
        if is_at_rest(&row.value) && cx.world.volumes_of(&row.value).next().is_some() {
            let what = if disk_bytes > 0 {
                "is copying the volumes"
            } else {
                "is checking access to the shared volumes"
            };
            operation.status_message = format!("{} {what}{snapshots}", to.name());
            if let Some(report) = &mut operation.migration {
                report.set_phase(MigrationPhase::CopyingDisks);
                report.disk_bytes_total = disk_bytes;
                report.disk_remaining_bytes = disk_bytes;
            }
            domain.operation.clone_from(&operation.id);
            domain.migration = Some(Box::new(Migration {
                stage: first(MigrationStage::ColdCopying).into(),
                ..new_migration(&cx, row, &operation, (&to, to_epoch), limits)
            }));
            self.log_start(row, &to, "");
        } else if is_at_rest(&row.value) {
            ownership::hand_over(&mut domain, to.as_str(), to_epoch);
            end(&mut operation, OperationState::Succeeded, None, cx.now);
            let message = format!("cold migration from nodes/{} to {}", row.value.node, to.name());
            self.events.push(cx.event(
                EventSeverity::Info,
                id.name(),
                Reason::DomainMigrated,
                message,
            ));
        } else {
            operation.status_message = format!("preparing {}{snapshots}", to.name());
            domain.operation.clone_from(&operation.id);
            let is_off = SourceEncryption::of(cx.observed, &row.value).is_off(cx.observed, &to);
            let seal = if is_off { "" } else { SEALED_TOKEN };
            domain.migration = Some(Box::new(Migration {
                token: format!("{seal}{}", cx.ids.token()),
                stage: first(MigrationStage::Preparing).into(),
                ..new_migration(&cx, row, &operation, (&to, to_epoch), limits)
            }));
            domain.set_state(DomainState::Migrating);
            domain.state_reason = format!("to {}", to.name());
            let remark = "; not encrypted: encryption is off on both nodes";
            self.log_start(row, &to, if is_off { remark } else { "" });
        }
        if let Some(migration) = &mut domain.migration {
            self.pool_change.record(&cx, &moved, migration);
        }
        // Allow 1 KiB for the event and the destination node's row.
        self.bytes += domain.encoded_len() + operation.encoded_len() + 1024;
        self.domains.push((row, domain));
        self.operations.push(operation.clone());
        Ok(operation)
    }

    /// Records the home node and the time of the move, if the cluster version allows these fields.
    fn record_move(&self, domain: &mut DomainRecord) {
        if self.cx.world.version() < ClusterVersion::ClusterManagement {
            return;
        }
        match self.why {
            MoveCause::Requested => domain.home.clear(),
            MoveCause::Maintenance if !home::awaits_domains(&self.cx, &domain.home) => {
                domain.home.clone_from(&domain.node)
            }
            MoveCause::Maintenance
            | MoveCause::Drain
            | MoveCause::MigrateBack
            | MoveCause::Balance => {}
        }
        domain.moved_clock_ms = self.cx.clock_ms();
    }

    fn log_start(&mut self, row: &Versioned<DomainRecord>, to: &NodeId, remark: &str) {
        let snapshots = self.cx.world.snapshots_follow(&row.value, &row.value.node, to.as_str());
        let why = if self.reason.is_empty() { "" } else { ": " };
        let message = format!(
            "from nodes/{} to {}{why}{}{snapshots}{remark}",
            row.value.node,
            to.name(),
            self.reason
        );
        let subject = row.value.name();
        let event = self.cx.event(EventSeverity::Info, subject, Reason::MigrationStarted, message);
        self.events.push(event);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.domains.is_empty()
    }

    /// The approximate size of the transaction so far.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn finish(self, mut txn: Txn) -> Txn {
        for (row, domain) in &self.domains {
            txn = txn.unchanged(row).put(domain);
        }
        for operation in &self.operations {
            txn = txn.put(operation);
        }
        for event in &self.events {
            txn = txn.put(event);
        }
        for garbage in &self.garbage {
            txn = txn.put(garbage);
        }
        self.destinations.into_values().fold(txn, reserve)
    }
}

/// Builds the initial fields common to live and cold migrations.
fn new_migration(
    cx: &Context<'_>,
    row: &Versioned<DomainRecord>,
    operation: &OperationRecord,
    (to, to_epoch): (&NodeId, u64),
    limits: MigrationLimits,
) -> Migration {
    Migration {
        id: operation.id.clone(),
        from: row.value.node.clone(),
        to: to.as_str().to_owned(),
        from_epoch: row.value.epoch,
        to_epoch,
        stage_time: Some(timestamp(cx.now.wall_ms)),
        stage_clock_ms: cx.clock_ms(),
        limits: Some(limits),
        shared_volumes: shared_volumes(cx, &row.value, to),
        uses_bases: cx.world.supports(to.as_str(), AgentFeature::Bases),
        ..Migration::default()
    }
}

/// Uids of the volumes in pools that both nodes share. Decided once, as pools may change meanwhile.
fn shared_volumes(cx: &Context<'_>, domain: &DomainRecord, to: &NodeId) -> Vec<String> {
    let volumes = cx.world.volumes_of(domain).map(|row| &row.value);
    let stays = volumes.filter(|v| cx.world.is_shared(&v.pool, &domain.node, to.as_str()));
    stays.map(|volume| volume.uid.clone()).collect()
}

/// Defaults the total time from the size of the memory and disks to copy.
fn with_total_time(
    limits: &MigrationLimits,
    memory_bytes: u64,
    disks: &PoolNeeds,
) -> MigrationLimits {
    if limits.total_time.is_some() {
        return *limits;
    }
    let disk_bytes: u64 = disks.values().sum();
    let bytes = memory_bytes.saturating_add(disk_bytes);
    let total_time = drover_types::MigrationLimits::total_time_default(bytes, limits.bandwidth_max);
    MigrationLimits { total_time: Some(duration(ms(total_time))), ..*limits }
}

fn duration_ms(duration: Option<&prost_types::Duration>) -> i64 {
    duration.map_or(0, |d| {
        d.seconds.saturating_mul(1000).saturating_add(i64::from(d.nanos / 1_000_000))
    })
}
