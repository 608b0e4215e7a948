//! Handlers of `drover.v1.SshKeyService`.

use drover_proto::v1::ssh_key_service_server::SshKeyService;
use drover_proto::v1::{
    CreateSshKeyRequest, DeleteSshKeyRequest, DeleteSshKeyResponse, ListSshKeysRequest,
    ListSshKeysResponse, SshKey,
};
use drover_types::TenantId;
use tonic::{Request, Response, Status};

use crate::api::access::ordering;
use crate::api::access::tenancy;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::model::TenantRecord;
use crate::workflows::Refusal;
use crate::workflows::account::metadata;
use crate::workflows::billing::ssh_key;

#[tonic::async_trait]
impl SshKeyService for Service {
    async fn create_ssh_key(
        &self,
        request: Request<CreateSshKeyRequest>,
    ) -> Result<Response<SshKey>, Status> {
        let (call, request) = Call::split(request)?;
        let given = request.ssh_key.unwrap_or_default();
        let (tenant, mut key) =
            (ordering::account("ssh_key.tenant", &given.tenant)?, validate::ssh_key(&given)?);
        let described = request.metadata.as_ref();
        validate::metadata(described)?;
        ordering::check_field(&self.view(), "metadata", described.is_some())?;
        // Terraform compares the stored key with the content of its file.
        if described.is_some() && given.public_key.strip_suffix('\n') == Some(&key.public_key) {
            key.public_key.push('\n');
        }
        let created = self.answer_once(&call, |cx, view| {
            let (txn, key) = ssh_key::create(cx, view, &tenant, &key)?;
            Ok((metadata::attach(cx, view, txn, (tenant.as_str(), &key.name), described)?, key))
        });
        Ok(Response::new(created.await?))
    }

    async fn list_ssh_keys(
        &self,
        request: Request<ListSshKeysRequest>,
    ) -> Result<Response<ListSshKeysResponse>, Status> {
        let tenant = ordering::account("tenant", &request.get_ref().tenant)?;
        let view = self.read().await?;
        // The tenant of a token or link may be only a label.
        if !tenancy::is_tenant() && view.get::<TenantRecord>(tenant.as_str()).is_none() {
            return Err(Refusal::NotFound { name: tenant.name() }.into());
        }
        Ok(Response::new(ListSshKeysResponse { ssh_keys: ssh_key::list(&view, &tenant) }))
    }

    async fn delete_ssh_key(
        &self,
        request: Request<DeleteSshKeyRequest>,
    ) -> Result<Response<DeleteSshKeyResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let (id, tenant) = (validate::ssh_key_id("name", &request.name)?, own_tenant());
        self.answer_once(&call, |cx, view| {
            Ok((ssh_key::delete(cx, view, tenant.as_ref(), &id)?, ()))
        })
        .await?;
        Ok(Response::new(DeleteSshKeyResponse {}))
    }
}

fn own_tenant() -> Option<TenantId> {
    tenancy::tenant().map(|id| TenantId::trusted(&id))
}
