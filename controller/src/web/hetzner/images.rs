//! Images and ISOs. The provider's images have the type `system`, and the tenant's `snapshot`.

use drover_proto::v1::{
    CreateImageRequest, CreateSnapshotRequest, DeleteSnapshotRequest, ImageKind, Resource,
    ResourceMetadata,
};

use super::actions;
use super::api::{Api, Command};
use super::collections::{set_metadata, show};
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
    let (image, metadata) = (image(resource), metadata(resource));
    let (name, details, is_own) = (
        &metadata.display_name,
        image.details.clone().unwrap_or_default(),
        !image.owner.is_empty(),
    );
    // Terraform expects an empty description to stay empty.
    let fallback = if is_own && !is_iso(resource) { "" } else { name.as_str() };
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
    object! {
        id: resource.number,
        name: (!is_own).then_some(name),
        description: description,
        r#type: if is_own { "snapshot" } else { "system" },
        status: if image.retired { "unavailable" } else { "available" },
        created: time(resource.create_time),
        labels: metadata.labels,
        protection: object! {delete: metadata.delete_protection},
        image_size: is_own.then(|| gigabytes(image.size_bytes)),
        disk_size: image.size_bytes.max(details.disk_bytes_min).div_ceil(GIB),
        os_flavor: non_empty(&details.os_family).unwrap_or("unknown"),
        os_version: name.strip_prefix(&details.os_family).and_then(|rest| rest.strip_prefix('-')),
        architecture: "x86",
        rapid_deploy: false,
        created_from: NULL,
        bound_to: NULL,
        deprecated: NULL,
        deleted: NULL,
    }
}

/// Copies a server's first disk through a temporary snapshot. An image exists only once it is
/// complete, so the response waits for that.
pub(super) async fn create(
    api: &Api,
    tenant: &str,
    server: &Resource,
    given: Create,
) -> Result<Json> {
    check(given.r#type.is_none_or(|kind| kind == "snapshot"), "type", "expected snapshot")?;
    let metadata = ResourceMetadata {
        description: given.description,
        labels: given.labels,
        ..Default::default()
    };
    crate::api::validate::metadata(Some(&metadata)).map_err(tonic::Status::from)?;
    let (snapshot, name) = (new_name("snapshots", tenant), new_name("images", tenant));
    let request = CreateSnapshotRequest {
        name: snapshot.clone(),
        domain: server.name.clone(),
        ..Default::default()
    };
    api.finish(&api.act(Command::on(server, "create_snapshot"), request).await?).await?;
    let request =
        CreateImageRequest { name: name.clone(), snapshot: snapshot.clone(), ..Default::default() };
    let copied = api.change::<()>(request).await;
    let request = DeleteSnapshotRequest { name: snapshot, ..Default::default() };
    let deleted = api.act(Command::on(server, "delete_snapshot"), request).await;
    copied.and(deleted)?;
    let command = Command { name: "create_image", subject: &name, server: "" };
    let action = api.act(command, set_metadata(&name, metadata, ["description", "labels"])).await?;
    Ok(show(api, &name).await?.and("action", &actions::render_action(&action)))
}
