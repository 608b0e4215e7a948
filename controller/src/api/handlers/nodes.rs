//! Handlers of `drover.v1.NodeService`: cordoning, draining, maintenance and dead nodes.

use drover_proto::Method;
use drover_proto::v1::node_service_server::NodeService;
use drover_proto::v1::{
    Base, CordonNodeRequest, DeclareNodeDeadRequest, DeleteNodeRequest, DeleteNodeResponse,
    DrainNodeRequest, DrainPlan, EndMaintenanceRequest, GetNodeRequest, ListBasesRequest,
    ListBasesResponse, ListDrainEstimatesRequest, ListDrainEstimatesResponse, ListNodesRequest,
    ListNodesResponse, MigrationLimits, Node, Operation, PlanDrainRequest,
    PrepareMaintenanceRequest, ReadmitNodeRequest, RebuildNodeRequest, RebuildNodeResponse,
    ResolveOrphanRequest, SetNodeBandwidthRequest, UncordonNodeRequest, UpdateNodeRequest,
};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::api::errors::{Fault, invalid};
use crate::api::pipeline::present;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::api::{page, validate};
use crate::model::NodeRecord;
use crate::model::bases::base_on;
use crate::session::ClusterSnapshot;
use crate::store::{TXN_BYTES_ENOUGH, Txn};
use crate::workflows::node::failover::rebuild;
use crate::workflows::node::{dead, drain, orphans, quorum, registry};
use crate::workflows::{Context, Refusal, duration, timestamp};
use drover_types::NodeId;

/// Maximum length of the name of a rolling maintenance run.
const RUN_BYTES_MAX: usize = 100;
/// Bounds the time of one page of drain estimates, each of which compares its domains with all nodes.
const ESTIMATED_PAIRS_MAX: usize = 10_000;

#[tonic::async_trait]
impl NodeService for Service {
    async fn get_node(&self, request: Request<GetNodeRequest>) -> Result<Response<Node>, Status> {
        let id = validate::node("name", &request.get_ref().name)?;
        Ok(Response::new(self.node(&id).await?))
    }

    async fn list_nodes(
        &self,
        request: Request<ListNodesRequest>,
    ) -> Result<Response<ListNodesResponse>, Status> {
        let request = request.into_inner();
        let size = page::size(request.page_size);
        let after = page::after(&request.page_token, "nodes")?;
        let ClusterSnapshot { view, world, observed } = self.cluster_snapshot().await?;
        let rows = view.list::<NodeRecord>("", &after, size + 1);
        let (nodes, next_page_token) = page::fill(
            rows,
            size,
            "nodes",
            |row| row.value.id.clone(),
            |row| present::node(row, &world, &observed),
        );
        Ok(Response::new(ListNodesResponse { nodes, next_page_token }))
    }

    async fn cordon_node(
        &self,
        request: Request<CordonNodeRequest>,
    ) -> Result<Response<Node>, Status> {
        let id = validate::node("name", &request.get_ref().name)?;
        Ok(Response::new(self.set_cordon(&id, true).await?))
    }

    async fn uncordon_node(
        &self,
        request: Request<UncordonNodeRequest>,
    ) -> Result<Response<Node>, Status> {
        let id = validate::node("name", &request.get_ref().name)?;
        Ok(Response::new(self.set_cordon(&id, false).await?))
    }

    async fn plan_drain(
        &self,
        request: Request<PlanDrainRequest>,
    ) -> Result<Response<DrainPlan>, Status> {
        let id = validate::node("name", &request.get_ref().name)?;
        let bandwidth_max = request.get_ref().bandwidth_max;
        let limits =
            validate::limits(Some(&MigrationLimits { bandwidth_max, ..Default::default() }))?;
        let plan = self.dry_run(|cx| drain::propose_drain(cx, &id, &limits)).await?;
        let moves = plan.moves.iter().map(|line| drain::planned_move(line, &id)).collect();
        Ok(Response::new(DrainPlan {
            node: id.name(),
            moves,
            expected_time: Some(duration(validate::ms(plan.expected_time))),
            parallel_moves: plan.parallel,
        }))
    }

    async fn list_drain_estimates(
        &self,
        request: Request<ListDrainEstimatesRequest>,
    ) -> Result<Response<ListDrainEstimatesResponse>, Status> {
        let request = request.into_inner();
        let after = page::after(&request.page_token, "drainEstimates")?;
        let page = self.plan(move |cx| {
            let affordable = ESTIMATED_PAIRS_MAX / cx.world.nodes.size().max(1);
            let size = page::size(request.page_size).min(affordable.max(1));
            let nodes = cx.world.nodes.keys().filter(|id| id.as_str() > after.as_str());
            let mut failure = None;
            let estimate = |id: &&NodeId| {
                drain::estimate_drain(cx, id)
                    .map_err(|error| failure = Some(error))
                    .unwrap_or_default()
            };
            let (estimates, next_page_token) =
                page::fill(nodes, size, "drainEstimates", |id| id.as_str().to_owned(), estimate);
            failure.map_or(Ok(()), Err)?;
            Ok(ListDrainEstimatesResponse { estimates, next_page_token })
        });
        Ok(Response::new(page.await?))
    }

