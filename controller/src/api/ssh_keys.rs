//! Handlers of `drover.v1.SshKeyService`.

use drover_proto::v1::ssh_key_service_server::SshKeyService;
use drover_proto::v1::{
    CreateSshKeyRequest, DeleteSshKeyRequest, DeleteSshKeyResponse, ListSshKeysRequest,
    ListSshKeysResponse, SshKey,
};
use tonic::{Request, Response, Status};

use super::service::Service;

#[tonic::async_trait]
impl SshKeyService for Service {
    async fn create_ssh_key(
        &self,
        _request: Request<CreateSshKeyRequest>,
    ) -> Result<Response<SshKey>, Status> {
        Err(Status::unimplemented("CreateSshKey"))
    }

    async fn list_ssh_keys(
        &self,
        _request: Request<ListSshKeysRequest>,
    ) -> Result<Response<ListSshKeysResponse>, Status> {
        Err(Status::unimplemented("ListSshKeys"))
    }

    async fn delete_ssh_key(
        &self,
        _request: Request<DeleteSshKeyRequest>,
    ) -> Result<Response<DeleteSshKeyResponse>, Status> {
        Err(Status::unimplemented("DeleteSshKey"))
    }
}
