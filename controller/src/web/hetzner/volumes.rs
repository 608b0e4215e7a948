//! Volumes.

use drover_proto::v1::{
    AttachVolumeRequest, CreateVolumeRequest, DetachVolumeRequest, ResizeVolumeRequest, Resource,
    Volume, VolumeState,
};

use super::api::{Api, Command};
use super::collections::show;
use super::error::{Error, Result};
use super::input::{Body, Key, Labels, check};
use super::json::{Json, NULL, time};
use super::resource::{GIB, Page, ids, metadata, named, new_name, volume};
use super::{actions, catalog};

pub(super) const NO_FILESYSTEM: &str = "volumes are blank: format and mount them in the server";

input! {
    Create {
        name: String,
        labels: Labels,
        size: u32,
        location: Option<Key>,
        server: Option<Key>,
        automount: bool,
        format: String,
    }
    Attach { server: Key, automount: bool }
    Resize { size: u32 }
}

pub(super) fn render(page: &Page) -> Vec<Json> {
    let render_volume = |resource: &Resource| {
        let (volume, metadata) = (volume(resource), metadata(resource));
        let status = match volume.state() {
            _ if resource.lost => "unavailable",
            VolumeState::Failed => "unavailable",
            VolumeState::Creating => "creating",
            _ => "available",
        };
        object! {
            id: resource.number,
            name: metadata.display_name,
            status: status,
            created: time(resource.create_time),
            labels: metadata.labels,
            protection: object! {delete: metadata.delete_protection},
            size: volume.size_bytes / GIB,
            server: ids(resource, "domains/").first(),
            location: catalog::location(catalog::location_of(page, resource)),
            linux_device: volume.linux_device,
            format: NULL,
        }
    };
    page.resources.iter().map(render_volume).collect()
}

pub(super) async fn create(api: &Api, tenant: &str, given: Create) -> Result<Json> {
    check(!given.automount, "automount", NO_FILESYSTEM)?;
    check(given.format.is_empty(), "format", NO_FILESYSTEM)?;
    let server =
        api.find_all("servers", given.server.as_slice()).await?.pop().unwrap_or_default().name;
    let name = new_name("volumes", tenant);
    let request = CreateVolumeRequest {
        volume: Some(Volume {
            name: name.clone(),
            size_bytes: u64::from(given.size) * GIB,
            ..Volume::default()
        }),
        domain: server.clone(),
        attach: !server.is_empty(),
        prefer_scsi: true,
        location: catalog::find_location(api, given.location.as_ref(), "").await?,
        metadata: named(given.name, given.labels)?,
        ..Default::default()
    };
    let command = Command { name: "create_volume", subject: &server, server: &server };
    let action = actions::render_action(&api.act(command, request).await?);
    // Clients expect the attachment here. It is a part of the same operation.
    let next = Vec::from_iter((!server.is_empty()).then_some(&action));
    Ok(show(api, &name).await?.and("action", &action).and("next_actions", &next))
}

async fn attach(api: &Api, subject: &str, server: &str) -> Result<Resource> {
    let request = AttachVolumeRequest {
        name: subject.to_owned(),
        domain: server.to_owned(),
        ..Default::default()
    };
    api.act(Command { name: "attach_volume", subject, server }, request).await
}

pub(super) async fn run(api: &Api, resource: &Resource, action: &str, body: Body) -> Result<Json> {
    let (name, server, command) =
        (resource.name.clone(), &volume(resource).domain, format!("{action}_volume"));
    let command = Command { server, ..Command::on(resource, &command) };
    let begun = match action {
        "attach" => {
            let given: Attach = body.parse()?;
            check(!given.automount, "automount", NO_FILESYSTEM)?;
            match api.find("servers", &given.server).await?.name {
                same if same == *server => api.confirm(command).await,
                other => attach(api, &name, &other).await,
            }
        }
        "detach" => {
            body.expect_empty()?;
            match server.is_empty() {
                true => api.confirm(command).await,
                false => api.act(command, DetachVolumeRequest { name, ..Default::default() }).await,
            }
        }
        "resize" => {
            let size_bytes = u64::from(body.parse::<Resize>()?.size) * GIB;
            api.act(command, ResizeVolumeRequest { name, size_bytes, ..Default::default() }).await
        }
        _ => Err(Error::unknown_path()),
    };
    Ok(actions::response(&begun?))
}
