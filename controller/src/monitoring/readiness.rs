//! Whether this member is ready: it has a vote, and has applied all that the leader had committed a moment ago. Only
//! then may a rolling upgrade stop the next one.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::store::{Role, Store};

/// A member that needs longer to apply what the leader has committed has not caught up.
const CATCH_UP_TIME: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_millis(500);

/// Keeps the health service's answer for the service "" up to date.
pub async fn report(health: HealthReporter, store: Store) -> Infallible {
    let mut said = None;
    loop {
        let is_ready = is_ready(&store).await;
        if said.replace(is_ready) != Some(is_ready) {
            health
                .set_service_status(
                    "",
                    if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing },
                )
                .await;
        }
        sleep(INTERVAL).await;
    }
}

pub(super) async fn is_ready(store: &Store) -> bool {
    let status = store.status();
    let votes = status.members.iter().any(|member| {
        member.id == status.member && matches!(member.role, Role::Leader | Role::Follower)
    });
    votes && status.leader.is_some() && store.barrier(Instant::now() + CATCH_UP_TIME).await.is_ok()
}
