//! Bounds the operations and request ids that every controller keeps in memory.
//!
//! None of them is forgotten early. So at the bound only those who run the cluster add more, and the doctor and a
//! metric tell long before.

use drover_proto::v1::{Finding, Role};

use super::access::caller;
use super::service::Service;
use crate::model::{CLUSTER_KEY, OperationRecord, RequestRecord};
use crate::store::View;
use crate::workflows::Refusal;

/// The default of `--history-max`. docs/capacity.md says how much memory that is.
pub const HISTORY_MAX: u32 = 2_000_000;
/// The doctor warns from this part of the bound on, as the alert `DroverHistoryFilling` does.
const WARNING_RATIO: f64 = 0.8;
const ADVICE: &str = "give the controllers a larger --history-max, and the memory for it";

fn rows(view: &View) -> usize {
    view.count::<OperationRecord>() + view.count::<RequestRecord>()
}

impl Service {
    /// How much of the bound is used; 1 or more when changes are refused.
    pub(crate) fn history_ratio(&self, view: &View) -> f64 {
        rows(view) as f64 / f64::from(self.history_max)
    }

    /// Refuses a change at the bound.
    pub(super) fn check_history(&self, view: &View) -> Result<(), Refusal> {
        let role = || caller::current().and_then(|caller| caller.identity.role());
        if self.history_ratio(view) < 1.0
            || matches!(role(), Some(Role::Administrator | Role::Operator))
        {
            return Ok(());
        }
        let message = format!(
            "the cluster keeps {} operations of the last 30 days and request ids of the last day: until some are \
             older, only administrators and operators can change anything; or {ADVICE}",
            self.history_max
        );
        Err(Refusal::Precondition { subject: CLUSTER_KEY.into(), reason: "HISTORY_FULL", message })
    }

    pub(super) fn history_finding(&self, view: &View) -> Finding {
        let message = format!(
            "{} of at most {} operations and request ids are kept",
            rows(view),
            self.history_max
        );
        let ratio = self.history_ratio(view);
        Finding::new("history", message)
            .warn_if(ratio >= WARNING_RATIO, ADVICE)
            .fail_if(ratio >= 1.0, ADVICE)
    }
}
