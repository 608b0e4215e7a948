//! Handlers of `drover.v1.AccountService`: the resources of a tenant that orders for itself.

mod list;
mod operations;
mod resource;
mod stock;

use drover_proto::v1::account_service_server::AccountService;
use drover_proto::v1::{
    CreatePlacementGroupRequest, CreateSharedFirewallRequest, DeletePlacementGroupRequest,
    DeleteSharedFirewallRequest, ListResourcesRequest, ListResourcesResponse, ResourceMetadata,
    ResourceReference, SetMetadataRequest, SetPlacementGroupRequest, UpdateSharedFirewallRequest,
};
use tonic::{Request, Response, Status};

use crate::api::access::{ordering, tenant_images};
use crate::api::errors::invalid;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::workflows::account::firewall::{self, FirewallChange};
use crate::workflows::account::{metadata, placement_group};

type Reference = Result<Response<ResourceReference>, Status>;
type CopyField = fn(&mut ResourceMetadata, &ResourceMetadata);

const PATHS: [(&str, CopyField); 5] = [
    ("display_name", |to, from| to.display_name.clone_from(&from.display_name)),
    ("labels", |to, from| to.labels.clone_from(&from.labels)),
    ("description", |to, from| to.description.clone_from(&from.description)),
    ("delete_protection", |to, from| to.delete_protection = from.delete_protection),
    ("reinstall_protection", |to, from| to.reinstall_protection = from.reinstall_protection),
];

#[tonic::async_trait]
impl AccountService for Service {
    async fn list_resources(
        &self,
        request: Request<ListResourcesRequest>,
    ) -> Result<Response<ListResourcesResponse>, Status> {
        Ok(Response::new(self.resource_list(request.get_ref(), request.metadata()).await?))
    }

    async fn set_metadata(
        &self,
        request: Request<SetMetadataRequest>,
    ) -> Result<Response<ResourceMetadata>, Status> {
        let (call, request) = Call::split(request)?;
        let tenant = ordering::account("tenant", &request.tenant)?;
        validate::metadata(request.metadata.as_ref())?;
        let (given, paths) =
            (request.metadata.unwrap_or_default(), request.update_mask.unwrap_or_default().paths);
        let fields: Option<Vec<_>> =
            paths.iter().map(|path| PATHS.iter().find(|(known, _)| known == path)).collect();
        let Some(fields) =
            fields.filter(|all| !all.is_empty() || given == ResourceMetadata::default())
        else {
            let expected = format!("one or more of {}", PATHS.map(|(path, _)| path).join(", "));
            return Err(invalid("update_mask", &paths.join(","), &expected).into());
        };
        let updated = self.answer_once(&call, |cx, view| {
            if let Ok(id) = drover_types::ImageId::from_name(&request.name) {
                tenant_images::check_own(cx, &id)?;
            }
            metadata::update(cx, view, (tenant.as_str(), &request.name), &request.etag, |stored| {
                fields.iter().for_each(|(_, copy)| copy(stored, &given));
            })
        });
        Ok(Response::new(updated.await?))
    }

    async fn create_shared_firewall(
        &self,
        request: Request<CreateSharedFirewallRequest>,
    ) -> Reference {
        let (call, request) = Call::split(request)?;
        let (tenant, given) =
            (ordering::account("tenant", &request.tenant)?, request.metadata.as_ref());
        validate::metadata(given)?;
        let change = FirewallChange {
            rules: Some(validate::shared_rules(request.rules)?),
            apply_to: validate::firewall_targets("apply_to", request.apply_to)?,
            ..FirewallChange::default()
        };
        let created =
            self.answer_once(&call, |cx, view| firewall::create(cx, view, &tenant, given, &change));
        Ok(Response::new(created.await?))
    }

    async fn update_shared_firewall(
        &self,
        request: Request<UpdateSharedFirewallRequest>,
    ) -> Reference {
        let (call, request) = Call::split(request)?;
        let rules = validate::shared_rules(request.rules)?;
        let change = FirewallChange {
            rules: (request.clear_rules || !rules.is_empty()).then_some(rules),
            apply_to: validate::firewall_targets("apply_to", request.apply_to)?,
            remove_from: validate::firewall_targets("remove_from", request.remove_from)?,
        };
        let updated = self.answer_once(&call, |cx, _| {
            ordering::check_own(cx.world, &request.name)?;
            firewall::update(cx, &request.name, &change, &request.etag)
        });
        Ok(Response::new(updated.await?))
    }

    async fn delete_shared_firewall(
        &self,
        request: Request<DeleteSharedFirewallRequest>,
    ) -> Reference {
        let (call, request) = Call::split(request)?;
        let deleted = self.answer_once(&call, |cx, _| {
            ordering::check_own(cx.world, &request.name)?;
            firewall::delete(cx, &request.name)
        });
        Ok(Response::new(deleted.await?))
    }

    async fn create_placement_group(
        &self,
        request: Request<CreatePlacementGroupRequest>,
    ) -> Reference {
        let (call, request) = Call::split(request)?;
        let (tenant, given) =
            (ordering::account("tenant", &request.tenant)?, request.metadata.as_ref());
        validate::metadata(given)?;
        let created =
            self.answer_once(&call, |cx, view| placement_group::create(cx, view, &tenant, given));
        Ok(Response::new(created.await?))
    }

    async fn set_placement_group(&self, request: Request<SetPlacementGroupRequest>) -> Reference {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let updated = self
            .answer_once(&call, |cx, _| placement_group::set(cx, &id, &request.placement_group));
        Ok(Response::new(updated.await?))
    }

    async fn delete_placement_group(
        &self,
        request: Request<DeletePlacementGroupRequest>,
    ) -> Reference {
        let (call, request) = Call::split(request)?;
        let deleted = self.answer_once(&call, |cx, _| {
            ordering::check_own(cx.world, &request.name)?;
            placement_group::delete(cx, &request.name)
        });
        Ok(Response::new(deleted.await?))
    }
}
