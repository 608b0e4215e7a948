//! Limits the number of operations and request ids that each controller keeps in memory.
//!
//! Only the operations of scheduled backups are dropped before their retention ends.
//!
//! At the limit, only administrators and operators can add more; `vpsctl doctor` and a metric warn
//! well in advance. A single tenant cannot exhaust the limit, and calls that stop, suspend or isolate
//! a customer's domain are exempt.

use drover_proto::Method;
use drover_proto::v1::{Finding, Role};
use drover_types::Reason;

use super::service::Service;
use crate::api::access::{caller, tenancy};
use crate::model::{CLUSTER_KEY, OperationRecord, RequestRecord, TENANT_LABEL, World};
use crate::store::View;
use crate::workflows::Refusal;

/// Utilisation at which `vpsctl doctor` warns. Matches the `DroverHistoryFilling` alert.
const WARNING_RATIO: f64 = 0.8;
/// Above this utilisation, each tenant may use at most 1/[`SHARES`] of the limit.
const SHARING_RATIO: f64 = 0.5;
const SHARES: usize = 20;
const ADVICE: &str = "raise --history-max on the controllers (and add memory if needed)";

fn rows(view: &View) -> usize {
    view.count::<OperationRecord>() + view.count::<RequestRecord>()
}

/// Whether a tenant's request ids and its domains' operations number at least `share`.
fn has_used(world: &World, view: &View, tenant: &str, share: usize) -> bool {
    let domains = world.labelled(&format!("{TENANT_LABEL}={tenant}"));
    let operations = domains.iter().flat_map(|id| world.history.all_on(&id.name()));
    let left = share - operations.take(share).count();
    view.list::<RequestRecord>(&format!("{tenant}/"), "", left).len() == left
}

fn is_exempt(caller: &caller::Caller) -> bool {
    use Method as M;
    matches!(
        (caller.identity.role(), caller.method),
        (Some(Role::Administrator | Role::Operator), _)
            | (Some(Role::Support | Role::Billing), M::StopDomain | M::UpdateDomain)
            | (_, M::SuspendDomain | M::UnsuspendDomain | M::TerminateDomain | M::UndoTermination)
            | (_, M::IsolateDomain | M::EndIsolation)
    )
}

impl Service {
    /// Utilisation of the history limit. Changes are rejected at 1 or above.
    pub(crate) fn history_ratio(&self, view: &View) -> f64 {
        rows(view) as f64 / f64::from(self.history_max)
    }

    /// Rejects a change if the history is full or the tenant has used up its share.
    pub(in crate::api) fn check_history(&self, world: &World, view: &View) -> Result<(), Refusal> {
        let (ratio, share) =
            (self.history_ratio(view), (self.history_max as usize).div_ceil(SHARES));
        let is_full = ratio >= 1.0
            || (ratio >= SHARING_RATIO
                && tenancy::tenant().is_some_and(|tenant| has_used(world, view, &tenant, share)));
        if !is_full || caller::current().is_some_and(|caller| is_exempt(&caller)) {
            return Ok(());
        }
        let message = format!(
            "the history limit of {} operations (kept for 30 days) and request ids (kept for one \
             day) is reached: only administrators and operators can make this change. Wait for \
             entries to expire, or {ADVICE}",
            self.history_max
        );
        Err(Refusal::precondition(CLUSTER_KEY.into(), Reason::HistoryFull, message))
    }

    pub(in crate::api) fn history_finding(&self, view: &View) -> Finding {
        let message = format!(
            "the history holds {} of at most {} operations and request ids",
            rows(view),
            self.history_max
        );
        let ratio = self.history_ratio(view);
        Finding::new("history", message)
            .warn_if(ratio >= WARNING_RATIO, ADVICE)
            .fail_if(ratio >= 1.0, ADVICE)
    }
}
