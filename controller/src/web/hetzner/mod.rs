//! An API that is compatible with Hetzner Cloud's, so that its clients work with Drover.
//!
//! It stores and decides nothing. Each request becomes calls of `drover.v1` with the client's token,
//! which pass the same authorisation, quotas, rate limits and audit. Reads use ListResources, whose
//! numbers are the ids, and actions are operations.
//!
//! - `api`: the calls, with their retries and waits
//! - `collections`: what all resources have in common: get, rename, label and protect
//! - `list`, `scan`: filtering, sorting and paging, in bounded memory
//! - `input`, `json`, `error`: requests and responses
//! - the other modules: one kind of resource each

#[macro_use]
mod json;
#[macro_use]
mod input;

mod actions;
mod addresses;
mod api;
mod catalog;
mod collections;
mod error;
mod firewalls;
mod images;
mod list;
mod metrics;
mod networks;
mod placement_groups;
mod primary_ips;
mod resource;
mod scan;
mod server_actions;
mod server_order;
mod servers;
mod ssh_keys;
mod volumes;

use axum::extract::Request;
use axum::response::Response;
use hyper::{Method, StatusCode};

use self::api::Api;
use self::collections::Collection;
use self::error::{Error, Result};
use self::input::{Body, Key, Query};
use self::json::Json;
use super::Gateway;

/// The path of the clients' endpoint.
pub(super) const PREFIX: &str = "/hetzner/v1/";

pub(super) async fn answer(gateway: Gateway, request: Request) -> Response {
    if !gateway.options.hetzner_api {
        // Clients take `not_found` for a deleted resource.
        return Error::new("forbidden", "the provider has not enabled this API (--hetzner-api)")
            .response();
    }
    if request.method() == Method::GET {
        return respond(gateway, request).await;
    }
    // A change of several calls continues if the client disconnects.
    let response = tokio::spawn(respond(gateway, request)).await;
    response.unwrap_or_else(|_| Error::new("server_error", "the request failed").response())
}

async fn respond(gateway: Gateway, request: Request) -> Response {
    let api = match Api::new(gateway, request.headers()) {
        Ok(api) => api,
        Err(error) => return error.response(),
    };
    let success =
        if request.method() == Method::POST { StatusCode::CREATED } else { StatusCode::OK };
    let mut response = match route(&api, request).await {
        Ok(Some(body)) => match api.reserve_response(body.bytes()) {
            Ok(reservations) => body.response(success, reservations),
            Err(error) => error.response(),
        },
        Ok(None) => axum::response::IntoResponse::into_response(StatusCode::NO_CONTENT),
        Err(error) => error.response(),
    };
    response.headers_mut().extend(api.into_allowance());
    response
}

async fn route(api: &Api, request: Request) -> Result<Option<Json>> {
    let (head, body) = request.into_parts();
    let path = head.uri.path().trim_start_matches(PREFIX).split('/');
    let path: Vec<_> = path.filter(|part| !part.is_empty()).collect();
    let mut query = Query::new(head.uri.query());
    let (first, rest) = path.split_first().ok_or_else(Error::unknown_path)?;
    if (&head.method, &path[..]) == (&Method::GET, &["pricing"]) {
        return catalog::pricing(api, query).await.map(Some);
    }
    let collection = Collection::at(first)?;
    if head.method == Method::GET {
        return read(api, collection, rest, query).await.map(Some);
    }
    // Pacemaker's fence agent adds a page to every request.
    drop(["page", "per_page"].map(|name| query.all(name)));
    query.finish()?;
    // This checks the token before the body is read.
    let tenant = api.tenant().await?;
    if let Some(why) = collection.unsupported {
        return Err(Error::unsupported(why));
    }
    let body = Body::read(body).await?;
    Box::pin(change(api, &tenant, (&head.method, collection, rest), body)).await
}

