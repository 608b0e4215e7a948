//! Moves the subnets of a FAILOVER network after its guests, by running the failover hook.
//!
//! 1. The row's `subnet_move` names the target, which gets routes for all of the network's prefixes.
//! 2. Once the target has confirmed them, it gets the job. From then on it may have the subnets, so
//!    it is one of the row's `forwarders`, with `announces` set and `confirmed_clock_ms` 0.
//! 3. A successful call makes the target `routing.node`, and the previous one a forwarder. It also
//!    proves that no forwarder has the subnets, so each is removed once it is quiet.
//!
//! As long as a forwarder may have the subnets, the hook is due, even on `routing.node` itself. An
//! operator who has moved the subnets manually ends that by changing `routing.node`, which adds an
//! unconfirmed forwarder without `announces`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use drover_proto::agent::v1::{FailoverHookJob, Job, JobState, job::Work};
use drover_proto::store::v1::{Forwarder, SubnetMove};
use drover_proto::v1::{DrainState, EventSeverity, MoveState, NodeState, Upstream};
use drover_types::{DomainId, NodeId, Reason};

use super::{has_confirmed, ingress, is_gone, is_quiet};
use crate::model::{
    EventRecord, NetworkNeeds, NetworkRecord, NodeRecord, World, nat, one_node_routing,
    receives_subnets, subnets, subnets_node,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::refusal::cut;

/// The agent kills the hook after this long for each subnet.
const HOOK_WAIT_MS: i64 = 300_000;
/// The time allowed for delivering the job and reporting its result.
const DELIVERY_WAIT_MS: i64 = 30_000;
/// The delay before the first retry, which then doubles.
const RETRY_MIN_MS: i64 = 5_000;
const RETRY_MAX_MS: i64 = 300_000;
const SHARED_RETRY_MAX_MS: i64 = 3_600_000;
const ERROR_BYTES_MAX: usize = 2_000;
/// The maximum number of forwarders of a network. The oldest is dropped first.
const FORWARDERS_MAX: usize = 16;

/// The hook jobs in a node's desired state.
pub(crate) fn desired(world: &World, node: &NodeId) -> Vec<Job> {
    let job = |record: &NetworkRecord| {
        let next = record.subnet_move.as_ref();
        let next = next.filter(|next| next.to == node.as_str() && !next.job.is_empty())?;
        let work = Work::FailoverHook(FailoverHookJob {
            network: record.id.clone(),
            subnets: subnets(record),
            generation: record.move_generation,
        });
        Some(Job { id: next.job.clone(), work: Some(work), bytes_per_second: 0 })
    };
    world.gateway_of(node).filter_map(job).collect()
}

/// The steps of all STATIC, FAILOVER and NAT networks.
pub(crate) fn steps(cx: &Context<'_>) -> Vec<Step> {
    cx.world.one_node_networks().filter_map(|row| step(cx, row)).collect()
}

fn step(cx: &Context<'_>, row: &Versioned<NetworkRecord>) -> Option<Step> {
    let stored = &row.value;
    let mut state = State {
        node: subnets_node(stored).unwrap_or_default().to_owned(),
        next: stored.subnet_move.clone(),
        generation: stored.move_generation,
        forwarders: stored.forwarders.clone(),
    };
    let before = state.clone();
    state.forwarders.retain(|forwarder| !has_finished(cx, row, forwarder));
    let mut event = None;
    if stored.forwarders.iter().any(|old| old.confirmed_clock_ms == 0 && !old.announces) {
        state.confirm(cx);
    }
    if state.next.as_ref().is_some_and(|next| !next.job.is_empty()) {
        event = state.follow_call(cx, stored);
    } else if one_node_routing(stored)?.upstream() == Upstream::Failover {
        state.plan(cx, row);
    } else if nat::has_chosen_ingress(stored) {
        event = ingress::step(cx, row, &mut state);
    }
    state.forwarders.drain(..state.forwarders.len().saturating_sub(FORWARDERS_MAX));
    if state == before {
        return None;
    }
    let State { node, next: subnet_move, generation: move_generation, forwarders } = state;
    let mut record = NetworkRecord { subnet_move, move_generation, forwarders, ..stored.clone() };
    if node != before.node {
        record.network.as_mut()?.routing.as_mut()?.node = NodeId::name_of(&node);
    }
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&record);
    Some(Step { subject: name(stored), txn: event.iter().fold(txn, Txn::put) })
}

/// The fields of a network's row that this module changes.
#[derive(Clone, PartialEq)]
pub(super) struct State {
    /// The bare id of `routing.node`.
    pub(super) node: String,
    pub(super) next: Option<SubnetMove>,
    pub(super) generation: u64,
    pub(super) forwarders: Vec<Forwarder>,
}

