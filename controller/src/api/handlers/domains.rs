//! Handlers of `drover.v1.DomainService`: the domain lifecycle, migration and guest access.

use drover_proto::v1::domain_service_server::DomainService;
use drover_proto::v1::{
    AddInterfaceRequest, ConsoleInput, ConsoleOutput, CreateDomainRequest, DeleteDomainRequest,
    Domain, EndRescueRequest, Firmware, GetDomainRequest, GetGuestRequest, Guest, GuestSystem,
    ListDomainsRequest, ListDomainsResponse, MigrateDomainRequest, Operation, OperationState,
    ReinstallDomainRequest, RemoveInterfaceRequest, RescueDomainRequest, ResizeDomainRequest,
    RestoredSystem, SaveDomainRequest, ScreenInput, ScreenOutput, SetGuestPasswordRequest,
    SetGuestPasswordResponse, StartDomainRequest, StopDomainRequest, UpdateDomainRequest,
    UpgradeVmmRequest, UpgradeVmmResponse,
};
use tonic::{Request, Response, Status, Streaming};

use super::console::Outputs;
use super::domain_actions::authorised;
use super::guest;
use crate::api::access::ordering;
use crate::api::access::{privileged, redact, tenancy, tenant_networks};
use crate::api::errors::{Fault, excerpt, invalid};
use crate::api::pipeline::decisions::preview;
use crate::api::pipeline::present;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::model::DomainRecord;
use crate::workflows::billing::remove_interface::remove_interface;
use crate::workflows::domain::create::{NewDomain, create_domain};
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::reinstall::{self, Reinstall};
use crate::workflows::domain::start::{StartOptions, start_domain_with};
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::domain::update::update_domain;
use crate::workflows::domain::{hot_add, rescue, resize, save};
use crate::workflows::migration::migrate_to_pool;
use crate::workflows::{AcceptedOperation, Context, Refusal, billing, network};
use drover_types::{GRACE_DEFAULT, GRACE_MAX, NodeId};

#[tonic::async_trait]
impl DomainService for Service {
    type AttachConsoleStream = Outputs<ConsoleOutput>;
    type AttachScreenStream = Outputs<ScreenOutput>;

