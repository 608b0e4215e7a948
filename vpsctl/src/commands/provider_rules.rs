//! `vpsctl firewall provider`, and the provider rules for outgoing mail.

use drover_proto::v1::{
    Domain, FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule, GetNetworkRequest,
    GetPlanRequest, ProviderRules, UpdatePlanRequest, network_service_client::NetworkServiceClient,
    plan_service_client::PlanServiceClient,
};
use drover_types::PortRange;

use super::{
    Context, access, call, domain,
    firewall::{Removal, insert, retried, update_domain},
    network, request_id,
};
use crate::{
    args::ProviderCommand,
    error::Error,
    out::{human::short, json, pages, print},
};

type Rules = Option<ProviderRules>;
/// The name of a domain, plan or network, and its rules.
type Layer = (String, Vec<FirewallRule>);

const SMTP_PORT: u16 = 25;

pub(super) async fn run(context: &Context, command: ProviderCommand) -> Result<(), Error> {
    let (ProviderCommand::Show(owner)
    | ProviderCommand::Allow { owner, .. }
    | ProviderCommand::Deny { owner, .. }
    | ProviderCommand::Remove { owner, .. }) = &command;
    let removal = Removal::new(match &command {
        ProviderCommand::Remove { number, .. } => number,
        _ => &[],
    });
    let change = |stored: &mut Rules| {
        let rules = &mut stored.get_or_insert_default().rules;
        match &command {
            ProviderCommand::Show(_) => Ok(()),
            ProviderCommand::Allow { rule, .. } => insert(rules, rule, FirewallAction::Accept),
            ProviderCommand::Deny { rule, .. } => insert(rules, rule, FirewallAction::Drop),
            ProviderCommand::Remove { .. } => removal.apply(rules),
        }
    };
    let stored = match command {
        ProviderCommand::Show(_) => get(context, &owner.name).await?,
        _ => update(context, &owner.name, change).await?,
    };
    let stored = stored.unwrap_or_default();
    let page = if context.json {
        String::new()
    } else if stored.rules.is_empty() && access::own_tenant(context).await?.is_some() {
        "provider rules are not shown to tenants; vpsctl domain diagnose --port PORT shows \
         whether they block a port\n"
            .to_owned()
    } else if owner.name.starts_with("domains/") {
        layers_page(&layers(context, &owner.name).await?)
    } else {
        pages::provider_rules(&owner.name, &stored.rules)
    };
    context.answer(|| json::object(&stored), || page)
}

/// Adds or removes the rule with this action for outgoing mail. An exception must come first; a block
/// comes last, so that earlier exceptions still apply.
pub(super) fn set_mail_rule(stored: &mut Rules, action: FirewallAction, is_set: bool) {
    let rule = FirewallRule {
        action: action.into(),
        direction: FirewallDirection::Outgoing.into(),
        protocol: FirewallProtocol::Tcp.into(),
        ports: vec![SMTP_PORT.to_string()],
        ..FirewallRule::default()
    };
    let rules = &mut stored.get_or_insert_default().rules;
    rules.retain(|other| *other != rule);
    if is_set {
        rules.insert(if action == FirewallAction::Accept { 0 } else { rules.len() }, rule);
    }
}

/// `vpsctl vps allow-mail`.
pub(super) async fn allow_mail(context: &Context, name: &str, allows: bool) -> Result<(), Error> {
    let change = |stored: &mut Rules| {
        set_mail_rule(stored, FirewallAction::Accept, allows);
        Ok(())
    };
    let stored = update(context, name, change).await?.unwrap_or_default();
    if context.json {
        return context.answer(|| json::object(&stored), String::new);
    }
    let layers = layers(context, name).await?;
    let state = match mail_blocker(&layers) {
        Some(owner) => format!("blocked by the provider rules of {owner}"),
        None => "allowed by the provider rules".to_owned(),
    };
    let page = layers_page(&layers);
    print(&format!("outgoing mail from {} is now {state}\n\n{page}", short(name)))
}

