//! `vpsctl firewall provider`, and the provider rules for outgoing mail.

use drover_proto::v1::{
    FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule, GetNetworkRequest,
    GetPlanRequest, ProviderRules, UpdatePlanRequest, network_service_client::NetworkServiceClient,
    plan_service_client::PlanServiceClient,
};

use super::{
    Context, call, domain,
    firewall::{insert, remove, retried, update_domain},
    network, request_id,
};
use crate::{
    args::ProviderCommand,
    error::Error,
    out::{json, pages},
};

type Rules = Option<ProviderRules>;

pub(super) async fn run(context: &Context, command: ProviderCommand) -> Result<(), Error> {
    let (ProviderCommand::Show(owner)
    | ProviderCommand::Allow { owner, .. }
    | ProviderCommand::Deny { owner, .. }
    | ProviderCommand::Remove { owner, .. }) = &command;
    let change = |held: &mut Rules| {
        let rules = &mut held.get_or_insert_default().rules;
        match &command {
            ProviderCommand::Show(_) => Ok(()),
            ProviderCommand::Allow { rule, .. } => insert(rules, rule, FirewallAction::Accept),
            ProviderCommand::Deny { rule, .. } => insert(rules, rule, FirewallAction::Drop),
            ProviderCommand::Remove { number, .. } => remove(rules, number),
        }
    };
    let held = match command {
        ProviderCommand::Show(_) => get(context, &owner.name).await?,
        _ => update(context, &owner.name, change).await?,
    };
    let held = held.unwrap_or_default();
    context.answer(|| json::object(&held), || pages::provider_rules(&owner.name, &held.rules))
}

/// Adds or removes the rule with this action for outgoing mail. An exception must come first; a block
/// comes last, so that earlier exceptions still apply.
pub(super) fn set_mail_rule(held: &mut Rules, action: FirewallAction, is_set: bool) {
    let rule = FirewallRule {
        action: action.into(),
        direction: FirewallDirection::Outgoing.into(),
        protocol: FirewallProtocol::Tcp.into(),
        ports: vec!["25".into()],
        ..FirewallRule::default()
    };
    let rules = &mut held.get_or_insert_default().rules;
    rules.retain(|other| *other != rule);
    if is_set {
        rules.insert(if action == FirewallAction::Accept { 0 } else { rules.len() }, rule);
    }
}

/// `vpsctl vps allow-mail`.
pub(super) async fn allow_mail(context: &Context, name: &str, allows: bool) -> Result<(), Error> {
    let change = |held: &mut Rules| {
        set_mail_rule(held, FirewallAction::Accept, allows);
        Ok(())
    };
    let held = update(context, name, change).await?.unwrap_or_default();
    context.answer(|| json::object(&held), || pages::provider_rules(name, &held.rules))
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
