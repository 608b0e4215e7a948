//! Operations that migrate several domains: drains, balancing and the return from maintenance.
//!
//! The operation's row contains the plan, with one line per domain. Each reconcile pass records
//! finished migrations, replans the remaining lines (drains only), and starts as many migrations as
//! the nodes' bandwidth allows. `migration/retry.rs` decides about failed moves. A node is DRAINED when its agent reports that it is empty, and the
//! domains' snapshots have followed them, its replicas have moved where they can, its detached volumes
//! have moved, and it forwards no more traffic. A node that is expected back keeps its snapshots and
//! volumes.
//!
//! After a cancellation or the deadline, no new migrations start. Running ones finish, unless they are cancelled too. A
//! drain never stops a domain. If the remaining domains cannot move for [`STALL_WAIT_MS`], it ends
//! INCOMPLETE, and each line gives the cause and a fix. If the drained node is unreachable, the
//! drain waits until its deadline. While the node is shutting down, the drain also retries failed
//! migrations and waits for unreachable destinations until the deadline.

mod estimate;
mod lines;
pub mod prepare;
mod volumes;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{
    DrainState, EventSeverity, MigrationLimits, MoveState, NodeState, OperationError,
    OperationKind, OperationState, PlannedMove,
};
use drover_types::{BackupId, DomainId, NodeId, OperationId, Reason};
use prost::Message;

use crate::model::{
    CLUSTER_KEY, DomainRecord, MoveRecord, NodeObservation, NodeRecord, OperationRecord, needs,
};
use crate::scheduler::{
    ClusterView, DrainOptions, DrainProposal, Mobility, listed, parallel_moves, plan_drain,
};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use crate::workflows::base::checks::{busy, known_node};
use crate::workflows::base::context::{Context, MovesStep, Step};
use crate::workflows::base::deadline;
use crate::workflows::base::operation::{
    AcceptedOperation, end, error, extend_deadline, is_overdue, new_operation,
};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::{duration, ms, timestamp};
use crate::workflows::domain::replica::health::DrainedReplicas;
use crate::workflows::domain::snapshot::relocate;
use crate::workflows::migration::home::{self, RETURN_WAIT_MS};
use crate::workflows::migration::{MigrationBatch, MoveCause, Target, retry};
use crate::workflows::routing::{self, Forwarding};
use crate::workflows::storage::image_copies;
use lines::{differ_in_details_only, domain_of, fits, is, planned, return_move, rows};

pub use estimate::estimate_drain;
pub use lines::{balance_move, planned_move};
pub(super) use lines::{balance_rows, summary};

/// The time that a blocked drain waits for capacity before it fails.
pub const STALL_WAIT_MS: i64 = 20_000;
/// How long after its deadline a drain waits for the migrations under way.
const LAST_MOVES_WAIT_MS: i64 = 60_000;
/// The maximum number of remaining domains named in a drain's error.
const LEFT_NAMED_MAX: usize = 20;
/// The least time that a drain gets by default.
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(3600);
/// The most time that a drain gets at its start.
pub const DEADLINE_MAX: Duration = Duration::from_secs(24 * 3600);

/// A node with terabytes of local disks takes hours to drain. The factor allows for a busy link
/// and for retries.
pub(crate) fn default_deadline(expected: Duration) -> Duration {
    expected.saturating_mul(4).clamp(DEADLINE_DEFAULT, DEADLINE_MAX)
}

/// The plan of a drain for the cluster as it is now.
///
/// # Errors
/// The node does not exist.
pub fn propose_drain(
    cx: &Context<'_>,
    node: &NodeId,
    limits: &MigrationLimits,
) -> Result<DrainProposal, Refusal> {
    known_node(cx, node)?;
    let options = DrainOptions { bandwidth_max: limits.bandwidth_max, ..DrainOptions::default() };
    let mut proposal = plan_drain(&cx.cluster_view_with(cx.world.owned(node)), node, &options);
    proposal.expected_time += routing::expected_wait(cx.world, node);
    for line in proposal.moves.iter_mut().filter(|line| line.to.is_some()) {
        let networks =
            cx.world.domains.get(&line.domain).map(|row| cx.world.routed_networks_of(&row.value));
        if let Some(record) =
            networks.into_iter().flatten().find(|record| routing::is_static_on(record, node))
        {
            line.reason = format!(
                "{}; {node} will keep forwarding its traffic, and is not drained until the subnets of \
                 networks/{} arrive at another node",
                line.reason, record.id
            );
        }
    }
    Ok(proposal)
}

