//! Rate limits per token, or per address before sign-in, so that one caller cannot slow down the
//! others.
//!
//! Each controller enforces them for the calls that it serves, in memory, with the generic cell
//! rate algorithm (GCRA), which needs one timestamp per token.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use drover_proto::Method;
use drover_proto::v1::Role;
use drover_types::Reason;
use parking_lot::Mutex;
use tonic::{Code, Status};
use tonic_types::ErrorDetails;

use super::caller::{Identity, current};
use super::rights::is_read;
use crate::api::errors::with;

/// Default calls per second. Administrators are unlimited by default.
const TENANT_RATE: u32 = 100;
const STAFF_RATE: u32 = 500;
/// An idle caller may use this much of its allowance in one burst.
const BURST: Duration = Duration::from_secs(2);
/// A tenant's changes are kept for 30 days, so they have a rate of their own: 300 at once, then one
/// a minute.
const TENANT_CHANGE_INTERVAL: Duration = Duration::from_secs(60);
const TENANT_CHANGE_BURST: Duration = Duration::from_secs(300 * 60);
/// A tenant can always stop its charges. Each of these succeeds once for a change that was counted.
const UNLIMITED_CHANGES: [Method; 7] = [
    Method::DeleteDomain,
    Method::DeleteVolume,
    Method::DeleteFloatingAddress,
    Method::DeleteImage,
    Method::DeleteSnapshot,
    Method::DeleteBackup,
    Method::SignOut,
];

/// The burst of [`RateLimits::take_by_address`].
const ADDRESS_BURST: Duration = Duration::from_secs(30);

/// The GCRA arrival time of each caller. The flag selects a tenant's limit for changes.
#[derive(Default)]
pub(in crate::api) struct RateLimits(Mutex<HashMap<(String, bool), Instant>>);

/// The limit of a caller's calls per second.
struct CallLimit {
    key: String,
    rate: u32,
    is_default: bool,
}

impl CallLimit {
    /// A tenant's links share one call limit, and so do the tokens with one origin. All of them share
    /// one change limit.
    fn of(identity: &Identity) -> Option<Self> {
        let (key, own_rate) = match identity {
            Identity::Anonymous | Identity::Configured => return None,
            Identity::Token(token) => {
                (crate::workflows::tenant_tokens::origin(token).to_owned(), token.calls_per_second)
            }
            Identity::Console(_) => (identity.customer()?, 0),
        };
        let rate = match (own_rate, identity.role()) {
            (0, Some(Role::Administrator)) => return None,
            (0, Some(Role::Tenant)) => TENANT_RATE,
            (0, _) => STAFF_RATE,
            (rate, _) => rate,
        };
        Some(Self { key, rate, is_default: own_rate == 0 })
    }
}

impl RateLimits {
    /// The size of the caller's burst, the calls that are left of it, and the time until it is whole
    /// again. For a tenant's change, this is the limit of changes.
    pub(in crate::api) fn allowance(
        &self,
        identity: &Identity,
        method: Method,
    ) -> Option<(u128, u128, Duration)> {
        let CallLimit { key, rate, is_default } = CallLimit::of(identity)?;
        let (key, interval, burst) =
            match identity.customer().filter(|_| is_default && !is_read(method)) {
                Some(customer) => ((customer, true), TENANT_CHANGE_INTERVAL, TENANT_CHANGE_BURST),
                None => ((key, false), Duration::from_secs(1) / rate, BURST),
            };
        let until = self.0.lock().get(&key).copied();
        let used =
            until.map(|until| until.saturating_duration_since(Instant::now())).unwrap_or_default();
        let calls = |time: Duration| time.as_nanos() / interval.as_nanos().max(1);
        Some((calls(burst), calls(burst.saturating_sub(used)), used))
    }

