//! Images and ISOs. The provider's images have the type `system`, and the tenant's `snapshot`.

use drover_proto::v1::{CaptureImageRequest, ImageKind, Resource, ResourceMetadata};

use super::actions;
use super::api::{Api, Command};
use super::collections::show;
use super::error::Result;
use super::input::{Labels, check};
use super::json::{Json, NULL, time};
use super::resource::{GIB, Page, gigabytes, image, metadata, new_name, non_empty};

input! {
    Create { r#type: Option<String>, description: String, labels: Labels }
}

pub(super) fn is_iso(resource: &Resource) -> bool {
    image(resource).kind() == ImageKind::Iso
}

pub(super) fn render(page: &Page) -> Vec<Json> {
    page.resources.iter().map(render_image).collect()
}

pub(super) fn render_image(resource: &Resource) -> Json {
    render_named(resource, &metadata(resource).display_name)
}

pub(super) fn render_named(resource: &Resource, name: &str) -> Json {
    let (image, metadata) = (image(resource), metadata(resource));
    let (details, is_own) = (image.details.clone().unwrap_or_default(), !image.owner.is_empty());
    // Terraform expects an empty description to stay empty.
    let fallback = if is_own && !is_iso(resource) { "" } else { name };
    let description =
        non_empty(&metadata.description).or_else(|| non_empty(&details.title)).unwrap_or(fallback);
    if is_iso(resource) {
        return object! {
            id: resource.number,
            name: name,
            description: description,
            r#type: if is_own { "private" } else { "public" },
            architecture: "x86",
            deprecated: NULL,
            deprecation: NULL,
        };
    }
    let status = match (image.creating, image.retired) {
        (true, _) => "creating",
        (_, true) => "unavailable",
        _ => "available",
    };
    let stored_bytes =
        if image.allocated_bytes == 0 { image.size_bytes } else { image.allocated_bytes };
    let origin = image.origin.as_ref().and_then(|origin| {
        Some(object! {id: origin.domain.as_ref()?.number, name: origin.display_name})
    });
    object! {
        id: resource.number,
        name: (!is_own).then_some(name),
        description: description,
        r#type: if is_own { "snapshot" } else { "system" },
        status: status,
        created: time(resource.create_time),
        labels: metadata.labels,
        protection: object! {delete: metadata.delete_protection},
        image_size: (is_own && !image.creating).then(|| gigabytes(stored_bytes)),
        disk_size: image.size_bytes.max(details.disk_bytes_min).div_ceil(GIB),
        os_flavor: non_empty(&details.os_family).unwrap_or("unknown"),
        os_version: name.strip_prefix(&details.os_family).and_then(|rest| rest.strip_prefix('-')),
        architecture: "x86",
        rapid_deploy: false,
        created_from: origin,
        bound_to: NULL,
        deprecated: NULL,
        deleted: NULL,
    }
}

pub(super) async fn create(
    api: &Api,
    tenant: &str,
    server: &Resource,
    given: Create,
) -> Result<Json> {
    check(given.r#type.is_none_or(|kind| kind == "snapshot"), "type", "expected snapshot")?;
    let (name, description, labels) = (new_name("images", tenant), given.description, given.labels);
    let request = CaptureImageRequest {
        name: name.clone(),
        domain: server.name.clone(),
        metadata: Some(ResourceMetadata { description, labels, ..Default::default() }),
        ..Default::default()
    };
    let action = api.act(Command::on(server, "create_image"), request).await?;
    Ok(show(api, &name).await?.and("action", &actions::render_action(&action)))
}
