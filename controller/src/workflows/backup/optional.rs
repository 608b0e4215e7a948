//! Scheduled backups that a plan sells at a price, and that each domain switches on or off.

use drover_proto::v1::{DomainState, EventSeverity};
use drover_types::{DomainId, Reason};

use super::expiry;
use crate::store::Txn;
use crate::workflows::base::checks::{known_domain, wrong_state};
use crate::workflows::base::context::Context;
use crate::workflows::base::policies::admit_backup_policy;
use crate::workflows::base::refusal::Refusal;

/// Switches a domain's scheduled backups on or off.
///
/// # Errors
/// The domain does not exist or is being deleted, or its backups are not optional.
pub fn switch(cx: &Context<'_>, id: &DomainId, enabled: bool) -> Result<Txn, Refusal> {
    let row = known_domain(cx, id)?;
    let mut domain = row.value.clone();
    if domain.state() == DomainState::Deleting {
        return Err(wrong_state(id, &domain, ""));
    }
    let is_on = domain.contract.as_ref().is_some_and(|contract| contract.scheduled_backups);
    if !is_on && !cx.world.has_backups_off(&domain) {
        let schedule = super::schedule::schedule_of(cx.world, &domain);
        let why = match (schedule.is_some(), enabled) {
            (true, true) | (false, false) => return Ok(Txn::new()),
            (true, false) => "are included, and cannot be switched off",
            (false, true) => "are not offered in its version of its plan",
        };
        let message = format!("scheduled backups of {} {why}: ask the provider", id.name());
        return Err(Refusal::for_everyone(id.name(), Reason::WrongState, message));
    }
    if is_on == enabled {
        return Ok(Txn::new());
    }
    domain.contract.get_or_insert_default().scheduled_backups = enabled;
    let message = format!("scheduled backups switched {}", if enabled { "on" } else { "off" });
    let event = cx.event(EventSeverity::Info, id.name(), Reason::PlanChanged, message);
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&domain).put(&event);
    let txn = admit_backup_policy(cx, txn, cx.world.backup_policy(&domain))?;
    Ok(expiry::announce(cx, txn).0)
}
