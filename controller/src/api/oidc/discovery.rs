//! Caches the identity provider's endpoints and keys, so that callers without a token cannot make
//! the leader fetch them again and again.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::OidcProvider;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::flow::{Failure, Provider};

/// A key that the provider has withdrawn is trusted for at most this long.
const SUCCESS_KEPT: Duration = Duration::from_secs(300);
const FAILURE_KEPT: Duration = Duration::from_secs(5);

type Discovery = Shared<BoxFuture<'static, Result<Arc<Provider>, Failure>>>;

/// The most recent discovery, which concurrent callers share.
#[derive(Default)]
pub(in crate::api) struct DiscoveryCache(Mutex<Option<Entry>>);

struct Entry {
    settings: OidcProvider,
    start: Instant,
    discovery: Discovery,
}

impl Entry {
    fn is_current(&self, settings: &OidcProvider) -> bool {
        let kept = match self.discovery.peek() {
            Some(Err(_)) => FAILURE_KEPT,
            Some(Ok(_)) | None => SUCCESS_KEPT,
        };
        self.settings == *settings && self.start.elapsed() < kept
    }
}

impl DiscoveryCache {
    /// The provider with these settings.
    pub(in crate::api) fn get(&self, settings: &OidcProvider) -> Discovery {
        let mut stored = self.0.lock();
        if let Some(entry) = stored.as_ref().filter(|entry| entry.is_current(settings)) {
            return entry.discovery.clone();
        }
        let discovery = Provider::discover(settings.clone()).map(|found| found.map(Arc::new));
        let discovery = discovery.boxed().shared();
        // It must finish even if its callers disconnect.
        tokio::spawn(discovery.clone());
        let (settings, start) = (settings.clone(), Instant::now());
        *stored = Some(Entry { settings, start, discovery: discovery.clone() });
        discovery
    }

    /// Like [`Self::get`], but reads the provider's documents again.
    pub(in crate::api) fn refresh(&self, settings: &OidcProvider) -> Discovery {
        *self.0.lock() = None;
        self.get(settings)
    }
}
