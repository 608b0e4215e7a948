//! `ListDomains`: filters, search, sorting and paging.
//!
//! Without `order_by`, a page continues the scan in key order and stops early. With it, each page
//! scans all candidates on a blocking thread and keeps only the first rows after the page token, so
//! that no sorted index has to be maintained for every write.

use std::cmp::Ordering;
use std::ops::Bound;

use drover_proto::v1::{Contract, DomainState, ListDomainsRequest, ListDomainsResponse};
use drover_types::{DomainId, NodeId, check_line};
use tonic::Status;

use crate::api::access::tenancy;
use crate::api::errors::invalid;
use crate::api::pipeline::present;
use crate::api::pipeline::service::Service;
use crate::api::{page, validate};
use crate::model::{DomainRecord, World, ip_addresses};
use crate::store::Versioned;
use crate::workflows::Refusal;

/// Maximum number of domains scanned for one unsorted page.
const SEARCHED_MAX: usize = 20_000;

type Row = Versioned<DomainRecord>;

impl Service {
    pub(super) async fn domain_list(
        &self,
        request: ListDomainsRequest,
    ) -> Result<ListDomainsResponse, Status> {
        let query = Query::parse(request)?;
        let world = self.cluster_snapshot().await?.world;
        let (query, Page { keys, scanned_to, total_size }) = match query.order {
            None => {
                let page = query.next_page(&world);
                (query, page)
            }
            Some(order) => {
                let world = world.clone();
                let scan = move || query.sorted_page(&world, order).map(|page| (query, page));
                let scan = tokio::task::spawn_blocking(scan).await;
                scan.map_err(|error| Status::internal(error.to_string()))??
            }
        };
        let rows = keys.iter().filter_map(|(number, id)| Some((*number, world.domains.get(id)?)));
        let rows: Vec<_> = rows.collect();
        let usages = self.usages(&Vec::from_iter(rows.iter().map(|(_, row)| &row.value))).await;
        let (domains, token) = page::fill(
            rows.into_iter().zip(usages),
            page::size(query.request.page_size),
            &query.list,
            |((number, row), _)| query.token_key(*number, &row.value.id),
            |((_, row), usage)| present::domain_with_usage(row, &world, usage.clone()),
        );
        let next_page_token = match scanned_to {
            Some(id) if token.is_empty() => page::token(&query.list, id.as_str()),
            _ => token,
        };
        Ok(ListDomainsResponse { domains, next_page_token, total_size })
    }
}

/// A validated request.
struct Query {
    request: ListDomainsRequest,
    node: Option<NodeId>,
    standing: Option<Standing>,
    order: Option<Order>,
    /// Labels are hidden from tenants, so their searches ignore labels.
    searches_labels: bool,
    /// Ties page tokens to the filters and the order.
    list: String,
    /// The key in the page token.
    after: String,
}

/// The candidates for a page, and one more if another page follows.
struct Page {
    /// Each with its number in the order.
    keys: Vec<(u64, DomainId)>,
    /// The end of a search that has reached its limit.
    scanned_to: Option<DomainId>,
    total_size: u32,
}

/// Domains are sorted by a number, and then by id.
#[derive(Clone, Copy)]
struct Order {
    number: fn(&DomainRecord) -> u64,
    descending: bool,
}

impl Query {
    fn parse(mut request: ListDomainsRequest) -> Result<Self, Refusal> {
        let node = validate::maybe_node("node", &request.node)?;
        tenancy::check_filter("node", node.is_some())?;
        tenancy::check_filter("labels", !request.labels.is_empty())?;
        validate::label_filters(&request.labels)?;
        request.search = request.search.trim().to_owned();
        check_line(&request.search).map_err(validate::at("search"))?;
        if !request.plan.is_empty() {
            validate::plan_id("plan", &request.plan)?;
        }
        if !request.location.is_empty() && !request.location.starts_with("locations/") {
            return Err(invalid("location", &request.location, "locations/{id}"));
        }
        request.states.sort_unstable();
        request.states.dedup();
        if let Some(state) =
            request.states.iter().find(|state| DomainState::try_from(**state).is_err())
        {
            return Err(invalid("states", &state.to_string(), "values of DomainState"));
        }
        let (standing, order) = (standing(&request.standing)?, Order::parse(&request.order_by)?);
        let list = list_name(&request);
        let after = page::after(&request.page_token, &list)?;
        let searches_labels = !tenancy::is_tenant();
        Ok(Self { request, node, standing, order, searches_labels, list, after })
    }

