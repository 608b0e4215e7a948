//! Placement groups.

use drover_proto::v1::{CreatePlacementGroupRequest, Resource, ResourceReference};

use super::api::Api;
use super::collections::show;
use super::error::Result;
use super::input::{Labels, check};
use super::json::{Json, NULL, time};
use super::resource::{Page, ids, metadata, named};

input! {
    Create { name: String, labels: Labels, r#type: String }
}

pub(super) fn render(page: &Page) -> Vec<Json> {
    page.resources.iter().map(render_group).collect()
}

pub(super) fn render_group(resource: &Resource) -> Json {
    object! {
        id: resource.number,
        name: metadata(resource).display_name,
        created: time(resource.create_time),
        labels: metadata(resource).labels,
        r#type: "spread",
        servers: ids(resource, "domains/"),
    }
}

pub(super) async fn create(api: &Api, given: Create) -> Result<Json> {
    check(given.r#type == "spread", "type", "expected spread")?;
    let request = CreatePlacementGroupRequest {
        metadata: named(given.name, given.labels)?,
        ..Default::default()
    };
    let created: ResourceReference = api.change(request).await?;
    Ok(show(api, &created.name).await?.and("action", &NULL))
}
