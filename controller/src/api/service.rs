//! The state shared by all API handlers, and their methods for reading and changing the store.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::MESSAGE_BYTES_MAX;
use drover_proto::agent::v1::enrolment_service_server::EnrolmentServiceServer;
use drover_proto::agent::v1::join_service_server::JoinServiceServer;
use drover_proto::agent::v1::meter_service_server::MeterServiceServer;
use drover_proto::agent::v1::session_service_server::SessionServiceServer;
use drover_proto::agent::v1::shutdown_service_server::ShutdownServiceServer;
use drover_proto::raft::v1::link_service_server::LinkServiceServer;
use drover_proto::raft::v1::read_service_server::ReadServiceServer;
use drover_proto::v1::abuse_service_server::AbuseServiceServer;
use drover_proto::v1::access_service_server::AccessServiceServer;
use drover_proto::v1::backup_service_server::BackupServiceServer;
use drover_proto::v1::billing_service_server::BillingServiceServer;
use drover_proto::v1::catalog_service_server::CatalogServiceServer;
use drover_proto::v1::change_service_server::ChangeServiceServer;
use drover_proto::v1::cluster_service_server::ClusterServiceServer;
use drover_proto::v1::diagnosis_service_server::DiagnosisServiceServer;
use drover_proto::v1::doctor_service_server::DoctorServiceServer;
use drover_proto::v1::domain_action_service_server::DomainActionServiceServer;
use drover_proto::v1::domain_service_server::DomainServiceServer;
use drover_proto::v1::event_service_server::EventServiceServer;
use drover_proto::v1::floating_address_service_server::FloatingAddressServiceServer;
use drover_proto::v1::identity_service_server::IdentityServiceServer;
use drover_proto::v1::image_service_server::ImageServiceServer;
use drover_proto::v1::location_service_server::LocationServiceServer;
use drover_proto::v1::metrics_service_server::MetricsServiceServer;
use drover_proto::v1::network_service_server::NetworkServiceServer;
use drover_proto::v1::node_service_server::NodeServiceServer;
use drover_proto::v1::operation_service_server::OperationServiceServer;
use drover_proto::v1::plan_service_server::PlanServiceServer;
use drover_proto::v1::pool_service_server::PoolServiceServer;
use drover_proto::v1::settings_service_server::SettingsServiceServer;
use drover_proto::v1::sign_in_service_server::SignInServiceServer;
use drover_proto::v1::snapshot_service_server::SnapshotServiceServer;
use drover_proto::v1::ssh_key_service_server::SshKeyServiceServer;
use drover_proto::v1::tenant_service_server::TenantServiceServer;
use drover_proto::v1::usage_service_server::UsageServiceServer;
use drover_proto::v1::volume_service_server::VolumeServiceServer;
use drover_proto::v1::webhook_service_server::WebhookServiceServer;
use tokio::time::Instant;

use super::access::audit::{Audit, audited};
use super::access::{
    ANONYMOUS_BYTES_MAX, Gate, Origin, Precheck, RateLimits, StreamLimits, admin_token, privileged,
    tenancy,
};
use super::errors::Fault;
use super::follower_reads;
use super::forward::Forwarder;
use super::group_commit::GroupCommit;
use super::history::HISTORY_MAX;
use super::join::SecretFiles;
use super::sign_in::SignIns;
use crate::model::{CLUSTER_KEY, OperationRecord};
use crate::mtls::Mtls;
use crate::scheduler::{Strategy, listed};
use crate::session::{ClusterSnapshot, Hub, Sessions};
use crate::store::{CommitError, MemberId, Revision, Store, Txn, View};
use crate::workflows::billing::admission::admit;
use crate::workflows::billing::transfer;
use crate::workflows::domain::transfer::order_operations;
use crate::workflows::node::recovery;
use crate::workflows::{Context, RandomIds, Refusal, Settings, gate, network};
use drover_types::{NodeId, Reason};

/// The deadline of a call.
pub(super) const CALL_WAIT: Duration = Duration::from_secs(10);
/// Maximum number of attempts when a decision conflicts with concurrent writes.
const TRIES_MAX: usize = 20;

