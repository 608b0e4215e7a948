//! Selects the resources of ListResources. Its cost depends on the tenant, not on the cluster.

use std::collections::BTreeSet;

use drover_proto::v1::resource::Detail;
use drover_proto::v1::{ListResourcesRequest, ListResourcesResponse, Resource};
use drover_types::LabelSelector;

use super::operations;
use super::resource::Account;
use crate::api::access::{ordering, redact};
use crate::api::errors::{Fault, invalid};
use crate::api::pipeline::service::Service;
use crate::api::{page, validate};
use crate::model::{ResourceKind, ResourceRow};
use crate::workflows::billing::charges::price_list;
use crate::workflows::storage::{image, image_versions};
use crate::workflows::{known_tenant, millis};

impl Service {
    pub(super) async fn resource_list(
        &self,
        request: &ListResourcesRequest,
    ) -> Result<ListResourcesResponse, Fault> {
        let tenant = ordering::account("tenant", &request.tenant)?;
        let kind = ResourceKind::of(&request.collection).ok_or_else(|| {
            let expected = format!("one of {}", ResourceKind::ALL.map(|(_, name)| name).join(", "));
            invalid("collection", &request.collection, &expected)
        })?;
        let selector: LabelSelector =
            request.label_selector.parse().map_err(validate::at("label_selector"))?;
        self.confirm_rows().await?;
        // `Account` selects by tenant, which is cheaper than a filtered copy of the world.
        let cluster = self.hub.cluster_snapshot(&self.store)?;
        known_tenant(&cluster.world, &tenant)?;
        let account = Account { cluster: &cluster, tenant: tenant.as_str() };
        let (skip, size) = (request.skip as usize, page::size(request.page_size));
        let (total, resources): (_, Vec<_>) = if kind == ResourceKind::Operation {
            let rows = operations::select(&account, request);
            (
                rows.len(),
                rows.iter()
                    .skip(skip)
                    .take(size)
                    .map(|row| operations::present(&account, row))
                    .collect(),
            )
        } else {
            let mut rows = candidates(&account, kind, request);
            rows.retain(|row| {
                (request.number == 0 || request.number == row.number())
                    && (request.name.is_empty() || request.name == row.name())
                    && (request.display_name.is_empty()
                        || request.display_name == row.display_name())
                    && selector.matches(&row.metadata().labels)
            });
            rows.sort_by_key(|row| row.create_time().as_ref().map(millis));
            (
                rows.len(),
                rows.iter().skip(skip).take(size).map(|row| account.present(row)).collect(),
            )
        };
        Ok(ListResourcesResponse {
            related: related(&account, &resources),
            resources,
            total_size: total.try_into().unwrap_or(u32::MAX),
            price_list: Some(redact::price_list(price_list::get(&cluster.world))),
            tenant: tenant.name(),
        })
    }
}

/// The resources of a kind that the tenant has or can order. An image or a plan that is no longer
/// offered is found by its number or name, because a domain may refer to it.
fn candidates<'a>(
    account: &Account<'a>,
    kind: ResourceKind,
    request: &ListResourcesRequest,
) -> Vec<ResourceRow<'a>> {
    let (world, view, tenant) = (&account.cluster.world, &account.cluster.view, account.tenant);
    let is_lookup = request.number != 0 || !request.name.is_empty();
    match kind {
        ResourceKind::Domain if request.number != 0 => {
            Vec::from_iter(world.numbered_domain(tenant, request.number))
        }
        ResourceKind::Image => {
            let offered = world.images.values().filter(|row| {
                let one = &row.value;
                let is_listed =
                    || !(one.hidden || one.retired || image_versions::is_superseded(view, one));
                image::is_offered(one, tenant) && (is_lookup || one.owner == tenant || is_listed())
            });
            offered.map(ResourceRow::Image).collect()
        }
        ResourceKind::Plan => {
            let contracts = || world.domains_of(tenant).flat_map(|row| &row.value.contract);
            let offered = world.sales.plans.values().filter(|row| {
                row.value.versions.last().is_some_and(|plan| {
                    plan.orderable()
                        || is_lookup && contracts().any(|contract| contract.plan == plan.name)
                })
            });
            offered.map(ResourceRow::Plan).collect()
        }
        ResourceKind::Location => {
            world.sales.locations.values().map(ResourceRow::Location).collect()
        }
        _ => world.all_own(view, tenant, kind),
    }
}

fn related(account: &Account<'_>, resources: &[Resource]) -> Vec<Resource> {
    use ResourceKind as K;
    let world = &account.cluster.world;
    let domains = resources.iter().filter(|resource| resource.name.starts_with("domains/"));
    let shared = referenced(domains)
        .into_iter()
        .filter(|name| matches!(K::of(name), Some(K::Plan | K::Image | K::PlacementGroup)));
    let locations = world.sales.locations.values().map(ResourceRow::Location);
    let whole = locations
        .chain(shared.filter_map(|name| world.named(name)))
        .map(|row| account.present(&row));
    let selecting = resources.iter().filter(|it| matches!(&it.detail, Some(Detail::SharedFirewall(own)) if !own.label_selectors.is_empty()));
    let selected =
        referenced(selecting).into_iter().filter_map(|name| world.named(name)).map(|row| {
            Resource {
                name: row.name(),
                number: row.number(),
                metadata: Some(row.metadata().clone()),
                ..Resource::default()
            }
        });
    whole.chain(selected).collect()
}

fn referenced<'a>(resources: impl Iterator<Item = &'a Resource>) -> BTreeSet<&'a str> {
    resources.flat_map(|it| &it.references).map(|it| it.name.as_str()).collect()
}
