//! Server types, locations, data centres and prices.
//!
//! Each location has one data centre. A cluster without locations has one that is called `default`.

use std::sync::LazyLock;

use drover_proto::v1::{ListResourcesRequest, Plan, Price, Resource, ResourceMetadata};
use drover_types::Money;

use super::api::Api;
use super::error::{Error, Result};
use super::input::{Key, Query, check};
use super::json::{EMPTY, Json, NULL};
use super::resource::{GIB, Page, gigabytes, metadata, non_empty, plan, site};
use super::scan::Scan;

/// Private networks span all locations. Existing scripts use this name.
pub(super) const NETWORK_ZONE: &str = "eu-central";
const DATACENTER_SUFFIX: &str = "-dc1";
const MONTH_HOURS: u128 = 31 * 24;

fn locations(page: &Page) -> Vec<&Resource> {
    static DEFAULT: LazyLock<Resource> = LazyLock::new(|| {
        let metadata =
            Some(ResourceMetadata { display_name: "default".into(), ..Default::default() });
        Resource { number: 1, metadata, ..Resource::default() }
    });
    let all: Vec<_> =
        page.related.iter().filter(|resource| resource.name.starts_with("locations/")).collect();
    if all.is_empty() { vec![&DEFAULT] } else { all }
}

/// The location of a resource. One on a node without a location is shown in the first.
pub(super) fn location_of<'a>(page: &'a Page, resource: &Resource) -> &'a Resource {
    let all = locations(page);
    all.iter().find(|location| location.name == resource.location).unwrap_or(&all[0])
}

/// The name in `drover.v1` of a location or, with its suffix, of a data centre.
pub(super) async fn find_location(api: &Api, key: Option<&Key>, suffix: &str) -> Result<String> {
    let Some(key) = key.map(Key::to_string).filter(|key| !key.is_empty()) else {
        return Ok(String::new());
    };
    let page = api.page("locations", ListResourcesRequest::default()).await?;
    let is_named = |resource: &&Resource| {
        key == resource.number.to_string()
            || key == format!("{}{suffix}", metadata(resource).display_name)
    };
    let found = locations(&page).into_iter().find(is_named).map(|resource| resource.name.clone());
    found.ok_or_else(|| Error::missing("location", &key))
}

/// Like [`find_location`], for a request that can name a location or a data centre.
pub(super) async fn find_place(
    api: &Api,
    location: Option<&Key>,
    datacenter: Option<&Key>,
) -> Result<String> {
    let location = find_location(api, location, "").await?;
    let datacenter = find_location(api, datacenter, DATACENTER_SUFFIX).await?;
    let message = "expected a location or a data centre, not both";
    check(location.is_empty() || datacenter.is_empty(), "datacenter", message)?;
    Ok(location + &datacenter)
}

fn title(resource: &Resource) -> &str {
    non_empty(&site(resource).display_name).unwrap_or(&metadata(resource).display_name)
}

pub(super) fn location(resource: &Resource) -> Json {
    object! {
        id: resource.number,
        name: metadata(resource).display_name,
        description: title(resource),
        city: title(resource),
        country: "",
        latitude: 0.0,
        longitude: 0.0,
        network_zone: NETWORK_ZONE,
    }
}

pub(super) fn render_locations(page: &Page) -> Vec<Json> {
    locations(page).into_iter().map(location).collect()
}

fn is_sold_in(plan: &Plan, location: &Resource) -> bool {
    plan.locations.is_empty() || plan.locations.contains(&location.name)
}

/// Lists the server types that are among `resources`.
pub(super) fn datacenter(resource: &Resource, resources: &[Resource]) -> Json {
    let sold = resources
        .iter()
        .filter(|other| plan(other).orderable() && is_sold_in(plan(other), resource));
    let in_stock = sold.clone().filter(|other| other.in_stock.contains(&resource.name));
    let available: Vec<_> = in_stock.map(|plan| plan.number).collect();
    let types: Vec<_> = sold.map(|plan| plan.number).collect();
    object! {
        id: resource.number,
        name: format!("{}{DATACENTER_SUFFIX}", metadata(resource).display_name),
        description: title(resource),
        location: location(resource),
        server_types: object! {supported: types, available: available, available_for_migration: available},
    }
}

pub(super) fn render_datacenters(page: &Page) -> Vec<Json> {
    locations(page).into_iter().map(|resource| datacenter(resource, &page.resources)).collect()
}

/// Drover knows no taxes.
fn amount(money: Money) -> Json {
    let text = money.to_string();
    object! {net: text, gross: text}
}