/// Cordons the node and starts migrating its domains away. With `maintenance`, the node is recorded
/// as their home node; an ordinary drain ends the node's maintenance. Without `wait_ms`, the deadline
/// depends on the plan and follows the migrations' progress.
///
/// # Errors
/// The node does not exist, is already being drained, or has too many domains for one drain.
pub fn begin_drain(
    cx: &Context<'_>,
    id: &NodeId,
    limits: &MigrationLimits,
    wait_ms: Option<i64>,
    maintenance: bool,
) -> Result<AcceptedOperation, Refusal> {
    let row = known_node(cx, id)?;
    if !row.value.drain_operation.is_empty() {
        return Err(busy(cx, id.name(), &row.value.drain_operation));
    }
    let proposal = propose_drain(cx, id, limits)?;
    let first_wait_ms =
        wait_ms.unwrap_or_else(|| ms(default_deadline(proposal.expected_time)).cast_signed());
    let mut operation = new_operation(cx, OperationKind::DrainNode, id.name(), first_wait_ms);
    operation.follows_progress = wait_ms.is_none();
    operation.limits = Some(*limits);
    operation.moves = rows(&proposal, id);
    operation.status_message = summary(&operation.moves);
    if !fits(&mut operation) {
        return Err(Refusal::precondition(
            id.name(),
            Reason::TooManyDomains,
            format!(
                "{} has {} domains, too many for one drain: migrate some of them first",
                id.name(),
                operation.moves.len()
            ),
        ));
    }
    let mut node = row.value.clone();
    node.cordoned = true;
    node.set_drain_state(DrainState::Draining);
    node.drain_operation.clone_from(&operation.id);
    node.in_maintenance = maintenance;
    let message = format!("{} domains to move", operation.moves.len());
    let event = cx.event(EventSeverity::Info, id.name(), Reason::DrainStarted, message);
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&node).put(&operation).put(&event);
    Ok(AcceptedOperation { txn, operation })
}

/// Ends maintenance: uncordons the node and migrates its domains back. `run` is stored in the
/// node's row. It can be repeated for domains that are still away, while their home lasts.
///
/// # Errors
/// The node does not exist, has nothing to end, is not back yet, or is still being drained.
pub fn end_maintenance(
    cx: &Context<'_>,
    id: &NodeId,
    limits: &MigrationLimits,
    run: &str,
    leave_domains: bool,
) -> Result<AcceptedOperation, Refusal> {
    let row = known_node(cx, id)?;
    let refuse = |reason, message| Refusal::precondition(id.name(), reason, message);
    let away = cx.world.with_home(id).iter().filter_map(|domain| cx.world.domains.get(domain));
    let mut away: Vec<&DomainRecord> =
        away.map(|row| &row.value).filter(|domain| domain.node != domain.home).collect();
    if !row.value.in_maintenance && (away.is_empty() || !home::is_open(cx, id.as_str())) {
        let message = format!("{} is not in maintenance", id.name());
        return Err(refuse(Reason::NotInMaintenance, message));
    }
    if !row.value.drain_operation.is_empty() {
        return Err(busy(cx, id.name(), &row.value.drain_operation));
    }
    if let Some(running) =
        home::running_return(cx, &row.value).filter(|_| !row.value.in_maintenance)
    {
        return Err(busy(cx, id.name(), &running.id));
    }
    if row.value.state() != NodeState::Ready {
        let message = format!("{} is not ready: {}", id.name(), row.value.state_reason);
        return Err(refuse(Reason::NodeLost, message));
    }
    let mut operation = new_operation(cx, OperationKind::EndMaintenance, id.name(), RETURN_WAIT_MS);
    operation.follows_progress = true;
    operation.limits = Some(*limits);
    if leave_domains {
        away.clear();
    }
    // Place the largest first, so that the domains fit as before.
    away.sort_by_key(|domain| Reverse((needs(domain).memory_bytes, &domain.id)));
    let view =
        cx.cluster_view_with(away.iter().filter_map(|domain| cx.world.domains.get(&domain.id())));
    operation.moves = away.into_iter().map(|domain| return_move(&view, domain, id)).collect();
    operation.status_message = summary(&operation.moves);
    fits(&mut operation);
    if operation.moves.is_empty() {
        end(&mut operation, OperationState::Succeeded, None, cx.now);
    }
    let mut node = row.value.clone();
    (node.in_maintenance, node.cordoned) = (false, false);
    node.set_drain_state(DrainState::Unspecified);
    node.return_deadline_clock_ms =
        if operation.moves.is_empty() { 0 } else { operation.deadline_clock_ms };
    // A repeated return belongs to the same run.
    if row.value.in_maintenance || !run.is_empty() {
        run.clone_into(&mut node.maintenance_run);
    }
    let message = format!("{} domains to migrate back", operation.moves.len());
    let event = cx.event(EventSeverity::Info, id.name(), Reason::MaintenanceEnded, message);
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&node).put(&operation).put(&event);
    Ok(AcceptedOperation { txn, operation })
}

