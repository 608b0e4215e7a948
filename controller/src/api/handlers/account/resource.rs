//! Builds the `Resource` messages of ListResources.

use drover_proto::v1::resource::Detail;
use drover_proto::v1::{Plan, Resource, ResourceMetadata, SelectorMatches};
use drover_types::{LabelSelector, ManagedBridge, PlanId};

use super::stock;
use crate::api::access::redact;
use crate::api::handlers::{images, networks, volumes};
use crate::api::pipeline::present;
use crate::model::{DomainRecord, ResourceKind, ResourceRow, image_names, shared_firewall};
use crate::session::ClusterSnapshot;
use crate::workflows::account::firewall;
use crate::workflows::billing::{charges, order};
use crate::workflows::network::{floating, prefixes};
use crate::workflows::storage::{image, install};

/// One tenant in the unfiltered rows.
pub(super) struct Account<'a> {
    pub cluster: &'a ClusterSnapshot,
    pub tenant: &'a str,
    pub stock: &'a stock::Locations,
}

impl<'a> Account<'a> {
    pub(super) fn present(&self, row: &ResourceRow<'a>) -> Resource {
        let (display_name, references) = (row.display_name().to_owned(), self.references(row));
        Resource {
            name: row.name(),
            number: row.number(),
            metadata: Some(ResourceMetadata { display_name, ..row.metadata().clone() }),
            create_time: row.create_time(),
            location: self
                .cluster
                .world
                .location(row)
                .map(|id| ["locations/", id].concat())
                .unwrap_or_default(),
            references: references.iter().map(ResourceRow::reference).collect(),
            selector_matches: selector_matches(row, &references),
            detail: self.detail(row),
            in_stock: self.in_stock(row).unwrap_or_default(),
            without_ipv4_in: self.locations_without(row, false).unwrap_or_default(),
            without_ipv6_in: self.locations_without(row, true).unwrap_or_default(),
            contract_plan: self.contract_plan(row),
            ipv6_prefix: self.ipv6_prefix(row).unwrap_or_default(),
            etag: row.hashed_etag(),
            image_display_name: kept_image_name(row, &references).unwrap_or_default(),
            lost: charges::is_lost(self.cluster.world.whole(), row),
        }
    }

    fn in_stock(&self, row: &ResourceRow<'a>) -> Option<Vec<String>> {
        let ResourceRow::Plan(row) = row else { return None };
        Some(stock::of_plan(&self.cluster.world, self.stock, row.value.versions.last()?))
    }

    /// The locations in which a plan has no address of an IP version.
    fn locations_without(&self, row: &ResourceRow<'a>, ipv6: bool) -> Option<Vec<String>> {
        let ResourceRow::Plan(row) = row else { return None };
        let (world, plan) = (self.cluster.world.whole(), row.value.versions.last()?);
        let mut locations = stock::sold_in(world, plan);
        locations.retain(|location| order::lacks_ip_version(world, plan, location, ipv6));
        Some(locations)
    }

    fn ipv6_prefix(&self, row: &ResourceRow<'a>) -> Option<String> {
        let ResourceRow::FloatingAddress(row) = row else { return None };
        let own = row.value.floating_address.as_ref().filter(|it| it.primary && it.ipv6)?;
        let prefix =
            prefixes::in_network(&self.cluster.world, &own.network, own.address.parse().ok()?);
        Some(prefix?.to_string())
    }

    /// A domain's version of its plan, unless that is the newest.
    fn contract_plan(&self, row: &ResourceRow<'a>) -> Option<Plan> {
        let (ResourceRow::Domain(row), sales) = (row, &self.cluster.world.sales) else {
            return None;
        };
        let own = sales.plan_of(&row.value)?;
        let newest = sales.plans.get(PlanId::bare(&own.name))?.value.versions.last()?;
        (own.version != newest.version).then(|| redact::plan(own.clone()))
    }

