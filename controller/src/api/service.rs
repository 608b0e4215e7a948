//! What all calls share: the store's rows, the agents' reports, and the ways to read and change them.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::MESSAGE_BYTES_MAX;
use drover_proto::agent::v1::enrolment_service_server::EnrolmentServiceServer;
use drover_proto::agent::v1::meter_service_server::MeterServiceServer;
use drover_proto::agent::v1::session_service_server::SessionServiceServer;
use drover_proto::agent::v1::shutdown_service_server::ShutdownServiceServer;
use drover_proto::raft::v1::link_service_server::LinkServiceServer;
use drover_proto::v1::access_service_server::AccessServiceServer;
use drover_proto::v1::billing_service_server::BillingServiceServer;
use drover_proto::v1::change_service_server::ChangeServiceServer;
use drover_proto::v1::cluster_service_server::ClusterServiceServer;
use drover_proto::v1::doctor_service_server::DoctorServiceServer;
use drover_proto::v1::domain_service_server::DomainServiceServer;
use drover_proto::v1::event_service_server::EventServiceServer;
use drover_proto::v1::identity_service_server::IdentityServiceServer;
use drover_proto::v1::image_service_server::ImageServiceServer;
use drover_proto::v1::network_service_server::NetworkServiceServer;
use drover_proto::v1::node_service_server::NodeServiceServer;
use drover_proto::v1::operation_service_server::OperationServiceServer;
use drover_proto::v1::plan_service_server::PlanServiceServer;
use drover_proto::v1::pool_service_server::PoolServiceServer;
use drover_proto::v1::snapshot_service_server::SnapshotServiceServer;
use drover_proto::v1::tenant_service_server::TenantServiceServer;
use drover_proto::v1::usage_service_server::UsageServiceServer;
use drover_proto::v1::volume_service_server::VolumeServiceServer;
use drover_proto::v1::webhook_service_server::WebhookServiceServer;
use tokio::time::Instant;

use super::access::audit::{Audit, audited};
use super::access::{
    ANONYMOUS_BYTES_MAX, Gate, Origin, Precheck, Rates, Shares, admin_token, privileged, tenancy,
};
use super::desk::Desk;
use super::errors::Fault;
use super::forward::Forwarder;
use super::history::HISTORY_MAX;
use crate::machines::Machines;
use crate::model::{CLUSTER_KEY, OperationRecord};
use crate::scheduler::{Strategy, listed};
use crate::session::{Hub, Picture, Sessions};
use crate::store::{CommitError, MemberId, Revision, Store, Txn, View};
use crate::workflows::{Context, RandomIds, Refusal, Settings, billing, recovery};
use drover_types::NodeId;

/// A call gets its answer within this time.
pub(super) const CALL_WAIT: Duration = Duration::from_secs(10);
/// A decision is made anew at most so often, when rows on which it rests have changed meanwhile.
const TRIES_MAX: usize = 20;

/// A refusal names so many of the nodes that are awaited.
const AWAITED_NAMED_MAX: usize = 10;

/// Shared by all calls; cheap to clone.
#[derive(Clone)]
pub struct Service {
    /// The replicated rows.
    pub store: Store,
    /// The agents' sessions and reports.
    pub hub: Arc<Hub>,
    /// Leases and intervals.
    pub settings: Settings,
    /// The cluster's id.
    pub cluster_id: String,
    /// This controller's id in the Raft group.
    pub member: MemberId,
    /// How nodes are ranked.
    pub strategy: Strategy,
    /// Certificates and connections; plain until they are set.
    pub machines: Machines,
    /// Most operations and request ids that are kept.
    pub history_max: u32,
    pub(super) desk: Arc<Desk>,
    /// SHA-256 of the administrator's token of this process's configuration.
    pub(super) admin_token: Option<String>,
    pub(super) audit: Arc<Audit>,
    pub(super) rates: Arc<Rates>,
    pub(super) shares: Shares,
}

/// How a controller's API is set up.
#[derive(Clone, Debug)]
pub struct ServiceOptions {
    /// The cluster's id; agents of another cluster are refused.
    pub cluster_id: String,
    /// This controller's id in the Raft group.
    pub member: MemberId,
    /// Leases and intervals.
    pub settings: Settings,
    /// How nodes are ranked.
    pub strategy: Strategy,
}