    /// The domains after `after` that may match, in key order, from the most selective index.
    fn candidates<'a>(
        &self,
        world: &'a World,
        after: &str,
    ) -> Box<dyn Iterator<Item = (&'a DomainId, &'a Row)> + 'a> {
        let after = DomainId::trusted(after);
        match (&self.node, self.request.labels.first()) {
            (Some(node), _) => {
                let rows = world.concerning_by_id(node).filter(|(id, _)| **id > after);
                Box::new(rows.collect::<Vec<_>>().into_iter())
            }
            (None, Some(label)) => {
                let ids = world.labelled(label).into_iter().filter(move |id| *id > after);
                Box::new(ids.filter_map(|id| world.domains.get_key_value(&id)))
            }
            (None, None) => {
                Box::new(world.domains.range((Bound::Excluded(after), Bound::Unbounded)))
            }
        }
    }

    /// The filters that [`Self::candidates`] only approximates.
    fn is_in_scope(&self, domain: &DomainRecord) -> bool {
        let has = |label: &String| {
            domain.spec.as_ref().is_some_and(|spec| validate::has_label(spec, label))
        };
        self.node.as_ref().is_none_or(|node| domain.node == node.as_str())
            && self.request.labels.iter().all(has)
    }

    fn matches(&self, domain: &DomainRecord) -> bool {
        let ListDomainsRequest { states, plan, location, search, .. } = &self.request;
        let (contract, spec) = (domain.contract.as_deref(), domain.spec.as_ref());
        (states.is_empty() || states.contains(&domain.state))
            && (plan.is_empty() || contract.is_some_and(|contract| contract.plan == *plan))
            && (location.is_empty() || spec.is_some_and(|spec| spec.location == *location))
            && self.standing.is_none_or(|applies| contract.is_some_and(applies))
            && (search.is_empty() || self.matches_search(domain))
    }

    fn matches_search(&self, domain: &DomainRecord) -> bool {
        let has = |text: &String| page::contains(text, &self.request.search);
        let Some(spec) = &domain.spec else { return false };
        let host_name = spec.cloud_init.iter().map(|seed| &seed.host_name);
        [&domain.id, &domain.external_id]
            .into_iter()
            .chain(host_name)
            .chain(domain.metadata.iter().map(|own| &own.display_name))
            .chain(ip_addresses(domain))
            .chain(crate::model::nat::range_of(spec).map(|range| &range.address))
            .chain(
                domain.floating_addresses.iter().map(|floating_address| &floating_address.address),
            )
            .any(has)
            || self.searches_labels && spec.labels.values().any(has)
    }

    fn next_page(&self, world: &World) -> Page {
        let size = page::size(self.request.page_size);
        let candidates = self.candidates(world, &self.after);
        let (mut keys, mut scanned_to) = (Vec::new(), None);
        for (scanned, (id, row)) in
            (1..).zip(candidates.filter(|(_, row)| self.is_in_scope(&row.value)))
        {
            if self.matches(&row.value) {
                keys.push((0, id.clone()));
            }
            if keys.len() > size || scanned == SEARCHED_MAX {
                scanned_to = Some(id.clone());
                break;
            }
        }
        Page { keys, scanned_to, total_size: 0 }
    }

    fn token_key(&self, number: u64, id: &str) -> String {
        if self.order.is_some() { format!("{number} {id}") } else { id.to_owned() }
    }

    fn sorted_page(&self, world: &World, order: Order) -> Result<Page, Refusal> {
        let size = page::size(self.request.page_size);
        let after = self.sorted_after()?;
        let (mut keys, mut total_size) = (Vec::new(), 0);
        for (id, row) in self.candidates(world, "") {
            if self.is_in_scope(&row.value) && self.matches(&row.value) {
                total_size += 1;
                let key = ((order.number)(&row.value), id.as_str());
                if after.is_none_or(|after| order.compare(&key, &after).is_gt()) {
                    keys.push(key);
                }
            }
        }
        if keys.len() > size {
            keys.select_nth_unstable_by(size, |a, b| order.compare(a, b));
            keys.truncate(size + 1);
        }
        keys.sort_unstable_by(|a, b| order.compare(a, b));
        let keys = keys.into_iter().map(|(number, id)| (number, DomainId::trusted(id))).collect();
        Ok(Page { keys, scanned_to: None, total_size })
    }

    /// The sort key of the previous page's last domain.
    fn sorted_after(&self) -> Result<Option<(u64, &str)>, Refusal> {
        if self.after.is_empty() {
            return Ok(None);
        }
        let key =
            self.after.split_once(' ').and_then(|(number, id)| Some((number.parse().ok()?, id)));
        key.map(Some).ok_or_else(|| {
            invalid("page_token", &self.request.page_token, "the next_page_token of the same list")
        })
    }
}

/// Requests that use only the filters of earlier releases keep their page tokens, which may pass
/// between controllers during an upgrade.
fn list_name(request: &ListDomainsRequest) -> String {
    let ListDomainsRequest { node, labels, search, states, .. } = request;
    let mut name = format!("domains on {node}");
    if !labels.is_empty() {
        name += &format!(" with {}", page::short(labels));
    }
    if !search.is_empty() {
        name += &format!(" like {search}");
    }
    let texts = [&request.plan, &request.location, &request.standing, &request.order_by];
    let others: Vec<String> =
        texts.into_iter().cloned().chain(states.iter().map(i32::to_string)).collect();
    if others.iter().any(|text| !text.is_empty()) {
        name += &format!(" and {}", page::short(&others));
    }
    name
}

type Standing = fn(&Contract) -> bool;

