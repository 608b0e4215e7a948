//! The collections, and the requests that all of them have in common.

use drover_proto::v1::{
    DeleteImageRequest, DeletePlacementGroupRequest, DeleteSharedFirewallRequest,
    DeleteSshKeyRequest, DeleteVolumeRequest, ListResourcesRequest, Resource, ResourceMetadata,
    SetMetadataRequest,
};

use super::api::{Api, Command};
use super::error::{Error, Result};
use super::input::{Labels, Query, check};
use super::json::Json;
use super::resource::{Page, mask, metadata};
use super::scan::Scan;
use super::{
    actions, addresses, catalog, firewalls, images, networks, placement_groups, primary_ips,
    servers, ssh_keys, volumes,
};

#[derive(Clone, Copy)]
pub(super) struct Collection {
    pub path: &'static str,
    pub singular: &'static str,
    /// The collection of ListResources that it is made from.
    pub source: &'static str,
    pub contains: fn(&Resource) -> bool,
    render: fn(&Page) -> Vec<Json>,
    pub mapping: Mapping,
    /// The query parameters that are compared with the member of the same name.
    pub filters: &'static [&'static str],
    /// Why it cannot be changed.
    pub unsupported: Option<&'static str>,
}

/// How much of a request ListResources can answer by itself.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Mapping {
    /// One item for each resource, with its id, name and labels.
    Same,
    /// Some of the resources, with their ids and labels.
    Subset,
    /// Items with ids of their own.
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
    Collection {
        mapping: Mapping::Subset,
        contains: |resource| !primary_ips::is_primary(resource),
        ..same(
            ["floating_ips", "floating_ip", "floatingAddresses"],
            addresses::render_floating,
            &[],
        )
    },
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
        mapping: Mapping::Derived,
        contains: primary_ips::is_primary,
        ..same(["primary_ips", "primary_ip", "floatingAddresses"], primary_ips::render, &["ip"])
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

    pub(super) fn items(&self, page: &Page) -> Vec<Json> {
        if self.mapping != Mapping::Subset {
            return (self.render)(page);
        }
        let resources = page.resources.iter().filter(|one| (self.contains)(one)).cloned().collect();
        (self.render)(&Page { resources, related: page.related.clone(), ..Page::default() })
    }

    /// The resources that the items are made from. Locations and data centres are made from all
    /// of theirs at once.
    pub(super) async fn scan<'a>(
        &self,
        api: &'a Api,
        filter: ListResourcesRequest,
    ) -> Result<Scan<'a>> {
        let scan = Scan::new(api, self.source, filter);
        Ok(if self.is_catalog() { Scan::of(api, scan.merged().await?) } else { scan })
    }

    pub(super) fn is_catalog(&self) -> bool {
        self.mapping == Mapping::Derived && self.unsupported.is_some()
    }

    /// Renders the items with these ids, in this order. One that has been deleted is left out.
    pub(super) async fn render_ids(
        &self,
        api: &Api,
        mut scan: Scan<'_>,
        ids: &[u64],
    ) -> Result<Vec<Json>> {
        let mut items = vec![None; ids.len()];
        let position = |id: u64| ids.iter().position(|wanted| *wanted == id);
        scan.rewind();
        while items.iter().any(Option::is_none)
            && let Some(page) = scan.next().await?
        {
            let rendered: Vec<_> = if self.mapping == Mapping::Derived {
                let all = self.items(page).into_iter();
                all.filter_map(|item| Some((position(item.value()["id"].as_u64()?)?, item)))
                    .collect()
            } else {
                page.resources.retain(|one| (self.contains)(one) && position(one.number).is_some());
                let positions = page.resources.iter().filter_map(|one| position(one.number));
                positions.zip(self.items(page)).collect()
            };
            api.reserve(rendered.iter().map(|(_, item)| item.bytes()).sum())?;
            rendered.into_iter().for_each(|(at, item)| items[at] = Some(item));
        }
        Ok(items.into_iter().flatten().collect())
    }

    pub(super) async fn get(&self, api: &Api, id: &str, query: Query) -> Result<Json> {
        query.finish()?;
        if self.path == "primary_ips" {
            return Ok(primary_ips::Found::by_id(api, id).await?.response());
        }
        let number = id.parse().ok().filter(|number| *number != 0).unwrap_or(u64::MAX);
        let mut found = if self.mapping == Mapping::Derived {
            let scan = self.scan(api, ListResourcesRequest::default()).await?;
            self.render_ids(api, scan, &[number]).await?
        } else {
            let filter = ListResourcesRequest { number, ..Default::default() };
            self.items(&api.page(self.source, filter).await?)
        };
        Ok(self.response(found.pop().ok_or_else(|| Error::missing(self.singular, &id))?))
    }

    fn response(&self, item: Json) -> Json {
        Json::Members(vec![(self.singular.to_owned(), item)])
    }

    pub(super) async fn update(
        &self,
        api: &Api,
        resource: &Resource,
        given: Update,
    ) -> Result<Json> {
        let name = resource.name.clone();
        api.change::<()>(SetMetadataRequest { name, ..self.metadata_change(given)? }).await?;
        self.show(api, &resource.name).await
    }

    /// The validated request, without the resource's name.
    pub(super) fn metadata_change(&self, given: Update) -> Result<SetMetadataRequest> {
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
        check(!given.expose_routes_to_vswitch, "expose_routes_to_vswitch", networks::NO_VSWITCH)?;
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
        crate::api::validate::metadata(Some(&metadata)).map_err(tonic::Status::from)?;
        Ok(set_metadata("", metadata, paths.into_iter().flatten()))
    }

    /// The response with the resource that has this name of `drover.v1`.
    pub(super) async fn show(&self, api: &Api, name: &str) -> Result<Json> {
        let filter = ListResourcesRequest { name: name.to_owned(), ..Default::default() };
        let gone = || {
            Error::new("action_failed", &format!("the {} has failed or was deleted", self.singular))
        };
        Ok(self.response(self.items(&api.page(self.source, filter).await?).pop().ok_or_else(gone)?))
    }

    pub(super) async fn delete(&self, api: &Api, resource: &Resource) -> Result<()> {
        let name = resource.name.clone();
        // The servers of a protected resource must not lose it before its deletion is refused.
        let may_detach = !metadata(resource).delete_protection;
        match self.path {
            "networks" | "floating_ips" | "primary_ips" if !may_detach => Err(Error::new(
                "protected",
                "the resource is protected against deletion: turn the protection off first",
            )),
            "networks" => networks::delete(api, resource).await,
            "floating_ips" | "primary_ips" => addresses::delete(api, resource).await,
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

/// Like [`Collection::show`], in the name's own collection.
pub(super) async fn show(api: &Api, name: &str) -> Result<Json> {
    Collection::of(name).ok_or_else(Error::unknown_path)?.show(api, name).await
}

pub(super) async fn protect(api: &Api, resource: &Resource, given: Protection) -> Result<Json> {
    let request = protection(resource, given);
    Ok(actions::response(&api.act(Command::on(resource, "change_protection"), request).await?))
}

pub(super) fn protection(resource: &Resource, given: Protection) -> SetMetadataRequest {
    let paths =
        [given.delete.map(|_| "delete_protection"), given.rebuild.map(|_| "reinstall_protection")];
    let metadata = ResourceMetadata {
        delete_protection: given.delete.unwrap_or_default(),
        reinstall_protection: given.rebuild.unwrap_or_default(),
        ..ResourceMetadata::default()
    };
    set_metadata(&resource.name, metadata, paths.into_iter().flatten())
}

fn set_metadata<'a>(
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
