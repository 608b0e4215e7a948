//! Handlers of `drover.v1.SettingsService`.

use drover_proto::v1::settings_service_server::SettingsService;
use drover_proto::v1::{
    Branding, GetBrandingRequest, GetSettingsRequest, Settings, UpdateSettingsRequest,
};
use tonic::{Request, Response, Status};

use super::service::Service;

#[tonic::async_trait]
impl SettingsService for Service {
    async fn get_branding(
        &self,
        _request: Request<GetBrandingRequest>,
    ) -> Result<Response<Branding>, Status> {
        Err(Status::unimplemented("GetBranding"))
    }

    async fn get_settings(
        &self,
        _request: Request<GetSettingsRequest>,
    ) -> Result<Response<Settings>, Status> {
        Err(Status::unimplemented("GetSettings"))
    }

    async fn update_settings(
        &self,
        _request: Request<UpdateSettingsRequest>,
    ) -> Result<Response<Settings>, Status> {
        Err(Status::unimplemented("UpdateSettings"))
    }
}
