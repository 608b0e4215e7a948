//! Handlers of `drover.v1.BillingService`: orders, plan changes, suspension and termination.

use std::time::Duration;

use drover_proto::v1::billing_service_server::BillingService;
use drover_proto::v1::{
    AddAddressRequest, Address, ChangePlanRequest, ChangePlanResponse, ConsoleLink, Contract,
    CreateConsoleLinkRequest, DomainSpec, ExternalId, FindExternalIdRequest, Operation,
    OrderDomainRequest, RedeemConsoleLinkRequest, RedeemConsoleLinkResponse, RemoveAddressRequest,
    RemoveAddressResponse, SetExternalIdRequest, SetReverseDnsRequest, SuspendDomainRequest,
    SuspensionCause, TerminateDomainRequest, UndoTerminationRequest, UnsuspendDomainRequest,
};
use drover_types::{DomainId, HostName, check_line};
use tonic::{Request, Response, Status};

use super::domains::unsaved;
use crate::api::access::{ordering, redact, tenancy};
use crate::api::errors::{excerpt, invalid};
use crate::api::pipeline::decisions::preview;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::validate::{self, at};
use crate::model::{Collection, PlanRecord, TENANT_LABEL};
use crate::store::View;
use crate::workflows::account::order::{self as tenant_order, TenantOrder};
use crate::workflows::billing::change_plan::{PlanChange, change_plan};
use crate::workflows::billing::order::{Choices, Order};
use crate::workflows::billing::{address, contract, external_id, plan, quote};
use crate::workflows::domain::create::{self, NewDomain};
use crate::workflows::{AcceptedOperation, Context, Refusal, known_tenant};

/// How long a termination can be undone.
const UNDO_DEFAULT: Duration = Duration::from_secs(7 * 24 * 3600);
const UNDO_MAX: Duration = Duration::from_secs(90 * 24 * 3600);