/// One pass over a drain or a balance; None when there is nothing to write.
pub(crate) fn step<'a>(cx: &Context<'a>, row: &'a Versioned<OperationRecord>) -> Option<MovesStep> {
    if row.value.kind() == OperationKind::PrepareMaintenance {
        return prepare::step(cx, row);
    }
    let mut run = MovesPass::new(cx, row);
    run.follow_progress();
    run.follow_moves();
    if run.operation.kind() == OperationKind::DrainNode {
        run.replan();
    }
    run.start_moves();
    run.conclude();
    run.finish()
}

struct MovesPass<'a> {
    cx: Context<'a>,
    row: &'a Versioned<OperationRecord>,
    operation: OperationRecord,
    /// The node being drained, or `None` for other kinds of operation.
    node: Option<NodeId>,
    moving: MigrationBatch<'a>,
    claimed: BTreeSet<DomainId>,
    /// Domains that are blocked temporarily and need no operator action.
    waiting: BTreeSet<String>,
    /// The guards and writes that move detached volumes.
    volume_moves: Txn,
    /// The node's row at the end of its drain.
    outcome: Option<(DrainState, NodeRecord)>,
    done: bool,
}

impl<'a> MovesPass<'a> {
    fn new(cx: &Context<'a>, row: &'a Versioned<OperationRecord>) -> Self {
        let kind = row.value.kind();
        let node = NodeId::from_name(&row.value.target).ok();
        let node = node.filter(|_| kind == OperationKind::DrainNode);
        let moves =
            row.value.moves.iter().filter_map(|row| DomainId::from_name(domain_of(row)).ok());
        let mut domains: BTreeSet<DomainId> = moves.collect();
        let owned = node.iter().flat_map(|node| cx.world.owned(node));
        domains.extend(owned.map(|row| row.value.id()));
        let domains = domains.iter().filter_map(|id| cx.world.domains.get(id));
        let mut moving = MigrationBatch::new(cx, cx.cluster_view_with(domains));
        let is_maintained =
            node.iter().any(|id| cx.node(id.as_str()).is_some_and(|row| row.value.in_maintenance));
        moving.why = match kind {
            OperationKind::EndMaintenance => MoveCause::MigrateBack,
            OperationKind::BalanceCluster => MoveCause::Balance,
            _ if is_maintained => MoveCause::Maintenance,
            _ => MoveCause::Drain,
        };
        Self {
            cx: *cx,
            row,
            operation: row.value.clone(),
            moving,
            node,
            claimed: BTreeSet::new(),
            waiting: BTreeSet::new(),
            volume_moves: Txn::new(),
            outcome: None,
            done: false,
        }
    }

    fn view(&self) -> &ClusterView {
        self.moving.view()
    }

    fn is_ending(&self) -> bool {
        self.operation.cancel_requested || is_overdue(&self.operation, self.cx.now, 0)
    }

    fn in_flight(&self) -> usize {
        self.operation.moves.iter().filter(|row| is(row, MoveState::Moving)).count()
    }

