//! The leader's loops for billing systems.

use std::time::Duration;

use tokio::time::sleep;

use crate::api::pipeline::service::Service;
use crate::session::run_blocking;
use crate::workflows::billing::ledger;

/// Interval at which the leader checks whether a billing hour has ended.
const CLOSE_TICK: Duration = Duration::from_millis(250);

impl Service {
    /// Finalises hourly usage, records charges and delivers webhooks while this member is the leader.
    pub async fn serve_billing(self) {
        tokio::join!(self.close_hours(), self.record_charges(), self.post_events());
    }

    /// Finalises the usage of each completed hour while this member is the leader.
    pub(super) async fn close_hours(&self) {
        loop {
            let is_due = self.leads() && ledger::is_due(&self.store.view(), self.hub.now());
            if !is_due
                || !self.commit_alone(|cx, view| run_blocking(|| ledger::close(cx, view))).await
            {
                sleep(CLOSE_TICK).await;
            }
        }
    }
}
