//! The collections, and the requests that all of them have in common.

use std::cmp::Ordering;

use drover_proto::v1::{
    DeleteImageRequest, DeletePlacementGroupRequest, DeleteSharedFirewallRequest,
    DeleteSshKeyRequest, DeleteVolumeRequest, ListResourcesRequest, Resource, ResourceMetadata,
    SetMetadataRequest,
};
use serde_json::Value;

use super::api::{Api, Command};
use super::error::{Error, Result};
use super::input::{Labels, Query, check};
use super::json::Json;
use super::resource::{Page, mask, metadata};
use super::{
    actions, addresses, catalog, firewalls, images, networks, placement_groups, servers, ssh_keys,
    volumes,
};

const PER_PAGE_DEFAULT: u32 = 25;
const PER_PAGE_MAX: u32 = 50;
const SORT_KEYS: [&str; 8] =
    ["id", "name", "created", "command", "status", "progress", "started", "finished"];

#[derive(Clone, Copy)]
pub(super) struct Collection {
    pub path: &'static str,
    pub singular: &'static str,
    /// The collection of ListResources that it is made from.
    pub source: &'static str,
    pub contains: fn(&Resource) -> bool,
    render: fn(&Page) -> Vec<Json>,
    mapping: Mapping,
    /// The query parameters that are compared with the member of the same name.
    filters: &'static [&'static str],
    /// Why it cannot be changed.
    pub unsupported: Option<&'static str>,
}

/// How much of a request ListResources can answer by itself.
#[derive(Clone, Copy, PartialEq)]
enum Mapping {
    /// One item for each resource, with its id, name and labels.
    Same,
    /// Some of the resources, with their ids and labels.
    Subset,
    /// Items with ids of their own, and without labels.
    Derived,
}

const fn same(
    names: [&'static str; 3],
    render: fn(&Page) -> Vec<Json>,
    filters: &'static [&'static str],
) -> Collection {
    let [path, singular, source] = names;
    Collection {
        path,
        singular,
        source,
        contains: |_| true,
        render,
        mapping: Mapping::Same,
        filters,
        unsupported: None,
    }
}

