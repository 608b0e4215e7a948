//! Handlers of `drover.v1.LocationService`: the sites in which domains are sold, and their stock.

use drover_proto::v1::location_service_server::LocationService;
use drover_proto::v1::{
    CreateLocationRequest, DeleteLocationRequest, DeleteLocationResponse, ListLocationsRequest,
    ListLocationsResponse, ListStockRequest, ListStockResponse, Location, UpdateLocationRequest,
};
use drover_types::LocationId;
use tonic::{Request, Response, Status};

use crate::api::access::redact;
use crate::api::errors::Fault;
use crate::api::pipeline::decisions::awaits_nodes;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::model::LocationRecord;
use crate::workflows::Refusal;
use crate::workflows::billing::{location, stock};

#[tonic::async_trait]
impl LocationService for Service {
    async fn create_location(
        &self,
        request: Request<CreateLocationRequest>,
    ) -> Result<Response<Location>, Status> {
        let (call, request) = Call::split(request)?;
        let given = request.location.unwrap_or_default();
        let id = validate::location(&given)?;
        self.once(&call, |cx| location::create(cx, &id, &given)).await?;
        self.written_location(&id).await
    }

    async fn list_locations(
        &self,
        _request: Request<ListLocationsRequest>,
    ) -> Result<Response<ListLocationsResponse>, Status> {
        let world = self.cluster_snapshot().await?.world;
        let all = location::present(&world, world.sales.locations.values());
        let locations = all.into_iter().map(redact::location).collect();
        Ok(Response::new(ListLocationsResponse { locations }))
    }

    async fn update_location(
        &self,
        request: Request<UpdateLocationRequest>,
    ) -> Result<Response<Location>, Status> {
        let (call, request) = Call::split(request)?;
        let given = request.location.unwrap_or_default();
        let id = validate::location(&given)?;
        self.once(&call, |cx| location::update(cx, &id, &given, &request.etag)).await?;
        self.written_location(&id).await
    }

    async fn delete_location(
        &self,
        request: Request<DeleteLocationRequest>,
    ) -> Result<Response<DeleteLocationResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::location_id("name", &request.name)?;
        self.once(&call, |cx| location::delete(cx, &id, &request.etag)).await?;
        Ok(Response::new(DeleteLocationResponse {}))
    }

    async fn list_stock(
        &self,
        request: Request<ListStockRequest>,
    ) -> Result<Response<ListStockResponse>, Status> {
        let ListStockRequest { plan, location, network, add_ons } = request.into_inner();
        let only = (!plan.is_empty()).then(|| validate::plan_id("plan", &plan)).transpose()?;
        let choices = validate::choices(&location, &network, add_ons)?;
        let cluster = self.cluster_snapshot().await?;
        let cx = self.context(&cluster);
        // Otherwise everything would seem sold out for a moment after a leader change.
        if awaits_nodes(&cx) {
            return Err(Fault::AwaitsNodes.into());
        }
        let stock = stock::list(&cx, only.as_ref(), &choices)?;
        Ok(Response::new(ListStockResponse { stock }))
    }
}

impl Service {
    /// Reads a location back, because its etag is the revision of the write.
    async fn written_location(&self, id: &LocationId) -> Result<Response<Location>, Status> {
        let world = self.cluster_snapshot().await?.world;
        let row = self.store.view().get::<LocationRecord>(id.as_str());
        let found = location::present(&world, row.iter()).pop();
        Ok(Response::new(found.ok_or_else(|| Refusal::NotFound { name: id.name() })?))
    }
}
