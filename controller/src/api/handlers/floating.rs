//! Handlers of `drover.v1.FloatingAddressService`: addresses that move between a tenant's domains.

use drover_proto::v1::floating_address_service_server::FloatingAddressService;
use drover_proto::v1::{
    CreateFloatingAddressRequest, DeleteFloatingAddressRequest, DeleteFloatingAddressResponse,
    FloatingAddress, GetFloatingAddressRequest, ListFloatingAddressesRequest,
    ListFloatingAddressesResponse, UpdateFloatingAddressRequest,
};
use drover_types::{DomainId, FloatingAddressId, LocationId, TenantId};
use tonic::{Request, Response, Status};

use crate::api::access::ordering;
use crate::api::access::{redact, tenant_networks};
use crate::api::errors::Fault;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::{page, validate};
use crate::model::{FloatingAddressRecord, World};
use crate::store::Versioned;
use crate::workflows::Refusal;
use crate::workflows::account::{location_or_default, metadata, order};
use crate::workflows::network::floating;

const COLLECTION: &str = "floatingAddresses";

#[tonic::async_trait]
impl FloatingAddressService for Service {
    async fn create_floating_address(
        &self,
        request: Request<CreateFloatingAddressRequest>,
    ) -> Result<Response<FloatingAddress>, Status> {
        let (call, request) = Call::split(request)?;
        let mut given = request.floating_address.unwrap_or_default();
        let id = validate::floating_address_id("floating_address.name", &given.name)?;
        tenant_networks::claim_floating(&mut given)?;
        let described = request.metadata.as_ref();
        validate::metadata(described)?;
        ordering::check_field(&self.view(), "metadata", described.is_some())?;
        ordering::check_field(&self.view(), "location", !request.location.is_empty())?;
        validate::maybe_location("location", &request.location)?;
        ordering::check_field(&self.view(), "floating_address.primary", given.primary)?;
        let (mut location, mut is_orderable) = (request.location, false);
        if given.network.is_empty() {
            let world = self.cluster_snapshot().await?.world;
            let domain =
                DomainId::from_name(&given.domain).ok().and_then(|id| world.domains.get(&id));
            let domain = domain.map(|row| &row.value);
            let mut network = match floating::primary::kept_from(&world, &given) {
                Some((domain, address)) => floating::primary::network_of(domain, address),
                None => domain.and_then(|domain| order::network_for(&world, domain, given.ipv6)),
            };
            is_orderable = network.is_none() && ordering::may_order(&self.view());
            if let Some(id) = domain.and_then(|domain| world.location_of(domain)) {
                location = LocationId::name_of(id);
            }
            if is_orderable || !location.is_empty() {
                location = location_or_default(&world, &location)?;
            }
            if is_orderable {
                network = order::floating_network(
                    &world,
                    TenantId::bare(&given.tenant),
                    &location,
                    given.ipv6,
                );
                if given.primary && given.ipv6 {
                    network = network.map(|name| order::with_plans_prefix(&world, name, &location));
                }
            }
            given.network = network.cloned().unwrap_or_default();
        }
        let given = validate::floating_address(given)?;
        self.answer_once(&call, |cx, view| {
            tenant_networks::check_allocation(cx.world, &given, is_orderable)?;
            if given.primary {
                check_ordered(cx.world, &given.domain)?;
            }
            let txn =
                floating::create(cx, &id, &given)?.amend(|row: &mut FloatingAddressRecord| {
                    if row.location.is_empty() {
                        row.location.clone_from(&location);
                    }
                });
            Ok((metadata::attach(cx, view, txn, (&given.tenant, &id.name()), described)?, ()))
        })
        .await?;
        Ok(Response::new(self.floating_address(&id).await?))
    }

    async fn get_floating_address(
        &self,
        request: Request<GetFloatingAddressRequest>,
    ) -> Result<Response<FloatingAddress>, Status> {
        let id = validate::floating_address_id("name", &request.get_ref().name)?;
        Ok(Response::new(self.floating_address(&id).await?))
    }

    async fn list_floating_addresses(
        &self,
        request: Request<ListFloatingAddressesRequest>,
    ) -> Result<Response<ListFloatingAddressesResponse>, Status> {
        let request = request.into_inner();
        let size = page::size(request.page_size);
        let after = page::after(&request.page_token, COLLECTION)?;
        let rows = self.read().await?.list::<FloatingAddressRecord>("", &after, size + 1);
        let (floating_addresses, next_page_token) =
            page::fill(rows, size, COLLECTION, |row| row.value.id.clone(), present);
        Ok(Response::new(ListFloatingAddressesResponse { floating_addresses, next_page_token }))
    }

    async fn update_floating_address(
        &self,
        request: Request<UpdateFloatingAddressRequest>,
    ) -> Result<Response<FloatingAddress>, Status> {
        let (call, request) = Call::split(request)?;
        let given = request.floating_address.unwrap_or_default();
        let id = validate::floating_address_id("floating_address.name", &given.name)?;
        let change =
            validate::floating_change(&given, &request.update_mask.unwrap_or_default().paths)?;
        self.once(&call, |cx| {
            tenant_networks::check_floating(cx.world, &id)?;
            let stored = cx.world.floating_addresses.get(id.as_str());
            let primary =
                stored.and_then(|row| row.value.floating_address.as_ref()).filter(|it| it.primary);
            if let Some((primary, next)) = primary.zip(change.domain.as_ref()) {
                ordering::check_field(&self.view(), "floating_address.domain", true)?;
                check_ordered(cx.world, &primary.domain)?;
                check_ordered(cx.world, next)?;
            }
            floating::update(cx, &id, &request.etag, &change)
        })
        .await?;
        Ok(Response::new(self.floating_address(&id).await?))
    }

    async fn delete_floating_address(
        &self,
        request: Request<DeleteFloatingAddressRequest>,
    ) -> Result<Response<DeleteFloatingAddressResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::floating_address_id("name", &request.name)?;
        self.once(&call, |cx| {
            tenant_networks::check_floating(cx.world, &id)?;
            floating::delete(cx, &id, &request.etag)
        })
        .await?;
        Ok(Response::new(DeleteFloatingAddressResponse {}))
    }
}

impl Service {
    async fn floating_address(&self, id: &FloatingAddressId) -> Result<FloatingAddress, Fault> {
        let row = self.read().await?.get(id.as_str());
        Ok(present(&row.ok_or_else(|| Refusal::NotFound { name: id.name() })?))
    }
}

/// The addresses of a domain that the billing system sold stay under its control.
fn check_ordered(world: &World, domain: &str) -> Result<(), Refusal> {
    DomainId::from_name(domain).map_or(Ok(()), |id| ordering::check_ordered(world, &id))
}

fn present(row: &Versioned<FloatingAddressRecord>) -> FloatingAddress {
    redact::floating_address(floating::present(row))
}
