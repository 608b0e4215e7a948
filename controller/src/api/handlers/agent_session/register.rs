//! Decides whether an agent may open a session, and registers its node.

use drover_proto::agent::v1::Hello;
use drover_proto::raft::v1::ClusterIdentityRecord;
use drover_types::NodeId;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tracing::warn;

use super::run::{HELLO_WAIT, Sessions};
use crate::api::errors::Fault;
use crate::model::World;
use crate::store::Txn;
use crate::workflows::Context;
use crate::workflows::node::recovery::prepare;
use crate::workflows::node::{cluster_identity, health, registry};

/// An accepted agent.
pub(super) struct Registration {
    pub(super) identity: ClusterIdentityRecord,
    pub(super) group: String,
    /// The agent has seen a state that the store has lost.
    pub(super) rolled_back: bool,
}

/// The id of the Raft group; empty unless it comes from a restore.
fn group(world: &World) -> &str {
    world.group.as_ref().map_or("", |row| &row.value.group)
}

impl Sessions {
    /// Registers the node, if it belongs to this cluster.
    pub(super) async fn register(
        &self,
        node: &NodeId,
        hello: &Hello,
        has_certificate: bool,
    ) -> Result<Registration, Status> {
        let (deadline, hub) = (Instant::now() + HELLO_WAIT, &self.service.hub);
        if hello.seen.is_some() {
            // The reconcile loop notes where the term begins.
            let _ = timeout_at(deadline, hub.lead().wait_for(Option::is_some)).await;
        }
        let decided = self.service.decide_always(deadline, |cx, view| {
            let admitted = cluster_identity::admit(cx, view, node, hello, has_certificate);
            hub.record_foreign(node, admitted.is_err());
            let (txn, identity) = admitted?;
            let rolled_back = match self.check_machine(cx, node, hello) {
                Ok(rolled_back) => rolled_back,
                Err((txn, why)) => return Ok((txn, Err(why))),
            };
            let txn = txn.and(registry::register(cx, node, hello)?.unwrap_or_default());
            if cx.world.nodes.get(node).is_some_and(|row| row.value.boot_id != hello.boot_id) {
                hub.forget_boot(node);
            }
            hub.renew_lease(node);
            let group = group(cx.world).to_owned();
            Ok::<_, Fault>((txn, Ok(Registration { identity, group, rolled_back })))
        });
        let decided = decided.await;
        let (_, registration) =
            decided.inspect_err(|error| warn!(%node, %error, "cannot register an agent"))?;
        registration.map_err(Status::unavailable)
    }

    /// Returns whether the store is behind the agent. If the agent has to wait, returns the writes
    /// that this causes, and the reason.
    fn check_machine(
        &self,
        cx: &Context<'_>,
        node: &NodeId,
        hello: &Hello,
    ) -> Result<bool, (Txn, &'static str)> {
        const RECOVERING: &str = "the controllers' data was rolled back: recovery is starting";
        let hub = &self.service.hub;
        if prepare::is_pending(cx.world) {
            return Err((Txn::new(), RECOVERING));
        }
        if health::may_be_duplicate(cx, node, hello) {
            hub.record_duplicate(node, &hello.address);
            let why = "this node is registered with another boot id, and that machine may still \
                       run: waiting until it is lost. Is this machine a copy of it?";
            return Err((Txn::new(), why));
        }
        let seen =
            hello.seen.as_ref().filter(|seen| seen.revision > 0 && seen.group == group(cx.world));
        let is_behind = seen.map_or(Some(false), |seen| hub.is_behind(cx.term, node, seen));
        let is_behind =
            is_behind.ok_or_else(|| (Txn::new(), "this controller is taking the lead"))?;
        let is_restored = cx.world.cluster.as_ref().is_some_and(|row| row.value.restored);
        let is_awaited = cx.world.nodes.get(node).map_or(is_restored, |row| row.value.awaited);
        match is_behind && !is_awaited {
            true => Err((prepare::report_rollback(cx, &node.name()), RECOVERING)),
            false => Ok(is_behind),
        }
    }
}