const fn derived(
    names: [&'static str; 3],
    render: fn(&Page) -> Vec<Json>,
    why: &'static str,
) -> Collection {
    Collection {
        mapping: Mapping::Derived,
        contains: |_| false,
        unsupported: Some(why),
        ..same(names, render, &[])
    }
}

const fn absent(path: &'static str, singular: &'static str, why: &'static str) -> Collection {
    Collection {
        filters: &["type", "mode"],
        ..derived([path, singular, "locations"], |_| Vec::new(), why)
    }
}

const READ_ONLY: &str = "this collection is read-only";
const NO_BALANCERS: &str = "this provider has no load balancers";
const NO_BOXES: &str = "this provider has no storage boxes";

static ALL: [Collection; 20] = [
    same(["servers", "server", "domains"], servers::render, &["status"]),
    same(["volumes", "volume", "volumes"], volumes::render, &["status"]),
    same(["networks", "network", "networks"], networks::render, &[]),
    same(["firewalls", "firewall", "sharedFirewalls"], firewalls::render, &[]),
    same(["floating_ips", "floating_ip", "floatingAddresses"], addresses::render_floating, &[]),
    same(
        ["placement_groups", "placement_group", "placementGroups"],
        placement_groups::render,
        &["type"],
    ),
    same(["ssh_keys", "ssh_key", "sshKeys"], ssh_keys::render, &["fingerprint"]),
    Collection {
        unsupported: Some(READ_ONLY),
        ..same(["actions", "action", "operations"], actions::render, &["status"])
    },
    Collection {
        unsupported: Some(READ_ONLY),
        ..same(["server_types", "server_type", "plans"], catalog::render_types, &[])
    },
    Collection {
        mapping: Mapping::Subset,
        contains: |resource| !images::is_iso(resource),
        ..same(
            ["images", "image", "images"],
            images::render,
            &["type", "status", "architecture", "bound_to"],
        )
    },
    Collection {
        mapping: Mapping::Subset,
        contains: images::is_iso,
        unsupported: Some(READ_ONLY),
        ..same(["isos", "iso", "images"], images::render, &["architecture"])
    },
    derived(["locations", "location", "locations"], catalog::render_locations, READ_ONLY),
    derived(["datacenters", "datacenter", "plans"], catalog::render_datacenters, READ_ONLY),
    Collection {
        filters: &["ip"],
        ..derived(
            ["primary_ips", "primary_ip", "domains"],
            addresses::render_primary,
            addresses::PRIMARY_IS_FIXED,
        )
    },
    absent("load_balancers", "load_balancer", NO_BALANCERS),
    absent("load_balancer_types", "load_balancer_type", NO_BALANCERS),
    absent("certificates", "certificate", "this provider does not store certificates"),
    absent("zones", "zone", "this provider does not host DNS zones"),
    absent("storage_boxes", "storage_box", NO_BOXES),
    absent("storage_box_types", "storage_box_type", NO_BOXES),
];

input! {
    Update {
        name: Option<String>,
        labels: Option<Labels>,
        description: Option<String>,
        r#type: Option<String>,
        expose_routes_to_vswitch: bool,
    }
    Protection { delete: Option<bool>, rebuild: Option<bool> }
}

impl Collection {
    pub(super) fn at(path: &str) -> Result<&'static Self> {
        ALL.iter().find(|collection| collection.path == path).ok_or_else(Error::unknown_path)
    }

    /// The collection that has the resource with this name of `drover.v1`.
    pub(super) fn of(name: &str) -> Option<&'static Self> {
        ALL.iter().find(|collection| name.split('/').next() == Some(collection.source))
    }

    fn items(&self, mut page: Page) -> Vec<Json> {
        if self.mapping == Mapping::Subset {
            page.resources.retain(self.contains);
        }
        (self.render)(&page)
    }

    pub(super) async fn get(&self, api: &Api, id: &str, query: Query) -> Result<Json> {
        query.finish()?;
        let number = id.parse().ok().filter(|number| *number != 0).unwrap_or(u64::MAX);
        let found = if self.mapping == Mapping::Derived {
            let all = self.items(api.all(self.source, ListResourcesRequest::default()).await?);
            all.into_iter().find(|item| item.value()["id"] == number)
        } else {
            self.items(
                api.page(self.source, ListResourcesRequest { number, ..Default::default() })
                    .await?,
            )
            .pop()
        };
        Ok(Json::with(self.singular, &found.ok_or_else(|| Error::missing(self.singular, &id))?))
    }

    pub(super) async fn list(&self, api: &Api, mut query: Query) -> Result<Json> {
        let paging = Paging::read(&mut query)?;
        let mut filter = ListResourcesRequest {
            label_selector: query.one("label_selector")?,
            ..Default::default()
        };
        let mut is_selected = true;
        match self.mapping {
            Mapping::Same => filter.display_name = query.one("name")?,
            // No image is deprecated, and each ISO has an architecture.
            Mapping::Subset => drop(
                ["include_deprecated", "include_architecture_wildcard"].map(|name| query.all(name)),
            ),
            Mapping::Derived => {
                let selector = std::mem::take(&mut filter.label_selector)
                    .parse::<drover_types::LabelSelector>();
                let selector = selector.map_err(|why| {
                    Error::invalid("label_selector", &format!("expected {}", why.accepted))
                })?;
                is_selected = selector.matches(&Labels::new());
            }
        }
        if self.mapping == Mapping::Same && query.is_empty() {
            (filter.skip, filter.page_size) = (paging.skipped(), paging.per_page);
            let page = api.page(self.source, filter).await?;
            return Ok(paging.response(self.path, page.total_size as usize, &self.items(page)));
        }
        let mut items = self.items(api.all(self.source, filter).await?);
        items.retain(|_| is_selected);
        let first = items.first().map(|first| first.value()["id"].clone());
        let response = self.select(items, paging, query)?;
        Ok(if self.path == "datacenters" {
            response.and("recommendation", &first)
        } else {
            response
        })
    }

    /// Filters, sorts and pages rendered items.
    pub(super) fn select(
        &self,
        items: Vec<Json>,
        paging: Paging,
        mut query: Query,
    ) -> Result<Json> {
        let mut items: Vec<_> = items.into_iter().map(|item| (item.value(), item)).collect();
        for name in self.filters.iter().chain(&["name"]) {
            let accepted = query.all(name);
            items.retain(|(value, _)| {
                accepted.is_empty() || accepted.iter().any(|text| value[name] == *text)
            });
        }
        let orders = query.all("sort");
        check(orders.len() <= SORT_KEYS.len(), "sort", "expected each key at most once")?;
        for order in orders.iter().rev() {
            let (key, direction) = order.split_once(':').unwrap_or((order, "asc"));
            let message =
                format!("expected one of {}, optionally with :asc or :desc", SORT_KEYS.join(", "));
            check(
                SORT_KEYS.contains(&key) && ["asc", "desc"].contains(&direction),
                "sort",
                &message,
            )?;
            items.sort_by(|(a, _), (b, _)| match direction {
                "asc" => compare(&a[key], &b[key]),
                _ => compare(&b[key], &a[key]),
            });
        }
        query.finish()?;
        let total = items.len();
        let shown =
            items.into_iter().skip(paging.skipped() as usize).take(paging.per_page as usize);
        Ok(paging.response(self.path, total, &shown.map(|(_, item)| item).collect()))
    }

    pub(super) async fn update(
        &self,
        api: &Api,
        resource: &Resource,
        given: Update,
    ) -> Result<Json> {
        let is_image = self.path == "images";
        let is_described = is_image || self.path == "floating_ips";
        check(given.name.is_none() || !is_image, "name", "an image has only a description")?;
        check(given.name.as_deref() != Some(""), "name", "expected a name that is not empty")?;
        check(
            given.description.is_none() || is_described,
            "description",
            "this resource has none",
        )?;
        check(
            given.r#type.is_none_or(|kind| is_image && kind == "snapshot"),
            "type",
            "it cannot be changed",
        )?;
        check(!given.expose_routes_to_vswitch, "expose_routes_to_vswitch", networks::NO_ROUTES)?;
        let paths = [
            given.name.as_ref().map(|_| "display_name"),
            given.labels.as_ref().map(|_| "labels"),
            given.description.as_ref().map(|_| "description"),
        ];
        let metadata = ResourceMetadata {
            display_name: given.name.unwrap_or_default(),
            labels: given.labels.unwrap_or_default(),
            description: given.description.unwrap_or_default(),
            ..ResourceMetadata::default()
        };
        api.change::<()>(set_metadata(&resource.name, metadata, paths.into_iter().flatten()))
            .await?;
        show(api, &resource.name).await
    }

    pub(super) async fn delete(&self, api: &Api, resource: &Resource) -> Result<()> {
        let name = resource.name.clone();
        // The servers of a protected resource must not lose it before its deletion is refused.
        let may_detach = !metadata(resource).delete_protection;
        match self.path {
            "networks" | "floating_ips" if !may_detach => Err(Error::new(
                "protected",
                "the resource is protected against deletion: turn the protection off first",
            )),
            "networks" => networks::delete(api, resource).await,
            "floating_ips" => addresses::delete(api, resource).await,
            "volumes" => api.change(DeleteVolumeRequest { name, ..Default::default() }).await,
            "firewalls" => {
                api.change(DeleteSharedFirewallRequest { name, ..Default::default() }).await
            }
            "placement_groups" => {
                api.change(DeletePlacementGroupRequest { name, ..Default::default() }).await
            }
            "ssh_keys" => api.change(DeleteSshKeyRequest { name, ..Default::default() }).await,
            "images" => api.change(DeleteImageRequest { name, ..Default::default() }).await,
            _ => Err(Error::unknown_path()),
        }
    }
}