    /// Counts a call, or refuses it.
    pub(in crate::api) fn take(&self, identity: &Identity, method: Method) -> Result<(), Status> {
        let customer = identity.customer().unwrap_or_default();
        let Some(CallLimit { key, rate, is_default }) = CallLimit::of(identity) else {
            return Ok(());
        };
        let refuse = |limit: &str, wait: Duration| {
            limited(&format!("the token {} is limited to {limit}", identity.id()), wait)
        };
        let (interval, now) = (Duration::from_secs(1) / rate, Instant::now());
        self.count((key, false), interval, BURST, now)
            .map_err(|wait| refuse(&format!("{rate} calls per second"), wait))?;
        if is_default
            && identity.role() == Some(Role::Tenant)
            && !is_read(method)
            && !method.is_streamed()
            && !UNLIMITED_CHANGES.contains(&method)
        {
            let counted =
                self.count((customer, true), TENANT_CHANGE_INTERVAL, TENANT_CHANGE_BURST, now);
            counted.map_err(|wait| refuse("a burst of 300 changes, then one per minute", wait))?;
        }
        Ok(())
    }

    /// Counts the current call, which needs no token, against a limit of `rate` calls per second
    /// for the caller's address. There is no limit for all addresses together, because a few callers
    /// could use it up and lock everyone out.
    pub(in crate::api) fn take_by_address(&self, rate: u32) -> Result<(), Status> {
        let Some(caller) = current() else { return Ok(()) };
        let (name, now) = (caller.method.name(), Instant::now());
        let interval = Duration::from_secs(1) / rate;
        let own = format!("{name} {}", client_network(&caller.address));
        self.count((own, false), interval, ADDRESS_BURST, now)
            .map_err(|wait| limited(&format!("too many {name} calls from this address"), wait))
    }

    /// Counts a call. If it exceeds the limit, the error is the time to wait before retrying.
    fn count(
        &self,
        key: (String, bool),
        interval: Duration,
        burst: Duration,
        now: Instant,
    ) -> Result<(), Duration> {
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|_, until| *until > now);
            let stored = all.len();
            all.reserve(stored + 1);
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

/// The error for a call that can be repeated after `wait`.
pub(in crate::api) fn limited(cause: &str, wait: Duration) -> Status {
    let message = format!("{cause}: try again in {} ms", wait.as_millis() + 1);
    let retry = ErrorDetails::with_retry_info(Some(wait));
    with(Code::ResourceExhausted, message, Reason::RateLimited, retry)
}

/// The whole chain, so that a caller cannot use up another's limit by claiming its address. One IPv6
/// host usually has a whole /64.
fn client_network(addresses: &str) -> String {
    let network = |address: &str| match address.parse() {
        Ok(IpAddr::V6(address)) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).to_string(),
        _ => address.to_owned(),
    };
    addresses.split(" via ").map(network).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{ConsoleRecord, TokenRecord};

    #[test]
    fn links_and_tokens_share_their_tenants_changes() {
        let rate_limits = RateLimits::default();
        let token = |number: u32| {
            let (hash, role) = (number.to_string(), Role::Tenant.into());
            Identity::Token(Box::new(TokenRecord {
                hash,
                role,
                tenant: "acme".into(),
                ..Default::default()
            }))
        };
        let link = |tenant: &str| {
            Identity::Console(ConsoleRecord { tenant: tenant.into(), ..Default::default() })
        };
        assert!(
            (0..400).any(|number| rate_limits.take(&token(number), Method::StopDomain).is_err())
        );
        assert!(rate_limits.take(&link("acme"), Method::StopDomain).is_err());
        assert!(rate_limits.take(&link("acme"), Method::GetDomain).is_ok());
        assert!(rate_limits.take(&link("bob"), Method::StopDomain).is_ok());
    }

    #[test]
    fn an_ipv6_network_counts_as_one_address() {
        assert_eq!(client_network("2001:db8:0:1::7 via 10.0.0.2"), "2001:db8:0:1:: 10.0.0.2");
        assert_ne!(client_network("10.0.0.9 via 192.0.2.1"), client_network("10.0.0.9"));
    }

    #[test]
    fn a_thousand_calls_a_second_get_the_rate_and_one_burst() {
        let (rate_limits, start) = (RateLimits::default(), Instant::now());
        let call = |key: &str, ms| {
            rate_limits.count(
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
