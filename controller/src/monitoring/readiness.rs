//! The readiness check. A member is ready when it is a voter and has caught up with the leader's
//! commit index. Only then may a rolling upgrade stop the next member.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::store::{Role, Store};

/// A ready member must reach the leader's commit index within this time.
const CATCH_UP_TIME: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_millis(500);

/// Publishes readiness as the gRPC health status of the service "".
pub async fn report(health: HealthReporter, store: Store) -> ! {
    let mut reported = None;
    loop {
        let is_ready = is_ready(&store).await;
        if reported.replace(is_ready) != Some(is_ready) {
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

pub(crate) async fn is_ready(store: &Store) -> bool {
    let status = store.status();
    let votes = status.members.iter().any(|member| {
        member.id == status.member && matches!(member.role, Role::Leader | Role::Follower)
    });
    votes && status.leader.is_some() && store.barrier(Instant::now() + CATCH_UP_TIME).await.is_ok()
}
