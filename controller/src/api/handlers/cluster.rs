//! Handlers of `drover.v1.ClusterService`: status, balancing, backups and membership.

use std::pin::Pin;

use drover_proto::v1::cluster_service_server::ClusterService;
use drover_proto::v1::{
    AddMemberRequest, BackupClusterRequest, BackupClusterResponse, BalanceClusterRequest,
    BalancePlan, ClusterPolicy, ClusterStatus, GetPolicyRequest, GetStatusRequest, Member,
    NodeState, Operation, PlanBalanceRequest, RemoveMemberRequest, RemoveMemberResponse,
    ReplaceMemberRequest, SetPolicyRequest,
};
use futures::Stream;
use tokio::time::Instant;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::{Request, Response, Status};

use super::cluster_backup;
use crate::api::errors::{Fault, invalid};
use crate::api::pipeline::gate::sees_cluster;
use crate::api::pipeline::present;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::api::validate;
use crate::model::CLUSTER_KEY;
use crate::workflows::Refusal;
use crate::workflows::node::{balance, drain, policy, recovery};

const MOVES_DEFAULT: u32 = 5;
const MOVES_MAX: u32 = 100;

#[tonic::async_trait]
impl ClusterService for Service {
    type BackupClusterStream =
        Pin<Box<dyn Stream<Item = Result<BackupClusterResponse, Status>> + Send>>;

    async fn get_status(
        &self,
        _request: Request<GetStatusRequest>,
    ) -> Result<Response<ClusterStatus>, Status> {
        // Served from local state, so that it works without a quorum.
        let status = self.store.status();
        if !sees_cluster(self) {
            // Enough to find the controllers' leader.
            return Ok(Response::new(ClusterStatus {
                cluster_id: self.cluster_id.clone(),
                leader_id: status.leader.unwrap_or(0),
                answered_by: self.member,
                ..ClusterStatus::default()
            }));
        }
        let world = self.hub.cluster_snapshot(&self.store).map_err(Fault::from)?.world;
        let members = status.members.iter().map(|member| present::member(member, &world));
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let nodes = || world.nodes.values();
        let in_state = |state| count(nodes().filter(|row| row.value.state() == state).count());
        Ok(Response::new(ClusterStatus {
            cluster_id: self.cluster_id.clone(),
            leader_id: status.leader.unwrap_or(0),
            term: status.term,
            revision: world.revision,
            members: members.collect(),
            answered_by: self.member,
            nodes_ready: in_state(NodeState::Ready),
            nodes_lost: in_state(NodeState::Lost),
            domains_running: world.running(),
            domains_total: count(world.domains.size()),
            operations_active: count(world.operations.size()),
            version: world.version().number(),
            nodes_awaited: recovery::awaited(&world).map(|(id, _)| id.name()).collect(),
        }))
    }

    async fn plan_balance(
        &self,
        request: Request<PlanBalanceRequest>,
    ) -> Result<Response<BalancePlan>, Status> {
        let moves_max = moves(request.get_ref().moves_max)?;
        let plan = self.plan(move |cx| Ok(balance::propose_balance(cx, moves_max))).await?;
        Ok(Response::new(BalancePlan {
            moves: plan.moves.iter().map(drain::balance_move).collect(),
            imbalance_before: plan.before,
            imbalance_after: plan.after,
            remarks: plan.remarks,
        }))
    }

    async fn balance_cluster(
        &self,
        request: Request<BalanceClusterRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let moves_max = moves(request.moves_max)?;
        let limits = validate::limits(request.limits.as_ref())?;
        let plan = self.plan(move |cx| Ok(balance::propose_balance(cx, moves_max))).await?;
        let operation = self.begin(&call, |cx| balance::begin_balance(cx, &plan, &limits)).await?;
        Ok(Response::new(operation))
    }

    async fn backup_cluster(
        &self,
        _request: Request<BackupClusterRequest>,
    ) -> Result<Response<Self::BackupClusterStream>, Status> {
        let state = self.read().await?.into();
        self.audit_use(CLUSTER_KEY);
        Ok(Response::new(Box::pin(cluster_backup::stream(&self.cluster_id, state))))
    }

    async fn get_policy(
        &self,
        _request: Request<GetPolicyRequest>,
    ) -> Result<Response<ClusterPolicy>, Status> {
        Ok(Response::new(present::policy(&self.cluster_snapshot().await?.world)))
    }

    async fn set_policy(
        &self,
        request: Request<SetPolicyRequest>,
    ) -> Result<Response<ClusterPolicy>, Status> {
        let SetPolicyRequest { policy, etag, allow_lower_machine_version } = request.into_inner();
        let policy = validate::policy(&policy.unwrap_or_default())?;
        self.decide(Instant::now() + CALL_WAIT, |cx, _| {
            let txn = policy::set_policy(cx, &policy, &etag)?;
            if !allow_lower_machine_version {
                policy::check_not_lowered(cx, &policy)?;
            }
            Ok((txn, ()))
        })
        .await?;
        let world = self.hub.cluster_snapshot(&self.store).map_err(Fault::from)?.world;
        Ok(Response::new(present::policy(&world)))
    }

    async fn add_member(
        &self,
        request: Request<AddMemberRequest>,
    ) -> Result<Response<Member>, Status> {
        let AddMemberRequest { id, address } = request.into_inner();
        Ok(Response::new(self.add(id, &address).await?))
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<RemoveMemberResponse>, Status> {
        // The call may have to be forwarded to a new leader, with the same token.
        let token = request.metadata().get(AUTHORIZATION.as_str()).cloned();
        self.remove(request.into_inner().id, token).await?;
        Ok(Response::new(RemoveMemberResponse {}))
    }

    async fn replace_member(
        &self,
        request: Request<ReplaceMemberRequest>,
    ) -> Result<Response<Member>, Status> {
        let ReplaceMemberRequest { id, address } = request.into_inner();
        Ok(Response::new(self.replace(id, &address).await?))
    }
}

/// How many domains a balance may move.
fn moves(asked: u32) -> Result<usize, Refusal> {
    if asked > MOVES_MAX {
        let expected = format!("0 to {MOVES_MAX}; 0 means {MOVES_DEFAULT}");
        return Err(invalid("moves_max", &asked.to_string(), &expected));
    }
    let moves = if asked == 0 { MOVES_DEFAULT } else { asked };
    Ok(usize::try_from(moves).unwrap_or(usize::MAX))
}
