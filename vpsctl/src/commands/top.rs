//! `vpsctl top`.

use std::cmp::Reverse;

use drover_proto::v1::{
    GetNodeRequest, ListDomainsRequest, ListNodesRequest,
    domain_service_client::DomainServiceClient, node_service_client::NodeServiceClient,
};

use super::{Context, all_pages, call};
use crate::{
    error::Error,
    out::{json, pages},
};

pub(super) async fn run(
    context: &Context,
    only: Option<String>,
    limit: usize,
) -> Result<(), Error> {
    let mut nodes = match only.clone() {
        Some(name) => vec![call!(context, NodeServiceClient::get_node, GetNodeRequest { name })?],
        None => {
            all_pages!(context, NodeServiceClient::list_nodes, ListNodesRequest::default(), nodes)
        }
    };
    let request = ListDomainsRequest { node: only.unwrap_or_default(), ..Default::default() };
    let mut domains = all_pages!(context, DomainServiceClient::list_domains, request, domains);
    nodes.sort_by_key(|node| {
        Reverse(node.usage.map(|usage| usage.cpu_millicores / usage.cpu_cores.max(1)))
    });
    domains.sort_by_key(|domain| Reverse(domain.usage.map(|usage| usage.cpu_millicores)));
    nodes.truncate(limit);
    domains.truncate(limit);
    let data = || {
        let both = nodes.iter().map(json::view).chain(domains.iter().map(json::view));
        Ok(json::values(both.collect::<Result<_, _>>()?))
    };
    context.answer(data, || pages::top(&nodes, &domains))
}