    async fn drain_node(
        &self,
        request: Request<DrainNodeRequest>,
    ) -> Result<Response<Operation>, Status> {
        Ok(Response::new(self.drain(Method::DrainNode, request.into_inner(), false).await?))
    }

    async fn prepare_maintenance(
        &self,
        request: Request<PrepareMaintenanceRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::node("name", &request.name)?;
        Ok(Response::new(self.begin(&call, |cx| drain::prepare::begin(cx, &id)).await?))
    }

    async fn list_bases(
        &self,
        request: Request<ListBasesRequest>,
    ) -> Result<Response<ListBasesResponse>, Status> {
        let request = request.into_inner();
        let id = validate::node("name", &request.name)?;
        let (size, filter) = (page::size(request.page_size), format!("{}/bases", id.name()));
        let after = page::after(&request.page_token, &filter)?;
        let bases = self.dry_run(|cx| {
            cx.world.nodes.get(&id).ok_or_else(|| Refusal::NotFound { name: id.name() })?;
            let listed = cx.world.bases_on(&id).filter_map(|(_, row)| {
                let base = base_on(&row.value, id.as_str()).filter(|_| row.value.name() > after)?;
                let data = cx.world.base_data(cx.observed, &row.value, base);
                Some(Base {
                    domain: row.value.name(),
                    origin: base.origin,
                    allocated_bytes: data.map(|(_, bytes)| bytes).reduce(u64::saturating_add)?,
                    expire_time: Some(timestamp(
                        cx.now.wall_ms + base.expire_clock_ms - cx.clock_ms(),
                    )),
                })
            });
            Ok(Vec::from_iter(listed.take(size + 1)))
        });
        let (bases, next_page_token) =
            page::fill(bases.await?, size, &filter, |base| base.domain.clone(), Base::clone);
        Ok(Response::new(ListBasesResponse { bases, next_page_token }))
    }

    async fn set_node_bandwidth(
        &self,
        request: Request<SetNodeBandwidthRequest>,
    ) -> Result<Response<Node>, Status> {
        let SetNodeBandwidthRequest { name, copy_bandwidth_max } = request.into_inner();
        let id = validate::node("name", &name)?;
        if (1..1 << 20).contains(&copy_bandwidth_max) {
            let expected = "at least 1 MiB per second, or 0 for no limit";
            return Err(
                invalid("copy_bandwidth_max", &copy_bandwidth_max.to_string(), expected).into()
            );
        }
        self.change(&id, |cx| registry::set_bandwidth(cx, &id, copy_bandwidth_max)).await
    }

    async fn start_maintenance(
        &self,
        request: Request<DrainNodeRequest>,
    ) -> Result<Response<Operation>, Status> {
        Ok(Response::new(self.drain(Method::StartMaintenance, request.into_inner(), true).await?))
    }

    async fn end_maintenance(
        &self,
        request: Request<EndMaintenanceRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::node("name", &request.name)?;
        let limits = validate::limits(request.limits.as_ref())?;
        if request.run.len() > RUN_BYTES_MAX {
            let expected = format!("at most {RUN_BYTES_MAX} bytes");
            return Err(invalid("run", &request.run, &expected).into());
        }
        let operation = self
            .begin(&call, |cx| {
                drain::end_maintenance(cx, &id, &limits, &request.run, request.leave_domains)
            })
            .await?;
        Ok(Response::new(operation))
    }

    async fn update_node(
        &self,
        request: Request<UpdateNodeRequest>,
    ) -> Result<Response<Node>, Status> {
        let UpdateNodeRequest { node, etag } = request.into_inner();
        let given = node.unwrap_or_default();
        let id = validate::node("node.name", &given.name)?;
        validate::labels("node.labels", &given.labels)?;
        self.change(&id, |cx| registry::set_labels(cx, &id, &given.labels, &etag)).await
    }

    async fn declare_node_dead(
        &self,
        request: Request<DeclareNodeDeadRequest>,
    ) -> Result<Response<Node>, Status> {
        let DeclareNodeDeadRequest { name, is_off } = request.into_inner();
        let id = validate::node("name", &name)?;
        // Allowed during recovery after a restore, which waits for every node.
        self.decide_always(Instant::now() + CALL_WAIT, |cx, _| {
            Ok((dead::declare(cx, &id, is_off)?, ()))
        })
        .await?;
        Ok(Response::new(find_node(
            &self.hub.cluster_snapshot(&self.store).map_err(Fault::from)?,
            &id,
        )?))
    }

