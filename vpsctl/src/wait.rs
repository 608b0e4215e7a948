//! Waits for an operation and shows its progress, failing over to another controller if the watch
//! stream breaks.

use std::{cell::Cell, time::Duration};

use drover_proto::v1::{
    GetOperationRequest, Operation, OperationState,
    operation_service_client::OperationServiceClient,
};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_stream::StreamExt;

use crate::client::MESSAGE_BYTES_MAX;

use crate::{
    args::Detach,
    client::Cluster,
    error::{AbortCause, Error},
    out::{human::time, print},
    progress::Progress,
};

/// Delay before reopening a watch, to avoid a busy loop if a controller keeps closing it.
const REOPEN_PAUSE: Duration = Duration::from_millis(300);

/// Whether an operation has ended.
pub(crate) fn is_done(operation: &Operation) -> bool {
    use OperationState::{Cancelled, Failed, Succeeded};
    matches!(operation.state(), Succeeded | Failed | Cancelled)
}

/// With `--detach`, prints the accepted operation's name. Otherwise waits for the operation and
/// returns its final state.
pub(crate) async fn accepted(
    cluster: &Cluster,
    operation: Operation,
    detach: &Detach,
    json: bool,
) -> Result<Option<Operation>, Error> {
    if detach.detach {
        if json {
            crate::out::print_data(&crate::out::json::object(&operation)?)?;
        } else {
            print(&format!("{}\n", operation.name))?;
        }
        return Ok(None);
    }
    finished(cluster, operation).await.map(Some)
}

/// Waits for the operation and returns its final state.
///
/// # Errors
/// `Interrupted` on Ctrl-C and `Timeout` on `--timeout`; the operation continues in both cases.
pub(crate) async fn finished(cluster: &Cluster, operation: Operation) -> Result<Operation, Error> {
    if is_done(&operation) {
        return Ok(operation);
    }
    let name = operation.name.clone();
    // Install the handler before showing progress, since the user may then press Ctrl-C.
    let mut interrupt = interrupts()?;
    let mut progress = Progress::new();
    progress.note(&name);
    progress.update(&operation);
    let cancellable = Cell::new(operation.cancellable);
    let changed = |operation: &Operation| cancellable.set(operation.cancellable);
    let end = tokio::select! {
        operation = watched(cluster, &name, &mut progress, changed) => return operation,
        _ = interrupt.recv() => None,
        limit = cluster.deadline_passed() => Some(time(limit)),
    };
    let cancellable = cancellable.get();
    Err(match end {
        None => Error::Interrupted { operation: name, cancellable },
        Some(after) => Error::Timeout { operation: name, after, cancellable },
    })
}

/// Waits for the operation with this name to succeed. An empty name means that there is none.
pub(crate) async fn optional(cluster: &Cluster, name: &str) -> Result<(), Error> {
    if name.is_empty() {
        return Ok(());
    }
    let operation = Operation { name: name.to_owned(), ..Operation::default() };
    succeeded(finished(cluster, operation).await?).map(drop)
}

/// Starts catching Ctrl-C.
pub(crate) fn interrupts() -> Result<Signal, Error> {
    signal(SignalKind::interrupt()).map_err(|e| Error::Local(format!("cannot catch Ctrl-C: {e}")))
}

async fn watched(
    cluster: &Cluster,
    name: &str,
    progress: &mut Progress,
    changed: impl Fn(&Operation),
) -> Result<Operation, Error> {
    loop {
        let request = GetOperationRequest { name: name.to_owned() };
        let mut changes = cluster
            .call_again(|rpc| {
                let request = request.clone();
                async move {
                    let client = OperationServiceClient::new(rpc);
                    client
                        .max_decoding_message_size(MESSAGE_BYTES_MAX)
                        .watch_operation(request)
                        .await
                }
            })
            .await?;
        while let Some(change) = changes.next().await {
            match change {
                Ok(operation) => {
                    progress.update(&operation);
                    changed(&operation);
                    if is_done(&operation) {
                        return Ok(operation);
                    }
                }
                Err(status) if cluster.fail_over(&status) => {
                    progress.note("lost the connection to the controller; reconnecting");
                    break;
                }
                Err(status) => return Err(status.into()),
            }
        }
        tokio::time::sleep(REOPEN_PAUSE).await;
    }
}

/// An operation that did not succeed is an error.
pub(crate) fn succeeded(operation: Operation) -> Result<Operation, Error> {
    match operation.state() {
        OperationState::Succeeded => Ok(operation),
        _ => Err(Error::Failed(Box::new(operation))),
    }
}

/// Runs `work` until it finishes, a signal arrives or `--timeout` expires. SIGHUP and SIGTERM are
/// handled like Ctrl-C, so that the caller can clean up.
pub(crate) async fn until_stopped<T>(
    cluster: &Cluster,
    what: &str,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let catch = |kind| signal(kind).map_err(|e| Error::Local(format!("cannot catch signals: {e}")));
    let mut interrupt = catch(SignalKind::interrupt())?;
    let mut terminate = catch(SignalKind::terminate())?;
    let mut hang_up = catch(SignalKind::hangup())?;
    let broken = |how| Err(Error::Aborted { what: what.to_owned(), how });
    // Check signals first: `work` may handle the same signal and report a different error.
    tokio::select! {
        biased;
        _ = interrupt.recv() => broken(AbortCause::Interrupted),
        _ = terminate.recv() => broken(AbortCause::Interrupted),
        _ = hang_up.recv() => broken(AbortCause::Interrupted),
        limit = cluster.deadline_passed() => {
            broken(AbortCause::Timeout(time(limit)))
        }
        done = work => done,
    }
}
