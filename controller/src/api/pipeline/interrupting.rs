//! Calls that interrupt their domain's migration instead of being refused.

use std::time::Duration;

use drover_proto::v1::Operation;
use drover_types::DomainId;
use tokio::time::{Instant, sleep};

use super::requests::Call;
use super::service::{CALL_WAIT, Service};
use crate::api::errors::Fault;
use crate::model::ResourceRow;
use crate::workflows::migration::interrupt::{interrupt, migration_of};
use crate::workflows::{AcceptedOperation, Context, Refusal, check_resource_etag};

/// How long a call waits for the migration to end. A source confirms a cancellation within seconds.
const END_WAIT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Service {
    /// Like [`Service::begin`]. If a migration holds the domain, the call cancels it and waits for its
    /// end. `etag`, unless it is empty, must be the domain's before that.
    pub(in crate::api) async fn begin_interrupting(
        &self,
        call: &Call,
        (id, etag, action): (&DomainId, &str, &str),
        begin: impl Fn(&Context<'_>, &str) -> Result<AcceptedOperation, Refusal> + Send + Sync,
    ) -> Result<Operation, Fault> {
        let busy = match self.begin(call, |cx| begin(cx, etag)).await {
            Err(busy @ Fault::Refused(Refusal::Busy { .. })) => busy,
            result => return result,
        };
        let interrupted = self.decide(Instant::now() + CALL_WAIT, |cx, _| {
            let Some((row, _)) = migration_of(cx, id) else { return Ok(Default::default()) };
            check_resource_etag(&ResourceRow::Domain(row), etag)?;
            let txn = interrupt(cx, id, action, |idle| begin(idle, "").map(drop))?;
            Ok((txn, Some(row.value.uid.clone())))
        });
        let Some(uid) = interrupted.await?.1 else {
            // Another kind of operation holds the domain, or the migration has just ended.
            return self.begin(call, |cx| begin(cx, etag)).await;
        };
        let deadline = Instant::now() + END_WAIT;
        while migration_of(&self.context(&self.hub.cluster_snapshot(&self.store)?), id).is_some() {
            if Instant::now() >= deadline {
                return Err(busy);
            }
            sleep(POLL_INTERVAL).await;
        }
        self.begin(call, |cx| match cx.world.domains.get(id) {
            Some(row) if row.value.uid == uid => begin(cx, ""),
            _ => Err(Refusal::NotFound { name: id.name() }),
        })
        .await
    }
}