/// The rules of a domain, its plan and its interfaces' networks, in the order of evaluation.
async fn layers(context: &Context, name: &str) -> Result<Vec<Layer>, Error> {
    let Domain { spec, contract, .. } = domain::get(context, name).await?;
    let spec = spec.unwrap_or_default();
    let mut layers = vec![(name.to_owned(), spec.provider_rules.unwrap_or_default().rules)];
    if let Some(contract) = contract.filter(|contract| !contract.plan.is_empty()) {
        let request = GetPlanRequest { name: contract.plan, version: contract.plan_version };
        let plan = call!(context, PlanServiceClient::get_plan, request)?;
        let owner = format!("{} (version {})", plan.name, plan.version);
        layers.push((owner, plan.provider_rules.unwrap_or_default().rules));
    }
    let mut networks = Vec::new();
    for nic in spec.interfaces {
        networks.push(nic.network);
        networks.extend(nic.from_other_networks.into_iter().map(|other| other.network));
    }
    for network in networks {
        if !network.is_empty() && layers.iter().all(|(owner, _)| *owner != network) {
            let rules = get(context, &network).await?.unwrap_or_default().rules;
            layers.push((network, rules));
        }
    }
    Ok(layers)
}

fn layers_page(layers: &[Layer]) -> String {
    let section = |(owner, rules): &Layer| {
        let page = pages::provider_rules(owner, rules);
        if rules.is_empty() { page } else { format!("{owner}:\n{page}") }
    };
    layers.iter().map(section).collect::<Vec<_>>().join("\n")
}

/// The owner of the rule that drops outgoing mail. Rules for particular destinations are ignored.
fn mail_blocker(layers: &[Layer]) -> Option<&str> {
    let applies = |rule: &FirewallRule| {
        let mut ports = rule.ports.iter().filter_map(|text| text.parse::<PortRange>().ok());
        rule.direction() == FirewallDirection::Outgoing
            && matches!(rule.protocol(), FirewallProtocol::Unspecified | FirewallProtocol::Tcp)
            && (rule.remotes.is_empty() || rule.remotes.iter().any(|remote| remote.ends_with("/0")))
            && (rule.ports.is_empty()
                || ports.any(|range| (range.first..=range.last).contains(&SMTP_PORT)))
    };
    let (owner, rule) = layers
        .iter()
        .find_map(|(owner, rules)| Some((owner, rules.iter().find(|rule| applies(rule))?)))?;
    (rule.action() == FirewallAction::Drop).then_some(owner.as_str())
}

async fn get(context: &Context, owner: &str) -> Result<Rules, Error> {
    let name = owner.to_owned();
    Ok(if owner.starts_with("networks/") {
        call!(context, NetworkServiceClient::get_network, GetNetworkRequest { name })?
            .provider_rules
    } else if owner.starts_with("plans/") {
        call!(context, PlanServiceClient::get_plan, GetPlanRequest { name, version: 0 })?
            .provider_rules
    } else {
        domain::get(context, owner).await?.spec.unwrap_or_default().provider_rules
    })
}

async fn update(
    context: &Context,
    owner: &str,
    change: impl Fn(&mut Rules) -> Result<(), Error>,
) -> Result<Rules, Error> {
    network::require_support(context, true).await?;
    if owner.starts_with("networks/") {
        let changed = network::update(context, owner, |network| {
            change(&mut network.provider_rules).map(|()| vec!["provider_rules"])
        });
        return Ok(changed.await?.provider_rules);
    }
    if owner.starts_with("domains/") {
        let changed = update_domain(context, owner, "spec.provider_rules", |spec| {
            change(&mut spec.provider_rules)
        });
        return Ok(changed.await?.spec.unwrap_or_default().provider_rules);
    }
    let plan = retried(async || {
        let request = GetPlanRequest { name: owner.to_owned(), version: 0 };
        let mut plan = call!(context, PlanServiceClient::get_plan, request)?;
        change(&mut plan.provider_rules)?;
        let request = UpdatePlanRequest {
            etag: plan.etag.clone(),
            plan: Some(plan),
            request_id: request_id(),
            clear_locations: false,
        };
        call!(context, PlanServiceClient::update_plan, request)
    });
    let plan = plan.await?;
    eprintln!(
        "note: this is version {} of the plan; existing domains get it with vpsctl vps change-plan",
        plan.version
    );
    Ok(plan.provider_rules)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plans_mail_block_is_shown_and_a_domains_exception_lifts_it() {
        let layer = |owner: &str, action: FirewallAction, is_set: bool| {
            let mut stored = None;
            set_mail_rule(&mut stored, action, is_set);
            (owner.to_owned(), stored.unwrap().rules)
        };
        let mut layers = [
            layer("domains/web1", FirewallAction::Accept, false),
            layer("plans/small", FirewallAction::Drop, true),
        ];
        assert_eq!(mail_blocker(&layers), Some("plans/small"));
        let page = layers_page(&layers);
        assert!(page.contains("plans/small:\n") && page.contains("tcp/25"), "{page}");
        layers[0] = layer("domains/web1", FirewallAction::Accept, true);
        assert_eq!(mail_blocker(&layers), None);
    }
}
