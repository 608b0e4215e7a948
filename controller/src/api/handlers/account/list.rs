//! Selects the resources of ListResources. Its cost depends on the tenant, not on the cluster.

use std::collections::BTreeSet;

use drover_proto::v1::resource::Detail;
use drover_proto::v1::{ListResourcesRequest, ListResourcesResponse, Resource};
use drover_types::LabelSelector;
use prost::Message;
use tonic::metadata::MetadataMap;

use super::operations;
use super::resource::Account;
use crate::api::access::{ordering, redact};
use crate::api::errors::{Fault, invalid};
use crate::api::page::Space;
use crate::api::pipeline::service::Service;
use crate::api::{page, validate};
use crate::model::{ResourceKind, ResourceRow, is_primary};
use crate::workflows::billing::charges::price_list;
use crate::workflows::storage::{image, image_versions};
use crate::workflows::{known_tenant, millis};

/// The limit for a page that must not be short. It holds a tenant's largest firewalls.
const WHOLE_PAGE_BYTES_MAX: usize = 8 << 20;

impl Service {
    pub(super) async fn resource_list(
        &self,
        request: &ListResourcesRequest,
        headers: &MetadataMap,
    ) -> Result<ListResourcesResponse, Fault> {
        let tenant = ordering::account("tenant", &request.tenant)?;
        let kind = ResourceKind::of(&request.collection).ok_or_else(|| {
            let expected = format!("one of {}", ResourceKind::ALL.map(|(_, name)| name).join(", "));
            invalid("collection", &request.collection, &expected)
        })?;
        let selector: LabelSelector =
            request.label_selector.parse().map_err(validate::at("label_selector"))?;
        self.confirm_rows().await?;
        if kind == ResourceKind::Plan {
            self.refresh_stock(headers, &tenant).await;
        }
        let stock = self.stock.lock().locations.clone();
        // `Account` selects by tenant, which is cheaper than a filtered copy of the world.
        let cluster = self.hub.cluster_snapshot(&self.store)?;
        known_tenant(&cluster.world, &tenant)?;
        let account = Account { cluster: &cluster, tenant: tenant.as_str(), stock: &stock };
        let (skip, size) = (request.skip as usize, page::size(request.page_size));
        // Clients of 0.4.0 add `page_size` to `skip`, so they would miss the rest of a short page.
        let may_be_short = request.allow_short_page || request.page_size == 0;
        let space = if may_be_short { Space::default() } else { Space::of(WHOLE_PAGE_BYTES_MAX) };
        let mut page = Page::new(&account, space);
        let (total, is_whole) = if kind == ResourceKind::Operation {
            let rows = operations::select(&account, request);
            let mut shown = rows.iter().skip(skip).take(size);
            (rows.len(), shown.all(|row| page.add(operations::present(&account, row))))
        } else {
            let mut rows = candidates(&account, kind, request);
            let display_name = request.display_name.as_str();
            rows.retain(|row| {
                (request.number == 0 || request.number == row.number())
                    && (request.name.is_empty() || request.name == row.name())
                    && (display_name.is_empty() || display_name == row.display_name())
                    && selector.matches(&row.metadata().labels)
            });
            rows.sort_by_key(|row| row.create_time().as_ref().map(millis));
            (
                rows.len(),
                rows.iter().skip(skip).take(size).all(|row| page.add(account.present(row))),
            )
        };
        if !is_whole && !may_be_short {
            let expected = format!(
                "at most {} for these resources, or allow_short_page",
                page.resources.len()
            );
            return Err(invalid("page_size", &request.page_size.to_string(), &expected).into());
        }
        page.add_selected_domains();
        Ok(ListResourcesResponse {
            related: page.related,
            resources: page.resources,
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

/// The resources of a page, and those related to them.
struct Page<'a> {
    account: &'a Account<'a>,
    space: Space,
    resources: Vec<Resource>,
    related: Vec<Resource>,
    related_names: BTreeSet<String>,
}

impl<'a> Page<'a> {
    fn new(account: &'a Account<'a>, space: Space) -> Self {
        let locations = account.cluster.world.sales.locations.values().map(ResourceRow::Location);
        let related = locations.map(|row| account.present(&row)).collect();
        Self { account, space, resources: Vec::new(), related, related_names: BTreeSet::new() }
    }

    /// Adds a resource if it fits, with a domain's plan, images, placement group and primary
    /// addresses, or a primary address's domain.
    fn add(&mut self, resource: Resource) -> bool {
        use ResourceKind as K;
        let is_domain = matches!(resource.detail, Some(Detail::Domain(_)));
        let is_primary_address =
            matches!(&resource.detail, Some(Detail::FloatingAddress(it)) if it.primary);
        let names = resource.references.iter().map(|it| it.name.as_str()).filter(|name| {
            let is_part = || {
                matches!(
                    K::of(name),
                    Some(K::Plan | K::Image | K::PlacementGroup | K::FloatingAddress)
                )
            };
            (is_primary_address || is_domain && is_part()) && !self.related_names.contains(*name)
        });
        let rows = BTreeSet::from_iter(names)
            .into_iter()
            .filter_map(|name| self.account.cluster.world.named(name))
            .filter(
                |row| !matches!(row, ResourceRow::FloatingAddress(it) if !is_primary(&it.value)),
            );
        let related: Vec<_> = rows.map(|row| self.account.present(&row)).collect();
        if !self.space.take_bytes(related.iter().chain([&resource]).map(Message::encoded_len).sum())
        {
            return false;
        }
        self.related_names.extend(related.iter().map(|it| it.name.clone()));
        self.related.extend(related);
        self.resources.push(resource);
        true
    }

    /// Fills the rest of the page with the labels of the domains of firewalls that have selectors.
    fn add_selected_domains(&mut self) {
        let selecting = self.resources.iter().filter(|it| !it.selector_matches.is_empty());
        let names: BTreeSet<_> =
            selecting.flat_map(|it| &it.references).map(|it| &it.name).collect();
        let rows = names.into_iter().filter_map(|name| self.account.cluster.world.named(name));
        let domains = rows.map(|row| Resource {
            name: row.name(),
            number: row.number(),
            metadata: Some(row.metadata().clone()),
            ..Resource::default()
        });
        self.related.extend(domains.take_while(|domain| self.space.take(domain)));
    }
}
