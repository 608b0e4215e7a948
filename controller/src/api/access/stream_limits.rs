//! Limits on tenants' concurrent streams per node and controller. The remaining capacity is
//! reserved for staff and for copies between nodes.
//!
//! All streams pass through the leader, which counts them in memory. A follower also counts those
//! that it forwards.
//!
//! Only the leader knows the caller, so agents enforce just their node's total.

use std::collections::HashMap;
use std::sync::Arc;

use drover_types::Reason;
use parking_lot::{Mutex, MutexGuard};
use tonic::{Code, Status};
use tonic_types::ErrorDetails;

use super::caller::{Identity, current};
use crate::api::errors::with;

/// Each stream has buffers, and through a follower a connection.
const CALLS_OF_TENANT: Limit = Limit(256, "calls in progress per tenant");
/// An agent serves 256 consoles and screens.
const CONSOLES_OF_DOMAIN: Limit = Limit(8, "consoles and screens per domain");
const CONSOLES_OF_TENANT: Limit = Limit(32, "consoles and screens per tenant and node");
const CONSOLES_OF_NODE: Limit = Limit(192, "tenants' consoles and screens per node");
/// An agent reads four volumes at once.
const BACKUPS_OF_TENANT: Limit = Limit(1, "backups in progress per tenant and node");
const BACKUPS_OF_NODE: Limit = Limit(2, "tenants' backups in progress per node");
/// With one import at a time, a tenant's unfinished images cannot exceed its quota either.
const IMPORTS_OF_TENANT: Limit = Limit(1, "image imports in progress per tenant");
/// An agent receives 32 images at once, and converts the complete ones in turn.
const IMPORTS_OF_NODE: Limit = Limit(24, "tenants' image imports in progress per node");
const CAPTURES_OF_NODE: Limit = Limit(1, "captures that are being copied per node");
const PULLS_OF_ENTRY: Limit = Limit(1, "pulls in progress per catalogue entry");

/// A maximum, and a description of what it counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Limit(usize, &'static str);

/// A limit, and the tenant, domain or node that it is applied to.
type Counter = (Limit, String);

/// The streams that tenants have open.
#[derive(Clone, Debug, Default)]
pub(in crate::api) struct StreamLimits(Arc<Mutex<HashMap<Counter, usize>>>);

/// Counts one stream until it is dropped.
#[derive(Debug)]
pub(in crate::api) struct Permit {
    stream_limits: StreamLimits,
    counters: Vec<Counter>,
}

fn customer() -> Option<String> {
    current().and_then(|caller| caller.identity.customer())
}

impl StreamLimits {
    /// Counts any call. Staff need no permit.
    pub(in crate::api) fn call(&self, identity: &Identity) -> Result<Option<Permit>, Status> {
        identity.customer().map(|tenant| self.take(vec![(CALLS_OF_TENANT, tenant)])).transpose()
    }

    /// Counts the caller's console or screen.
    pub(in crate::api) fn console(
        &self,
        node: &str,
        domain_uid: &str,
    ) -> Result<Option<Permit>, Status> {
        let Some(tenant) = customer() else { return Ok(None) };
        let counters = vec![
            (CONSOLES_OF_DOMAIN, domain_uid.to_owned()),
            (CONSOLES_OF_TENANT, format!("{tenant} {node}")),
            (CONSOLES_OF_NODE, node.to_owned()),
        ];
        self.take(counters).map(Some)
    }

    /// Counts the caller's read of a snapshot.
    pub(in crate::api) fn backup(&self, node: &str) -> Result<Option<Permit>, Status> {
        let Some(tenant) = customer() else { return Ok(None) };
        let counters = vec![
            (BACKUPS_OF_TENANT, format!("{tenant} {node}")),
            (BACKUPS_OF_NODE, node.to_owned()),
        ];
        self.take(counters).map(Some)
    }

    /// Counts the caller's import of an image, before its size is checked against the quota.
    pub(in crate::api) fn import(&self) -> Result<Option<Permit>, Status> {
        customer().map(|tenant| self.take(vec![(IMPORTS_OF_TENANT, tenant)])).transpose()
    }

    /// Counts the same import on its node.
    pub(in crate::api) fn import_to(&self, node: &str) -> Result<Option<Permit>, Status> {
        customer().map(|_| self.take(vec![(IMPORTS_OF_NODE, node.to_owned())])).transpose()
    }

    /// Counts the copy of a captured image, for staff and tenants alike.
    pub(in crate::api) fn capture(&self, node: &str) -> Result<Permit, Status> {
        self.take(vec![(CAPTURES_OF_NODE, node.to_owned())])
    }

    /// Counts a pull, by staff or by the schedule.
    pub(in crate::api) fn pull(&self, entry: &str) -> Result<Permit, Status> {
        self.take(vec![(PULLS_OF_ENTRY, entry.to_owned())])
    }

    fn take(&self, counters: Vec<Counter>) -> Result<Permit, Status> {
        let mut open = self.lock();
        for counter @ (Limit(max, what), _) in &counters {
            if open.get(counter).is_some_and(|count| count >= max) {
                let message =
                    format!("the limit for {what} is {max}: try again when one has ended");
                return Err(with(
                    Code::ResourceExhausted,
                    message,
                    Reason::TooManyStreams,
                    ErrorDetails::new(),
                ));
            }
        }
        for counter in &counters {
            *open.entry(counter.clone()).or_default() += 1;
        }
        Ok(Permit { stream_limits: self.clone(), counters })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Counter, usize>> {
        self.0.lock()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut open = self.stream_limits.lock();
        for counter in self.counters.drain(..) {
            if let Some(count @ 2..) = open.remove(&counter) {
                open.insert(counter, count - 1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::Method;

    use super::super::caller::{Caller, scope};
    use super::*;
    use crate::model::ConsoleRecord;

    #[tokio::test]
    async fn a_tenant_cannot_exhaust_the_streams() {
        let (stream_limits, mut permits, mut granted) =
            (StreamLimits::default(), Vec::new(), Vec::new());
        for tenant in 0..7 {
            let link = Identity::Console(ConsoleRecord {
                tenant: tenant.to_string(),
                ..Default::default()
            });
            let caller = Arc::new(Caller::new(Method::AttachConsole, link.clone(), String::new()));
            let taken: [Vec<_>; 3] = scope(caller, async {
                [
                    (0..300)
                        .flat_map(|domain| {
                            stream_limits.console("a", &format!("{tenant}-{domain}"))
                        })
                        .collect(),
                    (0..300).flat_map(|_| stream_limits.backup("a")).collect(),
                    (0..300).flat_map(|_| stream_limits.call(&link)).collect(),
                ]
            })
            .await;
            granted.push(taken.each_ref().map(Vec::len));
            permits.push(taken);
        }
        assert_eq!([granted[1], granted[5], granted[6]], [[32, 1, 256], [32, 0, 256], [0, 0, 256]]);
        assert!(stream_limits.console("a", "0-0").is_ok() && stream_limits.backup("a").is_ok());
        drop(permits);
        assert!(stream_limits.lock().is_empty());
    }
}