impl State {
    /// Whether a call may have moved the subnets away from `node`.
    fn is_uncertain(&self) -> bool {
        self.forwarders.iter().any(|forwarder| forwarder.confirmed_clock_ms == 0)
    }

    /// Records that `node` has the subnets, and no forwarder.
    fn confirm(&mut self, cx: &Context<'_>) {
        self.forwarders.retain(|forwarder| forwarder.node != self.node);
        for stored in
            self.forwarders.iter_mut().filter(|forwarder| forwarder.confirmed_clock_ms == 0)
        {
            (stored.announces, stored.confirmed_clock_ms) = (false, cx.clock_ms().max(1));
        }
    }

    /// Records that the node may have the subnets.
    fn add_forwarder(&mut self, node: &str) {
        self.forwarders.retain(|forwarder| forwarder.node != node);
        self.forwarders.push(Forwarder {
            node: node.to_owned(),
            announces: true,
            ..Forwarder::default()
        });
    }

    /// Records that the subnets have moved to this node. Returns the event to publish.
    pub(super) fn finish_move(
        &mut self,
        cx: &Context<'_>,
        record: &NetworkRecord,
        to: String,
    ) -> EventRecord {
        let previous = std::mem::replace(&mut self.node, to);
        if !previous.is_empty() {
            self.add_forwarder(&previous);
        }
        self.confirm(cx);
        self.next = None;
        let message =
            format!("{} now routed to nodes/{}", subnets(record).join(" and "), self.node);
        cx.event(EventSeverity::Info, name(record), Reason::SubnetsMoved, message)
    }

    /// Between calls: chooses the target, and starts a call that is due.
    fn plan(&mut self, cx: &Context<'_>, row: &Versioned<NetworkRecord>) {
        let target = self.target(cx, &row.value);
        let Some(to) = target.filter(|to| *to != self.node || self.is_uncertain()) else {
            self.next = None;
            return;
        };
        let stored = self.next.take().unwrap_or_default();
        let mut next = stored.clone();
        if stored.to != to {
            self.generation += 1;
            // The previous target may still be killing its call.
            let clock_ms = stored.clock_ms.min(cx.clock_ms() + RETRY_MIN_MS);
            next = SubnetMove { to, attempts: 0, clock_ms, ..stored };
        } else if cx.clock_ms() >= stored.clock_ms && has_confirmed(cx, &to, row.mod_revision) {
            (next.job, next.clock_ms) = (cx.ids.uuid(), cx.clock_ms());
            self.add_forwarder(&to);
        }
        self.next = Some(next);
    }

    /// The node that should have the subnets. `None` if no reachable node has a prefix: a lost
    /// node's guests may still be running, and no other node could serve them better.
    fn target(&self, cx: &Context<'_>, record: &NetworkRecord) -> Option<String> {
        let counts = cx.world.prefix_counts(record).map(|(id, count)| (id.as_str(), count));
        let counts: BTreeMap<&str, u32> = counts.filter(|(id, _)| !cx.is_lost(id)).collect();
        counts.first_key_value()?;
        let needs = NetworkNeeds::of_network(record.network.as_ref()?);
        let is_able = |node: &&NodeRecord| {
            let needs_no_call = node.id == self.node && !self.is_uncertain();
            node.state() == NodeState::Ready
                && (needs_no_call || needs.unmet_by(node, cx.observed).is_none())
        };
        let able = |id: &str| cx.node(id).map(|row| &row.value).filter(is_able);
        let next = self.next.as_ref().map(|next| next.to.as_str());
        let rank = |node: &&NodeRecord| {
            let id = node.id.as_str();
            let stays = node.drain_state() == DrainState::Unspecified;
            (counts.get(id), stays, id == self.node, Some(id) == next, Reverse(node.id.clone()))
        };
        let best = counts.keys().filter_map(|id| able(id)).max_by_key(rank).or_else(|| {
            // Any able node can forward to guests on nodes without a hook.
            let all = cx.world.nodes.values().map(|row| &row.value).filter(is_able);
            all.filter(|node| node.id == self.node || !node.cordoned).max_by_key(rank)
        })?;
        let current = able(next.unwrap_or(&self.node));
        let stored = current.filter(|node| node.id != best.id && guests_are_moving(cx, record));
        Some(stored.unwrap_or(best).id.clone())
    }