impl Service {
    /// Over a store and a hub; [`routes`] serves it.
    #[must_use]
    pub fn new(store: Store, hub: Arc<Hub>, options: ServiceOptions) -> Self {
        let ServiceOptions { cluster_id, member, settings, strategy } = options;
        let (machines, desk, audit) = (Machines::default(), Arc::default(), Arc::default());
        let admin_token = admin_token();
        Self {
            store,
            hub,
            settings,
            cluster_id,
            member,
            strategy,
            machines,
            history_max: HISTORY_MAX,
            desk,
            admin_token,
            audit,
            rates: Arc::default(),
            shares: Shares::default(),
        }
    }

    /// The newest rows that the caller may see, as this member has them.
    pub(super) fn view(&self) -> View {
        tenancy::view(self.store.view())
    }

    /// The rows that the caller may see, with every write that was acknowledged before this call.
    ///
    /// # Errors
    /// The leader did not confirm in time that they are current.
    pub async fn read(&self) -> Result<View, Fault> {
        self.store.barrier(Instant::now() + CALL_WAIT).await?;
        Ok(self.view())
    }

    /// The same with the agents' reports, indexed.
    ///
    /// # Errors
    /// The leader did not confirm in time that the rows are current.
    pub async fn picture(&self) -> Result<Picture, Fault> {
        self.store.barrier(Instant::now() + CALL_WAIT).await?;
        Ok(tenancy::picture(self.hub.picture(&self.store)?))
    }

