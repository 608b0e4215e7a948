//! Handlers of `drover.v1.PlanService`: the versioned products that a provider sells.

use std::ops::Bound;

use drover_proto::v1::plan_service_server::PlanService;
use drover_proto::v1::{
    CreatePlanRequest, DeletePlanRequest, DeletePlanResponse, GetPlanRequest, ListPlansRequest,
    ListPlansResponse, Plan, UpdatePlanRequest,
};
use drover_types::PlanId;
use tonic::{Request, Response, Status};

use crate::api::errors::invalid;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::{page, validate};
use crate::workflows::billing::plan;

#[tonic::async_trait]
impl PlanService for Service {
    async fn create_plan(
        &self,
        request: Request<CreatePlanRequest>,
    ) -> Result<Response<Plan>, Status> {
        let (call, request) = Call::split(request)?;
        let mut given = request.plan.unwrap_or_default();
        let id = validate::plan(&mut given)?;
        Ok(Response::new(self.answer_once(&call, |cx, _| plan::create(cx, &id, &given)).await?))
    }

    async fn get_plan(&self, request: Request<GetPlanRequest>) -> Result<Response<Plan>, Status> {
        let request = request.into_inner();
        let id = validate::plan_id("name", &request.name)?;
        Ok(Response::new(plan::get(&self.cluster_snapshot().await?.world, &id, request.version)?))
    }

    async fn list_plans(
        &self,
        request: Request<ListPlansRequest>,
    ) -> Result<Response<ListPlansResponse>, Status> {
        let request = request.into_inner();
        let (size, after) =
            (page::size(request.page_size), page::after(&request.page_token, "plans")?);
        let world = self.cluster_snapshot().await?.world;
        let rows = world.sales.plans.range((Bound::Excluded(after), Bound::Unbounded));
        let (plans, next_page_token) = page::fill(
            rows,
            size,
            "plans",
            |(id, _)| (*id).clone(),
            |(id, _)| plan::get(&world, &PlanId::trusted(id), 0).unwrap_or_default(),
        );
        Ok(Response::new(ListPlansResponse { plans, next_page_token }))
    }

    async fn update_plan(
        &self,
        request: Request<UpdatePlanRequest>,
    ) -> Result<Response<Plan>, Status> {
        let (call, request) = Call::split(request)?;
        let mut given = request.plan.unwrap_or_default();
        let id = validate::plan(&mut given)?;
        let clears = request.clear_locations;
        if clears && !given.locations.is_empty() {
            return Err(invalid("clear_locations", "true", "false if plan.locations is set").into());
        }
        let updated =
            self.answer_once(&call, |cx, _| plan::update(cx, &id, &given, clears, &request.etag));
        Ok(Response::new(updated.await?))
    }

    async fn delete_plan(
        &self,
        request: Request<DeletePlanRequest>,
    ) -> Result<Response<DeletePlanResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::plan_id("name", &request.name)?;
        self.once(&call, |cx| plan::delete(cx, &id, &request.etag)).await?;
        Ok(Response::new(DeletePlanResponse {}))
    }
}