/// The response with the resource that has this name of `drover.v1`.
pub(super) async fn show(api: &Api, name: &str) -> Result<Json> {
    let collection = Collection::of(name).ok_or_else(Error::unknown_path)?;
    let page = api.page(
        collection.source,
        ListResourcesRequest { name: name.to_owned(), ..Default::default() },
    );
    let gone = || {
        Error::new(
            "action_failed",
            &format!("the {} has failed or was deleted", collection.singular),
        )
    };
    Ok(Json::with(collection.singular, &collection.items(page.await?).pop().ok_or_else(gone)?))
}

pub(super) async fn protect(api: &Api, resource: &Resource, given: Protection) -> Result<Json> {
    let paths =
        [given.delete.map(|_| "delete_protection"), given.rebuild.map(|_| "reinstall_protection")];
    let metadata = ResourceMetadata {
        delete_protection: given.delete.unwrap_or_default(),
        reinstall_protection: given.rebuild.unwrap_or_default(),
        ..ResourceMetadata::default()
    };
    let request = set_metadata(&resource.name, metadata, paths.into_iter().flatten());
    Ok(actions::response(&api.act(Command::on(resource, "change_protection"), request).await?))
}

pub(super) fn set_metadata<'a>(
    name: &str,
    metadata: ResourceMetadata,
    paths: impl IntoIterator<Item = &'a str>,
) -> SetMetadataRequest {
    SetMetadataRequest {
        name: name.to_owned(),
        metadata: Some(metadata),
        update_mask: mask(paths),
        ..Default::default()
    }
}

fn compare(a: &Value, b: &Value) -> Ordering {
    (a.as_u64(), a.as_str()).cmp(&(b.as_u64(), b.as_str()))
}

#[derive(Clone, Copy)]
pub(super) struct Paging {
    page: u32,
    per_page: u32,
}

impl Paging {
    pub(super) fn read(query: &mut Query) -> Result<Self> {
        let per_page = query.number("per_page", PER_PAGE_DEFAULT)?.min(PER_PAGE_MAX);
        Ok(Self { page: query.number("page", 1)?, per_page })
    }

    fn skipped(self) -> u32 {
        (self.page - 1).saturating_mul(self.per_page)
    }

    fn response(self, key: &str, total: usize, items: &Vec<Json>) -> Json {
        let (page, last) = (self.page as usize, total.div_ceil(self.per_page as usize).max(1));
        let pagination = object! {
            page: page,
            per_page: self.per_page,
            previous_page: (page > 1).then(|| page - 1),
            next_page: (page < last).then(|| page + 1),
            last_page: last,
            total_entries: total,
        };
        Json::with(key, items).and("meta", &object! {pagination: pagination})
    }
}