async fn read(api: &Api, collection: &Collection, path: &[&str], query: Query) -> Result<Json> {
    match (collection.path, path) {
        ("actions", []) => actions::list(api, None, query).await,
        (_, []) => list::list(api, collection, query).await,
        (_, ["actions"]) => actions::list(api, Some((collection, None)), query).await,
        (_, [subject, "actions", id]) => {
            collection.get(api, subject, Query::new(None)).await?;
            Collection::at("actions")?.get(api, id, query).await
        }
        (_, ["actions", id]) => Collection::at("actions")?.get(api, id, query).await,
        (_, [id]) => collection.get(api, id, query).await,
        ("primary_ips", [id, "actions"]) => {
            let number = primary_ips::Found::by_id(api, id).await?.subject().number;
            actions::list(api, Some((collection, Some(number))), query).await
        }
        (_, [id, "actions"]) => {
            let number = api.find(collection.path, &Key::in_path(id)).await?.number;
            actions::list(api, Some((collection, Some(number))), query).await
        }
        ("servers", [id, "metrics"]) => metrics::get(api, &Key::in_path(id), query).await,
        _ => Err(Error::unknown_path()),
    }
}

async fn change(
    api: &Api,
    tenant: &str,
    (verb, collection, path): (&Method, &Collection, &[&str]),
    body: Body,
) -> Result<Option<Json>> {
    let [id, path @ ..] = path else {
        return Ok(Some(match (verb.as_str(), collection.path) {
            ("POST", "servers") => server_order::create(api, body.parse()?).await?,
            ("POST", "volumes") => volumes::create(api, tenant, body.parse()?).await?,
            ("POST", "networks") => networks::create(api, tenant, body.parse()?).await?,
            ("POST", "floating_ips") => addresses::create(api, tenant, body.parse()?).await?,
            ("POST", "primary_ips") => primary_ips::create(api, tenant, body.parse()?).await?,
            ("POST", "firewalls") => firewalls::create(api, body.parse()?).await?,
            ("POST", "placement_groups") => placement_groups::create(api, body.parse()?).await?,
            ("POST", "ssh_keys") => ssh_keys::create(api, body.parse()?).await?,
            _ => return Err(Error::unknown_path()),
        }));
    };
    if collection.path == "primary_ips" {
        let (found, body) = (&primary_ips::Found::by_id(api, id).await?, body.without_id(id));
        return match (verb.as_str(), path) {
            ("PUT", []) => primary_ips::update(api, tenant, found, body.parse()?).await.map(Some),
            ("DELETE", []) => primary_ips::delete(api, tenant, found).await.map(|()| None),
            ("POST", ["actions", action]) => {
                primary_ips::run(api, tenant, found, action, body).await.map(Some)
            }
            _ => Err(Error::unknown_path()),
        };
    }
    let resource = &api.find(collection.path, &Key::in_path(id)).await?;
    Ok(Some(match (verb.as_str(), collection.path, path) {
        ("PUT", _, []) => collection.update(api, resource, body.parse()?).await?,
        ("DELETE", "servers", []) => server_actions::delete(api, resource).await?,
        ("DELETE", _, []) => return collection.delete(api, resource).await.map(|()| None),
        ("POST", _, ["actions", "change_protection"]) => {
            collections::protect(api, resource, body.parse()?).await?
        }
        ("POST", "servers", ["actions", "create_image"]) => {
            images::create(api, tenant, resource, body.parse()?).await?
        }
        ("POST", "servers", ["actions", action]) => {
            server_actions::run(api, resource, action, body).await?
        }
        ("POST", "volumes", ["actions", action]) => {
            volumes::run(api, resource, action, body).await?
        }
        ("POST", "networks", ["actions", action]) => {
            networks::run(api, resource, action, body).await?
        }
        ("POST", "floating_ips", ["actions", action]) => {
            addresses::run(api, resource, action, body).await?
        }
        ("POST", "firewalls", ["actions", action]) => {
            firewalls::run(api, resource, action, body).await?
        }
        _ => return Err(Error::unknown_path()),
    }))
}