    /// Postpones a default deadline to that of the last running migration.
    fn follow_progress(&mut self) {
        let lines = self.row.value.moves.iter().filter_map(|row| row.r#move.as_ref());
        for id in lines.filter_map(|line| OperationId::from_name(&line.operation).ok()) {
            if let Some(child) = self.cx.world.operations.get(&id) {
                deadline::follow_child(&self.cx, &mut self.operation, &child.value);
            }
        }
    }

    /// Updates the lines whose migrations have ended, or whose domains are not on the node any
    /// more.
    fn follow_moves(&mut self) {
        let (cx, is_ending) = (self.cx, self.is_ending());
        let is_optional = self.operation.kind() == OperationKind::BalanceCluster;
        let is_return = self.operation.kind() == OperationKind::EndMaintenance;
        for row in &mut self.operation.moves {
            if is(row, MoveState::Moving) {
                retry::follow(&cx, row, !is_ending);
                // A balance is no reason for a longer downtime, or for copying a guest that its
                // owner has stopped. The next one decides by the load as it is then.
                let is_spared = is_optional && row.failed_nodes.is_empty();
                if let Some(line) = row.r#move.as_mut().filter(|_| is_spared)
                    && line.state() == MoveState::Planned
                {
                    line.set_state(if row.did_not_converge {
                        MoveState::Failed
                    } else {
                        MoveState::Skipped
                    });
                }
                continue;
            }
            let Some(line) = row.r#move.as_mut() else { continue };
            let Ok(id) = DomainId::from_name(&line.domain) else { continue };
            let domain = cx.world.domains.get(&id).map(|row| &row.value);
            let at = domain.map(|domain| domain.node_id().name());
            let open = matches!(line.state(), MoveState::Planned | MoveState::Blocked);
            let is_away = |domain: &&DomainRecord| {
                domain.home != domain.node
                    && NodeId::in_name(&line.to_node) == Some(domain.home.as_str())
            };
            if let Some(domain) = domain.filter(is_away).filter(|_| open && is_return) {
                // Another drain may have moved it on.
                line.from_node = domain.node_id().name();
            } else if open && at.as_ref() != Some(&line.from_node) {
                line.set_state(MoveState::Skipped);
                line.error.clear();
                line.reason = match at {
                    Some(at) => format!("the domain is now on {at}"),
                    None => "the domain was deleted".into(),
                };
            }
        }
    }

    /// Replans the pending moves against the current cluster state.
    fn replan(&mut self) {
        let Some(node) = self.node.clone() else { return };
        if self.is_ending() {
            return;
        }
        let options = DrainOptions {
            bandwidth_max: self.operation.limits.map_or(0, |limits| limits.bandwidth_max),
            failed: self.failed_destinations(),
        };
        let plan = plan_drain(self.view(), &node, &options);
        for line in plan.moves {
            let name = line.domain.name();
            if line.waits {
                self.waiting.insert(name.clone());
            }
            let state = if line.is_blocked() { MoveState::Blocked } else { MoveState::Planned };
            let stored = self.operation.moves.iter_mut().find(|row| domain_of(row) == name);
            let Some(row) = stored else {
                self.operation.moves.push(planned(&line, &node));
                continue;
            };
            let Some(stored) = row.r#move.as_mut() else { continue };
            if matches!(stored.state(), MoveState::Planned | MoveState::Blocked) {
                stored.to_node = line.to.as_ref().map(NodeId::name).unwrap_or_default();
                stored.reason = line.reason;
                stored.expected_time = Some(duration(ms(line.expected_time)));
                (stored.copied_bytes, stored.saved_bytes) =
                    (line.size.bytes(), line.size.saved_bytes());
                stored.set_state(state);
            }
        }
    }

    fn failed_destinations(&self) -> BTreeMap<DomainId, BTreeSet<NodeId>> {
        let failed = self.operation.moves.iter().filter(|row| !row.failed_nodes.is_empty());
        let entry = |row: &MoveRecord| {
            let nodes = row.failed_nodes.iter().map(|node| NodeId::trusted(node));
            Some((DomainId::from_name(domain_of(row)).ok()?, nodes.collect()))
        };
        failed.filter_map(entry).collect()
    }

    fn start_moves(&mut self) {
        if self.is_ending() {
            return;
        }
        let limits = self.operation.limits.unwrap_or_default();
        let left_ms = self.operation.deadline_clock_ms - self.cx.clock_ms();
        let left_ms = (!self.operation.follows_progress).then_some(left_ms);
        for index in 0..self.operation.moves.len() {
            // The transaction is full: the rest begins in the next pass.
            if !self.moving.is_empty()
                && self.operation.encoded_len() + self.moving.bytes() > TXN_BYTES_ENOUGH
            {
                break;
            }
            let Some(line) = self.operation.moves[index].r#move.clone() else { continue };
            let (Ok(id), Ok(to)) =
                (DomainId::from_name(&line.domain), NodeId::from_name(&line.to_node))
            else {
                continue;
            };
            if line.state() != MoveState::Planned || !self.may_start(index, &id, &line, &to) {
                continue;
            }
            let limits = retry::limits(&self.operation.moves[index], limits);
            let Some(row) = self.cx.world.domains.get(&id) else { continue };
            let target = Target { node: Some(to), takes_groups: true, ..Target::default() };
            let parent = self.operation.id.clone();
            if self.operation.kind() == OperationKind::BalanceCluster {
                self.moving.reason.clone_from(&line.reason);
            }
            let result = self.moving.add(row, &target, &limits, left_ms, &parent);
            let Some(line) = self.operation.moves[index].r#move.as_mut() else { continue };
            match result {
                Ok(child) => {
                    line.operation = child.name();
                    line.set_state(MoveState::Moving);
                    line.error.clear();
                    self.claimed.insert(id);
                }
                // A drain replans the move in the next pass. A balance fails it.
                Err(refusal) if self.node.is_none() => {
                    line.set_state(MoveState::Failed);
                    line.error = refusal.to_string();
                }
                Err(_) => {}
            }
        }
    }

    /// Whether the domain can move now, and both nodes have bandwidth for another migration.
    fn may_start(&mut self, index: usize, id: &DomainId, line: &PlannedMove, to: &NodeId) -> bool {
        let row = &self.operation.moves[index];
        let needs_whole_link = row.did_not_converge;
        if retry::backs_off(&self.cx, row, to) {
            return false;
        }
        // A new leader does not know yet whether the nodes can encrypt the migration.
        let is_awaited = |node: &NodeId| {
            let seen = self.cx.observed.nodes.get(node);
            !self.cx.is_lost(node.as_str()) && seen.is_none_or(|seen| seen.encryption.is_none())
        };
        if is_awaited(to) || NodeId::from_name(&line.from_node).is_ok_and(|from| is_awaited(&from))
        {
            self.waiting.insert(line.domain.clone());
            return false;
        }
        let domain = self.view().domains.get(id);
        let copies = domain.is_some_and(|domain| !domain.disks.is_empty());
        match domain.map(|domain| domain.mobility.clone()) {
            Some(Mobility::Cold) if !copies => return true,
            Some(Mobility::Live | Mobility::Cold) => {}
            Some(Mobility::Busy(_) | Mobility::Unreachable(_)) => {
                self.waiting.insert(line.domain.clone());
                return false;
            }
            Some(Mobility::Fixed(_)) | None => return false,
        }
        let has_free_slot = |node: &NodeId, more: u32| {
            self.view().nodes.get(node).is_some_and(|view| {
                let slots = if needs_whole_link { 1 } else { parallel_moves(view) };
                view.migrations + more < slots
            })
        };
        // The source's count excludes migrations started in this pass.
        let started = u32::try_from(self.claimed.len()).unwrap_or(u32::MAX);
        let from =
            NodeId::from_name(&line.from_node).is_ok_and(|from| has_free_slot(&from, started));
        let is_taken = |row: &MoveRecord| row.did_not_converge && is(row, MoveState::Moving);
        let may = from && has_free_slot(to, 0) && !self.operation.moves.iter().any(is_taken);
        if !may {
            self.waiting.insert(line.domain.clone());
        }
        may
    }

    fn conclude(&mut self) {
        self.operation.status_message = summary(&self.operation.moves);
        if self.in_flight() > 0 && !is_overdue(&self.operation, self.cx.now, LAST_MOVES_WAIT_MS) {
            self.operation.stalled_clock_ms = 0;
            return;
        }
        match self.node.clone() {
            Some(node) => self.conclude_drain(&node),
            None => self.conclude_balance(),
        }
    }

    fn conclude_drain(&mut self, node: &NodeId) {
        let world = self.cx.world;
        let left: Vec<String> = world.owned(node).map(|row| row.value.name()).collect();
        let is_free = left.is_empty();
        // Domains in a migration that involves this node: they may still come to it, or have left
        // data.
        let between: Vec<String> = world
            .concerning(node)
            .filter(|row| row.value.node != node.as_str())
            .map(|row| row.value.name())
            .collect();
        let on_its_way = !between.is_empty();
        let (mut leaving, stuck) = self.snapshots_left(node);
        if is_free && !on_its_way && leaving.is_empty() && !stuck.is_empty() {
            return self.fail_with_data(node, stuck);
        }
        let (replicas, has_snapshots) = (DrainedReplicas::on(&self.cx, node), !leaving.is_empty());
        leaving.extend(replicas.leaving);
        let has_replicas = !has_snapshots && !leaving.is_empty();
        let images = image_copies::awaited(&self.cx, node);
        leaving.extend(images.map(|image| format!("the only copy of {}", image.name())));
        let has_volumes = is_free
            && !on_its_way
            && leaving.is_empty()
            && !self.keeps_data(node)
            && world.left_on(node).next().is_some();
        if has_volumes {
            leaving.extend(world.left_on(node).map(|row| row.value.name()));
            if let Err(stuck) = self.move_volumes(node) {
                return self.fail_with_data(node, stuck);
            }
        }
        let is_empty = is_free && !on_its_way && leaving.is_empty();
        let forwarding = if is_empty {
            Forwarding::of(world, self.cx.observed, node)
        } else {
            Forwarding::default()
        };
        if !forwarding.permanent.is_empty() {
            let message = listed(forwarding.permanent.into_iter(), LEFT_NAMED_MAX, "; ");
            return self.fail_drain(node, error(Reason::Blocked, message));
        }
        let forwards = listed(forwarding.waits.into_iter(), LEFT_NAMED_MAX, ", and ");
        if is_empty && forwards.is_empty() && self.is_confirmed(node) {
            self.end_drain(node, DrainState::Drained, OperationState::Succeeded, None);
            if replicas.staying > 0 {
                self.operation.status_message += &format!(
                    "; replicas that stay on it: {}; their domains are unprotected while it is down",
                    replicas.staying
                );
            }
            let images = image_copies::only_on(&self.cx, node).map(|image| image.name());
            let images = listed(images, LEFT_NAMED_MAX, ", ");
            if !images.is_empty() {
                self.operation.status_message +=
                    &format!("; no other node can take its only copy of {images}");
            }
            return;
        }
        if is_free {
            let waits = if on_its_way {
                "for migrations that still involve the node"
            } else if !leaving.is_empty() {
                // Each copy has a deadline of its own.
                let is_copying = has_snapshots || replicas.is_copying;
                if is_copying && self.operation.follows_progress && !self.is_ending() {
                    extend_deadline(&self.cx, &mut self.operation);
                }
                match has_snapshots {
                    true => "for snapshots to follow their domains, and for backups to finish",
                    false if has_replicas => "for replicas to be copied to other nodes",
                    false if has_volumes => "for detached volumes to be moved to other nodes",
                    false => "for images to be copied to other nodes",
                }
            } else if !forwards.is_empty() {
                &forwards
            } else {
                "for the agent to confirm"
            };
            self.operation.status_message =
                format!("{}; waiting {waits}", self.operation.status_message);
        }
        let what = if is_free && on_its_way {
            let names = listed(between.into_iter(), LEFT_NAMED_MAX, ", ");
            format!("still migrating to or from {}: {names}", node.name())
        } else if is_free && !leaving.is_empty() {
            format!(
                "left on {}: {}",
                node.name(),
                listed(leaving.into_iter(), LEFT_NAMED_MAX, ", ")
            )
        } else if !forwards.is_empty() {
            format!("{} still forwards traffic, waiting {forwards}", node.name())
        } else if is_free {
            format!("the agent of {} has not confirmed that the node is empty", node.name())
        } else {
            let names = listed(left.into_iter(), LEFT_NAMED_MAX, ", ");
            format!("left on {}: {names}; see the operation's moves for the reasons", node.name())
        };
        if self.operation.cancel_requested {
            let why = error(Reason::Cancelled, format!("cancelled on request; {what}"));
            return self.end_drain(
                node,
                DrainState::Incomplete,
                OperationState::Cancelled,
                Some(why),
            );
        }
        if self.is_ending() {
            let why = error(Reason::DeadlineExceeded, format!("the deadline has passed; {what}"));
            return self.fail_drain(node, why);
        }
        let open = |row: &MoveRecord| is(row, MoveState::Planned);
        let progress = self.operation.moves.iter().any(open) || !self.waiting.is_empty();
        if is_free || on_its_way || progress {
            self.operation.stalled_clock_ms = 0;
            return;
        }
        let now = self.cx.clock_ms();
        if self.operation.stalled_clock_ms == 0 {
            self.operation.stalled_clock_ms = now;
        }
        let stalled_ms = now - self.operation.stalled_clock_ms;
        if self.retries_until_deadline(node) {
            if stalled_ms >= STALL_WAIT_MS {
                self.forget_failures();
            }
        } else if self.nothing_can_change() || stalled_ms >= STALL_WAIT_MS {
            self.fail_drain(node, error(Reason::Blocked, what));
        }
    }

    /// Whether the node is expected back, so that its snapshots and detached volumes may stay.
    fn keeps_data(&self, node: &NodeId) -> bool {
        let node = self.cx.node(node.as_str()).map(|row| &row.value);
        node.is_some_and(|node| node.in_maintenance || node.shutdown.is_some())
    }

    fn move_volumes(&mut self, node: &NodeId) -> Result<(), Vec<String>> {
        if !self.is_ending() && !self.cx.is_lost(node.as_str()) {
            self.volume_moves = volumes::step(&self.cx, node, &mut self.operation)?;
            self.operation.status_message = summary(&self.operation.moves);
        }
        Ok(())
    }

    /// Fails the drain because of these snapshots or volumes, each with its reason.
    fn fail_with_data(&mut self, node: &NodeId, stuck: Vec<String>) {
        let names = listed(stuck.into_iter(), LEFT_NAMED_MAX, "; ");
        self.fail_drain(node, error(Reason::Blocked, format!("left on {}: {names}", node.name())));
    }

    /// The names of the snapshots that are about to leave the node, and of those that cannot.
    /// A node that reboots keeps its snapshots.
    fn snapshots_left(&self, node: &NodeId) -> (Vec<String>, Vec<String>) {
        let (world, mut leaving, mut stuck) = (self.cx.world, Vec::new(), Vec::new());
        let reboots = world.nodes.get(node).is_some_and(|row| row.value.shutdown.is_some());
        for snapshot in world.snapshots_on(node).map(|row| &row.value).filter(|_| !reboots) {
            match &snapshot.relocation {
                _ if !snapshot.backup.is_empty() => {
                    leaving.push(BackupId::name_of(&snapshot.backup))
                }
                _ if !snapshot.capture.is_empty() => {
                    leaving.push(drover_types::OperationId::name_of(&snapshot.capture))
                }
                Some(stored) if !stored.error.is_empty() => stuck.push(format!(
                    "{} (retried in the background): {}",
                    snapshot.name(),
                    stored.error
                )),
                _ if relocate::may_leave(&self.cx, snapshot) => leaving.push(snapshot.name()),
                _ if self.keeps_data(node) || self.cx.is_lost(node.as_str()) => {}
                _ => match relocate::obstacle(&self.cx, snapshot) {
                    Some(why) => stuck.push(format!("{}: {why}", snapshot.name())),
                    None => leaving.push(snapshot.name()),
                },
            }
        }
        (leaving, stuck)
    }

    /// Whether the host is shutting down and the obstacle may be temporary: a failed migration or
    /// an unreachable node. Giving up would shut down the remaining guests.
    fn retries_until_deadline(&self, node: &NodeId) -> bool {
        let nodes = &self.cx.world.nodes;
        let may_return = |node: &NodeRecord| node.state() == NodeState::Lost && !node.cordoned;
        nodes.get(node).is_some_and(|row| row.value.shutdown.is_some())
            && (self.operation.moves.iter().any(is_stuck_after_failure)
                || (!self.nothing_can_change() && nodes.values().any(|row| may_return(&row.value))))
    }

    /// Lets the next pass plan the failed moves again, with all nodes as candidates.
    fn forget_failures(&mut self) {
        for row in self.operation.moves.iter_mut().filter(|row| is_stuck_after_failure(row)) {
            (row.attempts, row.retry_clock_ms) = (0, 0);
            row.failed_nodes.clear();
            if let Some(line) = &mut row.r#move {
                line.set_state(MoveState::Planned);
            }
            self.operation.stalled_clock_ms = 0;
        }
    }

