//! Handlers of `drover.v1.LocationService`.

use drover_proto::v1::location_service_server::LocationService;
use drover_proto::v1::{
    CreateLocationRequest, DeleteLocationRequest, DeleteLocationResponse, ListLocationsRequest,
    ListLocationsResponse, ListStockRequest, ListStockResponse, Location, UpdateLocationRequest,
};
use tonic::{Request, Response, Status};

use super::service::Service;

#[tonic::async_trait]
impl LocationService for Service {
    async fn create_location(
        &self,
        _request: Request<CreateLocationRequest>,
    ) -> Result<Response<Location>, Status> {
        Err(Status::unimplemented("CreateLocation"))
    }

    async fn list_locations(
        &self,
        _request: Request<ListLocationsRequest>,
    ) -> Result<Response<ListLocationsResponse>, Status> {
        Err(Status::unimplemented("ListLocations"))
    }

    async fn update_location(
        &self,
        _request: Request<UpdateLocationRequest>,
    ) -> Result<Response<Location>, Status> {
        Err(Status::unimplemented("UpdateLocation"))
    }

    async fn delete_location(
        &self,
        _request: Request<DeleteLocationRequest>,
    ) -> Result<Response<DeleteLocationResponse>, Status> {
        Err(Status::unimplemented("DeleteLocation"))
    }

    async fn list_stock(
        &self,
        _request: Request<ListStockRequest>,
    ) -> Result<Response<ListStockResponse>, Status> {
        Err(Status::unimplemented("ListStock"))
    }
}
