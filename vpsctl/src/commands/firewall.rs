//! `vpsctl firewall`.

use drover_proto::v1::{
    Domain, DomainSpec, Firewall, FirewallAction, FirewallRule, UpdateDomainRequest,
    domain_service_client::DomainServiceClient,
};
use tonic::Code;

use super::{Context, call, domain, request_id};
use crate::{
    args::{AddRuleArgs, FirewallCommand, SetFirewallArgs},
    error::Error,
    out::{json, pages},
};

/// Attempts at the read-modify-write when other clients update the domain concurrently.
const TRIES_MAX: usize = 10;

pub(super) async fn run(context: &Context, command: FirewallCommand) -> Result<(), Error> {
    match command {
        FirewallCommand::Show(name) => show(context, &domain::get(context, &name.domain).await?),
        FirewallCommand::Set(args) => {
            let name = args.name.domain.clone();
            change(context, &name, |firewall| set(firewall, &args)).await
        }
        FirewallCommand::Allow(args) => add(context, args, FirewallAction::Accept).await,
        FirewallCommand::Deny(args) => add(context, args, FirewallAction::Drop).await,
        FirewallCommand::Remove { name, number } => {
            change(context, &name.domain, |firewall| remove(firewall, &number)).await
        }
    }
}

fn show(context: &Context, domain: &Domain) -> Result<(), Error> {
    let firewall = domain.spec.as_ref().and_then(|spec| spec.firewall.clone()).unwrap_or_default();
    context.answer(|| json::object(&firewall), || pages::firewall(domain, &firewall))
}

fn set(firewall: &mut Firewall, args: &SetFirewallArgs) -> Result<(), Error> {
    let before = firewall.clone();
    if let Some(action) = args.incoming {
        firewall.set_incoming(action.into());
    }
    if let Some(action) = args.outgoing {
        firewall.set_outgoing(action.into());
    }
    if let Some(switch) = args.source_check {
        firewall.set_source_check(switch.into());
    }
    firewall.bits_per_second = args.bandwidth.unwrap_or(firewall.bits_per_second);
    firewall.packets_per_second = args.packets.unwrap_or(firewall.packets_per_second);
    let names_none = args.incoming.is_none()
        && args.outgoing.is_none()
        && args.source_check.is_none()
        && args.bandwidth.is_none()
        && args.packets.is_none();
    match names_none && *firewall == before {
        true => Err(Error::Usage(
            "nothing to change: specify --incoming, --outgoing, --source-check, --bandwidth or \
             --packets"
                .into(),
        )),
        false => Ok(()),
    }
}

async fn add(context: &Context, args: AddRuleArgs, action: FirewallAction) -> Result<(), Error> {
    let mut rule =
        FirewallRule { ports: args.service.ports, remotes: args.remote, ..FirewallRule::default() };
    rule.set_protocol(args.service.protocol);
    rule.set_direction(args.direction.into());
    rule.set_action(action);
    change(context, &args.name.domain, |firewall| {
        let count = firewall.rules.len();
        let place = args.at.unwrap_or(count + 1);
        if !(1..=count + 1).contains(&place) {
            return Err(Error::Usage(format!("--at {place}: accepted: 1 to {}", count + 1)));
        }
        // A repeated command changes nothing.
        if args.at.is_some() || !firewall.rules.contains(&rule) {
            firewall.rules.insert(place - 1, rule.clone());
        }
        Ok(())
    })
    .await
}

fn remove(firewall: &mut Firewall, numbers: &[usize]) -> Result<(), Error> {
    let count = firewall.rules.len();
    if let Some(number) = numbers.iter().find(|number| !(1..=count).contains(*number)) {
        return Err(Error::Usage(match count {
            0 => format!("rule {number}: the domain has no rules"),
            _ => format!(
                "rule {number}: accepted: 1 to {count}, as listed by `vpsctl firewall show`"
            ),
        }));
    }
    let mut number = 0;
    firewall.rules.retain(|_| {
        number += 1;
        !numbers.contains(&number)
    });
    Ok(())
}

async fn change(
    context: &Context,
    name: &str,
    mut change: impl FnMut(&mut Firewall) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut tries = 0;
    loop {
        let domain = domain::get(context, name).await?;
        let mut firewall =
            domain.spec.as_ref().and_then(|spec| spec.firewall.clone()).unwrap_or_default();
        change(&mut firewall)?;
        let spec = DomainSpec { firewall: Some(firewall), ..DomainSpec::default() };
        let request = UpdateDomainRequest {
            domain: Some(Domain { name: domain.name, spec: Some(spec), ..Domain::default() }),
            update_mask: Some(prost_types::FieldMask { paths: vec!["spec.firewall".into()] }),
            etag: domain.etag,
            request_id: request_id(),
        };
        tries += 1;
        match call!(context, DomainServiceClient::update_domain, request) {
            Err(Error::Refused(status)) if status.code() == Code::Aborted && tries < TRIES_MAX => {}
            Err(error) => return Err(error),
            Ok(domain) => return show(context, &domain),
        }
    }
}