    /// Whether the agent has acknowledged the drain's latest changes and reports no domains.
    fn is_confirmed(&self, node: &NodeId) -> bool {
        let observed = self.cx.observed;
        let empty = |seen: &Arc<NodeObservation>| seen.connected && seen.domains.is_empty();
        observed.nodes.get(node).is_some_and(empty)
            && observed.knows(node.as_str(), self.row.mod_revision)
    }

    /// Whether waiting is pointless, because more capacity would not unblock any remaining domain.
    fn nothing_can_change(&self) -> bool {
        self.operation.moves.iter().filter(|row| is(row, MoveState::Blocked)).all(|row| {
            DomainId::from_name(domain_of(row))
                .ok()
                .and_then(|id| self.view().domains.get(&id))
                .is_none_or(|domain| matches!(domain.mobility, Mobility::Fixed(_)))
        })
    }

    fn fail_drain(&mut self, node: &NodeId, why: OperationError) {
        self.end_drain(node, DrainState::Incomplete, OperationState::Failed, Some(why));
    }

    fn end_drain(
        &mut self,
        node: &NodeId,
        drain: DrainState,
        state: OperationState,
        why: Option<OperationError>,
    ) {
        end(&mut self.operation, state, why, self.cx.now);
        if state == OperationState::Succeeded {
            self.operation.status_message = format!("{} is drained", node.name());
        }
        self.done = true;
        self.volume_moves = volumes::abandon(&self.cx, &mut self.operation);
        if let Some(row) = self.cx.world.nodes.get(node) {
            let mut record = row.value.clone();
            record.set_drain_state(drain);
            record.drain_operation.clear();
            self.outcome = Some((drain, record));
        }
    }

