//! Accepting migrations: one, or many in one transaction, as drains and balances do.

use std::collections::BTreeMap;

use drover_proto::v1::{
    DomainState, EventSeverity, MigrationLimits, MigrationPhase, MigrationReport, OperationKind,
    OperationState, Placement,
};
use prost::Message;

use super::super::checks::{free_domain, known_node, wrong_state};
use super::super::context::{Context, timestamp};
use super::super::desired::duration;
use super::super::drain::ms;
use super::super::operation::{Begun, end, new_operation};
use super::super::placement::{placement, reserve};
use super::super::refusal::Refusal;
use super::super::{garbage, ownership};
use crate::model::{
    DomainRecord, EventRecord, GarbageRecord, Migration, MigrationStage, NodeRecord,
    OperationRecord, is_at_rest, needs,
};
use crate::scheduler::{ClusterView, Mobility, PlaceOptions, PoolNeeds, place};
use crate::store::{Txn, Versioned};
use drover_types::{DomainId, NodeId, SEALED_TOKEN};

/// What a migration may take beside the copying: preparing and switching over.
const MIGRATE_WAIT_MS: i64 = 60_000;

/// Begins to move a domain to another node: live when it runs, by copying its volumes when it does
/// not.
///
/// # Errors
/// The domain or the node does not exist, another operation holds the domain, it is on that node
/// already, it cannot move now (see [`World::mobility`](crate::model::World::mobility)), or no node
/// has room.
pub fn migrate_domain(
    cx: &Context<'_>,
    id: &DomainId,
    to: Option<&NodeId>,
    limits: &MigrationLimits,
) -> Result<Begun, Refusal> {
    let row = free_domain(cx, id)?;
    if let Some(to) = to {
        known_node(cx, to)?;
        if to.as_str() == row.value.node {
            return Err(Refusal::Precondition {
                subject: id.name(),
                reason: "ALREADY_THERE",
                message: format!(
                    "to_node: {} is on {} already: name another node, or none to let the \
                     scheduler choose",
                    id.name(),
                    to.name()
                ),
            });
        }
    }
    let refuse = |reason, message| Refusal::Precondition { subject: id.name(), reason, message };
    match cx.world.mobility(&row.value, cx.observed) {
        Mobility::Live | Mobility::Cold => {}
        Mobility::Unreachable(why) => {
            return Err(refuse("NODE_LOST", format!("{} cannot move: {why}", id.name())));
        }
        Mobility::Busy(why) | Mobility::Fixed(why) if is_at_rest(&row.value) => {
            let message = format!("{} cannot be copied: {why}", id.name());
            return Err(refuse("VOLUME_NOT_READY", message));
        }
        Mobility::Busy(why) if row.value.state() == DomainState::Running => {
            return Err(wrong_state(id, &row.value, &format!("{why}: try again in a moment")));
        }
        Mobility::Busy(_) | Mobility::Fixed(_) => {
            let accepted = "only a domain that is RUNNING, STOPPED, SAVED or FAILED moves";
            return Err(wrong_state(id, &row.value, accepted));
        }
    }
    let options = PlaceOptions {
        only: to.cloned(),
        excluded: BTreeMap::from([(
            NodeId::trusted(&row.value.node),
            "the domain is on it".to_owned(),
        )]),
        ..PlaceOptions::default()
    };
    let mut moving = MigrationBatch::new(cx, cx.room_with([row].into_iter()));
    let operation = moving.add(row, &options, limits, i64::MAX, "")?;
    Ok(Begun { txn: moving.finish(Txn::new().term_is(cx.term)), operation })
}

/// Migrations that begin in one transaction. Each takes room that the next one does not have.
pub(in crate::workflows) struct MigrationBatch<'a> {
    cx: Context<'a>,
    view: ClusterView,
    domains: Vec<(&'a Versioned<DomainRecord>, DomainRecord)>,
    operations: Vec<OperationRecord>,
    events: Vec<EventRecord>,
    destinations: BTreeMap<NodeId, &'a Versioned<NodeRecord>>,
    /// What the destinations remove before they hear of the domains.
    garbage: Vec<GarbageRecord>,
    bytes: usize,
    /// Why domains move that nobody has asked for.
    pub(in crate::workflows) why: Why,
    /// The same for people, of the next one.
    pub(in crate::workflows) reason: String,
}

