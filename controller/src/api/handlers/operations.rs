//! Handlers of `drover.v1.OperationService`: listing, watching and cancelling operations.

use std::pin::Pin;
use std::time::Duration;

use drover_proto::v1::operation_service_server::OperationService;
use drover_proto::v1::{
    CancelOperationRequest, GetOperationRequest, ListOperationsRequest, ListOperationsResponse,
    Operation, OperationState, WaitOperationRequest,
};
use futures::Stream;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::api::access::{caller, tenancy};
use crate::api::errors::{Fault, invalid, not_leading};
use crate::api::pipeline::present;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::api::{page, validate};
use crate::model::{HistoryKey, OperationRecord, World, is_active};
use crate::session::ClusterSnapshot;
use crate::store::{Versioned, View};
use crate::workflows::{Refusal, cancel_operation};
use drover_types::OperationId;

const WAIT_MAX: Duration = Duration::from_secs(600);
/// The shortest time between two updates of a watch.
const WATCH_PACE: Duration = Duration::from_millis(200);
const WATCH_QUEUE: usize = 4;
/// A new leader begins to work on operations within this time.
const LEAD_WAIT: Duration = Duration::from_secs(5);

type Updates = Pin<Box<dyn Stream<Item = Result<Operation, Status>> + Send>>;

#[tonic::async_trait]
impl OperationService for Service {
    type WatchOperationStream = Updates;

    async fn get_operation(
        &self,
        request: Request<GetOperationRequest>,
    ) -> Result<Response<Operation>, Status> {
        let id = validate::operation("name", &request.get_ref().name)?;
        let view = self.read().await?;
        let row = find_operation(&view, &id)?;
        Ok(Response::new(present::operation(&row, &view, &self.hub.observed())))
    }

    async fn list_operations(
        &self,
        request: Request<ListOperationsRequest>,
    ) -> Result<Response<ListOperationsResponse>, Status> {
        let request = request.into_inner();
        let size = page::size(request.page_size);
        validate::subject("target", &request.target)?;
        let filter = format!("operations on {} {}", request.target, request.active_only);
        let after = page::after(&request.page_token, &filter)?;
        let ClusterSnapshot { view, world, observed } = self.cluster_snapshot().await?;
        let is_tenant = tenancy::is_tenant();
        // Revisions would reveal other tenants' activity, so a tenant's page token holds only the
        // operation id.
        let end = match after.split_once('-') {
            _ if after.is_empty() => Some((u64::MAX, "")),
            _ if is_tenant => {
                view.get::<OperationRecord>(&after).map(|row| (row.create_revision, after.as_str()))
            }
            parts => parts.and_then(|(revision, id)| Some((revision.parse().ok()?, id))),
        };
        let expected = "a current page token (this one has expired: start the list again)";
        let (revision, id) =
            end.ok_or_else(|| invalid("page_token", &request.page_token, expected))?;
        let keys = newest(&world, &request, &(revision, OperationId::trusted(id)), size + 1);
        let rows = keys.iter().filter_map(|(_, id)| view.get::<OperationRecord>(id.as_str()));
        let key = |row: &Versioned<OperationRecord>| match is_tenant {
            true => row.value.id.clone(),
            false => format!("{:020}-{}", row.create_revision, row.value.id),
        };
        let (operations, next_page_token) =
            page::fill(rows, size, &filter, key, |row| present::operation(row, &view, &observed));
        Ok(Response::new(ListOperationsResponse { operations, next_page_token }))
    }

    async fn wait_operation(
        &self,
        request: Request<WaitOperationRequest>,
    ) -> Result<Response<Operation>, Status> {
        let request = request.into_inner();
        let id = validate::operation("name", &request.name)?;
        let given = request.timeout.as_ref();
        let wait = validate::duration("timeout", given, WAIT_MAX, WAIT_MAX)?;
        let deadline = Instant::now() + wait;
        let (mut lead, mut changes) = (self.hub.lead(), self.hub.operation(&id));
        until_leading(&mut lead).await?;
        self.read().await?;
        loop {
            if lead.borrow_and_update().is_none() {
                return Err(not_leading(None));
            }
            let view = self.view();
            let row = find_operation(&view, &id)?;
            let is_over = Instant::now() >= deadline;
            if is_over || !is_active(&row.value) {
                return Ok(Response::new(present::operation(&row, &view, &self.hub.observed())));
            }
            tokio::select! {
                () = changes.notified() => {}
                changed = lead.changed() => changed.map_err(|_| not_leading(None))?,
                () = sleep_until(deadline) => {}
            }
        }
    }

    async fn cancel_operation(
        &self,
        request: Request<CancelOperationRequest>,
    ) -> Result<Response<Operation>, Status> {
        let id = validate::operation("name", &request.get_ref().name)?;
        self.decide(Instant::now() + CALL_WAIT, |cx, view| {
            let row = find_operation(view, &id)?;
            let txn = cancel_operation(cx, &row)?.txn;
            match request.get_ref().cancel_migrations {
                true => Ok((crate::workflows::cancel_migrations(cx, txn, &row.value), ())),
                false => Ok((txn, ())),
            }
        })
        .await?;
        let view = self.read().await?;
        let row = find_operation(&view, &id)?;
        Ok(Response::new(present::operation(&row, &view, &self.hub.observed())))
    }

