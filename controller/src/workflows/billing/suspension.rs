//! The suspensions of a contract: at most one for each cause.
//!
//! `Contract::suspension` holds the one that takes precedence, and `other_suspensions` the rest. Code
//! that only asks whether a domain is suspended reads the first, as earlier releases do. Only this
//! module adds and removes them.

use drover_proto::v1::{Contract, Suspension, SuspensionCause as Cause};
use drover_types::Reason;

use crate::workflows::base::context::Now;
use crate::workflows::base::time::timestamp;

/// The causes in their order of precedence, with their names in messages.
const CAUSES: [(Cause, &str); 3] =
    [(Cause::Abuse, "abuse"), (Cause::Billing, "billing"), (Cause::Traffic, "traffic")];

/// The cause of a suspension, which earlier releases did not store.
pub(super) fn cause_of(suspension: &Suspension) -> Cause {
    match suspension.cause() {
        Cause::Unspecified if suspension.for_traffic => Cause::Traffic,
        Cause::Unspecified => Cause::Billing,
        cause => cause,
    }
}

pub(super) fn has(contract: &Contract, cause: Cause) -> bool {
    let mut all = contract.suspension.iter().chain(&contract.other_suspensions);
    all.any(|stored| cause_of(stored) == cause)
}

/// Adds a suspension, or updates the reason of the one with this cause.
pub(super) fn impose(contract: &mut Contract, cause: Cause, reason: &str, now: Now) {
    edit(contract, |all| match all.iter_mut().find(|stored| cause_of(stored) == cause) {
        Some(stored) => reason.clone_into(&mut stored.reason),
        None => all.push(Suspension {
            reason: reason.to_owned(),
            time: Some(timestamp(now.wall_ms)),
            for_traffic: cause == Cause::Traffic,
            cause: cause.into(),
        }),
    });
}

/// Removes the suspension with this cause, if any, and returns the reason and message of the event.
/// Receivers of `DOMAIN_UNSUSPENDED` expect that the domain can run again.
pub(super) fn lift(contract: &mut Contract, cause: Cause) -> Option<(Reason, String)> {
    let lifted = edit(contract, |all| {
        all.iter().position(|stored| cause_of(stored) == cause).map(|at| all.remove(at))
    })?;
    let name = |cause| CAUSES.iter().find(|(other, _)| *other == cause).map_or("", |own| own.1);
    let news = format!("the suspension for {} was lifted", name(cause));
    Some(match &contract.suspension {
        None => (Reason::DomainUnsuspended, format!("{news}; its reason was: {}", lifted.reason)),
        Some(next) => {
            let remains = format!("the one for {} remains: {}", name(cause_of(next)), next.reason);
            (Reason::DomainSuspended, format!("{news}, but {remains}"))
        }
    })
}

fn edit<T>(contract: &mut Contract, change: impl FnOnce(&mut Vec<Suspension>) -> T) -> T {
    let mut all = Vec::from_iter(contract.suspension.take());
    all.append(&mut contract.other_suspensions);
    let result = change(&mut all);
    all.sort_by_key(|stored| CAUSES.iter().position(|(cause, _)| *cause == cause_of(stored)));
    let mut all = all.into_iter();
    (contract.suspension, contract.other_suspensions) = (all.next(), all.collect());
    result
}