#[tonic::async_trait]
impl BillingService for Service {
    async fn order_domain(
        &self,
        request: Request<OrderDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        let mut request = request.into_inner();
        let hash = super::password_hash::take_root_password(
            &request.request_id,
            &mut request.root_password,
        )
        .await?;
        let call = Call::take(&mut request)?;
        ordering::claim_order(&mut request)?;
        validate::order(&request)?;
        let given = TenantOrder {
            request: &request,
            root_password_hash: hash.as_deref(),
            is_by_tenant: tenancy::is_tenant(),
        };
        let order = |cx: &Context<'_>, view: &View| {
            self.order(cx, view, &given).map(create::for_order).map_err(with_order_field_names)
        };
        if !request.validate_only {
            return Ok(Response::new(self.begin_with_view(&call, order).await?));
        }
        let operation = self.dry_run(|cx| {
            let AcceptedOperation { txn, operation } = order(cx, &self.view())?;
            unsaved(
                cx,
                AcceptedOperation { txn: ordering::admit(cx, &self.view(), txn)?, operation },
            )
        });
        Ok(Response::new(redact::operation(operation.await?)))
    }

    async fn suspend_domain(
        &self,
        request: Request<SuspendDomainRequest>,
    ) -> Result<Response<Contract>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let reason = &drover_types::to_line(&request.reason);
        if reason.is_empty() {
            return Err(
                invalid("reason", "", "a non-empty reason, which is shown to the tenant").into()
            );
        }
        let suspend = match SuspensionCause::try_from(request.cause) {
            Ok(SuspensionCause::Unspecified | SuspensionCause::Billing) => contract::suspend,
            Ok(SuspensionCause::Abuse) => contract::suspend_for_abuse,
            other => {
                let given = other
                    .map_or_else(|_| request.cause.to_string(), |cause| cause.as_str_name().into());
                let expected = "SUSPENSION_CAUSE_BILLING or SUSPENSION_CAUSE_ABUSE";
                return Err(invalid("cause", &given, expected).into());
            }
        };
        Ok(Response::new(self.answer_once(&call, |cx, _| suspend(cx, &id, reason)).await?))
    }

    async fn unsuspend_domain(
        &self,
        request: Request<UnsuspendDomainRequest>,
    ) -> Result<Response<Contract>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let cause = SuspensionCause::try_from(request.cause)
            .map_err(|_| invalid("cause", &request.cause.to_string(), "a SuspensionCause"))?;
        let contract = self.answer_once(&call, |cx, _| match cause {
            SuspensionCause::Unspecified => contract::unsuspend(cx, &id),
            cause => contract::lift(cx, &id, cause),
        });
        Ok(Response::new(contract.await?))
    }

    async fn change_plan(
        &self,
        request: Request<ChangePlanRequest>,
    ) -> Result<Response<ChangePlanResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let plan_id = validate::plan_id("plan", &request.plan)?;
        validate::add_ons("add_ons", request.add_ons)?;
        ordering::check_plan_options(&request)?;
        let change = |cx: &Context<'_>, view: &_| {
            let plan = plan::get(cx.world, &plan_id, request.version)?;
            ordering::check_plan_change(cx.world, &id, &plan, &request)?;
            let ChangePlanRequest { add_ons, keep_disk, start, keep_price, .. } = request;
            let change = PlanChange {
                plan: &plan,
                add_ons,
                keep_disk,
                start,
                keep_price,
                redact: redact::terms,
            };
            let (txn, answer) = change_plan(cx, view, &id, change)?;
            for (expected, actual) in [
                (&request.expected_price, &answer.price),
                (&request.expected_backup_price, &answer.backup_price),
            ] {
                quote::check_price(&plan.name, expected.as_ref(), actual.as_ref())?;
            }
            let (txn, expiring_backups) = crate::workflows::backup::expiry::announce(cx, txn);
            let answer = ChangePlanResponse { expiring_backups, ..answer };
            Ok((txn.present::<PlanRecord>(plan_id.as_str()), answer))
        };
        if !request.validate_only {
            return Ok(Response::new(self.answer_once(&call, change).await?));
        }
        let answer = self.dry_run(|cx| {
            let (txn, answer) = change(cx, &self.view())?;
            drop(preview(cx, ordering::admit(cx, &self.view(), txn)?)?);
            Ok(ChangePlanResponse { operation: String::new(), ..answer })
        });
        Ok(Response::new(answer.await?))
    }

    async fn terminate_domain(
        &self,
        request: Request<TerminateDomainRequest>,
    ) -> Result<Response<Contract>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let undo = match &request.undo_period {
            Some(given) if *given == prost_types::Duration::default() => Duration::ZERO,
            given => validate::duration("undo_period", given.as_ref(), UNDO_DEFAULT, UNDO_MAX)?,
        };
        let undo_ms = validate::ms(undo).cast_signed();
        Ok(Response::new(
            self.answer_once(&call, |cx, _| contract::terminate(cx, &id, undo_ms)).await?,
        ))
    }

    async fn undo_termination(
        &self,
        request: Request<UndoTerminationRequest>,
    ) -> Result<Response<Contract>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        Ok(Response::new(
            self.answer_once(&call, |cx, _| contract::undo_termination(cx, &id)).await?,
        ))
    }

    async fn add_address(
        &self,
        request: Request<AddAddressRequest>,
    ) -> Result<Response<Address>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        Ok(Response::new(self.answer_once(&call, |cx, _| address::add(cx, &id, &request)).await?))
    }

    async fn remove_address(
        &self,
        request: Request<RemoveAddressRequest>,
    ) -> Result<Response<RemoveAddressResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        self.once(&call, |cx| address::remove(cx, &id, &request.address)).await?;
        Ok(Response::new(RemoveAddressResponse {}))
    }

    async fn set_reverse_dns(
        &self,
        request: Request<SetReverseDnsRequest>,
    ) -> Result<Response<Contract>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let name = match request.host_name.trim() {
            "" => String::new(),
            name => HostName::parse(name).map_err(at("host_name"))?.to_string(),
        };
        Ok(Response::new(
            self.answer_once(&call, |cx, _| {
                address::set_reverse_dns(cx, &id, &request.address, &name)
            })
            .await
            .map(redact::contract)?,
        ))
    }

    async fn create_console_link(
        &self,
        request: Request<CreateConsoleLinkRequest>,
    ) -> Result<Response<ConsoleLink>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        self.create_link(&call, &id).await.map(Response::new)
    }

    async fn redeem_console_link(
        &self,
        request: Request<RedeemConsoleLinkRequest>,
    ) -> Result<Response<RedeemConsoleLinkResponse>, Status> {
        self.redeem_link(&request.get_ref().secret).await.map(Response::new)
    }

    async fn set_external_id(
        &self,
        request: Request<SetExternalIdRequest>,
    ) -> Result<Response<ExternalId>, Status> {
        let (call, request) = Call::split(request)?;
        let SetExternalIdRequest { name, external_id, .. } = request;
        check_line(&name).map_err(at("name"))?;
        let (kind, id) = name.split_once('/').unwrap_or((&name, ""));
        let resource = (collection("name", kind)?, id);
        self.answer_once(&call, |cx, view| {
            Ok((external_id::set(cx, view, resource, &external_id)?, ()))
        })
        .await?;
        Ok(Response::new(ExternalId { name, external_id }))
    }

    async fn find_external_id(
        &self,
        request: Request<FindExternalIdRequest>,
    ) -> Result<Response<ExternalId>, Status> {
        let request = request.into_inner();
        let kind = collection("collection", &request.collection)?;
        let (tenant, whose) = match request.tenant.as_str() {
            "" => (String::new(), "no tenant"),
            name => (validate::tenant_id("tenant", name)?.to_string(), name),
        };
        let world = self.cluster_snapshot().await?.world;
        let missing = || Refusal::NotFound {
            name: format!(
                "{}/… of {whose} with the external id {:?}",
                kind.name(),
                excerpt(&request.external_id)
            ),
        };
        let id = world.find_external_id(kind, &tenant, &request.external_id).ok_or_else(missing)?;
        Ok(Response::new(ExternalId {
            name: format!("{}/{id}", kind.name()),
            external_id: request.external_id,
        }))
    }
}

