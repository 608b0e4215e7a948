//! Handlers of `drover.v1.NetworkService`: the subnets from which domains get addresses.

use drover_proto::v1::network_service_server::NetworkService;
use drover_proto::v1::{
    CreateNetworkRequest, DeleteNetworkRequest, DeleteNetworkResponse, GetNetworkRequest,
    ListAddressHoldersRequest, ListAddressHoldersResponse, ListNetworksRequest,
    ListNetworksResponse, Network, UpdateNetworkRequest, UpdatePortForwardsRequest,
    UpdatePortForwardsResponse,
};
use tonic::{Request, Response, Status};

use crate::api::access::{ordering, privileged, redact, tenant_networks};
use crate::api::errors::Fault;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::{page, validate};
use crate::model::{Collection, NetworkRecord, World};
use crate::session::ClusterSnapshot;
use crate::store::Versioned;
use crate::workflows::Refusal;
use crate::workflows::account::metadata;
use crate::workflows::billing::external_id;
use crate::workflows::network::{self, history, port_forwards};
use drover_types::{InterfaceAddress, NetworkId};

#[tonic::async_trait]
impl NetworkService for Service {
    async fn create_network(
        &self,
        request: Request<CreateNetworkRequest>,
    ) -> Result<Response<Network>, Status> {
        let (call, request) = Call::split(request)?;
        let mut given = request.network.unwrap_or_default();
        let id = validate::network_id("network.name", &given.name)?;
        tenant_networks::claim_network(&mut given)?;
        privileged::check_unencrypted(request.unencrypted)?;
        validate::default_encryption(&self.store.view(), &mut given, request.unencrypted)?;
        let network = validate::network(Some(&given))?;
        tenant_networks::check_settings(&Network::default(), &network)?;
        let external = given.external_id;
        let described = request.metadata.as_ref();
        validate::metadata(described)?;
        ordering::check_field(&self.view(), "metadata", described.is_some())?;
        self.answer_once(&call, |cx, view| {
            let txn = network::create(cx, &id, &network::with_whole_subnet(cx, network.clone()))?
                .amend(|row: &mut NetworkRecord| row.external_id.clone_from(&external));
            let txn = metadata::attach(cx, view, txn, (&network.tenant, &id.name()), described)?;
            Ok((
                external_id::claim(cx, txn, (Collection::Networks, id.as_str()), "", &external)?,
                (),
            ))
        })
        .await?;
        Ok(Response::new(self.network(&id).await?))
    }

    async fn get_network(
        &self,
        request: Request<GetNetworkRequest>,
    ) -> Result<Response<Network>, Status> {
        let id = validate::network_id("name", &request.get_ref().name)?;
        Ok(Response::new(self.network(&id).await?))
    }

    async fn list_networks(
        &self,
        request: Request<ListNetworksRequest>,
    ) -> Result<Response<ListNetworksResponse>, Status> {
        let request = request.into_inner();
        let size = page::size(request.page_size);
        let after = page::after(&request.page_token, "networks")?;
        let ClusterSnapshot { view, world, .. } = self.cluster_snapshot().await?;
        let rows = view.list::<NetworkRecord>("", &after, size + 1);
        let (networks, next_page_token) = page::fill(
            rows,
            size,
            "networks",
            |row| row.value.id.clone(),
            |row| present(&world, row),
        );
        Ok(Response::new(ListNetworksResponse { networks, next_page_token }))
    }

    async fn update_network(
        &self,
        request: Request<UpdateNetworkRequest>,
    ) -> Result<Response<Network>, Status> {
        let (call, request) = Call::split(request)?;
        let given = request.network.unwrap_or_default();
        let id = validate::network_id("network.name", &given.name)?;
        let paths = request.update_mask.unwrap_or_default().paths;
        tenant_networks::check_paths(&paths)?;
        let change = |stored: &Network| {
            let mut given = given.clone();
            if !(request.add_ranges.is_empty() && request.remove_ranges.is_empty()) {
                let kept =
                    stored.ranges.iter().filter(|range| !request.remove_ranges.contains(range));
                given.ranges = kept.chain(&request.add_ranges).cloned().collect();
            }
            if !(request.add_routes.is_empty() && request.remove_routes.is_empty()) {
                let kept =
                    stored.routes.iter().filter(|route| !request.remove_routes.contains(route));
                given.routes = kept.chain(&request.add_routes).cloned().collect();
            }
            let next = validate::network_update(stored, &given, &paths)?;
            privileged::check_conversion(stored.encrypted != next.encrypted)?;
            tenant_networks::check_settings(stored, &next).map(|()| next)
        };
        self.once(&call, |cx| {
            tenant_networks::check_network(cx.world, &id)?;
            network::update(cx, &id, &request.etag, change)
        })
        .await?;
        Ok(Response::new(self.network(&id).await?))
    }

    async fn list_address_holders(
        &self,
        request: Request<ListAddressHoldersRequest>,
    ) -> Result<Response<ListAddressHoldersResponse>, Status> {
        let request = request.into_inner();
        let address = request.address.parse::<InterfaceAddress>();
        let address = address.map_err(|why| Refusal::from(why.at("address")))?;
        let time_ms = request.time.map(|time| {
            time.seconds.saturating_mul(1000).saturating_add((time.nanos / 1_000_000).into())
        });
        let has_port = history::port_filter(request.port)?;
        let filter = format!("{address} {time_ms:?} {}", request.port);
        let after = page::after(&request.page_token, &filter)?;
        let ClusterSnapshot { view, world, .. } = self.cluster_snapshot().await?;
        let mut holders = history::holders(&world, &view, address, time_ms);
        holders.retain(has_port);
        holders.retain(|holder| after.is_empty() || history::sort_key(holder) < after);
        let size = page::size(request.page_size);
        let (holders, next_page_token) =
            page::fill(holders, size, &filter, history::sort_key, Clone::clone);
        Ok(Response::new(ListAddressHoldersResponse { holders, next_page_token }))
    }

    async fn update_port_forwards(
        &self,
        request: Request<UpdatePortForwardsRequest>,
    ) -> Result<Response<UpdatePortForwardsResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let updated = self.answer_once(&call, |cx, _| port_forwards::update(cx, &id, &request));
        Ok(Response::new(updated.await?))
    }

    async fn delete_network(
        &self,
        request: Request<DeleteNetworkRequest>,
    ) -> Result<Response<DeleteNetworkResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::network_id("name", &request.name)?;
        self.once(&call, |cx| {
            tenant_networks::check_network(cx.world, &id)?;
            network::delete(cx, &id, &request.etag)
        })
        .await?;
        Ok(Response::new(DeleteNetworkResponse {}))
    }
}

impl Service {
    async fn network(&self, id: &NetworkId) -> Result<Network, Fault> {
        let ClusterSnapshot { view, world, .. } = self.cluster_snapshot().await?;
        let row = view.get::<NetworkRecord>(id.as_str());
        let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
        Ok(present(&world, &row))
    }
}

/// The network as the caller may see it.
pub(super) fn present(world: &World, row: &Versioned<NetworkRecord>) -> Network {
    redact::network(row, network::present(world, row))
}
