//! The stock of the plans in ListResources. It is refreshed only for a list of plans, at most once a
//! second and once after each change of a plan. Only the leader knows the pools, so a follower lists
//! the plans there, with its caller's token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::account_service_client::AccountServiceClient;
use drover_proto::v1::{ListResourcesRequest, Plan};
use drover_types::{LocationId, TenantId};
use tokio::time::timeout;
use tonic::Request;
use tonic::metadata::MetadataMap;

use crate::api::pipeline::decisions::awaits_nodes;
use crate::api::pipeline::follower_reads;
use crate::api::pipeline::service::Service;
use crate::model::{ResourceKind, World};
use crate::store::Txn;
use crate::version::ClusterVersion;
use crate::workflows::billing::{plan, stock};
use crate::workflows::require_version;

const AGE_MAX: Duration = Duration::from_secs(1);
const LEADER_WAIT: Duration = Duration::from_secs(2);
const PLANS_MAX: u32 = 1000;

/// The locations with stock, by the name of the plan.
pub(super) type Locations = BTreeMap<String, Vec<String>>;

impl Service {
    /// Updates the known stock if it is old or a plan has changed. Concurrent calls use the previous
    /// stock, which also stays if the update fails.
    pub(super) async fn refresh_stock(&self, headers: &MetadataMap, tenant: &TenantId) {
        let Ok(cluster) = self.hub.cluster_snapshot(&self.store) else { return };
        // An older leader would report every plan as sold out.
        if require_version(&self.context(&cluster), ClusterVersion::Cloud, Txn::new()).is_err() {
            return;
        }
        let plans = cluster.world.sales.plans.values();
        let plans_revision = plans.map(|row| row.mod_revision).max().unwrap_or(0);
        {
            let mut known = self.stock.lock();
            let is_recent = known.refreshed.is_some_and(|time| time.elapsed() < AGE_MAX);
            if is_recent && plans_revision <= known.plans_revision {
                return;
            }
            (known.refreshed, known.plans_revision) = (Some(Instant::now()), plans_revision);
        }
        let found = match follower_reads::is_current_call() {
            true => timeout(LEADER_WAIT, fetch(headers, tenant)).await.ok().flatten(),
            false => self.count_stock(),
        };
        if let Some(locations) = found {
            self.stock.lock().locations = Arc::new(locations);
        }
    }

    fn count_stock(&self) -> Option<Locations> {
        let cluster = self.hub.cluster_snapshot(&self.store).ok()?;
        // Otherwise everything would seem sold out for a moment after a leader change.
        let cx = Some(self.context(&cluster)).filter(|cx| !awaits_nodes(cx))?;
        stock::locations_by_plan(&cx).ok()
    }
}

async fn fetch(headers: &MetadataMap, tenant: &TenantId) -> Option<Locations> {
    let mut request = Request::new(ListResourcesRequest {
        tenant: tenant.name(),
        collection: ResourceKind::Plan.collection().into(),
        page_size: PLANS_MAX,
        allow_short_page: true,
        ..ListResourcesRequest::default()
    });
    if let Some(token) = headers.get("authorization") {
        request.metadata_mut().insert("authorization", token.clone());
    }
    let channel = follower_reads::leader_of_call().await?;
    let listed =
        AccountServiceClient::new((*channel).clone()).list_resources(request).await.ok()?;
    Some(listed.into_inner().resources.into_iter().map(|it| (it.name, it.in_stock)).collect())
}

/// The locations in which a tenant can order the plan. Until its stock is known, these are all where
/// it is sold.
pub(super) fn of_plan(world: &World, known: &Locations, plan: &Plan) -> Vec<String> {
    match plan.orderable() {
        true => known.get(&plan.name).cloned().unwrap_or_else(|| sold_in(world, plan)),
        false => Vec::new(),
    }
}

/// The locations in which the plan is sold. A cluster without locations has one empty name.
pub(super) fn sold_in(world: &World, plan: &Plan) -> Vec<String> {
    let all = world.sales.locations.keys().map(|id| LocationId::name_of(id));
    let all = all.chain(world.sales.locations.is_empty().then(String::new));
    all.filter(|name| plan::is_sold_in(plan, name)).collect()
}