    async fn rebuild_node(
        &self,
        request: Request<RebuildNodeRequest>,
    ) -> Result<Response<RebuildNodeResponse>, Status> {
        let RebuildNodeRequest { name, validate_only, allow_before_transfer } =
            request.into_inner();
        let id = validate::node("name", &name)?;
        let (_, domains) =
            self.dry_run(|cx| rebuild::rebuild_node_with(cx, &id, allow_before_transfer)).await?;
        let (deadline, mut is_done) = (Instant::now() + CALL_WAIT, validate_only);
        while !is_done {
            let marked = self.decide(deadline, |cx, _| {
                let (txn, _) = rebuild::rebuild_node_with(cx, &id, allow_before_transfer)?;
                let is_last = txn.bytes() < TXN_BYTES_ENOUGH;
                Ok((txn, is_last))
            });
            (_, is_done) = marked.await?;
        }
        Ok(Response::new(RebuildNodeResponse { domains }))
    }

    async fn readmit_node(
        &self,
        request: Request<ReadmitNodeRequest>,
    ) -> Result<Response<Node>, Status> {
        let id = validate::node("name", &request.get_ref().name)?;
        self.change(&id, |cx| dead::readmit(cx, &id)).await
    }

    async fn resolve_orphan(
        &self,
        request: Request<ResolveOrphanRequest>,
    ) -> Result<Response<Node>, Status> {
        let ResolveOrphanRequest { name, uid, discard } = request.into_inner();
        let id = validate::node("name", &name)?;
        self.decide(Instant::now() + CALL_WAIT, |cx, view| {
            Ok((orphans::resolve(cx, view, &id, &uid, discard)?, ()))
        })
        .await?;
        Ok(Response::new(self.node(&id).await?))
    }

    async fn delete_node(
        &self,
        request: Request<DeleteNodeRequest>,
    ) -> Result<Response<DeleteNodeResponse>, Status> {
        let request = request.into_inner();
        let id = validate::node("name", &request.name)?;
        self.decide(Instant::now() + CALL_WAIT, |cx, view| {
            Ok((super::identity::delete_node(cx, view, &id, &request.etag)?, ()))
        })
        .await?;
        Ok(Response::new(DeleteNodeResponse {}))
    }
}

impl Service {
    async fn drain(
        &self,
        method: Method,
        mut request: DrainNodeRequest,
        maintenance: bool,
    ) -> Result<Operation, Status> {
        let call = Call::take_as(method, &mut request)?;
        let id = validate::node("name", &request.name)?;
        let given = request.deadline.as_ref();
        let wait =
            validate::duration("deadline", given, drain::DEADLINE_DEFAULT, drain::DEADLINE_MAX)?;
        let limits = validate::limits(request.limits.as_ref())?;
        let wait = given.map(|_| i64::try_from(wait.as_millis()).unwrap_or(i64::MAX));
        let begin = |cx: &Context<'_>| {
            let mut accepted = drain::begin_drain(cx, &id, &limits, wait, maintenance)?;
            if maintenance {
                let guards = quorum::check(cx.world, &id, &self.store.status().members)?;
                accepted.txn = accepted.txn.and(guards);
            }
            Ok::<_, Refusal>(accepted)
        };
        Ok(self.begin(&call, begin).await?)
    }

    /// Updates a node and returns its new state.
    async fn change(
        &self,
        id: &NodeId,
        change: impl Fn(&Context<'_>) -> Result<Txn, Refusal> + Sync,
    ) -> Result<Response<Node>, Status> {
        self.decide(Instant::now() + CALL_WAIT, |cx, _| Ok((change(cx)?, ()))).await?;
        Ok(Response::new(find_node(
            &self.hub.cluster_snapshot(&self.store).map_err(Fault::from)?,
            id,
        )?))
    }

    async fn node(&self, id: &NodeId) -> Result<Node, Fault> {
        find_node(&self.cluster_snapshot().await?, id)
    }

    async fn set_cordon(&self, id: &NodeId, cordoned: bool) -> Result<Node, Fault> {
        self.decide(Instant::now() + CALL_WAIT, |cx, _| {
            Ok(registry::set_cordon(cx, id, cordoned)?)
        })
        .await?;
        // The write is already applied locally, so no read barrier is needed.
        find_node(&self.hub.cluster_snapshot(&self.store)?, id)
    }
}

fn find_node(cluster: &ClusterSnapshot, id: &NodeId) -> Result<Node, Fault> {
    let row = cluster.world.nodes.get(id).ok_or_else(|| Refusal::NotFound { name: id.name() })?;
    Ok(present::node(row, &cluster.world, &cluster.observed))
}
