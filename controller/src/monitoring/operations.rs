//! Emits logs, metrics and traces for operations as their transactions commit.
//!
//! An operation stores the trace context of the call that started it. Its own span id is derived
//! from its UUID, so agents and later leaders can add child spans. The leader that completes the
//! operation exports the span.

use std::time::{Duration, SystemTime};

use drover_proto::v1::{EventSeverity, OperationState};
use drover_telemetry::PastSpan;
use drover_telemetry::metrics::Durations;
use tokio::time::Instant;

use super::word;
use crate::model::{EventRecord, OperationRecord, is_active, span_id, span_of};
use crate::store::{CommitError, Revision, Store, Txn};

pub(crate) static COMMITS: Durations<0> = Durations::new(
    "drover_raft_commit_duration_seconds",
    "Time until a write is on disk on a quorum of controllers",
    [],
    Duration::from_micros(500),
);

pub(crate) static OPERATIONS: Durations<2> = Durations::new(
    "drover_operation_duration_seconds",
    "Duration of operations completed by this controller",
    ["drover_operation_kind", "drover_operation_state"],
    Duration::from_millis(250),
);

pub(crate) static PAUSES: Durations<0> = Durations::new(
    "drover_migration_pause_duration_seconds",
    "Guest downtime during live migrations",
    [],
    Duration::from_millis(1),
);

/// Calls [`Store::commit`] and emits logs, metrics and spans for the transaction.
pub(crate) async fn commit(
    store: &Store,
    txn: Txn,
    deadline: Instant,
) -> Result<Revision, CommitError> {
    let operations: Vec<OperationRecord> = txn.records().collect();
    let troubles: Vec<_> = txn
        .records::<EventRecord>()
        .filter(|event| event.severity() != EventSeverity::Info)
        .collect();
    let (began, clock) = (SystemTime::now(), Instant::now());
    let revision = store.commit(txn, deadline).await?;
    let took = clock.elapsed();
    COMMITS.observe([], took);
    for operation in &operations {
        PastSpan {
            attributes: &[
                ("drover.store.revision", &revision.to_string()),
                ("drover.operation.status", &operation.status_message),
            ],
            ..PastSpan::new(&span_of(operation), "raft commit", began..began + took)
        }
        .export();
        if !is_active(operation) {
            record_completion(operation, began + took);
        }
    }
    for event in troubles {
        tracing::warn!(
            subject = event.subject,
            reason = event.reason,
            detail = event.message,
            "cluster event recorded"
        );
    }
    Ok(revision)
}

fn record_completion(operation: &OperationRecord, end: SystemTime) {
    let (kind, state) =
        (word(operation.kind().as_str_name()), word(operation.state().as_str_name()));
    let began = operation.create_time.and_then(|time| time.try_into().ok()).unwrap_or(end);
    let (took, error) = (
        end.duration_since(began).unwrap_or_default(),
        operation.error.as_ref().map(|error| error.message.as_str()),
    );
    tracing::info!(
        operation = operation.id,
        subject = operation.target,
        ?took,
        error,
        "operation {kind} finished: {state}"
    );
    OPERATIONS.observe([&kind, &state], took);
    if let Some(report) = &operation.migration
        && report.pause_us > 0
        && operation.state() == OperationState::Succeeded
    {
        PAUSES.observe([], Duration::from_micros(report.pause_us));
    }
    PastSpan {
        id: Some(span_id(operation)),
        attributes: &[
            ("drover.operation.id", &operation.id),
            ("drover.operation.target", &operation.target),
        ],
        error: error.unwrap_or_default(),
        ..PastSpan::new(&operation.trace_parent, &kind, began..end)
    }
    .export();
}