/// The price of an hour and of a month.
fn rates(price: Option<&Price>) -> [Money; 2] {
    let hourly = price.and_then(|price| price.hourly.parse::<Money>().ok());
    let monthly = price.and_then(|price| price.monthly.parse::<Money>().ok());
    let monthly = monthly.unwrap_or_else(|| hourly.unwrap_or_default().times(MONTH_HOURS, 1));
    [hourly.unwrap_or_else(|| monthly.times(1, MONTH_HOURS)), monthly]
}

fn amounts(price: Option<&Price>) -> [Json; 2] {
    rates(price).map(amount)
}

/// Clients know one percentage for all types, so this is the highest.
fn backup_percentage(plans: &[Resource]) -> String {
    let monthly = |price| rates(price)[1].to_string().parse::<f64>().unwrap_or_default();
    let shares = plans
        .iter()
        .map(plan)
        .map(|plan| monthly(plan.backup_price.as_ref()) / monthly(plan.price.as_ref()));
    format!("{:.2}", 100.0 * shares.filter(|share| share.is_finite()).fold(0.0, f64::max))
}

fn price_in(location: &Resource, price: Option<&Price>) -> Json {
    let [hourly, monthly] = amounts(price);
    object! {location: metadata(location).display_name, price_hourly: hourly, price_monthly: monthly}
}

fn traffic_price(page: &Page) -> Json {
    let per_gib =
        page.price_list.as_ref().and_then(|list| list.traffic_per_gib.parse::<Money>().ok());
    amount(per_gib.unwrap_or_default().times(1024, 1))
}

fn plan_prices(page: &Page, plan: &Plan) -> Vec<Json> {
    let sold = locations(page).into_iter().filter(|location| is_sold_in(plan, location));
    let prices = sold.map(|location| price_in(location, plan.price.as_ref()));
    prices
        .map(|price| {
            price
                .and("included_traffic", &plan.traffic_bytes)
                .and("price_per_tb_traffic", &traffic_price(page))
        })
        .collect()
}

/// Renders one version of the plan `offer`.
pub(super) fn server_type(page: &Page, offer: &Resource, plan: &Plan) -> Json {
    let name = &metadata(offer).display_name;
    let sold =
        locations(page).into_iter().filter(|location| is_sold_in(plan, location)).map(|resource| {
            object! {
                id: resource.number,
                name: metadata(resource).display_name,
                deprecation: NULL,
                available: self::plan(offer).orderable() && offer.in_stock.contains(&resource.name),
                recommended: false,
            }
        });
    object! {
        id: offer.number,
        name: name,
        description: non_empty(&plan.display_name).unwrap_or(name),
        cores: plan.vcpus,
        memory: gigabytes(plan.memory_bytes),
        disk: plan.disk_bytes.div_ceil(GIB),
        prices: plan_prices(page, plan),
        locations: Vec::from_iter(sold),
        included_traffic: plan.traffic_bytes,
        storage_type: "local",
        cpu_type: "shared",
        category: "shared",
        architecture: "x86",
        deprecated: false,
        deprecation: NULL,
    }
}

pub(super) fn render_types(page: &Page) -> Vec<Json> {
    page.resources.iter().map(|resource| server_type(page, resource, plan(resource))).collect()
}

pub(super) async fn pricing(api: &Api, query: Query) -> Result<Json> {
    query.finish()?;
    let page = &Scan::all(api, "plans").merged().await?;
    let list = page.price_list.clone().unwrap_or_default();
    let addresses = |prices: [Option<&Price>; 2]| -> Vec<_> {
        let everywhere = |price| {
            Vec::from_iter(locations(page).into_iter().map(|resource| price_in(resource, price)))
        };
        ["ipv4", "ipv6"]
            .into_iter()
            .zip(prices)
            .map(|(kind, price)| object! {r#type: kind, prices: everywhere(price)})
            .collect()
    };
    let types = page.resources.iter().map(|resource| {
        object! {id: resource.number, name: metadata(resource).display_name, prices: plan_prices(page, plan(resource))}
    });
    let pricing = object! {
        currency: list.currency,
        vat_rate: "0.00",
        server_types: Vec::from_iter(types),
        volume: object! {price_per_gb_month: amounts(list.volume.as_ref())[1]},
        image: object! {price_per_gb_month: amounts(list.snapshot.as_ref())[1]},
        floating_ip: object! {price_monthly: amounts(list.ipv4_address.as_ref())[1]},
        floating_ips: addresses([list.ipv4_address.as_ref(), list.ipv6_address.as_ref()]),
        // A server's first addresses are in the price of its plan.
        primary_ips: addresses([None, None]),
        server_backup: object! {percentage: backup_percentage(&page.resources)},
        traffic: object! {price_per_tb: traffic_price(page)},
        load_balancer_types: EMPTY,
    };
    Ok(object! {pricing: pricing})
}
