//! Filters, sorts and pages a collection.
//!
//! ListResources pages a plain list by itself. Otherwise a first pass keeps only each item's id and
//! sort keys, and a second pass renders the items of the requested page.

use std::cmp::Ordering;

use drover_proto::v1::resource::Detail;
use drover_proto::v1::{ListResourcesRequest, Resource, ResourceMetadata};
use serde_json::Value;

use super::api::Api;
use super::collections::{Collection, Mapping};
use super::error::{Error, Result};
use super::input::{Labels, Query, check};
use super::json::Json;
use super::resource::{Page, metadata};
use super::scan::Scan;

const PER_PAGE_DEFAULT: u32 = 25;
const PER_PAGE_MAX: u32 = 50;
const SORT_KEYS: [&str; 8] =
    ["id", "name", "created", "command", "status", "progress", "started", "finished"];
/// The memory of a sort key, apart from its text.
const KEY_BYTES: usize = 64;

pub(super) async fn list(api: &Api, collection: &Collection, mut query: Query) -> Result<Json> {
    let paging = Paging::read(&mut query)?;
    let label_selector = query.one("label_selector")?;
    let mut filter = ListResourcesRequest { label_selector, ..Default::default() };
    let mut matches_unlabelled = true;
    match collection.mapping {
        Mapping::Same => filter.display_name = query.one("name")?,
        // No image is deprecated, and each ISO has an architecture.
        Mapping::Subset if collection.source == "images" => drop(
            ["include_deprecated", "include_architecture_wildcard"].map(|name| query.all(name)),
        ),
        Mapping::Subset => {}
        Mapping::Derived => {
            let selector = filter.label_selector.parse::<drover_types::LabelSelector>();
            let selector = selector.map_err(|why| {
                Error::invalid("label_selector", &format!("expected {}", why.accepted))
            })?;
            matches_unlabelled = selector.matches(&Labels::new());
        }
    }
    if collection.mapping == Mapping::Same && query.is_empty() {
        let range = paging.skipped()..paging.skipped().saturating_add(paging.per_page);
        let (mut scan, mut items) =
            (Scan::new(api, collection.source, filter).within(range), Vec::new());
        while let Some(page) = scan.next().await? {
            let rendered = collection.items(page);
            api.reserve(rendered.iter().map(Json::bytes).sum())?;
            items.extend(rendered);
        }
        return Ok(paging.response(collection.path, scan.total() as usize, items));
    }
    let selection = Selection::read(collection, paging, query)?;
    let mut scan = collection.scan(api, filter).await?;
    if collection.path == "primary_ips" && matches_unlabelled {
        scan = scan.followed_by("domains");
    }
    let is_selected = matches_unlabelled || !collection.is_catalog();
    let mut recommendation = None;
    if collection.path == "datacenters" {
        let first = scan.next().await?.and_then(|page| collection.items(page).into_iter().next());
        recommendation =
            Some(first.filter(|_| is_selected).map(|first| first.value()["id"].take()));
        scan.rewind();
    }
    let response = match is_selected {
        true => selection.respond(api, scan, &|_| true).await?,
        false => paging.response(collection.path, 0, Vec::new()),
    };
    Ok(recommendation.iter().fold(response, |response, id| response.and("recommendation", id)))
}

