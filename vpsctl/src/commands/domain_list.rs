//! `vpsctl domain list`.

use std::time::SystemTime;

use drover_proto::v1::{Domain, ListDomainsRequest, domain_service_client::DomainServiceClient};

use super::{Context, all_pages};
use crate::{
    args::ListArgs,
    error::Error,
    out::{human::short, json, pages},
};

pub(super) async fn run(context: &Context, args: ListArgs) -> Result<(), Error> {
    let tenant = args.tenant.map(|tenant| format!("tenant={}", short(&tenant)));
    let request = ListDomainsRequest {
        node: args.node.unwrap_or_default(),
        labels: args.label.into_iter().chain(tenant).collect(),
        search: args.search.unwrap_or_default(),
        states: args.state.into_iter().map(i32::from).collect(),
        plan: args.plan.unwrap_or_default(),
        location: args.location.unwrap_or_default(),
        standing: args.standing.unwrap_or_default(),
        ..Default::default()
    };
    let mut domains =
        all_pages!(context, DomainServiceClient::list_domains, request.clone(), domains);
    // A controller that is older than a filter ignores it.
    domains.retain(|domain| matches(domain, &request));
    context.answer(|| json::array(&domains), || pages::domains(&domains, SystemTime::now()))
}

fn matches(domain: &Domain, request: &ListDomainsRequest) -> bool {
    let contract = domain.contract.clone().unwrap_or_default();
    let location = domain.spec.as_ref().map_or("", |spec| &spec.location);
    request.labels.iter().all(|wanted| has_label(domain, wanted))
        && (request.states.is_empty() || request.states.contains(&domain.state))
        && (request.plan.is_empty() || request.plan == contract.plan)
        && (request.location.is_empty() || request.location == location)
        && match request.standing.as_str() {
            "suspended" => contract.suspension.is_some(),
            "terminated" => contract.terminate_time.is_some(),
            "isolated" => contract.isolation.is_some(),
            _ => true,
        }
}

fn has_label(domain: &Domain, wanted: &str) -> bool {
    let labels = domain.spec.as_ref().map(|spec| &spec.labels);
    labels.is_some_and(|labels| match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|has| has == value),
        None => labels.contains_key(wanted),
    })
}
