//! Confirms with a quorum that an agent's request for a lease has reached the current leader.

use std::time::Duration;

use drover_proto::agent::v1::agent_message::Message;
use drover_proto::agent::v1::{AgentMessage, Heartbeat, Report};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::store::Store;

/// A report that is not confirmed in this time is superseded by a later one.
const BARRIER_WAIT: Duration = Duration::from_secs(5);

/// The reports and heartbeats of one session that ask for a lease.
pub(super) struct LeaseRequests {
    store: Store,
    /// The newest report for which no barrier has begun.
    waiting: Option<u64>,
    /// A report, and the barrier that began after it arrived.
    confirming: Option<(u64, BoxFuture<'static, bool>)>,
}

impl LeaseRequests {
    pub(super) fn new(store: Store) -> Self {
        Self { store, waiting: None, confirming: None }
    }

    pub(super) fn note(&mut self, message: &AgentMessage) {
        if let Some(
            Message::Report(Report { sequence, wants_lease: true, .. })
            | Message::Heartbeat(Heartbeat { sequence, wants_lease: true }),
        ) = &message.message
        {
            self.waiting = Some(*sequence);
        }
    }

    /// Waits for the next confirmed report, and returns its sequence number. This is cancel safe, but
    /// must be called again after [`note`](Self::note).
    pub(super) async fn confirmed(&mut self) -> u64 {
        loop {
            if let Some((sequence, barrier)) = &mut self.confirming {
                let (sequence, is_confirmed) = (*sequence, barrier.await);
                self.confirming = None;
                if is_confirmed {
                    return sequence;
                }
            }
            let Some(sequence) = self.waiting.take() else { return std::future::pending().await };
            let store = self.store.clone();
            let barrier = async move { store.barrier(Instant::now() + BARRIER_WAIT).await.is_ok() };
            self.confirming = Some((sequence, barrier.boxed()));
        }
    }
}