    async fn create_domain(
        &self,
        request: Request<CreateDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let given = request.domain.clone().unwrap_or_default();
        let id = validate::domain("domain.name", &given.name)?;
        let only = validate::maybe_node("node", &request.node)?;
        privileged::check_new_domain(&request)?;
        validate::import_source(&given.import_source, request.leave_stopped)?;
        let (spec, is_used) = network::requested_pools(&request);
        let create = |cx: &Context<'_>| -> Result<AcceptedOperation, Refusal> {
            let (spec, addresses) = validate::spec_with_pools(cx, spec.as_ref(), &is_used)?;
            let contract = given.contract.as_ref().filter(|contract| !contract.plan.is_empty());
            let new = NewDomain {
                id: id.clone(),
                spec,
                addresses,
                only: only.clone(),
                leave_stopped: request.leave_stopped,
                external_id: given.external_id.clone(),
                contract: None,
                import_source: given.import_source.clone(),
            };
            let Some(contract) = contract else { return create_domain(cx, &new) };
            let plan = validate::plan_id("domain.contract.plan", &contract.plan)?;
            let add_ons = validate::add_ons("domain.contract.add_ons", contract.add_ons)?;
            let (version, reset_day) = (contract.plan_version, contract.traffic_reset_day);
            billing::order::create_domain_on(cx, new, (&plan, version), add_ons, reset_day)
        };
        if request.validate_only {
            return Ok(Response::new(self.dry_run(|cx| unsaved(cx, create(cx)?)).await?));
        }
        let operation = self.begin(&call, create).await?;
        Ok(Response::new(operation))
    }

    async fn update_domain(
        &self,
        request: Request<UpdateDomainRequest>,
    ) -> Result<Response<Domain>, Status> {
        let (call, request) = Call::split(request)?;
        let UpdateDomainRequest { domain, update_mask, etag, validate_only, .. } = request;
        let given = domain.unwrap_or_default();
        let id = validate::domain("domain.name", &given.name)?;
        let mut spec = given.spec.unwrap_or_default();
        let fields = validate::update(&mut spec, &update_mask.unwrap_or_default().paths)?;
        privileged::check_import(fields.import_source)?;
        if fields.import_source && !given.import_source.is_empty() {
            let (value, expected) =
                (excerpt(&given.import_source), "an empty value, which ends the import");
            return Err(invalid("domain.import_source", &value, expected).into());
        }
        let update = |cx: &Context<'_>| update_domain(cx, &id, &spec, fields, &etag);
        let domain = match validate_only {
            true => self.preview_update(&id, update).await?,
            false => self.commit_update(&call, &id, update).await?,
        };
        Ok(Response::new(domain))
    }

    async fn get_domain(
        &self,
        request: Request<GetDomainRequest>,
    ) -> Result<Response<Domain>, Status> {
        let id = validate::domain("name", &request.get_ref().name)?;
        let view = self.read().await?;
        let row = view
            .get::<DomainRecord>(id.as_str())
            .ok_or_else(|| Refusal::NotFound { name: id.name() })?;
        let usage = self.usages(&[&row.value]).await.pop().unwrap_or_default();
        let world = self.hub.cluster_snapshot(&self.store).map_err(Fault::from)?.world;
        // Lists omit these, which repeat the rules of shared firewalls for each domain.
        let interface_firewalls =
            redact::interface_firewalls(world.interface_firewalls(&row.value));
        let domain = present::domain_with_usage(&row, &world, usage);
        Ok(Response::new(Domain { interface_firewalls, ..domain }))
    }

    async fn list_domains(
        &self,
        request: Request<ListDomainsRequest>,
    ) -> Result<Response<ListDomainsResponse>, Status> {
        Ok(Response::new(self.domain_list(request.into_inner()).await?))
    }

    async fn delete_domain(
        &self,
        request: Request<DeleteDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let operation = self
            .begin_interrupting(&call, (&id, &request.etag, "deletion"), |cx, etag| {
                ordering::check_ordered(cx.world, &id)?;
                delete_domain(cx, &id, etag, request.force)
            })
            .await?;
        Ok(Response::new(operation))
    }

    async fn start_domain(
        &self,
        request: Request<StartDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let operation = self
            .begin_interrupting(&call, (&id, "", "start"), |cx, _| {
                let (discard_saved, from_cd) = (request.discard_saved, request.boot_from_cd);
                start_domain_with(cx, &id, StartOptions { discard_saved, from_cd })
            })
            .await?;
        Ok(Response::new(operation))
    }

    async fn stop_domain(
        &self,
        request: Request<StopDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let given = request.grace_period.as_ref();
        let grace = validate::duration("grace_period", given, GRACE_DEFAULT, GRACE_MAX)?;
        let grace_ms = if request.force { 0 } else { validate::ms(grace) };
        let operation = self
            .begin_interrupting(&call, (&id, "", "stop"), |cx, _| stop_domain(cx, &id, grace_ms))
            .await?;
        Ok(Response::new(operation))
    }

    async fn migrate_domain(
        &self,
        request: Request<MigrateDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let to: Option<NodeId> = validate::maybe_node("to_node", &request.to_node)?;
        let limits = validate::limits(request.limits.as_ref())?;
        let change = validate::pool_change(&request.pool, &request.disks)?;
        let operation = self
            .begin(&call, |cx| migrate_to_pool(cx, &id, to.as_ref(), &limits, change.clone()))
            .await?;
        Ok(Response::new(operation))
    }

    async fn upgrade_vmm(
        &self,
        request: Request<UpgradeVmmRequest>,
    ) -> Result<Response<UpgradeVmmResponse>, Status> {
        let id = validate::domain("name", &request.get_ref().name)?;
        let response = self.relay_vmm_upgrade(&id).await?;
        self.audit_use(&id.name());
        Ok(response)
    }

    async fn add_interface(
        &self,
        request: Request<AddInterfaceRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let nic = request.interface.clone().unwrap_or_default();
        validate::interface_bridge("interface", &nic)?;
        validate::interface_device("interface", &nic)?;
        privileged::check_interface("interface", &nic)?;
        let add = |cx: &Context<'_>| {
            tenant_networks::check_interface(cx.world, &nic)?;
            hot_add::add_interface(cx, &id, &nic)
        };
        Ok(Response::new(self.begin(&call, add).await?))
    }

    async fn remove_interface(
        &self,
        request: Request<RemoveInterfaceRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let mac = request.mac.parse().map_err(validate::at("mac"))?;
        let remove = |cx: &Context<'_>| {
            tenant_networks::check_removal(cx.world, &id, mac)?;
            remove_interface(cx, &id, mac)
        };
        Ok(Response::new(self.begin(&call, remove).await?))
    }

    async fn resize_domain(
        &self,
        request: Request<ResizeDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let resize = validate::resize(&request)?;
        let operation = self.begin(&call, |cx| resize::resize_domain(cx, &id, &resize)).await?;
        Ok(Response::new(operation))
    }

    async fn reinstall_domain(
        &self,
        request: Request<ReinstallDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        let mut request = request.into_inner();
        let id = validate::domain("name", &request.name)?;
        let image = match request.image.as_str() {
            "" => None,
            name => Some(validate::image("image", name)?),
        };
        let cloud_init = request.cloud_init.as_ref();
        let cloud_init = cloud_init.map(|given| validate::cloud_init("cloud_init", given));
        let reinstall = Reinstall {
            disk: request.disk,
            image,
            keep_image: request.keep_image,
            cloud_init: cloud_init.transpose()?,
            clear_ssh_keys: request.clear_ssh_keys,
            clear_user_data: request.clear_user_data,
            system: restored_system(&request)?,
            root_password_hash: super::password_hash::take_root_password(
                &request.request_id,
                &mut request.root_password,
            )
            .await?,
        };
        let call = Call::take(&mut request)?;
        let operation = self
            .begin(&call, |cx| {
                let spec = cx.world.domains.get(&id).and_then(|row| row.value.spec.as_ref());
                if let Some(disk) = spec.and_then(|spec| spec.disks.get(reinstall.disk as usize)) {
                    ordering::check_overwrite(cx.world, std::slice::from_ref(&disk.volume))?;
                }
                match request.allow_restart {
                    true => authorised(cx, reinstall::reinstall_and_start(cx, &id, &reinstall)?),
                    false => reinstall::reinstall_domain(cx, &id, &reinstall),
                }
            })
            .await?;
        Ok(Response::new(operation))
    }

    async fn rescue_domain(
        &self,
        request: Request<RescueDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let image = validate::image("image", &request.image)?;
        let operation = self.begin(&call, |cx| rescue::rescue_domain(cx, &id, &image)).await?;
        Ok(Response::new(operation))
    }

    async fn end_rescue(
        &self,
        request: Request<EndRescueRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let operation = self
            .begin(&call, |cx| match request.allow_restart {
                true => rescue::end_rescue_and_start(cx, &id),
                false => rescue::end_rescue(cx, &id),
            })
            .await?;
        Ok(Response::new(operation))
    }

    async fn save_domain(
        &self,
        request: Request<SaveDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let operation = self.begin(&call, |cx| save::save_domain(cx, &id)).await?;
        Ok(Response::new(operation))
    }

    async fn get_guest(
        &self,
        request: Request<GetGuestRequest>,
    ) -> Result<Response<Guest>, Status> {
        let message = self.call_guest(&request.get_ref().name, guest::get()).await?;
        Ok(Response::new(message.guest.unwrap_or_default()))
    }

    async fn set_guest_password(
        &self,
        request: Request<SetGuestPasswordRequest>,
    ) -> Result<Response<SetGuestPasswordResponse>, Status> {
        Ok(Response::new(self.set_password(request.into_inner()).await?))
    }

    async fn attach_console(
        &self,
        request: Request<Streaming<ConsoleInput>>,
    ) -> Result<Response<Outputs<ConsoleOutput>>, Status> {
        self.console(request.into_inner()).await.map(Response::new)
    }

    async fn attach_screen(
        &self,
        request: Request<Streaming<ScreenInput>>,
    ) -> Result<Response<Outputs<ScreenOutput>>, Status> {
        self.screen(request.into_inner()).await.map(Response::new)
    }
}