    /// Makes a decision on the current rows without changing anything.
    pub(super) async fn look<T>(
        &self,
        decide: impl Fn(&Context<'_>) -> Result<T, Refusal>,
    ) -> Result<T, Fault> {
        let picture = self.picture().await?;
        let cx = self.context(&picture);
        decide(&cx).map_err(|refusal| unless_premature(&cx, refusal.into()))
    }

    /// What a decision on this picture is made from.
    pub(super) fn context<'a>(&'a self, picture: &'a Picture) -> Context<'a> {
        Context {
            world: &picture.world,
            observed: &picture.observed,
            room: None,
            now: self.hub.now(),
            term: self.store.leadership().borrow().term,
            leader_since_ms: 0,
            settings: &self.settings,
            ids: &RandomIds,
        }
    }

    /// Closes hours of usage and posts events to webhooks whenever this member leads.
    pub async fn serve_billing(self) {
        tokio::join!(self.close_hours(), self.post_events());
    }

    /// Makes a decision of the leader's own on the committed rows, and commits it without keeping callers waiting.
    /// False when nothing was written: there was nothing to do, or it is to be decided again.
    pub(super) async fn commit_alone(
        &self,
        decide: impl FnOnce(&Context<'_>, &View) -> Txn,
    ) -> bool {
        let txn = match self.hub.picture(&self.store) {
            Ok(picture) if picture.world.awaited().next().is_none() => {
                decide(&self.context(&picture), &picture.view)
            }
            _ => return false,
        };
        if txn.is_empty() {
            return false;
        }
        let committed = self.store.commit(txn, Instant::now() + CALL_WAIT).await;
        if let Err(error @ CommitError::TooLarge { .. }) = &committed {
            tracing::error!(%error, "usage or a webhook's queue cannot be written");
        }
        committed.is_ok()
    }

    pub(super) fn leads(&self) -> bool {
        self.store.leadership().borrow().is_leader
    }

    /// Whether the node has yet to say what is on it, after a restore.
    pub(crate) fn is_awaited(&self, node: &NodeId) -> Result<bool, Fault> {
        let world = self.hub.picture(&self.store)?.world;
        Ok(world.nodes.get(node).is_some_and(|row| row.value.awaited))
    }

    /// As [`Service::decide_always`], but keeps quotas, and refuses while the rows may be older than what runs.
    ///
    /// # Errors
    /// After a restore: nodes have yet to say what is on them.
    pub async fn decide<T>(
        &self,
        deadline: Instant,
        mut decide: impl FnMut(&Context<'_>, &View) -> Result<(Txn, T), Fault>,
    ) -> Result<(Revision, T), Fault> {
        let decide = |cx: &Context<'_>, view: &View| {
            let mut awaited = recovery::awaited(cx.world).map(|(id, _)| id.name()).peekable();
            if awaited.peek().is_none() {
                let (txn, answer) = decide(cx, view)?;
                tenancy::check_change(cx.world, &txn)?;
                privileged::check_change(cx.world, &txn)?;
                return Ok((billing::admit(cx, txn)?, answer));
            }
            let names = listed(awaited, AWAITED_NAMED_MAX, ", ");
            let message = format!(
                "the cluster was restored from a backup, and nothing is changed before each node has said what \
                 runs there: awaited are {names}. One that is gone for good: vpsctl node declare-dead NAME"
            );
            let (subject, reason) = (CLUSTER_KEY.to_owned(), "RESTORING");
            Err(Refusal::Precondition { subject, reason, message }.into())
        };
        self.decide_always(deadline, decide).await
    }

    /// Makes a decision on the current rows, and commits its transaction. When rows on which it rests have
    /// changed meanwhile, `decide` is called again. An empty transaction is not committed.
    ///
    /// # Errors
    /// The error of `decide`, or why the transaction could not be committed.
    pub async fn decide_always<T>(
        &self,
        deadline: Instant,
        mut decide: impl FnMut(&Context<'_>, &View) -> Result<(Txn, T), Fault>,
    ) -> Result<(Revision, T), Fault> {
        // What is committed under this term rests on the newest rows. For a refusal, or where there is nothing
        // to write, the leader has to confirm first that it still leads.
        let mut is_confirmed = false;
        let trace_parent = drover_telemetry::trace_parent();
        for _ in 0..TRIES_MAX {
            let mut writes = false;
            let mut decide = |cx: &Context<'_>, view: &View| {
                let (txn, answer) =
                    decide(cx, view).map_err(|fault| unless_premature(cx, fault))?;
                writes = !txn.is_empty();
                Ok((audited(cx, traced(txn, view, trace_parent.as_deref())), answer))
            };
            match self.decide_once(deadline, &mut decide).await {
                Ok(None) => continue,
                Ok(Some(decided)) if writes || is_confirmed => return Ok(decided),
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

/// A new leader knows no pools before their agents report, which takes at most a lease. Until then "no room" would
/// make a billing system give up an order that it only has to repeat.
fn unless_premature(cx: &Context<'_>, fault: Fault) -> Fault {
    let is_awaited = |id: &NodeId| {
        !cx.is_lost(id.as_str()) && cx.observed.nodes.get(id).is_none_or(|seen| !seen.reported)
    };
    match fault {
        Fault::Refused(
            Refusal::NoRoom { .. }
            | Refusal::NoRoomThere { .. }
            | Refusal::Precondition { reason: "NO_POOL", .. },
        ) if cx.world.nodes.keys().any(is_awaited) => Fault::AwaitsNodes,
        fault => fault,
    }
}

/// Makes the operations that a transaction begins part of its call's trace.
fn traced(txn: Txn, view: &View, trace_parent: Option<&str>) -> Txn {
    let Some(parent) = trace_parent else { return txn };
    txn.amend(|operation: &mut OperationRecord| {
        if view.get::<OperationRecord>(&operation.id).is_none() {
            parent.clone_into(&mut operation.trace_parent);
        }
    })
}

/// All services of the API and the agents' sessions, to be added to a server.
#[must_use]
pub fn routes(service: &Service) -> tonic::service::Routes {
    let forwarder = Forwarder::new(service.store.clone(), service.member, service.machines.clone());
    let uploads = Arc::default();
    let enrolment = EnrolmentServiceServer::new(service.clone());
    macro_rules! public {
        ($server:ident) => {{
            let gate = Gate::new(service, $server::new(service.clone()));
            Origin(Precheck::new(service, &uploads, forwarder.wrap(gate)))
        }};
    }
    tonic::service::Routes::new(public!(NodeServiceServer))
        .add_service(public!(AccessServiceServer))
        .add_service(public!(DomainServiceServer))
        .add_service(public!(PoolServiceServer))
        .add_service(public!(VolumeServiceServer))
        .add_service(public!(SnapshotServiceServer))
        .add_service(public!(ImageServiceServer))
        .add_service(public!(NetworkServiceServer))
        .add_service(public!(OperationServiceServer))
        .add_service(public!(EventServiceServer))
        .add_service(public!(ClusterServiceServer))
        .add_service(public!(IdentityServiceServer))
        .add_service(public!(TenantServiceServer))
        .add_service(public!(PlanServiceServer))
        .add_service(public!(BillingServiceServer))
        .add_service(public!(UsageServiceServer))
        .add_service(public!(WebhookServiceServer))
        .add_service(public!(ChangeServiceServer))
        .add_service(public!(DoctorServiceServer))
        .add_service(ShutdownServiceServer::new(Sessions::new(service.clone())))
        .add_service(MeterServiceServer::new(Sessions::new(service.clone())))
        .add_service(forwarder.wrap(enrolment.max_decoding_message_size(ANONYMOUS_BYTES_MAX)))
        .add_service(LinkServiceServer::new(service.clone()))
        .add_service(
            SessionServiceServer::new(Sessions::new(service.clone()))
                .max_decoding_message_size(MESSAGE_BYTES_MAX),
        )
}