/// The filters, the order and the page of a request.
pub(super) struct Selection<'a> {
    collection: &'a Collection,
    paging: Paging,
    /// Members with their accepted values.
    filters: Vec<(&'static str, Vec<String>)>,
    /// Members, and whether they ascend.
    orders: Vec<(&'static str, bool)>,
}

impl<'a> Selection<'a> {
    pub(super) fn read(
        collection: &'a Collection,
        paging: Paging,
        mut query: Query,
    ) -> Result<Self> {
        let filters =
            collection.filters.iter().chain(&["name"]).map(|name| (*name, query.all(name)));
        let filters = filters.filter(|(_, accepted)| !accepted.is_empty()).collect();
        let orders = query.all("sort");
        check(orders.len() <= SORT_KEYS.len(), "sort", "expected each key at most once")?;
        let parse = |order: &String| {
            let (key, direction) = order.split_once(':').unwrap_or((order, "asc"));
            let key = SORT_KEYS.into_iter().find(|known| *known == key);
            let key = key.filter(|_| ["asc", "desc"].contains(&direction)).ok_or_else(|| {
                let keys = SORT_KEYS.join(", ");
                Error::invalid(
                    "sort",
                    &format!("expected one of {keys}, optionally with :asc or :desc"),
                )
            })?;
            Ok((key, direction == "asc"))
        };
        let orders = orders.iter().map(parse).collect::<Result<_>>()?;
        query.finish()?;
        Ok(Self { collection, paging, filters, orders })
    }

    /// Lists the items of those resources that are `is_listed`.
    pub(super) async fn respond(
        &self,
        api: &Api,
        mut scan: Scan<'_>,
        is_listed: &(dyn Fn(&Resource) -> bool + Sync),
    ) -> Result<Json> {
        let mut keys = Vec::new();
        while let Some(page) = scan.next().await? {
            page.resources.retain(is_listed);
            let found = self.keys(page);
            let values = found.iter().flat_map(|(_, values)| values);
            api.reserve(values.map(|value| KEY_BYTES + value.as_str().map_or(0, str::len)).sum())?;
            keys.extend(found);
        }
        keys.sort_by(|(_, a), (_, b)| self.compare(a, b));
        let shown =
            keys.iter().skip(self.paging.skipped() as usize).take(self.paging.per_page as usize);
        let (ids, total) = (Vec::from_iter(shown.map(|(id, _)| *id)), keys.len());
        drop(keys);
        let items = self.collection.render_ids(api, scan, &ids).await?;
        Ok(self.paging.response(self.collection.path, total, items))
    }

    /// The id and the sort keys of each item that passes the filters.
    fn keys(&self, page: &Page) -> Vec<(u64, Vec<Value>)> {
        let [resources, related] =
            [&page.resources, &page.related].map(|all| all.iter().map(outline).collect());
        let outlines =
            Page { resources, related, price_list: page.price_list.clone(), ..Page::default() };
        let items = self.collection.items(&outlines).into_iter().map(|item| item.value());
        let accepted = items.filter(|item| {
            self.filters
                .iter()
                .all(|(name, accepted)| accepted.iter().any(|text| item[name] == *text))
        });
        let key = |item: Value| {
            let values = self.orders.iter().map(|(key, _)| item[key].clone());
            (item["id"].as_u64().unwrap_or_default(), values.collect())
        };
        accepted.map(key).collect()
    }

    fn compare(&self, a: &[Value], b: &[Value]) -> Ordering {
        let each = a.iter().zip(b).zip(&self.orders).map(|((a, b), (_, ascends))| {
            let order = (a.as_u64(), a.as_str()).cmp(&(b.as_u64(), b.as_str()));
            if *ascends { order } else { order.reverse() }
        });
        each.fold(Ordering::Equal, Ordering::then)
    }
}

/// A resource without the large parts that no filter or order reads.
fn outline(resource: &Resource) -> Resource {
    let (is_firewall, own) =
        (matches!(resource.detail, Some(Detail::SharedFirewall(_))), metadata(resource));
    Resource {
        name: resource.name.clone(),
        number: resource.number,
        metadata: Some(ResourceMetadata {
            display_name: own.display_name.clone(),
            ..Default::default()
        }),
        create_time: resource.create_time,
        location: resource.location.clone(),
        ipv6_prefix: resource.ipv6_prefix.clone(),
        lost: resource.lost,
        references: if is_firewall { Vec::new() } else { resource.references.clone() },
        detail: if is_firewall { None } else { resource.detail.clone() },
        ..Resource::default()
    }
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

    fn response(self, key: &str, total: usize, items: Vec<Json>) -> Json {
        let (page, last) = (self.page as usize, total.div_ceil(self.per_page as usize).max(1));
        let pagination = object! {
            page: page,
            per_page: self.per_page,
            previous_page: (page > 1).then(|| page - 1),
            next_page: (page < last).then(|| page + 1),
            last_page: last,
            total_entries: total,
        };
        Json::Members(vec![(key.to_owned(), Json::Array(items))])
            .and("meta", &object! {pagination: pagination})
    }
}