/// Maximum number of awaited nodes named in an error.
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
    /// The scheduler's ranking strategy.
    pub strategy: Strategy,
    /// Certificates and connections. Defaults to plaintext.
    pub mtls: Mtls,
    /// Maximum number of stored operations and request ids.
    pub history_max: u32,
    /// The files that joining controllers receive; `None` without `--allow-controller-join`.
    pub secret_files: Option<SecretFiles>,
    pub(super) group_commit: Arc<GroupCommit>,
    /// SHA-256 of the token from `--admin-token-file`.
    pub(super) admin_token: Option<String>,
    pub(super) audit: Arc<Audit>,
    pub(super) rate_limits: Arc<RateLimits>,
    pub(super) sign_ins: Arc<SignIns>,
    pub(super) stream_limits: StreamLimits,
}

/// The settings of the API service.
#[derive(Clone, Debug)]
pub struct ServiceOptions {
    /// The cluster's id; agents of another cluster are refused.
    pub cluster_id: String,
    /// This controller's id in the Raft group.
    pub member: MemberId,
    /// Leases and intervals.
    pub settings: Settings,
    /// The scheduler's ranking strategy.
    pub strategy: Strategy,
}

impl Service {
    /// Creates the service, which [`routes`] exposes over gRPC.
    #[must_use]
    pub fn new(store: Store, hub: Arc<Hub>, options: ServiceOptions) -> Self {
        let ServiceOptions { cluster_id, member, settings, strategy } = options;
        let (mtls, group_commit, audit) = (Mtls::default(), Arc::default(), Arc::default());
        let admin_token = admin_token();
        Self {
            store,
            hub,
            settings,
            cluster_id,
            member,
            strategy,
            mtls,
            history_max: HISTORY_MAX,
            secret_files: None,
            group_commit,
            admin_token,
            audit,
            rate_limits: Arc::default(),
            sign_ins: Arc::default(),
            stream_limits: StreamLimits::default(),
        }
    }

    /// The rows visible to the caller, from the local replica without a read barrier.
    pub(super) fn view(&self) -> View {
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

    async fn confirm_rows(&self) -> Result<(), Fault> {
        if !follower_reads::is_current_call() {
            self.store.barrier(Instant::now() + CALL_WAIT).await?;
        }
        Ok(())
    }

    /// Makes a decision on the current rows without changing anything.
    pub(super) async fn dry_run<T>(
        &self,
        decide: impl Fn(&Context<'_>) -> Result<T, Refusal>,
    ) -> Result<T, Fault> {
        let cluster = self.cluster_snapshot().await?;
        let cx = self.context(&cluster);
        decide(&cx).map_err(|refusal| unless_premature(&cx, refusal.into()))
    }

    /// The context for a decision on this snapshot.
    pub(super) fn context<'a>(&'a self, cluster: &'a ClusterSnapshot) -> Context<'a> {
        Context {
            world: &cluster.world,
            observed: &cluster.observed,
            cached_view: None,
            now: self.hub.now(),
            term: self.store.term(),
            leader_since_ms: 0,
            settings: &self.settings,
            ids: &RandomIds,
        }
    }

    /// Finalises hourly usage and delivers webhooks while this member is the leader.
    pub async fn serve_billing(self) {
        tokio::join!(self.close_hours(), self.post_events());
    }

    /// Commits a background decision outside the group commit, so that it does not delay callers.
    /// Returns false if there was nothing to write or the commit failed.
    pub(super) async fn commit_alone(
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

    /// The rows, if this member may act on them.
    pub(super) fn snapshot_to_act_on(&self) -> Option<ClusterSnapshot> {
        let cluster = self.leads().then(|| self.hub.cluster_snapshot(&self.store).ok())??;
        let is_recovering = cluster.world.awaited().next().is_some();
        (!is_recovering).then_some(cluster)
    }

    pub(super) fn leads(&self) -> bool {
        self.store.is_leader()
    }

    /// Whether the node has yet to report its domains after a restore.
    pub(crate) fn is_awaited(&self, node: &NodeId) -> Result<bool, Fault> {
        let world = self.hub.cluster_snapshot(&self.store)?.world;
        Ok(world.nodes.get(node).is_some_and(|row| row.value.awaited))
    }

    /// Like [`Service::decide_always`], but enforces quotas and waits for recovery after a restore.
    ///
    /// # Errors
    /// Also fails while nodes have yet to report after a restore.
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
                let txn = order_operations(cx, view, transfer::close_usage(cx, view, txn));
                return Ok((network::admit(cx, admit(cx, txn)?)?, answer));
            }
            let names = listed(awaited, AWAITED_NAMED_MAX, ", ");
            let message = format!(
                "the cluster was restored from a backup and rejects changes until every node has \
                 reported its domains. Waiting for {names}. If a node is permanently gone: vpsctl \
                 node declare-dead NAME"
            );
            let (subject, reason) = (CLUSTER_KEY.to_owned(), Reason::Restoring);
            Err(Refusal::precondition(subject, reason, message).into())
        };
        self.decide_always(deadline, decide).await
    }

