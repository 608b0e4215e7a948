//! The leader's loop that reports overdue background work.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::api::pipeline::decisions::awaits_nodes;
use crate::api::pipeline::service::Service;
use crate::workflows::overdue::OverdueMonitor;

const INTERVAL_MIN: Duration = Duration::from_secs(5);
/// A scan reads whole tables, so the pause after it is this many times as long.
const PAUSE_FACTOR: u32 = 50;

impl Service {
    /// Writes the events of overdue work while this member is the leader.
    pub async fn report_overdue_work(self) {
        let (mut monitor, mut pause) = (OverdueMonitor::default(), INTERVAL_MIN);
        loop {
            sleep(pause).await;
            let Some(cluster) = self.snapshot_to_act_on() else {
                monitor = OverdueMonitor::default();
                continue;
            };
            // Without the nodes' reports, work would seem done, and be reported again later.
            if awaits_nodes(&self.context(&cluster)) {
                continue;
            }
            let (service, begun) = (self.clone(), Instant::now());
            let scan = tokio::task::spawn_blocking(move || service.overdue_work(&cluster));
            let found = match scan.await {
                Ok(found) => found,
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The process is shutting down.
                Err(_) => return,
            };
            pause = INTERVAL_MIN.max(begun.elapsed() * PAUSE_FACTOR);
            self.commit_alone(|cx, view| monitor.step(cx, view, &found)).await;
        }
    }
}
