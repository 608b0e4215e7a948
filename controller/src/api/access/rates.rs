//! How often a token may call, so that one caller does not slow the others down.
//!
//! Counted in the leader's memory, by the generic cell rate algorithm: one point in time for each token.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use drover_proto::Method;
use drover_proto::v1::Role;
use tonic::{Code, Status};
use tonic_types::ErrorDetails;

use super::caller::Identity;
use super::rights::is_read;
use crate::api::errors::with;

/// Calls a second of a token without a rate of its own. An administrator's has no limit.
const TENANT_RATE: u32 = 100;
const STAFF_RATE: u32 = 500;
/// After a pause, the calls of so much time may come at once.
const BURST: Duration = Duration::from_secs(2);
/// A tenant's changes are kept for 30 days, so they have a rate of their own: 300 at once, then one a minute.
const TENANT_CHANGE_INTERVAL: Duration = Duration::from_secs(60);
const TENANT_CHANGE_BURST: Duration = Duration::from_secs(300 * 60);

/// Until when each caller's earlier calls count; the flag marks a tenant's changes.
#[derive(Default)]
pub(in crate::api) struct Rates(Mutex<HashMap<(String, bool), Instant>>);

impl Rates {
    /// Counts a call, or refuses it.
    pub(super) fn take(&self, identity: &Identity, method: Method) -> Result<(), Status> {
        // More links do not make more calls, and more tokens do not make more changes.
        let customer = identity.customer().unwrap_or_default();
        let (key, own_rate) = match identity {
            Identity::Nobody | Identity::Configured => return Ok(()),
            Identity::Token(token) => (&token.hash, token.calls_per_second),
            Identity::Console(_) => (&customer, 0),
        };
        let rate = match (own_rate, identity.role()) {
            (0, Some(Role::Administrator)) => return Ok(()),
            (0, Some(Role::Tenant)) => TENANT_RATE,
            (0, _) => STAFF_RATE,
            (rate, _) => rate,
        };
        let refuse = |limit: &str, wait: Duration| {
            let message = format!(
                "the token {} may make {limit}: try again in {} ms",
                identity.id(),
                wait.as_millis() + 1
            );
            with(
                Code::ResourceExhausted,
                message,
                "RATE_LIMITED",
                ErrorDetails::with_retry_info(Some(wait)),
            )
        };
        let (interval, now) = (Duration::from_secs(1) / rate, Instant::now());
        self.count((key.clone(), false), interval, BURST, now)
            .map_err(|wait| refuse(&format!("{rate} calls a second"), wait))?;
        if own_rate == 0
            && identity.role() == Some(Role::Tenant)
            && !is_read(method)
            && !method.is_streamed()
        {
            let counted =
                self.count((customer, true), TENANT_CHANGE_INTERVAL, TENANT_CHANGE_BURST, now);
            counted.map_err(|wait| refuse("300 changes at once, and then one a minute", wait))?;
        }
        Ok(())
    }

    /// The error is how long the caller has to wait.
    fn count(
        &self,
        key: (String, bool),
        interval: Duration,
        burst: Duration,
        now: Instant,
    ) -> Result<(), Duration> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() == all.capacity() {
            all.retain(|_, until| *until > now);
            let held = all.len();
            all.reserve(held + 1);
        }
        let until = all.entry(key).or_insert(now);
        let next = (*until).max(now) + interval;
        if next > now + burst {
            return Err(next - (now + burst));
        }
        *until = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{ConsoleRecord, TokenRecord};

    #[test]
    fn links_and_tokens_share_their_tenants_changes() {
        let rates = Rates::default();
        let token = |number: u32| {
            let (hash, role) = (number.to_string(), Role::Tenant.into());
            Identity::Token(TokenRecord { hash, role, tenant: "acme".into(), ..Default::default() })
        };
        let link = |tenant: &str| {
            Identity::Console(ConsoleRecord { tenant: tenant.into(), ..Default::default() })
        };
        assert!((0..400).any(|number| rates.take(&token(number), Method::StopDomain).is_err()));
        assert!(rates.take(&link("acme"), Method::StopDomain).is_err());
        assert!(rates.take(&link("acme"), Method::GetDomain).is_ok());
        assert!(rates.take(&link("bob"), Method::StopDomain).is_ok());
    }

    #[test]
    fn a_thousand_calls_a_second_get_the_rate_and_one_burst() {
        let (rates, start) = (Rates::default(), Instant::now());
        let call = |key: &str, ms| {
            rates.count(
                (key.into(), false),
                Duration::from_millis(10),
                BURST,
                start + Duration::from_millis(ms),
            )
        };
        assert_eq!((0..=10_000).filter(|ms| call("loud", *ms).is_ok()).count(), 1000 + 200);
        assert_eq!(call("loud", 10_003), Err(Duration::from_millis(7)));
        assert_eq!(call("quiet", 10_003), Ok(()));
    }
}
