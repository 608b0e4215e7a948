//! `vpsctl firewall shared`.

use drover_proto::v1::{
    CreateSharedFirewallRequest, DeleteSharedFirewallRequest, Domain, FirewallAction,
    FirewallDirection, FirewallRule, FirewallTargets, Resource, SharedRule,
    UpdateSharedFirewallRequest, account_service_client::AccountServiceClient, resource::Detail,
};

use super::{Account, explain_tenant, named, owner_of};
use crate::{
    args::{FirewallTargetArgs, ForTenant, ResourceKind, SharedFirewallCommand as Command},
    commands::{
        Context, call,
        firewall::{Removal, insert, retried},
        request_id,
    },
    error::Error,
    out::human::short,
};

const KIND: ResourceKind = ResourceKind::Firewall;

pub(in crate::commands) async fn run(
    context: &Context,
    args: ForTenant<Command>,
) -> Result<(), Error> {
    let (account, request_id) = (Account::new(context, args.tenant.as_deref()), request_id());
    let change = match args.command {
        Command::Create(new) => {
            let request = CreateSharedFirewallRequest {
                tenant: account.tenant.to_owned(),
                request_id,
                metadata: Some(named(new.display_name)),
                ..Default::default()
            };
            let created = call!(context, AccountServiceClient::create_shared_firewall, request);
            return account.print(KIND, &created.map_err(explain_tenant)?.name).await;
        }
        Command::List => return account.print_list(KIND, String::new()).await,
        Command::Show(name) => return account.print(KIND, &name.text).await,
        Command::Delete(given) => {
            let name = account.find(KIND, &given.text).await?.name;
            let request = DeleteSharedFirewallRequest { name, request_id };
            let deleted = call!(context, AccountServiceClient::delete_shared_firewall, request)?;
            return context.gone(&deleted.name, &format!("{} is deleted", given.text));
        }
        Command::Allow { name, rule } => {
            let change = |rules: &mut _| insert(rules, &rule, FirewallAction::Accept);
            return change_rules(account, &name.text, change).await;
        }
        Command::Remove { name, number } => {
            let removal = Removal::new(&number);
            return change_rules(account, &name.text, |rules| removal.apply(rules)).await;
        }
        Command::Attach(args) => {
            let (name, targets) = targets(account, args).await?;
            UpdateSharedFirewallRequest { name, apply_to: Some(targets), ..Default::default() }
        }
        Command::Detach(args) => {
            let (name, targets) = targets(account, args).await?;
            UpdateSharedFirewallRequest { name, remove_from: Some(targets), ..Default::default() }
        }
    };
    let request = UpdateSharedFirewallRequest { request_id, ..change };
    let changed = call!(context, AccountServiceClient::update_shared_firewall, request)?;
    account.print(KIND, &changed.name).await
}

/// Adds a domain's shared firewalls to its own, because a domain that is recreated from a backup has
/// none. The cluster does the same for its backups.
pub(in crate::commands) async fn merge_into(
    context: &Context,
    domain: &mut Domain,
) -> Result<(), Error> {
    if domain.shared_firewalls.is_empty() {
        return Ok(());
    }
    let mut shared = match Account::new(context, owner_of(domain).as_deref()).list(KIND).await {
        Err(error) if error.is_forbidden() => {
            eprintln!(
                "warning: the backup lacks the rules of the shared firewalls of {}, because only a \
                 token that may order can read them",
                short(&domain.name)
            );
            Vec::new()
        }
        listed => listed?,
    };
    shared.retain(|firewall| domain.shared_firewalls.contains(&firewall.name));
    let own = domain.spec.get_or_insert_default().firewall.get_or_insert_default();
    own.set_incoming(FirewallAction::Drop);
    for rule in shared.iter().flat_map(rules_in).filter_map(|it| it.rule.clone()) {
        if rule.direction() == FirewallDirection::Outgoing {
            own.set_outgoing(FirewallAction::Drop);
        }
        own.rules.push(rule);
    }
    Ok(())
}

fn rules_in(firewall: &Resource) -> &[SharedRule] {
    if let Some(Detail::SharedFirewall(shared)) = &firewall.detail { &shared.rules } else { &[] }
}

async fn change_rules(
    account: Account<'_>,
    name: &str,
    change: impl Fn(&mut Vec<FirewallRule>) -> Result<(), Error>,
) -> Result<(), Error> {
    let changed = retried(async || {
        let request = with_changed_rules(&account.find(KIND, name).await?, &change)?;
        call!(account.context, AccountServiceClient::update_shared_firewall, request)
    });
    account.print(KIND, &changed.await?.name).await
}

/// The rules that remain keep their descriptions.
fn with_changed_rules(
    firewall: &Resource,
    change: impl FnOnce(&mut Vec<FirewallRule>) -> Result<(), Error>,
) -> Result<UpdateSharedFirewallRequest, Error> {
    let stored = rules_in(firewall);
    let mut rules = stored.iter().filter_map(|it| it.rule.clone()).collect();
    change(&mut rules)?;
    let described = |rule| {
        let same = stored.iter().find(|it| it.rule == rule);
        SharedRule { rule, ..same.cloned().unwrap_or_default() }
    };
    Ok(UpdateSharedFirewallRequest {
        name: firewall.name.clone(),
        request_id: request_id(),
        etag: firewall.etag.clone(),
        clear_rules: rules.is_empty(),
        rules: rules.into_iter().map(Some).map(described).collect(),
        ..Default::default()
    })
}

/// The firewall's resource name, and the selected domains.
async fn targets(
    account: Account<'_>,
    args: FirewallTargetArgs,
) -> Result<(String, FirewallTargets), Error> {
    let name = account.find(KIND, &args.name.text).await?.name;
    let domains = account.names(ResourceKind::Domain, &args.domains).await?;
    Ok((name, FirewallTargets { domains, label_selectors: args.selector }))
}
