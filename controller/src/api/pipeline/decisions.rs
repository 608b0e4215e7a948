//! Reads the rows for a handler, and checks and commits its decisions.

use tokio::time::Instant;

use super::audit::audited;
use super::follower_reads;
use super::group_commit::{Committer, Decision};
use super::service::{CALL_WAIT, Service};
use crate::api::access::{ordering, privileged, tenancy};
use crate::api::errors::Fault;
use crate::model::{CLUSTER_KEY, OperationRecord};
use crate::scheduler::listed;
use crate::session::ClusterSnapshot;
use crate::store::{CommitError, Revision, Txn, View};
use crate::workflows::account::firewall;
use crate::workflows::billing::admission::admit;
use crate::workflows::billing::transfer;
use crate::workflows::domain::transfer::order_operations;
use crate::workflows::node::recovery;
use crate::workflows::{Context, Refusal, network, require_row_versions};
use drover_types::{NodeId, Reason};

/// Maximum number of attempts when a decision conflicts with concurrent writes.
const TRIES_MAX: usize = 20;

/// Maximum number of awaited nodes named in an error.
const AWAITED_NAMED_MAX: usize = 10;

impl Service {
    /// The rows visible to the caller, from the local replica without a read barrier.
    pub(in crate::api) fn view(&self) -> View {
        tenancy::view(self.store.view())
    }

    /// The rows that the caller may see, with every write that was acknowledged before this call.
    ///
    /// # Errors
    /// The leader did not confirm in time that they are current.
    pub async fn read(&self) -> Result<View, Fault> {
        self.confirm_rows().await?;
        Ok(self.view())
    }

    /// Like [`Service::read`], with indexes and the agents' reports.
    ///
    /// # Errors
    /// The leader did not confirm in time that the rows are current.
    pub async fn cluster_snapshot(&self) -> Result<ClusterSnapshot, Fault> {
        self.confirm_rows().await?;
        Ok(tenancy::cluster_snapshot(self.hub.cluster_snapshot(&self.store)?))
    }

    pub(in crate::api) async fn confirm_rows(&self) -> Result<(), Fault> {
        if !follower_reads::is_current_call() {
            self.store.barrier(Instant::now() + CALL_WAIT).await?;
        }
        Ok(())
    }

