//! Handlers of `drover.v1.ChangeService`: a stream of changed domains, operations and nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use drover_proto::v1::change_service_server::ChangeService;
use drover_proto::v1::{Changes, WatchChangesRequest};
use drover_types::Reason;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tonic_types::ErrorDetails;

use super::console::Outputs;
use crate::api::access::caller;
use crate::api::errors::{Fault, invalid, not_leading, with};
use crate::api::pipeline::gate::sees_cluster;
use crate::api::pipeline::present;
use crate::api::pipeline::service::Service;
use crate::session::ClusterSnapshot;
use crate::store::{Change, ChangeSet, ChangeStream, Record, Table, Versioned, WatchError};

const QUEUE: usize = 4;
/// Interval at which an idle watch receives its cursor.
const HEARTBEAT: Duration = Duration::from_secs(10);

#[tonic::async_trait]
impl ChangeService for Service {
    type WatchChangesStream = Outputs<Changes>;

    async fn watch_changes(
        &self,
        request: Request<WatchChangesRequest>,
    ) -> Result<Response<Self::WatchChangesStream>, Status> {
        let request = request.into_inner();
        let mut tables = vec![(Table::Domains, "domains"), (Table::Operations, "operations")];
        tables.extend(sees_cluster(self).then_some((Table::Nodes, "nodes")));
        let names: Vec<_> = tables.iter().map(|(_, name)| *name).collect();
        if let Some(other) = request.collections.iter().find(|name| !names.contains(&name.as_str()))
        {
            return Err(invalid(
                "collections",
                other,
                &format!("one or more of {}", names.join(", ")),
            )
            .into());
        }
        tables.retain(|(_, name)| {
            request.collections.is_empty() || request.collections.iter().any(|asked| asked == name)
        });
        let newest = self.read().await?.revision();
        let cursor = if request.cursor == 0 { newest } else { request.cursor };
        let changes = self
            .store
            .watch(cursor)
            .ok()
            .filter(|_| cursor <= newest)
            .ok_or_else(|| out_of_range(cursor))?;
        let (messages, stream) = mpsc::channel(QUEUE);
        let service = self.clone();
        tokio::spawn(caller::with_caller(caller::current(), async move {
            if let Err(status) = service.send_changes(changes, cursor, &tables, &messages).await {
                // The reader may be gone.
                let _ = messages.send(Err(status)).await;
            }
        }));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

impl Service {
    async fn send_changes(
        &self,
        mut changes: ChangeStream,
        mut cursor: u64,
        tables: &[(Table, &str)],
        messages: &mpsc::Sender<Result<Changes, Status>>,
    ) -> Result<(), Status> {
        let mut message = Changes::default();
        while messages.send(Ok(Changes { cursor, ..std::mem::take(&mut message) })).await.is_ok() {
            let heartbeat = Instant::now() + HEARTBEAT;
            while message == Changes::default()
                && let Ok(set) = timeout_at(heartbeat, changes.next()).await
            {
                let set = set.map_err(|error| match error {
                    WatchError::Compacted(_) => out_of_range(cursor),
                    other => Fault::from(other).into(),
                })?;
                (cursor, message) = (set.revision, self.present_changes(&set, tables)?);
                tokio::task::consume_budget().await;
            }
            // A partitioned member would otherwise report no changes forever.
            if !self.leads() {
                return Err(not_leading(None));
            }
        }
        Ok(())
    }

    fn present_changes(&self, set: &ChangeSet, tables: &[(Table, &str)]) -> Result<Changes, Fault> {
        fn row<T: Record>(change: &Change, revision: u64) -> Option<Versioned<T>> {
            change.record().map(|value| Versioned {
                value,
                create_revision: revision,
                mod_revision: revision,
            })
        }
        let named = set.changes.iter().filter_map(|change| {
            let (_, collection) =
                tables.iter().find(|(table, _)| table.number() == change.table)?;
            Some((format!("{collection}/{}", change.key), change))
        });
        // The last write to a row wins.
        let named: BTreeMap<_, _> = named.collect();
        let mut message = Changes::default();
        if named.is_empty() {
            return Ok(message);
        }
        let ClusterSnapshot { view, world, observed } = self.hub.cluster_snapshot(&self.store)?;
        for (name, change) in named {
            message.domains.extend(
                row(change, set.revision).map(|row| present::domain(&row, &world, &observed)),
            );
            message.nodes.extend(
                row(change, set.revision).map(|row| present::node(&row, &world, &observed)),
            );
            message.operations.extend(
                row(change, set.revision).map(|row| present::operation(&row, &view, &observed)),
            );
            message.deleted.extend(change.value.is_none().then_some(name));
        }
        Ok(message)
    }
}

fn out_of_range(cursor: u64) -> Status {
    let message = format!(
        "cursor: changes after {cursor} are not available: watch from 0 and list the resources \
         again"
    );
    with(tonic::Code::OutOfRange, message, Reason::CursorNotKept, ErrorDetails::new())
}
