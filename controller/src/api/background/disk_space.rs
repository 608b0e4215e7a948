//! Reports controllers that are low on disk space.

use std::collections::BTreeSet;
use std::time::Duration;

use drover_proto::v1::EventSeverity;
use drover_types::{Reason, format_size};
use tokio::time::{Instant, sleep};

use crate::api::pipeline::disk_space::low;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::model::CLUSTER_KEY;
use crate::store::{MemberId, Txn};

/// Interval between the leader's checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl Service {
    /// While this member leads, writes an event for each controller whose disk begins to run low.
    pub async fn report_low_disks(self) {
        let mut reported = BTreeSet::<MemberId>::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            if !self.store.leadership().borrow().is_leader {
                reported.clear();
                continue;
            }
            let members = self.store.status().members;
            let now: BTreeSet<_> = low(&members).map(|(member, _)| member.id).collect();
            for (member, disk) in low(&members).filter(|(member, _)| !reported.contains(&member.id))
            {
                let free = format_size(disk.free_bytes);
                let message = format!(
                    "controller {} at {} is low on disk space: {free} free. It will exit when the \
                     disk is full",
                    member.id, member.address
                );
                tracing::warn!(member = member.id, free, "controller is low on disk space");
                let reported = self.decide_always(Instant::now() + CALL_WAIT, |cx, _| {
                    let event = cx.event(
                        EventSeverity::Error,
                        CLUSTER_KEY.into(),
                        Reason::ControllerDiskLow,
                        message.clone(),
                    );
                    Ok((Txn::new().term_is(cx.term).put(&event), ()))
                });
                if let Err(error) = reported.await {
                    tracing::warn!(%error, "cannot record the low disk space event");
                }
            }
            reported = now;
        }
    }
}