    fn detail(&self, row: &ResourceRow<'a>) -> Option<Detail> {
        let ClusterSnapshot { world, view, observed } = self.cluster;
        Some(match row {
            ResourceRow::Domain(row) => {
                let mut domain = present::domain_with_usage(row, world, Default::default());
                let seeds = domain.spec.iter_mut().flat_map(|spec| &mut spec.cloud_init);
                seeds.for_each(|seed| seed.user_data.clear());
                Detail::Domain(Box::new(domain))
            }
            ResourceRow::Volume(row) => Detail::Volume(volumes::present(row, world, observed)),
            ResourceRow::Network(row) => Detail::Network(networks::present(world, row)),
            ResourceRow::FloatingAddress(row) => {
                Detail::FloatingAddress(redact::floating_address(floating::present(row)))
            }
            ResourceRow::Image(row) => Detail::Image(images::present(view, row)),
            ResourceRow::SshKey(row) => Detail::SshKey(row.value.ssh_key.clone()?),
            ResourceRow::SharedFirewall(row) => {
                let mut shared = shared_firewall(&row.value).clone();
                shared.domains.retain(|domain| firewall::is_current(world, &row.value.id, domain));
                Detail::SharedFirewall(shared)
            }
            ResourceRow::PlacementGroup(_) => return None,
            ResourceRow::Plan(row) => {
                Detail::Plan(redact::plan(row.value.versions.last()?.clone()))
            }
            ResourceRow::Location(row) => {
                Detail::Site(redact::location(row.value.location.clone()?))
            }
        })
    }

    fn references(&self, row: &ResourceRow<'a>) -> Vec<ResourceRow<'a>> {
        let world = &self.cluster.world;
        let domains = |is_related: &dyn Fn(&DomainRecord) -> bool| {
            let rows = world.domains_of(self.tenant).filter(|domain| is_related(&domain.value));
            rows.map(ResourceRow::Domain).collect()
        };
        match row {
            ResourceRow::Domain(row) => self.parts_of(&row.value),
            ResourceRow::Volume(row) => {
                Vec::from_iter(world.resource(ResourceKind::Domain, &row.value.domain))
            }
            ResourceRow::FloatingAddress(row) => row
                .value
                .floating_address
                .iter()
                .filter_map(|floating| world.named(&floating.domain))
                .collect(),
            ResourceRow::Network(_) => {
                let name = row.name();
                domains(&|domain| {
                    domain
                        .spec
                        .iter()
                        .flat_map(|spec| &spec.interfaces)
                        .any(|nic| nic.network == name)
                })
            }
            ResourceRow::SharedFirewall(row) => {
                domains(&|domain| world.applies(&row.value, domain))
            }
            ResourceRow::PlacementGroup(row) => {
                world.members_of(&row.value.id).map(ResourceRow::Domain).collect()
            }
            _ => Vec::new(),
        }
    }

    fn parts_of(&self, domain: &'a DomainRecord) -> Vec<ResourceRow<'a>> {
        let world = &self.cluster.world;
        let mut all = Vec::from_iter(
            domain.contract.as_ref().and_then(|contract| world.named(&contract.plan)),
        );
        for (_, volume) in world.disks_of(domain).filter(|(disk, _)| disk.is_some()) {
            let origin =
                install::origin_of(world, volume).filter(|it| image::is_offered(it, self.tenant));
            all.extend(match volume.value.owner {
                Some(_) => Some(ResourceRow::Volume(volume)),
                None => origin.and_then(|origin| world.resource(ResourceKind::Image, &origin.id)),
            });
        }
        let nics = domain.spec.iter().flat_map(|spec| &spec.interfaces);
        let private = nics.filter(|nic| ManagedBridge::is_private(&nic.bridge));
        all.extend(private.filter_map(|nic| world.named(&nic.network)));
        all.extend(world.floating_addresses_of(domain).map(ResourceRow::FloatingAddress));
        all.extend(world.firewalls_of(domain).into_iter().map(ResourceRow::SharedFirewall));
        all.extend(world.group_of(domain).map(ResourceRow::PlacementGroup));
        all
    }
}

/// `parts` are the row's references.
fn kept_image_name(row: &ResourceRow<'_>, parts: &[ResourceRow<'_>]) -> Option<String> {
    let ResourceRow::Domain(domain) = row else { return None };
    let name = &domain.value.spec.as_ref()?.disks.first()?.image;
    let part = parts.iter().find(|part| part.name() == *name)?;
    let ResourceRow::Image(image) = part else { return None };
    let kept = image_names::kept_by(&domain.value, &image.value)?;
    (kept != part.display_name()).then(|| kept.to_owned())
}

/// `domains` are those to which the row applies, if it is a shared firewall.
fn selector_matches(row: &ResourceRow<'_>, domains: &[ResourceRow<'_>]) -> Vec<SelectorMatches> {
    let ResourceRow::SharedFirewall(row) = row else { return Vec::new() };
    let matches = |text: &String| {
        let selector: LabelSelector = text.parse().unwrap_or_default();
        let matching = domains.iter().filter(|domain| selector.matches(&domain.metadata().labels));
        SelectorMatches {
            label_selector: text.clone(),
            domains: matching.map(ResourceRow::number).collect(),
        }
    };
    shared_firewall(&row.value).label_selectors.iter().map(matches).collect()
}