impl Service {
    /// Creates the domain that an order describes.
    fn order(
        &self,
        cx: &Context<'_>,
        view: &View,
        given: &TenantOrder<'_>,
    ) -> Result<AcceptedOperation, Refusal> {
        let order = given.request;
        let (tenant_id, plan_id) = (
            validate::tenant_id("tenant", &order.tenant)?,
            validate::plan_id("plan", &order.plan)?,
        );
        validate::image("image", &order.image)?;
        let id = validate::maybe_domain("name", &order.name)?.unwrap_or_else(|| unused_id(cx));
        known_tenant(cx.world, &tenant_id)?;
        // Check for a duplicate first: the original order may have used up the quota, capacity or
        // addresses.
        if let Some(stored) =
            cx.world.find_external_id(Collection::Domains, tenant_id.as_str(), &order.external_id)
        {
            return Err(Refusal::ExternalIdTaken {
                name: DomainId::name_of(stored),
                external_id: order.external_id.clone(),
            });
        }
        let plan = plan::get(cx.world, &plan_id, 0)?;
        ordering::check_plan(&plan)?;
        quote::check_price(&plan.name, order.expected_price.as_ref(), plan.price.as_ref())?;
        let choices = Choices {
            without_ipv4: order.without_ipv4,
            without_ipv6: order.without_ipv6,
            primary_addresses: order.primary_addresses.clone(),
            ..validate::choices(
                &tenant_order::location(cx, view, order),
                &order.network,
                order.add_ons,
            )?
        };
        let resolved = Order::new(cx.world, &plan, choices)?;
        let mut labels = order.labels.clone();
        labels.insert(TENANT_LABEL.to_owned(), tenant_id.to_string());
        let spec = DomainSpec {
            cloud_init: Some(order.cloud_init.clone().unwrap_or_default()),
            labels,
            root_login: order.root_login,
            ..resolved.spec(&order.image)
        };
        let (spec, addresses) = validate::spec(cx, Some(&spec))?;
        let new = NewDomain {
            id,
            spec,
            addresses,
            only: None,
            leave_stopped: order.leave_stopped,
            external_id: order.external_id.clone(),
            contract: None,
            import_source: String::new(),
        };
        tenant_order::place(cx, view, &resolved, new, given)
    }
}

fn unused_id(cx: &Context<'_>) -> DomainId {
    loop {
        let id = DomainId::trusted(&format!("vps-{:.8}", cx.ids.uuid()));
        if !cx.world.whole().domains.contains_key(&id) {
            return id;
        }
    }
}

/// Maps the domain spec field in a validation error to the corresponding field of the order.
fn with_order_field_names(mut refusal: Refusal) -> Refusal {
    if let Refusal::Invalid { field, .. } = &mut refusal {
        *field = match field.trim_start_matches("domain.spec.") {
            "disks[0].size_bytes" => "plan.disk_bytes",
            "disks[0].image" => "image",
            "interfaces[0].network" => "network",
            other => other,
        }
        .to_owned();
    }
    refusal
}

fn collection(field: &str, name: &str) -> Result<Collection, Refusal> {
    let found = Collection::ALL.into_iter().find(|collection| collection.name() == name);
    found.ok_or_else(|| {
        invalid(
            field,
            name,
            &format!("one of {}", Collection::ALL.map(Collection::name).join(", ")),
        )
    })
}