    fn conclude_balance(&mut self) {
        if self.is_ending() {
            let (state, why) = if self.operation.cancel_requested {
                (OperationState::Cancelled, error(Reason::Cancelled, "cancelled on request"))
            } else {
                (OperationState::Failed, error(Reason::DeadlineExceeded, "the deadline has passed"))
            };
            end(&mut self.operation, state, Some(why), self.cx.now);
            self.done = true;
            return;
        }
        if self.operation.moves.iter().any(|row| is(row, MoveState::Planned)) {
            return;
        }
        let failed = self.operation.moves.iter().filter(|row| is(row, MoveState::Failed)).count();
        if failed == 0 {
            end(&mut self.operation, OperationState::Succeeded, None, self.cx.now);
        } else {
            let why = error(Reason::MovesFailed, format!("{failed} moves failed"));
            end(&mut self.operation, OperationState::Failed, Some(why), self.cx.now);
        }
        self.done = true;
    }

    fn finish(mut self) -> Option<MovesStep> {
        fits(&mut self.operation);
        // Otherwise a drain would rewrite its row with every report, for hours.
        let moves = std::mem::replace(&mut self.operation.moves, self.row.value.moves.clone());
        if self.operation == self.row.value
            && self.moving.is_empty()
            && self.volume_moves.is_empty()
            && differ_in_details_only(&self.row.value.moves, &moves)
        {
            return None;
        }
        self.operation.moves = moves;
        let mut operation = self.operation;
        operation.update_time = Some(timestamp(self.cx.now.wall_ms));
        let subject = operation.target.clone();
        let mut txn = Txn::new().term_is(self.cx.term).unchanged(self.row).put(&operation);
        if let Some((drain, record)) = self.outcome
            && let Some(row) = self.cx.world.nodes.get(&record.id())
        {
            let (severity, reason, message) = match drain {
                DrainState::Drained => (
                    EventSeverity::Info,
                    Reason::DrainFinished,
                    "the node has no domains left".to_owned(),
                ),
                _ => (
                    EventSeverity::Warning,
                    Reason::DrainIncomplete,
                    operation.status_message.clone(),
                ),
            };
            let event = self.cx.event(severity, subject.clone(), reason, message);
            txn = txn.unchanged(row).put(&record).put(&event);
        }
        if self.done
            && operation.kind() == OperationKind::BalanceCluster
            && let Some(row) = &self.cx.world.cluster
        {
            let mut cluster = row.value.clone();
            cluster.balance_operation.clear();
            let (severity, reason) = match operation.state() {
                OperationState::Succeeded => (EventSeverity::Info, Reason::BalanceFinished),
                _ => (EventSeverity::Warning, Reason::BalanceIncomplete),
            };
            let moves = summary(&operation.moves);
            let event = self.cx.event(severity, CLUSTER_KEY.into(), reason, moves);
            txn = txn.unchanged(row).put(&cluster).put(&event);
        }
        let txn = self.moving.finish(txn.and(self.volume_moves));
        Some(MovesStep { step: Step { subject, txn }, claimed: self.claimed })
    }
}

fn is_stuck_after_failure(row: &MoveRecord) -> bool {
    row.attempts > 0 && (is(row, MoveState::Blocked) || is(row, MoveState::Failed))
}
