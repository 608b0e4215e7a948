//! Migrates domains off overcommitted nodes that are running out of memory, before the OOM killer
//! stops a guest. The migrations run as a balance operation, whatever the balance policy is. If one
//! is running, they join it, so that they wait for no unrelated migration.

use drover_proto::v1::{EventSeverity, MigrationLimits, MoveState};
use drover_types::{OperationId, Reason};

use super::balance;
use super::drain::balance_rows;
use crate::model::{CLUSTER_KEY, DomainRecord, OvercommittedMemory};
use crate::scheduler::{BalanceProposal, SOURCES_MAX, plan_relief};
use crate::store::Txn;
use crate::workflows::base::context::{Context, Step};

/// For this long after its last migration began, other domains are preferred to a domain.
const RETRY_AFTER_MS: i64 = 30 * 60_000;
/// A running balance takes no more moves than this, which bounds its row.
const LINES_MAX: usize = 200;

/// Starts the migrations for the nodes with the least available memory.
pub(crate) fn step(cx: &Context<'_>) -> Option<Step> {
    if !balance::is_due(cx) {
        return None;
    }
    let running = cx.world.cluster.as_ref().map(|row| &row.value.balance_operation);
    let running = running.and_then(|id| cx.world.operations.get(&OperationId::trusted(id)));
    let lines = || running.iter().flat_map(|row| &row.value.moves).flat_map(|row| &row.r#move);
    let is_full =
        running.is_some_and(|row| row.value.cancel_requested || lines().count() >= LINES_MAX);
    if is_full {
        return None;
    }
    let open =
        || lines().filter(|line| matches!(line.state(), MoveState::Planned | MoveState::Moving));
    let nodes = cx.observed.nodes.iter().filter_map(|(id, seen)| {
        // A drain already empties the node.
        let node = cx.node(id.as_str()).filter(|row| row.value.drain_operation.is_empty())?;
        let memory = OvercommittedMemory::of(&node.value, seen).filter(|_| seen.connected)?;
        let shortfall_bytes = memory.shortfall_bytes()?;
        let is_served = open().any(|line| line.from_node == id.name());
        (!is_served).then_some((memory.available_bytes, shortfall_bytes, id))
    });
    let mut nodes: Vec<_> = nodes.collect();
    if nodes.is_empty() {
        return None;
    }
    nodes.sort_unstable();
    nodes.truncate(SOURCES_MAX);
    let mut view = cx.cluster_view_with(nodes.iter().flat_map(|node| cx.world.owned(node.2)));
    let (mut moves, mut events) = (Vec::new(), Txn::new());
    for (available_bytes, shortfall_bytes, id) in nodes {
        let resident = cx.world.owned(id).filter_map(|row| {
            let usage = cx.observed.domain(id.as_str(), &row.value.uid)?.usage?;
            Some((row.value.id(), usage.memory_resident_bytes))
        });
        let tried = cx.world.owned(id).map(|row| &row.value).filter(|domain| {
            domain.moved_clock_ms != 0 && cx.clock_ms() - domain.moved_clock_ms < RETRY_AFTER_MS
        });
        let tried = tried.map(DomainRecord::id).collect();
        let planned = plan_relief(&mut view, id, &resident.collect(), &tried, shortfall_bytes);
        if !planned.is_empty() {
            let message = format!(
                "only {} available: migrating domains",
                drover_types::format_size(available_bytes)
            );
            events = events.put(&cx.event(
                EventSeverity::Warning,
                id.name(),
                Reason::MemoryPressure,
                message,
            ));
        }
        moves.extend(planned);
    }
    if moves.is_empty() {
        return None;
    }
    let proposal = BalanceProposal { moves, ..BalanceProposal::default() };
    let txn = match running {
        None => balance::begin(cx, &proposal, &MigrationLimits::default(), |cluster| cluster).txn,
        Some(row) => {
            let mut operation = row.value.clone();
            operation.moves.splice(..0, balance_rows(&proposal));
            Txn::new().term_is(cx.term).unchanged(row).put(&operation)
        }
    };
    Some(Step { subject: CLUSTER_KEY.into(), txn: txn.and(events) })
}