/// Validates the settings that a client restores with its backup of the first disk.
fn restored_system(request: &ReinstallDomainRequest) -> Result<Option<RestoredSystem>, Refusal> {
    let Some(system) = &request.system else { return Ok(None) };
    if tenancy::is_tenant() {
        let message = "only the provider may choose a domain's firmware: omit the field".into();
        return Err(Refusal::Forbidden { field: "system".into(), message });
    }
    if !request.keep_image || request.disk != 0 || request.allow_restart {
        return Err(invalid("system", "set", "keep_image and disk 0, without allow_restart"));
    }
    let unknown =
        |field, value: i32| invalid(field, &value.to_string(), "one of the enum's values");
    GuestSystem::try_from(system.guest_system)
        .map_err(|_| unknown("system.guest_system", system.guest_system))?;
    Firmware::try_from(system.firmware).map_err(|_| unknown("system.firmware", system.firmware))?;
    let models = ("system.interface_models", &system.interface_models[..]);
    validate::device_kinds(("system.disk_buses", &system.disk_buses), models)?;
    if !system.image.is_empty() {
        validate::image("system.image", &system.image)?;
    }
    Ok(Some(system.clone()))
}

/// Builds the response to `validate_only`: the operation that would be created, without a name.
pub(super) fn unsaved(cx: &Context<'_>, begun: AcceptedOperation) -> Result<Operation, Refusal> {
    drop(preview(cx, begun.txn)?);
    let record = &begun.operation;
    Ok(Operation {
        kind: record.kind,
        target: record.target.clone(),
        state: OperationState::Succeeded.into(),
        status_message: format!("would be {}; nothing was changed", record.status_message),
        progress_percent: 100,
        create_time: record.create_time,
        warnings: record.warnings.clone(),
        ..Operation::default()
    })
}
