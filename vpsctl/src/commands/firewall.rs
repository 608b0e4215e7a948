//! `vpsctl firewall`.

use std::hash::{BuildHasher, RandomState};
use std::sync::OnceLock;
use std::time::Duration;

use drover_proto::v1::{
    Domain, DomainSpec, Firewall, FirewallAction, FirewallRule, UpdateDomainRequest,
    domain_service_client::DomainServiceClient,
};
use tonic::{Code, Status};

use super::{Context, call, domain, request_id, self_service};
use crate::{
    args::{AddRuleArgs, FirewallCommand, RuleArgs, SetFirewallArgs},
    error::Error,
    out::{json, pages},
};

/// Attempts at the read-modify-write when other clients write concurrently.
const TRIES_MAX: u64 = 20;
/// Each attempt lengthens the random pause before the next by up to this much.
const BACKOFF_MS: u64 = 10;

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
            let removal = Removal::new(&number);
            change(context, &name.domain, |firewall| removal.apply(&mut firewall.rules)).await
        }
        FirewallCommand::Shared(args) => super::account::firewall::run(context, args).await,
        FirewallCommand::Provider(command) => super::provider_rules::run(context, command).await,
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
    change(context, &args.name.domain, |firewall| insert(&mut firewall.rules, &args.rule, action))
        .await
}

/// Adds a rule. A repeated command changes nothing.
pub(super) fn insert(
    rules: &mut Vec<FirewallRule>,
    args: &RuleArgs,
    action: FirewallAction,
) -> Result<(), Error> {
    let mut rule = FirewallRule {
        ip_protocol: args.service.ip_protocol.clone(),
        ports: args.service.ports.clone(),
        remotes: args.remote.clone(),
        ..FirewallRule::default()
    };
    rule.set_protocol(args.service.protocol);
    rule.set_direction(args.direction.into());
    rule.set_action(action);
    let count = rules.len();
    let place = args.at.unwrap_or(count + 1);
    if !(1..=count + 1).contains(&place) {
        return Err(Error::Usage(format!("--at {place}: accepted: 1 to {}", count + 1)));
    }
    if args.at.is_some() || !rules.contains(&rule) {
        rules.insert(place - 1, rule);
    }
    Ok(())
}

/// Removes rules by their numbers. A second attempt removes the same rules, although a concurrent
/// change may have given them other numbers.
pub(super) struct Removal<'a> {
    numbers: &'a [usize],
    /// The rules that the first attempt has read.
    first_read: OnceLock<Vec<FirewallRule>>,
}

impl<'a> Removal<'a> {
    pub(super) fn new(numbers: &'a [usize]) -> Self {
        Self { numbers, first_read: OnceLock::new() }
    }

    pub(super) fn apply(&self, rules: &mut Vec<FirewallRule>) -> Result<(), Error> {
        let first_read = self.first_read.get_or_init(|| rules.clone());
        let count = first_read.len();
        if let Some(number) = self.numbers.iter().find(|number| !(1..=count).contains(*number)) {
            return Err(Error::Usage(match count {
                0 => format!("rule {number}: there are no rules"),
                _ => format!(
                    "cannot remove rule {number}: its own rules are 1 to {count}. Remove any other \
                     from the firewall that has it"
                ),
            }));
        }
        for index in (0..count).rev().filter(|index| self.numbers.contains(&(index + 1))) {
            let rule = &first_read[index];
            // A rule can occur several times.
            let earlier = first_read[..index].iter().filter(|other| *other == rule).count();
            if let Some(at) = (0..rules.len()).filter(|at| rules[*at] == *rule).nth(earlier) {
                rules.remove(at);
            }
        }
        Ok(())
    }
}

async fn change(
    context: &Context,
    name: &str,
    change: impl Fn(&mut Firewall) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut domain = if self_service::is_limited_to(context, "SetFirewall", "UpdateDomain").await? {
        retried(async || change_rules(context, name, &change).await).await?
    } else {
        let change = |spec: &mut DomainSpec| change(spec.firewall.get_or_insert_default());
        update_domain(context, name, "spec.firewall", change).await?
    };
    // Only GetDomain returns the rules of each interface.
    if !domain.shared_firewalls.is_empty() {
        domain = domain::get(context, name).await?;
    }
    show(context, &domain)
}

/// Makes a change that only concerns the default actions and the rules.
async fn change_rules(
    context: &Context,
    name: &str,
    change: impl Fn(&mut Firewall) -> Result<(), Error>,
) -> Result<Domain, Error> {
    let domain = domain::get(context, name).await?;
    let mut new = domain.spec.as_ref().and_then(|spec| spec.firewall.clone()).unwrap_or_default();
    let limits = |all: &Firewall| (all.source_check, all.bits_per_second, all.packets_per_second);
    let before = limits(&new);
    change(&mut new)?;
    if limits(&new) != before {
        let message = "only the provider can change --source-check, --bandwidth and --packets";
        return Err(Status::permission_denied(message).into());
    }
    self_service::set_firewall(context, domain, new).await
}

/// Reads a domain, and writes the changed field `path` of its specification.
pub(super) async fn update_domain(
    context: &Context,
    name: &str,
    path: &str,
    change: impl Fn(&mut DomainSpec) -> Result<(), Error>,
) -> Result<Domain, Error> {
    retried(async || {
        let domain = domain::get(context, name).await?;
        let DomainSpec { firewall, provider_rules, .. } = domain.spec.unwrap_or_default();
        let mut spec = DomainSpec { firewall, provider_rules, ..DomainSpec::default() };
        change(&mut spec)?;
        let request = UpdateDomainRequest {
            domain: Some(Domain { name: domain.name, spec: Some(spec), ..Domain::default() }),
            update_mask: Some(prost_types::FieldMask { paths: vec![path.to_owned()] }),
            etag: domain.etag,
            request_id: request_id(),
            validate_only: false,
        };
        call!(context, DomainServiceClient::update_domain, request)
    })
    .await
}

/// Repeats a read-modify-write while other clients change the resource in between.
pub(super) async fn retried<T>(attempt: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
    for count in 1..TRIES_MAX {
        match Box::pin(attempt()).await {
            Err(Error::Refused(status)) if status.code() == Code::Aborted => {
                let pause_ms = RandomState::new().hash_one(count) % (count * BACKOFF_MS);
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            }
            ended => return ended,
        }
    }
    Box::pin(attempt()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_removal_takes_the_rules_that_it_first_read() {
        let rules = |ports: &str| -> Vec<_> {
            let rule = |port: char| FirewallRule { ports: vec![port.into()], ..Default::default() };
            ports.chars().map(rule).collect()
        };
        let removal = Removal::new(&[2, 4]);
        for (before, after) in [("1231", "13"), ("41231", "413"), ("131", "13"), ("13", "13")] {
            let mut stored = rules(before);
            removal.apply(&mut stored).unwrap();
            assert_eq!(stored, rules(after), "{before}");
        }
    }
}