/// What sends a domain away, and what it has to remember of that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::workflows) enum Why {
    /// A person, or a drain.
    #[default]
    Asked,
    /// The maintenance of its node: it comes home after that.
    Maintenance,
    /// It comes home.
    Homecoming,
    /// The nodes' load.
    Balance,
}

impl<'a> MigrationBatch<'a> {
    pub(in crate::workflows) fn new(cx: &Context<'a>, view: ClusterView) -> Self {
        Self {
            cx: *cx,
            view,
            domains: Vec::new(),
            operations: Vec::new(),
            events: Vec::new(),
            destinations: BTreeMap::new(),
            garbage: Vec::new(),
            bytes: 0,
            why: Why::default(),
            reason: String::new(),
        }
    }

    /// The cluster, with the room that the migrations added so far will take.
    pub(in crate::workflows) fn view(&self) -> &ClusterView {
        &self.view
    }

    /// Adds a migration. The domain must be able to move, and no operation may hold it. The
    /// migration ends within `wait_max_ms`, whatever its limits allow.
    pub(in crate::workflows) fn add(
        &mut self,
        row: &'a Versioned<DomainRecord>,
        options: &PlaceOptions,
        limits: &MigrationLimits,
        wait_max_ms: i64,
        parent: &str,
    ) -> Result<OperationRecord, Refusal> {
        let cx = self.cx;
        let needs = needs(&row.value);
        let mut options = options.clone();
        options.disks = cx.world.pool_needs(&row.value);
        let origin = cx.world.origin(&row.value);
        options.origin = Some(origin.clone());
        if let Some(domain) = self.view.domains.get(&DomainId::trusted(&row.value.id)) {
            options.excluded.extend(domain.excluded.clone());
            options.rules.clone_from(&domain.rules);
        }
        let decision = place(&self.view, needs, &options).map_err(|mut no_room| {
            // Of several nodes the domain's own need not be named: it is no destination.
            if no_room.rejected.len() > 1 {
                no_room.rejected.retain(|rejection| rejection.node.as_str() != row.value.node);
            }
            Refusal::NoRoom { needs, no_room }
        })?;
        let node = known_node(&cx, &decision.node)?;
        let to = decision.node.clone();
        self.view.promise(&to, needs, &options.disks, &origin);
        self.view.note(options.rules.as_deref(), &to);
        let mut copied = options.disks.clone();
        if let Some(target) = self.view.nodes.get_mut(&to) {
            copied = target.copied(&options.disks, &origin);
            target.migrations += 1;
        }
        let memory_bytes = if origin.live { needs.memory_bytes } else { 0 };
        let limits = with_total_time(limits, memory_bytes, &copied);
        let wait_ms = duration_ms(limits.total_time.as_ref()).saturating_add(MIGRATE_WAIT_MS);
        self.destinations.insert(to.clone(), node);
        let earlier_copies = garbage::earlier_copies(&cx, &row.value, &to);
        let clears = !earlier_copies.is_empty() || cx.world.removes_copies_of(&row.value, &to);
        let first = |stage| if clears { MigrationStage::Clearing } else { stage };
        self.garbage.extend(earlier_copies);

        let id = DomainId::trusted(&row.value.id);
        let wait_ms = wait_ms.min(wait_max_ms);
        let mut operation = new_operation(&cx, OperationKind::MigrateDomain, id.name(), wait_ms);
        operation.parent = parent.to_owned();
        operation.trace_parent = cx.world.span_of(parent);
        operation.migration = Some(MigrationReport {
            from_node: format!("nodes/{}", row.value.node),
            to_node: to.name(),
            ..MigrationReport::default()
        });
        let mut domain = row.value.clone();
        let reason = self.reason.clone();
        domain.placement = Some(Placement { reason, ..placement(&cx, &decision) });
        self.remember(&mut domain);
        let to_epoch = ownership::promise_epoch(&mut domain);
        let stays = cx.world.stays_behind(&row.value, &row.value.node, to.as_str());
        let disk_bytes = copied.values().sum::<u64>();
        // Volumes in shared pools are not copied, but the destination must see them first.
        if is_at_rest(&row.value) && !options.disks.is_empty() {
            let what = if disk_bytes > 0 { "copies its volumes" } else { "looks for its volumes" };
            operation.status_message = format!("{} {what}{stays}", to.name());
            if let Some(report) = &mut operation.migration {
                report.set_phase(MigrationPhase::CopyingDisks);
                report.disk_bytes_total = disk_bytes;
                report.disk_remaining_bytes = disk_bytes;
            }
            domain.operation.clone_from(&operation.id);
            domain.migration = Some(Box::new(Migration {
                stage: first(MigrationStage::ColdCopying).into(),
                ..begun(&cx, row, &operation, (&to, to_epoch), limits)
            }));
            self.log_start(row, &to, "");
        } else if is_at_rest(&row.value) {
            ownership::hand_over(&mut domain, to.as_str(), to_epoch);
            end(&mut operation, OperationState::Succeeded, None, cx.now);
            let message = format!("not running: from nodes/{} to {}", row.value.node, to.name());
            self.events.push(cx.event(EventSeverity::Info, id.name(), "DOMAIN_MIGRATED", message));
        } else {
            operation.status_message = format!("{} prepares{stays}", to.name());
            domain.operation.clone_from(&operation.id);
            let sealed = cx.observed.can_seal(&row.value.uid, &row.value.node, to.as_str());
            let seal = if sealed.is_ok() { SEALED_TOKEN } else { "" };
            domain.migration = Some(Box::new(Migration {
                token: format!("{seal}{}", cx.ids.token()),
                stage: first(MigrationStage::Preparing).into(),
                ..begun(&cx, row, &operation, (&to, to_epoch), limits)
            }));
            domain.set_state(DomainState::Migrating);
            domain.state_reason = format!("to {}", to.name());
            let plain =
                sealed.map_or_else(|who| format!("; not encrypted: {who}"), |()| String::new());
            self.log_start(row, &to, &plain);
        }
        // Beside these an event and the destination's row, which are small.
        self.bytes += domain.encoded_len() + operation.encoded_len() + 1024;
        self.domains.push((row, domain));
        self.operations.push(operation.clone());
        Ok(operation)
    }