    /// Makes a decision on the current rows and commits its transaction, unless it is empty. After
    /// a conflict with a concurrent write, `decide` is called again.
    ///
    /// # Errors
    /// The error of `decide`, or why the transaction could not be committed.
    pub async fn decide_always<T>(
        &self,
        deadline: Instant,
        mut decide: impl FnMut(&Context<'_>, &View) -> Result<(Txn, T), Fault>,
    ) -> Result<(Revision, T), Fault> {
        // A commit in this term proves that the rows were current. Before returning a rejection or
        // an empty transaction, the leader must confirm that it still leads.
        let mut is_confirmed = false;
        let trace_parent = drover_telemetry::trace_parent();
        for _ in 0..TRIES_MAX {
            let mut writes = false;
            let mut decide = |cx: &Context<'_>, view: &View| {
                let (txn, answer) =
                    decide(cx, view).map_err(|fault| unless_premature(cx, fault))?;
                let txn = gate(cx, txn)?;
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
pub(super) fn awaits_nodes(cx: &Context<'_>) -> bool {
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

/// All services of the API and the agents' sessions, to be added to a server.
#[must_use]
pub fn routes(service: &Service) -> tonic::service::Routes {
    let forwarder = Forwarder::new(service);
    let uploads = Arc::default();
    let enrolment = EnrolmentServiceServer::new(service.clone());
    let join = JoinServiceServer::new(service.clone());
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
        .add_service(public!(BackupServiceServer))
        .add_service(public!(ImageServiceServer))
        .add_service(public!(CatalogServiceServer))
        .add_service(public!(NetworkServiceServer))
        .add_service(public!(FloatingAddressServiceServer))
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
        .add_service(public!(AbuseServiceServer))
        .add_service(public!(DiagnosisServiceServer))
        .add_service(public!(DomainActionServiceServer))
        .add_service(public!(LocationServiceServer))
        .add_service(public!(MetricsServiceServer))
        .add_service(public!(SettingsServiceServer))
        .add_service(public!(SignInServiceServer))
        .add_service(public!(SshKeyServiceServer))
        .add_service(ShutdownServiceServer::new(Sessions::new(service.clone())))
        .add_service(MeterServiceServer::new(Sessions::new(service.clone())))
        .add_service(forwarder.wrap(enrolment.max_decoding_message_size(ANONYMOUS_BYTES_MAX)))
        .add_service(forwarder.wrap(join.max_decoding_message_size(ANONYMOUS_BYTES_MAX)))
        .add_service(LinkServiceServer::new(service.clone()))
        .add_service(ReadServiceServer::new(service.clone()))
        .add_service(
            SessionServiceServer::new(Sessions::new(service.clone()))
                .max_decoding_message_size(MESSAGE_BYTES_MAX),
        )
}

/// Applies the checks of [`Service::decide`] to the transaction of a dry run.
pub(super) fn preview(cx: &Context<'_>, txn: Txn) -> Result<Txn, Refusal> {
    privileged::check_change(cx.world, &txn)?;
    gate(cx, network::admit(cx, admit(cx, txn)?)?)
}