    async fn watch_operation(
        &self,
        request: Request<GetOperationRequest>,
    ) -> Result<Response<Updates>, Status> {
        let id = validate::operation("name", &request.get_ref().name)?;
        find_operation(&self.read().await?, &id)?;
        let (updates, stream) = mpsc::channel(WATCH_QUEUE);
        let service = self.clone();
        let followed = async move {
            let end = tokio::select! {
                end = service.follow(&id, &updates) => end,
                () = updates.closed() => return,
            };
            if let Err(status) = end {
                // The caller may be gone.
                let _ = updates.send(Err(status)).await;
            }
        };
        tokio::spawn(caller::with_caller(caller::current(), followed));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

impl Service {
    async fn follow(
        &self,
        id: &OperationId,
        updates: &mpsc::Sender<Result<Operation, Status>>,
    ) -> Result<(), Status> {
        let (mut lead, mut reports) = (self.hub.lead(), self.hub.reports());
        let mut changes = self.hub.operation(id);
        let mut sent: Option<Operation> = None;
        until_leading(&mut lead).await?;
        loop {
            // A controller that does not lead any more would never see a change again.
            if lead.borrow_and_update().is_none() {
                return Err(not_leading(None));
            }
            reports.borrow_and_update();
            let view = self.view();
            let row = find_operation(&view, id)?;
            let now = present::operation(&row, &view, &self.hub.observed());
            let done = is_done(&now);
            if sent.as_ref() != Some(&now) {
                sent = Some(now.clone());
                if updates.send(Ok(now)).await.is_err() {
                    return Ok(());
                }
            }
            if done {
                return Ok(());
            }
            tokio::select! {
                () = changes.notified() => {}
                changed = lead.changed() => changed.map_err(|_| not_leading(None))?,
                _ = reports.changed() => sleep(WATCH_PACE).await,
            }
        }
    }
}

/// Waits until a newly elected leader has started processing operations.
async fn until_leading(lead: &mut watch::Receiver<Option<u64>>) -> Result<(), Status> {
    match timeout(LEAD_WAIT, lead.wait_for(Option::is_some)).await {
        Ok(Ok(_)) => Ok(()),
        // Another member leads, or soon will.
        _ => Err(not_leading(None)),
    }
}

fn find_operation(view: &View, id: &OperationId) -> Result<Versioned<OperationRecord>, Fault> {
    let row = view.get::<OperationRecord>(id.as_str());
    Ok(row.ok_or_else(|| Refusal::NotFound { name: id.name() })?)
}

/// The newest matching operations before `end`. For a tenant, only its own domains are scanned.
fn newest(
    world: &World,
    request: &ListOperationsRequest,
    end: &HistoryKey,
    limit: usize,
) -> Vec<HistoryKey> {
    let is_target = |name: &str| request.target.is_empty() || request.target == name;
    let mut keys: Vec<HistoryKey> = if tenancy::is_tenant() {
        let own = world.domains.iter().filter(|(id, _)| is_target(&id.name()));
        let keys = own.flat_map(|(id, row)| {
            world.history.on(&id.name(), row.create_revision, end.clone()).take(limit)
        });
        keys.filter(|(_, id)| !request.active_only || world.operations.contains_key(id))
            .cloned()
            .collect()
    } else if request.active_only {
        let rows = world.operations.iter().filter(|(_, row)| is_target(&row.value.target));
        rows.map(|(id, row)| (row.create_revision, id.clone())).filter(|key| key < end).collect()
    } else if request.target.is_empty() {
        world.history.before(end.clone()).take(limit).cloned().collect()
    } else {
        world.history.on(&request.target, 0, end.clone()).take(limit).cloned().collect()
    };
    keys.sort_by(|a, b| b.cmp(a));
    keys.truncate(limit);
    keys
}

/// Whether an operation has ended.
fn is_done(operation: &Operation) -> bool {
    !matches!(operation.state(), OperationState::Pending | OperationState::Running)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::api::pipeline::service::ServiceOptions;
    use crate::session::Hub;
    use crate::store::{Leadership, RaftChannels, RocksEngine, State, Store, Txn};
    use crate::workflows::Settings;

    const ID: &str = "11111111-2222-4333-8444-555555555555";

    /// When another controller begins to lead between the first read and the watch, the watch must
    /// end: no update would ever come.
    #[tokio::test]
    async fn a_watch_that_begins_when_leadership_has_moved_ends() {
        let dir = tempfile::tempdir().unwrap();
        let mut running = OperationRecord { id: ID.into(), ..OperationRecord::default() };
        running.set_state(OperationState::Running);
        let mut state = State::default();
        state.apply(1, &Txn::new().put(&running), |_, _| {});
        let (_state, state) = watch::channel(state);
        let (_leadership, leadership) = watch::channel(Leadership::default());
        let (_status, status) = watch::channel(crate::store::Status::default());
        let (requests, _requests) = mpsc::channel(1);
        let engine = Arc::new(RocksEngine::open(dir.path()).unwrap());
        let store = Store::new(RaftChannels {
            engine,
            state,
            leadership,
            status,
            pulse: <_>::default(),
            requests,
        });
        let options =
            ServiceOptions { cluster_id: "test".into(), member: 1, settings: Settings::default() };
        let hub = Hub::new();
        let service = Service::new(store, hub.clone(), options);
        let id = OperationId::trusted(ID);
        let (updates, mut stream) = mpsc::channel(4);

        let patience = LEAD_WAIT * 4;
        let end = timeout(patience, service.follow(&id, &updates)).await.expect("it ends");
        assert_eq!(end.unwrap_err().code(), tonic::Code::Unavailable);

        // This controller begins to lead a little later, and then stops.
        let lead = async {
            hub.start_leading(1, 0);
            let update = stream.recv().await.unwrap().unwrap();
            assert_eq!(update.state(), OperationState::Running);
            hub.stop_leading();
        };
        let (end, ()) =
            timeout(patience, async { tokio::join!(service.follow(&id, &updates), lead) })
                .await
                .expect("it ends");
        assert_eq!(end.unwrap_err().code(), tonic::Code::Unavailable);
    }
}