    /// Older controllers would drop this.
    fn remember(&self, domain: &mut DomainRecord) {
        if self.cx.world.version() == 0 {
            return;
        }
        match self.why {
            Why::Asked | Why::Homecoming => domain.home.clear(),
            Why::Maintenance if domain.home.is_empty() => domain.home.clone_from(&domain.node),
            Why::Maintenance | Why::Balance => {}
        }
        domain.moved_clock_ms = self.cx.clock_ms();
    }

    fn log_start(&mut self, row: &Versioned<DomainRecord>, to: &NodeId, remark: &str) {
        let stays = self.cx.world.stays_behind(&row.value, &row.value.node, to.as_str());
        let why = if self.reason.is_empty() { "" } else { ": " };
        let message = format!(
            "from nodes/{} to {}{why}{}{stays}{remark}",
            row.value.node,
            to.name(),
            self.reason
        );
        let subject = format!("domains/{}", row.value.id);
        let event = self.cx.event(EventSeverity::Info, subject, "MIGRATION_STARTED", message);
        self.events.push(event);
    }

    pub(in crate::workflows) fn is_empty(&self) -> bool {
        self.domains.is_empty()
    }

    /// About the size of the transaction so far.
    pub(in crate::workflows) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(in crate::workflows) fn finish(self, mut txn: Txn) -> Txn {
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

/// The fields that every migration begins with.
fn begun(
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
        ..Migration::default()
    }
}

/// Uids of the volumes in pools that both nodes share. Decided once, as pools may change meanwhile.
fn shared_volumes(cx: &Context<'_>, domain: &DomainRecord, to: &NodeId) -> Vec<String> {
    let volumes = cx.world.volumes_of(domain).map(|row| &row.value);
    let stays = volumes.filter(|v| cx.world.is_shared(&v.pool, &domain.node, to.as_str()));
    stays.map(|volume| volume.uid.clone()).collect()
}

/// Where the caller gives no total time, it follows from the memory and the disks that are copied.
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
