//! The client for an OpenID Connect provider.
//!
//! - `flow`: the OpenID Connect protocol
//! - `claims`: the person's name and role
//! - `discovery`: the cache of the provider's endpoints and keys
//! - `transport`: HTTP requests to the provider
//! - `settings`: validation of the provider's settings

pub(super) mod claims;
pub(super) mod discovery;
pub(super) mod flow;
pub(super) mod settings;
mod transport;

use tokio::sync::Semaphore;

use self::discovery::DiscoveryCache;

/// Sign-ins that may wait for the identity provider at the same time.
const EXCHANGES_MAX: usize = 16;

/// The leader's in-memory state for OpenID Connect.
pub(super) struct SignIns {
    pub providers: DiscoveryCache,
    pub exchanges: Semaphore,
}

impl Default for SignIns {
    fn default() -> Self {
        Self { providers: DiscoveryCache::default(), exchanges: Semaphore::new(EXCHANGES_MAX) }
    }
}