fn standing(text: &str) -> Result<Option<Standing>, Refusal> {
    Ok(Some(match text {
        "" => return Ok(None),
        "suspended" => |contract| contract.suspension.is_some(),
        "terminated" => |contract| contract.terminate_time.is_some(),
        "isolated" => |contract| contract.isolation.is_some(),
        _ => return Err(invalid("standing", text, "suspended, terminated or isolated")),
    }))
}

impl Order {
    fn parse(text: &str) -> Result<Option<Self>, Refusal> {
        let refuse = || {
            let expected = "name, create_time, state, vcpus or memory_bytes, optionally followed \
                            by \" desc\"";
            invalid("order_by", text, expected)
        };
        let (field, descending) = match text.split_whitespace().take(3).collect::<Vec<_>>()[..] {
            [] => return Ok(None),
            [field] | [field, "asc"] => (field, false),
            [field, "desc"] => (field, true),
            _ => return Err(refuse()),
        };
        let number: fn(&DomainRecord) -> u64 = match field {
            "name" => |_| 0,
            "create_time" => |domain| {
                let time = domain.create_time.unwrap_or_default();
                u64::try_from(time.seconds * 1000 + i64::from(time.nanos / 1_000_000)).unwrap_or(0)
            },
            "state" => |domain| domain.state.unsigned_abs().into(),
            "vcpus" => |domain| domain.spec.as_ref().map_or(0, |spec| spec.vcpus.into()),
            "memory_bytes" => |domain| domain.spec.as_ref().map_or(0, |spec| spec.memory_bytes),
            _ => return Err(refuse()),
        };
        Ok(Some(Self { number, descending }))
    }

    fn compare(self, a: &(u64, &str), b: &(u64, &str)) -> Ordering {
        if self.descending { b.cmp(a) } else { a.cmp(b) }
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{DomainSpec, Isolation};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn random_world(random: &mut StdRng) -> World {
        let mut world = World::default();
        for _ in 0..60 {
            let id = format!("vm{}", random.random_range(0..1000));
            let isolation = random.random_bool(0.5).then(Isolation::default);
            let value = DomainRecord {
                id: id.clone(),
                state: random.random_range(3..7),
                spec: Some(DomainSpec { vcpus: random.random_range(1..4), ..Default::default() }),
                contract: Some(Box::new(Contract { isolation, ..Default::default() })),
                ..Default::default()
            };
            let row = Versioned { value, create_revision: 1, mod_revision: 1 };
            world.domains.insert_mut(DomainId::trusted(&id), row);
        }
        world
    }

    #[test]
    fn sorted_pages_list_each_match_once_and_in_order() {
        for seed in 0..50 {
            let mut random = StdRng::seed_from_u64(seed);
            let (world, descending) = (random_world(&mut random), random.random_bool(0.5));
            let mut request = ListDomainsRequest {
                page_size: random.random_range(1..9),
                order_by: if descending { "vcpus desc" } else { "vcpus" }.into(),
                states: vec![3, 4, 6],
                standing: "isolated".into(),
                search: " VM".into(),
                ..Default::default()
            };
            let domains = world.domains.values().map(|row| &row.value);
            let mut expected: Vec<_> = domains
                .filter(|domain| domain.state != 5)
                .filter(|domain| domain.contract.as_ref().unwrap().isolation.is_some())
                .map(|domain| (domain.spec.as_ref().unwrap().vcpus, domain.id.as_str()))
                .collect();
            expected.sort_unstable();
            if descending {
                expected.reverse();
            }
            let mut listed = Vec::new();
            loop {
                let query = Query::parse(request.clone()).unwrap();
                let page = query.sorted_page(&world, query.order.unwrap()).unwrap();
                assert_eq!(page.total_size as usize, expected.len());
                let (ids, token) = page::fill(
                    page.keys,
                    page::size(request.page_size),
                    &query.list,
                    |(number, id)| query.token_key(*number, id.as_str()),
                    |(_, id)| id.to_string(),
                );
                listed.extend(ids.iter().map(|id| DomainId::trusted(id)));
                request.page_token = token;
                if request.page_token.is_empty() {
                    break;
                }
            }
            let expected: Vec<_> = expected.iter().map(|(_, id)| DomainId::trusted(id)).collect();
            assert_eq!(listed, expected, "seed {seed}");
        }
    }

    #[test]
    fn bad_filters_and_foreign_tokens_are_rejected() {
        let by =
            |order_by: &str| ListDomainsRequest { order_by: order_by.into(), ..Default::default() };
        let page_token = page::token(&list_name(&by("vcpus")), "1 vm1");
        for (request, field) in [
            (by("price"), "order_by"),
            (by("name down"), "order_by"),
            (ListDomainsRequest { page_token, ..by("vcpus desc") }, "page_token"),
            (ListDomainsRequest { standing: "good".into(), ..by("") }, "standing"),
            (ListDomainsRequest { states: vec![99], ..by("") }, "states"),
            (ListDomainsRequest { location: "fra".into(), ..by("") }, "location"),
        ] {
            let error = Status::from(Query::parse(request).err().unwrap());
            assert!(error.message().starts_with(field), "{error}");
        }
    }
}
