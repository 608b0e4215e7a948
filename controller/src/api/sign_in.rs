//! Handlers of `drover.v1.SignInService`.

use drover_proto::v1::sign_in_service_server::SignInService;
use drover_proto::v1::{
    BeginSignInRequest, BeginSignInResponse, ConsoleLink, CreateTenantLinkRequest,
    DeleteOidcProviderRequest, DeleteOidcProviderResponse, FinishSignInRequest,
    FinishSignInResponse, GetOidcProviderRequest, GetSignInOptionsRequest, OidcProvider,
    SetOidcProviderRequest, SignInOptions, SignOutRequest, SignOutResponse,
};
use tonic::{Request, Response, Status};

use super::service::Service;

#[tonic::async_trait]
impl SignInService for Service {
    async fn get_sign_in_options(
        &self,
        _request: Request<GetSignInOptionsRequest>,
    ) -> Result<Response<SignInOptions>, Status> {
        Err(Status::unimplemented("GetSignInOptions"))
    }

    async fn begin_sign_in(
        &self,
        _request: Request<BeginSignInRequest>,
    ) -> Result<Response<BeginSignInResponse>, Status> {
        Err(Status::unimplemented("BeginSignIn"))
    }

    async fn finish_sign_in(
        &self,
        _request: Request<FinishSignInRequest>,
    ) -> Result<Response<FinishSignInResponse>, Status> {
        Err(Status::unimplemented("FinishSignIn"))
    }

    async fn sign_out(
        &self,
        _request: Request<SignOutRequest>,
    ) -> Result<Response<SignOutResponse>, Status> {
        Err(Status::unimplemented("SignOut"))
    }

    async fn create_tenant_link(
        &self,
        _request: Request<CreateTenantLinkRequest>,
    ) -> Result<Response<ConsoleLink>, Status> {
        Err(Status::unimplemented("CreateTenantLink"))
    }

    async fn get_oidc_provider(
        &self,
        _request: Request<GetOidcProviderRequest>,
    ) -> Result<Response<OidcProvider>, Status> {
        Err(Status::unimplemented("GetOidcProvider"))
    }

    async fn set_oidc_provider(
        &self,
        _request: Request<SetOidcProviderRequest>,
    ) -> Result<Response<OidcProvider>, Status> {
        Err(Status::unimplemented("SetOidcProvider"))
    }

    async fn delete_oidc_provider(
        &self,
        _request: Request<DeleteOidcProviderRequest>,
    ) -> Result<Response<DeleteOidcProviderResponse>, Status> {
        Err(Status::unimplemented("DeleteOidcProvider"))
    }
}
