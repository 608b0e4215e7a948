//! The schedule of the image catalogue.

use std::time::Duration;

use drover_types::CatalogEntryId;
use tokio::time::sleep;

use crate::api::errors::Fault;
use crate::api::pipeline::service::Service;
use crate::workflows::storage::catalog;

/// How often the leader looks for a refresh that is due.
const TICK: Duration = Duration::from_secs(1);

impl Service {
    /// Refreshes the catalogue's images, one at a time, while this member is the leader.
    pub async fn serve_catalog(self) {
        loop {
            sleep(TICK).await;
            let cluster = self.snapshot_to_act_on().filter(|_| self.check_disk_space().is_ok());
            let due = cluster.map(|cluster| catalog::due(&self.context(&cluster), &cluster.view));
            for id in due.unwrap_or_default() {
                self.refresh(id).await;
            }
        }
    }

    async fn refresh(&self, id: CatalogEntryId) {
        let Ok(_permit) = self.stream_limits.pull(id.as_str()) else { return };
        match self.plan_pull(id.clone(), String::new(), String::new()).await {
            Ok(pull) => drop(self.pull(&pull, drop).await),
            Err(Fault::Refused(refusal)) => self.record_pull(&id, &refusal.to_string()).await,
            // This member is no longer the leader, or is new and waits for the nodes' reports.
            Err(_) => {}
        }
    }
}
