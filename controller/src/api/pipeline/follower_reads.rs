//! Lets followers serve the most frequent reads, so that read capacity grows with the cluster.
//!
//! A follower first waits for a read index, and then authorises the call and reads its own rows,
//! so the result is as current as the leader's. Only the leader has the domains' usage, which
//! concurrent reads fetch in one request.
//!
//! A call is forwarded after all if it needs the leader for anything else: to audit a refusal, to
//! record a token's use, or to check a token's expiry on the cluster clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_proto::Method;
use drover_proto::raft::v1::read_service_client::ReadServiceClient;
use drover_proto::raft::v1::read_service_server::ReadService;
use drover_proto::raft::v1::{
    CheckMemberRequest, CheckMemberResponse, DomainOnNode, GetDomainUsagesRequest,
    GetDomainUsagesResponse, ReportedUsage,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tonic::codegen::http::HeaderMap;
use tonic::{Request, Response, Status};

use super::leader_channel::LeaderChannel;
use super::present::reported_usage;
use super::service::Service;
use crate::api::access::rights::declaration;
use crate::model::DomainRecord;
use crate::workflows::domain::replica;

/// A read that waits longer for its read index is forwarded, which also waits for an election.
const READ_INDEX_WAIT: Duration = Duration::from_secs(1);
const USAGE_WAIT: Duration = Duration::from_secs(2);
/// Reads that may wait for usage.
const WAITING_MAX: usize = 4096;
/// A request for usage takes no further reads once it names this many domains.
const BATCH_DOMAINS_ENOUGH: usize = 4096;

tokio::task_local! {
    /// Set while a follower serves a call.
    static SERVED_BY: FollowerReads;
}

type Usages = Vec<ReportedUsage>;
type UsageQuery = (Vec<DomainOnNode>, oneshot::Sender<Usages>);

/// The state that a follower's reads share.
#[derive(Clone)]
pub(in crate::api) struct FollowerReads {
    queries: mpsc::Sender<UsageQuery>,
    terms: Arc<Terms>,
    leader: LeaderChannel,
}

/// Leaders of earlier releases provide no usage, so each leader is probed first.
#[derive(Default)]
struct Terms {
    probed: AtomicU64,
    supported: AtomicU64,
}

impl FollowerReads {
    /// Starts the task that fetches usage. It ends with the last clone.
    pub(super) fn start(leader: LeaderChannel) -> Self {
        let (queries, waiting) = mpsc::channel(WAITING_MAX);
        let terms = Arc::<Terms>::default();
        drover_telemetry::tasks::spawn(
            "follower reads",
            fetch_usages(leader.clone(), waiting, Arc::clone(&terms)),
        );
        Self { queries, terms, leader }
    }

    /// Whether this follower may serve the call. If so, its rows are current, and the call has been
    /// counted against its token's rate limit.
    pub(in crate::api) async fn accepts(
        &self,
        service: &Service,
        method: Method,
        headers: &HeaderMap,
    ) -> bool {
        declaration(method).is_served_by_followers
            && !service.leads()
            && self.is_supported(service.store.term())
            && service.store.barrier(Instant::now() + READ_INDEX_WAIT).await.is_ok()
            && service.admits_without_leader(method, headers)
    }

    fn is_supported(&self, term: u64) -> bool {
        if term != 0 && self.terms.supported.load(Ordering::Relaxed) == term {
            return true;
        }
        if self.terms.probed.swap(term, Ordering::Relaxed) != term {
            // A full queue has other requests that serve as the probe.
            let _ = self.queries.try_send((Vec::new(), oneshot::channel().0));
        }
        false
    }

    /// Runs a call that was [accepted](Self::accepts).
    pub(in crate::api) async fn serve<F: Future>(&self, call: impl FnOnce() -> F) -> F::Output {
        let answer = SERVED_BY.sync_scope(self.clone(), call);
        SERVED_BY.scope(self.clone(), answer).await
    }
}

/// Whether a follower serves the current call, and has already confirmed its rows.
pub(in crate::api) fn is_current_call() -> bool {
    SERVED_BY.try_with(|_| ()).is_ok()
}

/// A connection to the leader, for the follower that serves the current call.
pub(in crate::api) async fn leader_of_call() -> Option<Arc<tonic::transport::Channel>> {
    let leader = SERVED_BY.try_with(|reads| reads.leader.clone()).ok()?;
    leader.shared(&leader.find(false).await.ok()??).ok()
}

async fn fetch_usages(
    leader: LeaderChannel,
    mut waiting: mpsc::Receiver<UsageQuery>,
    terms: Arc<Terms>,
) {
    while let Some(first) = waiting.recv().await {
        let (mut domains, mut readers, mut next) = (Vec::new(), Vec::new(), Some(first));
        while let Some((more, reader)) = next {
            readers.push((more.len(), reader));
            domains.extend(more);
            next =
                (domains.len() < BATCH_DOMAINS_ENOUGH).then(|| waiting.try_recv().ok()).flatten();
        }
        let term = leader.term();
        let fetch = async {
            let address = leader.find(false).await?.ok_or_else(|| Status::unavailable(""))?;
            let channel = leader.shared(&address)?;
            ReadServiceClient::new((*channel).clone())
                .get_domain_usages(GetDomainUsagesRequest { domains })
                .await
        };
        match timeout(USAGE_WAIT, fetch).await {
            Ok(Ok(response)) => {
                terms.supported.store(term, Ordering::Relaxed);
                let mut usages = response.into_inner().usages.into_iter();
                for (count, reader) in readers {
                    // The caller may have gone.
                    let _ = reader.send(usages.by_ref().take(count).collect());
                }
            }
            Ok(Err(status)) if is_unknown_method(&status) => {}
            // Forward reads until another probe succeeds.
            Ok(Err(_)) | Err(_) => {
                terms.supported.store(0, Ordering::Relaxed);
                terms.probed.store(0, Ordering::Relaxed);
            }
        }
    }
}

/// Over TLS, an earlier release denies all calls that it does not know.
pub(in crate::api) fn is_unknown_method(status: &Status) -> bool {
    matches!(status.code(), tonic::Code::Unimplemented | tonic::Code::PermissionDenied)
}

impl Service {
    /// The usage of each domain. It is absent if the leader is just being replaced, as it is on a
    /// new leader until the agents report.
    pub(in crate::api) async fn usages(&self, domains: &[&DomainRecord]) -> Usages {
        let count = domains.len();
        let on_node = |domain: &&DomainRecord| DomainOnNode {
            node: domain.node.clone(),
            uid: domain.uid.clone(),
            replicated_id: domain
                .replication
                .as_ref()
                .map(|_| domain.id.clone())
                .unwrap_or_default(),
        };
        let domains: Vec<_> = domains.iter().map(on_node).collect();
        let mut usages: Usages = match SERVED_BY.try_with(|reads| reads.queries.clone()) {
            Err(_) => self.reported_usages(&domains),
            Ok(queries) => {
                let (reader, usages) = oneshot::channel();
                // On failure the reader is dropped, which ends the wait.
                let _ = queries.try_send((domains, reader));
                timeout(2 * USAGE_WAIT, usages).await.ok().and_then(Result::ok).unwrap_or_default()
            }
        };
        usages.resize(count, ReportedUsage::default());
        usages
    }

    fn reported_usages(&self, domains: &[DomainOnNode]) -> Usages {
        let observed = self.hub.observed();
        let replicated = domains.iter().find(|domain| !domain.replicated_id.is_empty());
        let cluster = replicated.and_then(|_| self.hub.cluster_snapshot(&self.store).ok());
        let cx = cluster.as_ref().map(|cluster| self.context(cluster));
        let usage = |domain: &DomainOnNode| ReportedUsage {
            usage: reported_usage(&observed, &domain.node, &domain.uid),
            replica: cx.and_then(|cx| {
                let row = cx.world.same_domain(&domain.replicated_id, &domain.uid)?;
                replica::health::status(&cx, &row.value)
            }),
        };
        domains.iter().map(usage).collect()
    }
}

#[tonic::async_trait]
impl ReadService for Service {
    async fn get_domain_usages(
        &self,
        request: Request<GetDomainUsagesRequest>,
    ) -> Result<Response<GetDomainUsagesResponse>, Status> {
        if !self.leads() {
            return Err(crate::api::errors::not_leading(None));
        }
        let usages = self.reported_usages(&request.get_ref().domains);
        Ok(Response::new(GetDomainUsagesResponse { usages }))
    }

    async fn check_member(
        &self,
        _request: Request<CheckMemberRequest>,
    ) -> Result<Response<CheckMemberResponse>, Status> {
        Ok(Response::new(self.own_answer()))
    }
}
