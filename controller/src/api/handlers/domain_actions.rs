//! Handlers of `drover.v1.DomainActionService`.

use drover_proto::v1::domain_action_service_server::DomainActionService;
use drover_proto::v1::{
    Domain, EjectMediumRequest, EnterRescueRequest, EnterRescueResponse, InsertMediumRequest,
    Operation, RestartDomainRequest, SetAliasAddressesRequest, SetFirewallRequest,
    SetHostNameRequest, SetHostNameResponse, SetSystemRequest,
};
use drover_types::{CD_DRIVES, DomainId, GRACE_DEFAULT, GRACE_MAX, HostName};
use tonic::{Request, Response, Status};

use super::password_hash;
use crate::api::access::privileged;
use crate::api::errors::{Fault, invalid};
use crate::api::pipeline::present;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::model::{DomainRecord, ResourceRow};
use crate::store::View;
use crate::workflows::billing::address;
use crate::workflows::domain::firewall::set_firewall;
use crate::workflows::domain::host_name::set_host_name;
use crate::workflows::domain::rescue::{self, RescueImage};
use crate::workflows::domain::restart::{self, Restart};
use crate::workflows::domain::{media, password, set_system};
use crate::workflows::{
    AcceptedOperation, Context, Refusal, check_resource_etag, require_idle_domain, settings,
};

#[tonic::async_trait]
impl DomainActionService for Service {
    async fn restart_domain(
        &self,
        request: Request<RestartDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let given = request.grace_period.as_ref();
        let grace = validate::duration("grace_period", given, GRACE_DEFAULT, GRACE_MAX)?;
        let grace_ms = if request.force { 0 } else { validate::ms(grace) };
        let restart = |cx: &Context<'_>, _: &str| {
            restart::restart_domain(cx, &id, grace_ms, request.boot_from_cd)
        };
        Ok(Response::new(self.begin_interrupting(&call, (&id, "", "restart"), restart).await?))
    }

    async fn enter_rescue(
        &self,
        request: Request<EnterRescueRequest>,
    ) -> Result<Response<EnterRescueResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let image = match request.image.as_str() {
            "" => None,
            name => Some(validate::image("image", name)?),
        };
        let plain = password_hash::generate_password()?;
        let hash = password_hash::for_guest(plain.clone()).await?;
        // The operation of an earlier call with this request id has another password.
        let mut begun = Vec::new();
        let enter = |cx: &Context<'_>, view: &View| -> Result<AcceptedOperation, Refusal> {
            let default = settings::get(view).rescue_image;
            let image = match &image {
                None => RescueImage::Default(&default),
                Some(image) if crate::api::access::tenancy::is_tenant() => {
                    RescueImage::OfTenant(image)
                }
                Some(image) => RescueImage::Chosen(image),
            };
            let accepted = authorised(cx, rescue::enter_rescue(cx, &id, image, &hash)?)?;
            begun.push(accepted.operation.name());
            Ok(accepted)
        };
        let operation = self.begin_with_view(&call, enter).await?;
        Ok(Response::new(EnterRescueResponse {
            password: if begun.contains(&operation.name) { plain } else { String::new() },
            operation: operation.name,
            user: password::ROOT.to_owned(),
        }))
    }

    async fn insert_medium(
        &self,
        request: Request<InsertMediumRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let (image, drive) = (validate::image("image", &request.image)?, drive(request.drive)?);
        let insert = |cx: &Context<'_>| media::insert_medium(cx, &id, &image, drive);
        Ok(Response::new(self.begin(&call, insert).await?))
    }

    async fn eject_medium(
        &self,
        request: Request<EjectMediumRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let (id, drive) = (validate::domain("name", &request.name)?, drive(request.drive)?);
        let eject = |cx: &Context<'_>| media::eject_medium(cx, &id, drive);
        Ok(Response::new(self.begin(&call, eject).await?))
    }

    async fn set_firewall(
        &self,
        request: Request<SetFirewallRequest>,
    ) -> Result<Response<Domain>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let firewall = validate::owners_firewall(&request)?;
        self.once(&call, |cx| set_firewall(cx, &id, &firewall, &request.etag)).await?;
        Ok(Response::new(self.changed_domain(&id)?))
    }

    async fn set_alias_addresses(
        &self,
        request: Request<SetAliasAddressesRequest>,
    ) -> Result<Response<Domain>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let network = validate::network_id("network", &request.network)?;
        let addresses = validate::alias_addresses(&request.addresses)?;
        self.once(&call, |cx| {
            check_resource_etag(
                &ResourceRow::Domain(require_idle_domain(cx, &id)?),
                &request.etag,
            )?;
            address::set_aliases(cx, &id, &network, &addresses)
        })
        .await?;
        Ok(Response::new(self.changed_domain(&id)?))
    }

    async fn set_host_name(
        &self,
        request: Request<SetHostNameRequest>,
    ) -> Result<Response<SetHostNameResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let name = HostName::normalize(&request.host_name).map_err(validate::at("host_name"))?;
        self.once(&call, |cx| set_host_name(cx, &id, &name)).await?;
        Ok(Response::new(SetHostNameResponse { host_name: name.as_str().to_owned() }))
    }

    async fn set_system(
        &self,
        request: Request<SetSystemRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let system = Some(validate::system(request.system)?);
        let SetSystemRequest { boot_from_cd, clear_tpm, .. } = request;
        let pending = drover_proto::store::v1::PendingSystem { system, boot_from_cd, clear_tpm };
        let set = |cx: &Context<'_>| {
            // Any tenant can mount an ISO, so any may choose the devices that its installer needs.
            let is_allowed = cx.world.domains.get(&id).is_none_or(|row| {
                cx.world.sales.plan_of(&row.value).is_some_and(|plan| plan.allows_system_change())
                    || set_system::changes_only_devices(&row.value, &pending)
            });
            if crate::api::access::tenancy::is_tenant() && !is_allowed {
                let message =
                    "the server's plan does not allow this change: ask the provider".into();
                return Err(Refusal::Forbidden { field: "system".into(), message });
            }
            authorised(cx, set_system::set_system(cx, &id, pending)?)
        };
        Ok(Response::new(self.begin(&call, set).await?))
    }
}

/// Checks that the caller may make the change that a restart defers.
pub(super) fn authorised(cx: &Context<'_>, restart: Restart) -> Result<AcceptedOperation, Refusal> {
    privileged::check_change(cx.world, &restart.preview)?;
    Ok(restart.accepted)
}

fn drive(given: u32) -> Result<u32, Refusal> {
    match given <= u32::from(CD_DRIVES) {
        true => Ok(given.max(1)),
        false => Err(invalid("drive", &given.to_string(), &format!("1 to {CD_DRIVES}"))),
    }
}

impl Service {
    /// The domain after a change that this controller has committed.
    fn changed_domain(&self, id: &DomainId) -> Result<Domain, Fault> {
        let row = self.view().get::<DomainRecord>(id.as_str());
        let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
        let cluster = self.hub.cluster_snapshot(&self.store)?;
        Ok(present::domain(&row, &cluster.world, &cluster.observed))
    }
}
