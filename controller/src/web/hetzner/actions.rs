//! Actions, which are operations.

use drover_proto::v1::{OperationState, Resource};

use super::api::Api;
use super::collections::Collection;
use super::error::Result;
use super::input::{Key, Query, check};
use super::json::{Json, time};
use super::list::{Paging, Selection};
use super::resource::{Page, operation};
use super::scan::Scan;

pub(super) fn render(page: &Page) -> Vec<Json> {
    page.resources.iter().map(render_action).collect()
}

pub(super) fn render_action(resource: &Resource) -> Json {
    let operation = operation(resource);
    let (status, progress) = match operation.state() {
        OperationState::Succeeded => ("success", 100),
        OperationState::Failed | OperationState::Cancelled => ("error", 100),
        _ => ("running", operation.progress_percent),
    };
    let command = match operation.command.as_str() {
        "" => operation
            .kind()
            .as_str_name()
            .replace("OPERATION_KIND_", "")
            .replace("DOMAIN", "SERVER")
            .to_lowercase(),
        command => command.to_owned(),
    };
    let error = (status == "error").then(|| {
        let error = operation.error.clone().unwrap_or_default();
        object! {code: "action_failed", message: format!("{command} failed ({}): {}", error.reason, error.message)}
    });
    let subjects = resource.references.iter();
    let resources = subjects.filter_map(|one| {
        Some(object! {id: one.number, r#type: collection_of(resource, &one.name)?.singular})
    });
    object! {
        id: resource.number,
        command: command,
        status: status,
        progress: progress,
        started: time(operation.create_time),
        finished: time(operation.finish_time),
        resources: Vec::from_iter(resources),
        error: error,
    }
}

/// The collection of one of an action's subjects. Only the command tells a primary IP from a
/// floating one, because the address may be gone.
fn collection_of(action: &Resource, name: &str) -> Option<&'static Collection> {
    let collection = Collection::of(name)?;
    match collection.path {
        "floating_ips" if operation(action).command.contains("primary_ip") => {
            Collection::at("primary_ips").ok()
        }
        _ => Some(collection),
    }
}

pub(super) fn response(resource: &Resource) -> Json {
    object! {action: render_action(resource)}
}

/// Lists all actions, those of a collection, or those of the resource with this id.
pub(super) async fn list(
    api: &Api,
    of: Option<(&Collection, Option<u64>)>,
    mut query: Query,
) -> Result<Json> {
    let (paging, asked) = (Paging::read(&mut query)?, query.all("id"));
    check(asked.len() <= 50, "id", "expected at most 50")?;
    let selection = Selection::read(Collection::at("actions")?, paging, query)?;
    let mut found = Page::default();
    for id in &asked {
        match api.find("actions", &Key::in_path(id)).await {
            Err(error) if error.code == "not_found" => {}
            Ok(action) if found.resources.contains(&action) => {}
            action => found.resources.push(action?),
        }
    }
    let scan = if asked.is_empty() { Scan::all(api, "operations") } else { Scan::of(api, found) };
    let is_listed = |resource: &Resource| {
        of.is_none_or(|(collection, number)| {
            resource.references.iter().any(|one| {
                number.is_none_or(|own| own == one.number)
                    && collection_of(resource, &one.name)
                        .is_some_and(|own| own.path == collection.path)
            })
        })
    };
    selection.respond(api, scan, &is_listed).await
}