    /// Makes a decision on the current rows without changing anything.
    pub(in crate::api) async fn dry_run<T>(
        &self,
        decide: impl Fn(&Context<'_>) -> Result<T, Refusal>,
    ) -> Result<T, Fault> {
        let cluster = self.cluster_snapshot().await?;
        let cx = self.context(&cluster);
        decide(&cx).map_err(|refusal| unless_premature(&cx, refusal.into()))
    }

    /// Like [`Service::dry_run`], for a plan that may take long enough to delay other calls.
    pub(in crate::api) async fn plan<T: Send + 'static>(
        &self,
        plan: impl FnOnce(&Context<'_>) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Fault> {
        let (cluster, service) = (self.cluster_snapshot().await?, self.clone());
        let planning = tokio::task::spawn_blocking(move || {
            let cx = service.context(&cluster);
            let nodes = cx.cluster_view();
            plan(&Context { cached_view: Some(&nodes), ..cx })
        });
        Ok(planning.await.map_err(|_| Fault::Busy)??)
    }

    /// Commits a background decision outside the group commit, so that it does not delay callers.
    /// Returns false if there was nothing to write or the commit failed.
    pub(in crate::api) async fn commit_alone(
        &self,
        decide: impl FnOnce(&Context<'_>, &View) -> Txn,
    ) -> bool {
        let txn = match self.hub.cluster_snapshot(&self.store) {
            Ok(cluster) if cluster.world.awaited().next().is_none() => {
                decide(&self.context(&cluster), &cluster.view)
            }
            _ => return false,
        };
        if txn.is_empty() {
            return false;
        }
        let committed = self.store.commit(txn, Instant::now() + CALL_WAIT).await;
        if let Err(error @ CommitError::TooLarge { .. }) = &committed {
            tracing::error!(%error, "cannot store usage or webhook deliveries");
        }
        committed.is_ok()
    }

    /// Like [`Service::decide_always`], but enforces quotas and waits for recovery after a restore.
    ///
    /// # Errors
    /// Also fails while nodes have yet to report after a restore.
    pub async fn decide<T: Send>(
        &self,
        deadline: Instant,
        mut decide: impl FnMut(&Context<'_>, &View) -> Result<(Txn, T), Fault> + Send,
    ) -> Result<(Revision, T), Fault> {
        let decide = |cx: &Context<'_>, view: &View| {
            require_recovered(cx)?;
            let (txn, answer) = decide(cx, view)?;
            Ok((admitted(cx, view, txn)?, answer))
        };
        self.decide_always(deadline, decide).await
    }

    /// Makes a decision on the current rows and commits its transaction, unless it is empty. After
    /// a conflict with a concurrent write, `decide` is called again.
    ///
    /// # Errors
    /// The error of `decide`, or why the transaction could not be committed.
    pub async fn decide_always<T: Send>(
        &self,
        deadline: Instant,
        mut decide: impl FnMut(&Context<'_>, &View) -> Result<(Txn, T), Fault> + Send,
    ) -> Result<(Revision, T), Fault> {
        let mut last = None;
        let mut decide = |cx: &Context<'_>, view: &View| {
            let (txn, answer) = decide(cx, view)?;
            last = Some(answer);
            Ok(txn)
        };
        let revision = self.commit_decision(deadline, &mut decide).await?;
        Ok((revision, last.expect("the decision has succeeded")))
    }

    async fn commit_decision(
        &self,
        deadline: Instant,
        decide: &mut Decision<'_>,
    ) -> Result<Revision, Fault> {
        // A commit in this term proves that the rows were current. Before returning a rejection or
        // an empty transaction, the leader must confirm that it still leads.
        let mut is_confirmed = false;
        let trace_parent = drover_telemetry::trace_parent();
        let Self { group_commit, store, hub, settings, .. } = self;
        let committer = Committer { group_commit, store, hub, settings };
        for _ in 0..TRIES_MAX {
            let mut writes = false;
            let mut decide = |cx: &Context<'_>, view: &View| {
                let txn = decide(cx, view).map_err(|fault| unless_premature(cx, fault))?;
                let txn = require_row_versions(cx, txn)?;
                writes = !txn.is_empty();
                Ok(audited(cx, view, traced(txn, view, trace_parent.as_deref())))
            };
            match committer.decide_once(deadline, &mut decide).await {
                Ok(None) => continue,
                Ok(Some(revision)) if writes || is_confirmed => return Ok(revision),
                Err(fault) if is_confirmed || !matches!(fault, Fault::Refused(_)) => {
                    return Err(fault);
                }
                Ok(Some(_)) | Err(_) => {}
            }
            self.store.barrier(deadline).await?;
            is_confirmed = true;
        }
        Err(Fault::Contended)
    }
}

fn require_recovered(cx: &Context<'_>) -> Result<(), Refusal> {
    let mut awaited = recovery::awaited(cx.world).map(|(id, _)| id.name()).peekable();
    if awaited.peek().is_none() {
        return Ok(());
    }
    let names = listed(awaited, AWAITED_NAMED_MAX, ", ");
    let message = format!(
        "the cluster was restored from a backup and rejects changes until every node has reported \
         its domains. Waiting for {names}. If a node is permanently gone: vpsctl node declare-dead \
         NAME"
    );
    Err(Refusal::precondition(CLUSTER_KEY.to_owned(), Reason::Restoring, message))
}

/// Applies the checks that concern the transaction of every call, and completes it.
fn admitted(cx: &Context<'_>, view: &View, txn: Txn) -> Result<Txn, Fault> {
    tenancy::check_change(cx.world, &txn)?;
    privileged::check_change(cx.world, &txn)?;
    let txn = order_operations(cx, view, transfer::close_usage(cx, view, txn));
    firewall::check_rule_counts(cx, &txn)?;
    Ok(ordering::admit(cx, view, network::admit(cx, admit(cx, txn)?)?)?)
}

/// Applies the checks of [`Service::decide`] to the transaction of a dry run.
pub(in crate::api) fn preview(cx: &Context<'_>, txn: Txn) -> Result<Txn, Refusal> {
    privileged::check_change(cx.world, &txn)?;
    firewall::check_rule_counts(cx, &txn)?;
    require_row_versions(cx, network::admit(cx, admit(cx, txn)?)?)
}

/// A new leader knows no pools until the agents report, which takes up to one lease. Until then,
/// `NO_ROOM` would make a billing system abandon an order that only needs a retry.
fn unless_premature(cx: &Context<'_>, fault: Fault) -> Fault {
    match fault {
        Fault::Refused(
            Refusal::NoRoom { .. }
            | Refusal::NoRoomThere { .. }
            | Refusal::Precondition { reason: Reason::NoPool, .. },
        ) if awaits_nodes(cx) => Fault::AwaitsNodes,
        fault => fault,
    }
}

/// Whether a READY node has yet to report to this leader.
pub(in crate::api) fn awaits_nodes(cx: &Context<'_>) -> bool {
    let is_awaited = |id: &NodeId| {
        !cx.is_lost(id.as_str()) && cx.observed.nodes.get(id).is_none_or(|seen| !seen.reported)
    };
    cx.world.nodes.keys().any(is_awaited)
}

/// Links the operations that a transaction creates to the current call's trace.
fn traced(txn: Txn, view: &View, trace_parent: Option<&str>) -> Txn {
    let Some(parent) = trace_parent else { return txn };
    txn.amend(|operation: &mut OperationRecord| {
        if view.get::<OperationRecord>(&operation.id).is_none() {
            parent.clone_into(&mut operation.trace_parent);
        }
    })
}
