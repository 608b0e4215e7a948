//! CPU credits: the vCPUs earn CPU time at a baseline rate, and save it up to a budget.
//!
//! The whole state is the time at which the balance will be full. It belongs to the process, so a
//! guest cannot refill its balance by rebooting. The agent carries it to the domain's next VMM.

use std::time::{Duration, Instant};

use drover_proto::v1::CpuCredits;
use drover_proto::vmm::v1::{CpuCreditStatus, SetCpuCreditsRequest};
use parking_lot::Mutex;

use super::cpu_cap::VCPU_PERCENT_MIN;

pub(super) static ACCOUNT: Mutex<Option<Account>> = Mutex::new(None);

#[derive(Debug)]
pub(super) struct Account {
    credits: CpuCredits,
    /// The baseline in force.
    percent: u32,
    full_at: Instant,
}

impl Account {
    /// The account after a request, which never raises an existing balance.
    fn next(
        before: Option<&Self>,
        request: &SetCpuCreditsRequest,
        vcpus: u32,
        now: Instant,
    ) -> Option<Self> {
        let credits = request.credits?;
        let percent = credits.baseline_percent.max(vcpus * VCPU_PERCENT_MIN);
        let mut account = Self { credits, percent, full_at: now };
        let (period, requested) = (account.period(), Duration::from_millis(request.refill_ms));
        account.full_at += match before {
            Some(before) if before.credits != credits => {
                period.saturating_sub(before.balance(now) * 100 / percent)
            }
            Some(before) => before.refill(now).max(requested).min(period),
            None => requested.min(period),
        };
        Some(account)
    }

    /// The time in which an idle guest earns its whole budget.
    fn period(&self) -> Duration {
        Duration::from_secs(self.credits.budget_seconds.into()) * 100 / self.percent
    }

    fn refill(&self, now: Instant) -> Duration {
        self.full_at.saturating_duration_since(now)
    }

    fn balance(&self, now: Instant) -> Duration {
        self.period().saturating_sub(self.refill(now)) * self.percent / 100
    }

    /// Charges CPU time, and returns how long the vCPU must sleep.
    pub(super) fn charge(&mut self, used: Duration, now: Instant) -> Duration {
        self.full_at = self.full_at.max(now) + used * 100 / self.percent;
        self.refill(now).saturating_sub(self.period())
    }
}

/// Sets or removes the credits. A vCPU notices at its next interruption.
pub(super) fn set(request: &SetCpuCreditsRequest, vcpus: u32) {
    let mut account = ACCOUNT.lock();
    *account = Account::next(account.as_ref(), request, vcpus, Instant::now());
}

pub(crate) fn status() -> CpuCreditStatus {
    let now = Instant::now();
    let status = |account: &Account| CpuCreditStatus {
        credits: Some(account.credits),
        balance_ms: account.balance(now).as_millis() as u64,
        refill_ms: account.refill(now).as_millis() as u64,
    };
    ACCOUNT.lock().as_ref().map(status).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLICE: Duration = Duration::from_millis(5);
    const HOUR: Duration = Duration::from_secs(3600);

    fn request(budget_seconds: u32, refill_ms: u64) -> SetCpuCreditsRequest {
        let credits = Some(CpuCredits { baseline_percent: 20, budget_seconds });
        SetCpuCreditsRequest { credits, refill_ms }
    }

    #[test]
    fn a_busy_guest_gets_its_budget_at_full_speed_and_then_its_baseline() {
        for (vcpus, seconds, expected) in
            [(1, 70, 70), (1, 1000, 260), (4, 1000, 260), (8, 1000, 460)]
        {
            let created = Instant::now();
            let mut account = Account::next(None, &request(60, 0), vcpus, created).unwrap();
            let start = created + HOUR;
            let (mut slice_ends, mut used) = (vec![start; vcpus as usize], Duration::ZERO);
            while let Some(next) =
                slice_ends.iter_mut().min().filter(|at| (**at - start).as_secs() < seconds)
            {
                *next += account.charge(SLICE, *next) + SLICE;
                used += SLICE;
            }
            assert_eq!(used.as_secs(), expected, "{vcpus} vCPUs for {seconds} s");
            assert_eq!(account.balance(start + HOUR).as_secs(), 60);
        }
    }

    #[test]
    fn a_request_neither_refunds_credits_nor_creates_a_debt() {
        let now = Instant::now();
        let half = Account::next(None, &request(60, 150_000), 1, now).unwrap();
        for (request, balance) in [
            (request(60, 0), 30),
            (request(90, 0), 30),
            (request(10, 150_000), 10),
            (request(60, u64::MAX), 0),
        ] {
            let mut account = Account::next(Some(&half), &request, 1, now).unwrap();
            assert_eq!(account.balance(now).as_secs(), balance);
            assert_eq!(account.charge(Duration::ZERO, now), Duration::ZERO);
        }
    }
}
