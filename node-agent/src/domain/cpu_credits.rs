//! Carries a domain's CPU credits from one VMM to the next, on this node or through the controller.
//!
//! The VMM enforces them. Their state travels as the Unix time at which the balance will be full, so
//! a stopped domain earns credits, and the later of two values is the newer one.

use drover_proto::v1::CpuCredits;
use drover_proto::vmm::v1::{CpuCreditStatus, SetCpuCreditsRequest, VmmState};

use super::Domain;
use crate::history::now;

/// The controller stores each reported change. A running guest's value is therefore reported in
/// steps of this share of its budget, which it may regain if its node fails.
const REPORT_STEP_PERCENT: u64 = 5;
const REPORT_STEP_MIN_SECONDS: u64 = 300;

/// The times at which the balance is full, by their source.
#[derive(Debug, Default)]
pub(super) struct CreditTracker {
    /// According to the last VMM that had credits.
    measured: u64,
    /// The controller's last value that was passed to a VMM.
    assigned: u64,
    reported: u64,
    /// The last migration for which the exact value was reported.
    migration: String,
}

impl CreditTracker {
    /// Takes a status that was just read.
    fn measure(&mut self, status: &CpuCreditStatus, now: u64) {
        let Some(credits) = status.credits else { return };
        self.measured = now.saturating_add(status.refill_ms / 1000);
        let step = u64::from(credits.budget_seconds) * REPORT_STEP_PERCENT
            / u64::from(credits.baseline_percent.max(1));
        let known = self.reported.max(self.assigned).max(now);
        if self.measured.abs_diff(known) >= step.max(REPORT_STEP_MIN_SECONDS) {
            self.reported = self.measured;
        }
    }

    /// The request for a VMM that lacks the domain's credits or the controller's latest value.
    fn request(
        &self,
        status: &CpuCreditStatus,
        (credits, assigned): (Option<CpuCredits>, u64),
        now: u64,
    ) -> Option<SetCpuCreditsRequest> {
        let full = self.measured.max(if assigned == self.assigned { 0 } else { assigned });
        let refill_ms = full.saturating_sub(now).saturating_mul(1000);
        (status.credits != credits || credits.is_some() && assigned != self.assigned)
            .then_some(SetCpuCreditsRequest { credits, refill_ms })
    }

    /// Reports the exact value once for each migration, so that the destination has it before the
    /// guest arrives.
    pub(super) fn follow_migration(&mut self, id: &str) {
        if self.migration != id {
            (self.migration, self.reported) = (id.to_owned(), self.measured);
        }
    }

    /// The value for the controller: exact once the guest has stopped or left.
    pub(super) fn report(&mut self, state: Option<VmmState>) -> u64 {
        if !matches!(state, Some(VmmState::Running | VmmState::Paused)) {
            self.reported = self.measured;
        }
        self.reported
    }
}

impl Domain {
    /// Called after each reading of the VMM's status, which also repeats a request that has failed.
    pub(super) async fn follow_cpu_credits(&mut self) {
        let running = self.vmm.status().filter(|status| status.state() == VmmState::Running);
        let Some(status) = running.and_then(|status| status.cpu_credits) else { return };
        self.credits.measure(&status, now());
        let Some(assigned) = self.desired.assigned() else { return };
        let wanted = (assigned.spec.cpu_credits, assigned.cpu_credits_full_seconds);
        let request = self.credits.request(&status, wanted, now());
        let Some((request, mut client)) = request.zip(self.vmm.client()) else { return };
        match client.set_cpu_credits(request).await {
            Ok(status) => {
                self.credits.assigned = wanted.1;
                self.credits.measure(&status.cpu_credits.unwrap_or_default(), now());
                self.vmm.set_status(status);
            }
            // A VMM refuses while it migrates or saves its guest.
            Err(error) => tracing::debug!(uid = self.uid, %error, "cannot set the CPU credits"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;
    /// Refilled in ten hours.
    const CREDITS: Option<CpuCredits> =
        Some(CpuCredits { baseline_percent: 10, budget_seconds: 3600 });

    fn status(refill_seconds: u64) -> CpuCreditStatus {
        CpuCreditStatus { credits: CREDITS, refill_ms: refill_seconds * 1000, balance_ms: 0 }
    }

    #[test]
    fn a_day_needs_few_reports_and_the_last_one_is_exact() {
        for (refill, expected) in [(0, 0), (36_000, 48)] {
            let (mut tracker, mut reports) = (CreditTracker::default(), vec![0]);
            for now in NOW..NOW + 86_400 {
                tracker.measure(&status(refill), now);
                reports.push(tracker.report(Some(VmmState::Running)));
            }
            reports.dedup();
            assert_eq!(reports.len() - 1, expected);
            assert_eq!(tracker.report(Some(VmmState::HandedOver)), NOW + 86_399 + refill);
        }
    }

    #[test]
    fn the_start_of_each_migration_is_reported() {
        let mut tracker = CreditTracker::default();
        for (migration, refill, reported) in [("a", 100, 100), ("a", 110, 100), ("b", 120, 120)] {
            tracker.measure(&status(refill), NOW);
            tracker.follow_migration(migration);
            assert_eq!(tracker.report(Some(VmmState::Running)), NOW + reported);
        }
    }

    #[test]
    fn a_new_vmm_gets_the_later_value_and_each_assigned_one_applies_once() {
        let mut tracker = CreditTracker::default();
        tracker.measure(&status(100), NOW);
        let refill = |tracker: &CreditTracker, status, assigned| {
            Some(tracker.request(&status, (CREDITS, assigned), NOW + 10)?.refill_ms / 1000)
        };
        assert_eq!(refill(&tracker, CpuCreditStatus::default(), NOW + 50), Some(90));
        assert_eq!(refill(&tracker, status(90), NOW + 500), Some(490));
        tracker.assigned = NOW + 500;
        assert_eq!(refill(&tracker, status(90), NOW + 500), None);
        assert_eq!(tracker.request(&status(90), (None, 0), NOW).unwrap().credits, None);
    }
}