    /// Records the result of the running call, if it has one. Returns the event to publish.
    fn follow_call(&mut self, cx: &Context<'_>, record: &NetworkRecord) -> Option<EventRecord> {
        let next = self.next.as_mut()?;
        let (to, all) = (next.to.clone(), subnets(record));
        let wait_ms = HOOK_WAIT_MS * i64::try_from(all.len()).unwrap_or(2) + DELIVERY_WAIT_MS;
        let why = match cx.observed.job(&to, &next.job).map(|job| (job.state(), &job.error)) {
            Some((JobState::Succeeded, _)) => return Some(self.finish_move(cx, record, to)),
            Some((JobState::Failed, error)) => cut(error, ERROR_BYTES_MAX),
            _ if is_gone(cx, &to) => "the node was declared dead or deleted".into(),
            // The hook of a node that is only lost may still be running.
            _ if cx.clock_ms() - next.clock_ms > wait_ms => {
                format!("no result within {} s", wait_ms / 1000)
            }
            _ => return None,
        };
        let delay_ms = retry_delay_ms(next.attempts, failing_subnets(cx, record));
        next.job.clear();
        (next.attempts, next.clock_ms) =
            (next.attempts.saturating_add(1), cx.clock_ms() + delay_ms);
        next.error = format!("nodes/{to}: {why}");
        let message = format!("the failover hook failed and will be retried: {}", next.error);
        let event =
            || cx.event(EventSeverity::Error, name(record), Reason::FailoverHookFailed, message);
        let event = (next.attempts == 1).then(event);
        // An operator may have changed `routing.node` during the call.
        self.add_forwarder(&to);
        event
    }
}

/// The number of subnets whose calls are failing, if other networks than this one are affected.
fn failing_subnets(cx: &Context<'_>, record: &NetworkRecord) -> Option<usize> {
    let others = cx.world.one_node_networks().map(|row| &row.value).filter(|other| {
        other.id != record.id && other.subnet_move.as_ref().is_some_and(|next| next.attempts > 0)
    });
    let count: usize = others.map(|other| subnets(other).len()).sum();
    (count > 0).then(|| count + subnets(record).len())
}

/// Hetzner accepts 50 requests an hour, one per subnet and call. After two quick retries, failing
/// networks therefore share the retry rate of one subnet, which leaves room for real failovers.
fn retry_delay_ms(attempts: u32, failing_subnets: Option<usize>) -> i64 {
    let alone_ms = (RETRY_MIN_MS << attempts.min(16)).min(RETRY_MAX_MS);
    let share = failing_subnets.filter(|_| attempts >= 2).unwrap_or(1);
    alone_ms.saturating_mul(i64::try_from(share).unwrap_or(i64::MAX)).min(SHARED_RETRY_MAX_MS)
}

/// Whether a drain or the end of maintenance has yet to move some of the network's domains.
fn guests_are_moving(cx: &Context<'_>, record: &NetworkRecord) -> bool {
    let moves = cx.world.operations.values().flat_map(|row| &row.value.moves);
    let lines = moves.filter_map(|row| row.r#move.as_ref());
    let open = lines.filter(|line| matches!(line.state(), MoveState::Planned | MoveState::Moving));
    open.filter_map(|line| cx.world.domains.get(&DomainId::from_name(&line.domain).ok()?))
        .flat_map(|row| cx.world.routed_networks_of(&row.value))
        .any(|network| network.id == record.id)
}

/// Whether a former node of the subnets may stop forwarding.
fn has_finished(cx: &Context<'_>, row: &Versioned<NetworkRecord>, stored: &Forwarder) -> bool {
    if stored.confirmed_clock_ms == 0 {
        return false;
    }
    let mut remote =
        cx.world.routed_domains(&row.value).filter(|one| one.value.node != stored.node);
    is_gone(cx, &stored.node)
        || !receives_subnets(&row.value, &stored.node)
            && remote.all(|one| {
                let revision = row.mod_revision.max(one.mod_revision);
                is_quiet(cx, &stored.node, &one.value, revision, stored.confirmed_clock_ms)
            })
}

fn name(record: &NetworkRecord) -> String {
    record.name()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn up_to_six_failing_subnets_stay_below_fifty_requests_in_the_first_hour() {
        for (failing, subnets) in
            [(None, 2), (Some(2), 2), (Some(3), 3), (Some(4), 4), (Some(6), 6)]
        {
            let starts = (0..).scan(0, |now_ms, attempts| {
                let start_ms = *now_ms;
                *now_ms += retry_delay_ms(attempts, failing);
                Some(start_ms)
            });
            let requests = starts.take_while(|start_ms| *start_ms < 3_600_000).count() * subnets;
            assert!(requests <= 42, "{requests} requests for {subnets} subnets");
        }
    }
}
