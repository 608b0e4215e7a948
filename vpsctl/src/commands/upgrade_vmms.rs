//! `vpsctl node upgrade-vmms`.

use drover_proto::v1::{
    DomainState, GetNodeRequest, ListDomainsRequest, UpgradeVmmRequest,
    domain_service_client::DomainServiceClient, node_service_client::NodeServiceClient,
};
use serde_json::{Value, json};

use super::{Context, all_pages, call};
use crate::error::Error;
use crate::out::human::{plural, short};
use crate::out::print;

/// Upgrades the domains one after the other, and continues after a failure.
pub(super) async fn run(context: &Context, node: String, only: Vec<String>) -> Result<(), Error> {
    let request = GetNodeRequest { name: node.clone() };
    call!(context, NodeServiceClient::get_node, request)?;
    let request = ListDomainsRequest { node: node.clone(), ..Default::default() };
    let mut domains = all_pages!(context, DomainServiceClient::list_domains, request, domains);
    if let Some(name) = only.iter().find(|name| domains.iter().all(|domain| domain.name != **name))
    {
        return Err(Error::Usage(format!("--domain: {} is not on {}", short(name), short(&node))));
    }
    domains.retain(|domain| match only.is_empty() {
        true => !matches!(
            domain.state(),
            DomainState::Stopped | DomainState::Saved | DomainState::Failed
        ),
        false => only.contains(&domain.name),
    });
    let (mut results, mut upgraded, mut failed) = (Vec::new(), 0, 0);
    for domain in &domains {
        let request = UpgradeVmmRequest { name: domain.name.clone() };
        let result = call!(context, call_slow, DomainServiceClient::upgrade_vmm, request);
        let line = match &result {
            Ok(done) if done.upgraded => {
                upgraded += 1;
                format!("upgraded, downtime {:.1} ms", done.downtime_us as f64 / 1000.0)
            }
            Ok(_) => "already up to date".to_owned(),
            Err(error) => {
                failed += 1;
                format!("not upgraded: {error}")
            }
        };
        if !context.json {
            print(&format!("{}: {line}\n", short(&domain.name)))?;
        }
        let error = result.as_ref().err().map(ToString::to_string);
        let done = result.unwrap_or_default();
        results.push(json!({
            "domain": domain.name,
            "upgraded": done.upgraded,
            "downtime_us": done.downtime_us,
            "error": error,
        }));
    }
    let summary = format!("upgraded {upgraded} of {}\n", plural(domains.len(), "running domain"));
    context.answer(|| Ok(format!("{:#}\n", Value::from(results))), || summary)?;
    match failed {
        0 => Ok(()),
        _ => Err(Error::Left(format!("{} not upgraded", plural(failed, "domain")))),
    }
}
