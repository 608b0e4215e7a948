//! Handlers of `drover.v1.EventService`: listing and watching cluster events.

use std::pin::Pin;

use drover_proto::v1::event_service_server::EventService;
use drover_proto::v1::{Event, ListEventsRequest, ListEventsResponse, WatchEventsRequest};
use futures::Stream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::api::errors::{ahead, compacted};
use crate::api::pipeline::gate::sees_cluster;
use crate::api::pipeline::service::Service;
use crate::api::{page, validate};
use crate::model::{CLUSTER_KEY, ClusterRecord, EventRecord};
use crate::store::{ChangeStream, Versioned, View};

const WATCH_QUEUE: usize = 64;

type Events = Pin<Box<dyn Stream<Item = Result<Event, Status>> + Send>>;

/// The events that a caller asked for and may see.
struct EventFilter {
    subject: String,
    sees_nodes: bool,
}

impl EventFilter {
    fn matches(&self, event: &EventRecord) -> bool {
        (self.subject.is_empty() || event.subject == self.subject)
            && (self.sees_nodes || !event.subject.starts_with("nodes/"))
    }
}

#[tonic::async_trait]
impl EventService for Service {
    type WatchEventsStream = Events;

    async fn list_events(
        &self,
        request: Request<ListEventsRequest>,
    ) -> Result<Response<ListEventsResponse>, Status> {
        let request = request.into_inner();
        validate::subject("subject", &request.subject)?;
        let view = self.read().await?;
        let filter = EventFilter { subject: request.subject, sees_nodes: sees_cluster(self) };
        let mut events = since(&view, 0, &filter);
        let skip = events.len().saturating_sub(page::size(request.page_size));
        events.drain(..skip);
        Ok(Response::new(ListEventsResponse { events, revision: view.revision() }))
    }

    async fn watch_events(
        &self,
        request: Request<WatchEventsRequest>,
    ) -> Result<Response<Events>, Status> {
        let WatchEventsRequest { from_revision, subject } = request.into_inner();
        validate::subject("subject", &subject)?;
        let view = self.read().await?;
        let dropped = view
            .get::<ClusterRecord>(CLUSTER_KEY)
            .map_or(0, |row| row.value.events_dropped_revision);
        if from_revision != 0 && from_revision < dropped {
            return Err(compacted(from_revision, dropped));
        }
        if from_revision > view.revision() {
            return Err(ahead(from_revision, view.revision()));
        }
        let filter = EventFilter { subject, sees_nodes: sees_cluster(self) };
        let backlog = match from_revision {
            0 => Vec::new(),
            from => since(&view, from, &filter),
        };
        let changes = self
            .store
            .watch(view.revision())
            .map_err(|error| compacted(view.revision(), error.oldest))?;
        let (events, stream) = mpsc::channel(WATCH_QUEUE);
        tokio::spawn(send(backlog, changes, filter, events));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

/// Events with a greater revision, in the order in which they were committed.
fn since(view: &View, revision: u64, filter: &EventFilter) -> Vec<Event> {
    let mut rows: Vec<Versioned<EventRecord>> = view
        .all::<EventRecord>()
        .filter(|row| row.create_revision > revision)
        .filter(|row| filter.matches(&row.value))
        .collect();
    // The sort is stable, so events from one transaction stay in key order.
    rows.sort_by_key(|row| row.create_revision);
    rows.iter().map(Event::from).collect()
}

/// Sends the backlog, and then new events. The store keeps its history for a while; a client that
/// is too slow for that must watch again.
async fn send(
    backlog: Vec<Event>,
    mut changes: ChangeStream,
    filter: EventFilter,
    events: mpsc::Sender<Result<Event, Status>>,
) {
    for event in backlog {
        if events.send(Ok(event)).await.is_err() {
            return;
        }
    }
    loop {
        let set = tokio::select! {
            set = changes.next() => set,
            () = events.closed() => return,
        };
        let set = match set {
            Ok(set) => set,
            Err(error) => {
                let status = Status::unavailable(format!(
                    "the watch was interrupted, start a new one: {error}"
                ));
                // The reader may be gone.
                let _ = events.send(Err(status)).await;
                return;
            }
        };
        let rows = set.changes.iter().filter_map(crate::store::Change::record::<EventRecord>);
        for value in rows.filter(|row| filter.matches(row)) {
            let revision = set.revision;
            let row = Versioned { value, create_revision: revision, mod_revision: revision };
            if events.send(Ok(Event::from(&row))).await.is_err() {
                return;
            }
        }
    }
}
