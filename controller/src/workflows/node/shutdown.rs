//! The orderly shutdown of a node, and its return.
//!
//! The agent requests one step at a time: cordon the node, start maintenance, or save a domain. The
//! node's row records these steps, so that they can be undone later without undoing an operator's
//! changes.

use drover_proto::agent::v1::ShutdownPolicy;
use drover_proto::store::v1::Shutdown;
use drover_proto::v1::{DomainState, EventSeverity, MigrationLimits, PoolState, PowerState};
use drover_types::{DomainId, NodeId, Reason};

use super::drain;
use crate::model::{DomainRecord, NodeRecord, has_memory, needs};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::known_node;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::{save, start};

/// Saves share the disk, and a guest is paused during its save. So do resumes, whose timeouts begin
/// with their operations.
const SAVES_AT_ONCE: usize = 4;

/// The next action of a shutdown or return.
#[derive(Debug)]
pub enum Next {
    /// Commit this transaction, then call again.
    Commit(Txn),
    /// Call again later.
    Wait,
    /// No steps remain.
    Done,
}

/// The next step of a shutdown under `policy`. An unspecified policy undoes the previous shutdown.
/// `wait_ms` is the timeout for migrations.
///
/// # Errors
/// The node does not exist.
pub fn next(
    cx: &Context<'_>,
    id: &NodeId,
    policy: ShutdownPolicy,
    limits: &MigrationLimits,
    wait_ms: i64,
) -> Result<Next, Refusal> {
    let host = Host { cx, id, row: known_node(cx, id)?, limits };
    let is_draining = !host.row.value.drain_operation.is_empty();
    Ok(match (policy, &host.row.value.shutdown) {
        (ShutdownPolicy::Unspecified, None) => Next::Done,
        (ShutdownPolicy::Unspecified, Some(done)) => host.undo_shutdown(done),
        (_, None) => host.begin(policy, wait_ms),
        (ShutdownPolicy::Save, Some(done)) => host.save(done),
        (ShutdownPolicy::Migrate, Some(_)) if is_draining => Next::Wait,
        (ShutdownPolicy::Migrate | ShutdownPolicy::Stop, Some(_)) => Next::Done,
    })
}

struct Host<'a> {
    cx: &'a Context<'a>,
    id: &'a NodeId,
    row: &'a Versioned<NodeRecord>,
    limits: &'a MigrationLimits,
}

impl Host<'_> {
    fn begin(&self, policy: ShutdownPolicy, wait_ms: i64) -> Next {
        let was_open = !self.row.value.cordoned;
        // Domains migrate back only if no operator has cordoned the node. If the drain is rejected,
        // another one is running or the guests will be shut down.
        let returns = was_open || self.row.value.in_maintenance;
        let drain =
            || drain::begin_drain(self.cx, self.id, self.limits, Some(wait_ms), returns).ok();
        let drain = (policy == ShutdownPolicy::Migrate).then(drain).flatten();
        let done = Shutdown {
            cordoned: was_open,
            began_maintenance: was_open && drain.is_some(),
            saved: Vec::new(),
        };
        let event = self.cx.event(
            EventSeverity::Info,
            self.id.name(),
            Reason::NodeShutsDown,
            "the node is shutting down".into(),
        );
        self.commit(drain.map(|accepted| accepted.txn).unwrap_or_default().put(&event), |node| {
            (node.cordoned, node.shutdown) = (true, Some(done));
        })
    }

    fn save(&self, done: &Shutdown) -> Next {
        let domains = || self.cx.world.owned(self.id).map(|row| &row.value);
        if domains().filter(|domain| is_being_saved(domain)).count() >= SAVES_AT_ONCE {
            return Next::Wait;
        }
        // The smallest first, so that as many as possible are saved if time runs out.
        let mut untried =
            Vec::from_iter(domains().filter(|domain| !done.saved.contains(&domain.id)));
        untried.sort_by_key(|domain| needs(domain).memory_bytes);
        match untried
            .into_iter()
            .find_map(|domain| Some((domain, save::save_domain(self.cx, &domain.id()).ok()?)))
        {
            Some((domain, accepted)) => self.commit(accepted.txn, |node| {
                node.shutdown.get_or_insert_default().saved.push(domain.id.clone())
            }),
            None if domains().any(is_being_saved) => Next::Wait,
            None => Next::Done,
        }
    }

    fn undo_shutdown(&self, done: &Shutdown) -> Next {
        let Some(seen) = self
            .cx
            .observed
            .nodes
            .get(self.id)
            .filter(|seen| seen.reported && !self.cx.is_lost(self.id.as_str()))
        else {
            return Next::Wait;
        };
        let has_pools = seen
            .pools
            .values()
            .all(|pool| matches!(pool.state(), PoolState::Ready | PoolState::Filling));
        if !has_pools && (done.began_maintenance || !done.saved.is_empty()) {
            return Next::Wait;
        }
        if let Some(last) = done.saved.last() {
            let id = DomainId::trusted(last);
            let resumes = |row: &&Versioned<DomainRecord>| {
                has_memory(&row.value) && !row.value.operation.is_empty()
            };
            if self.cx.world.owned(self.id).filter(resumes).count() >= SAVES_AT_ONCE {
                return Next::Wait;
            }
            let txn = match self.cx.world.domains.get(&id).map(|row| &row.value) {
                Some(domain) if is_being_saved(domain) => return Next::Wait,
                // A domain that was suspended meanwhile cannot start, and stays saved.
                Some(domain) if domain.state() == DomainState::Saved => {
                    start::start_domain(self.cx, &id, false)
                        .map(|accepted| accepted.txn)
                        .unwrap_or_default()
                }
                _ => Txn::new(),
            };
            return self
                .commit(txn, |node| drop(node.shutdown.get_or_insert_default().saved.pop()));
        }
        let node = &self.row.value;
        if done.began_maintenance && node.in_maintenance {
            return match drain::end_maintenance(
                self.cx,
                self.id,
                self.limits,
                &node.maintenance_run,
                false,
            ) {
                Ok(accepted) => self.commit(accepted.txn, |node| node.shutdown = None),
                // Its drain has not ended yet.
                Err(_) => Next::Wait,
            };
        }
        // An operator may have drained it meanwhile.
        let opens = done.cordoned && node.drain_state == 0;
        self.commit(Txn::new(), |node| {
            (node.cordoned, node.shutdown) = (node.cordoned && !opens, None)
        })
    }

    /// Applies `change` to the node's row, on top of any write to it in `txn`.
    fn commit(&self, txn: Txn, change: impl FnOnce(&mut NodeRecord)) -> Next {
        let written =
            txn.records::<NodeRecord>().filter(|node| node.id == self.row.value.id).last();
        let mut node = written.unwrap_or_else(|| self.row.value.clone());
        change(&mut node);
        Next::Commit(txn.term_is(self.cx.term).unchanged(self.row).put(&node))
    }
}

fn is_being_saved(domain: &DomainRecord) -> bool {
    domain.desired_power() == PowerState::Saved && !domain.operation.is_empty()
}
