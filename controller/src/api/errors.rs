//! Converts errors to the gRPC statuses that clients receive.
//!
//! | error | code, and details |
//! | --- | --- |
//! | a field's value is not accepted | INVALID_ARGUMENT, `BadRequest` with the field and what is accepted |
//! | the resource does not exist | NOT_FOUND, `ResourceInfo` |
//! | the resource exists already | ALREADY_EXISTS, `ResourceInfo` |
//! | another operation works on the resource; the etag is out of date | ABORTED, `ResourceInfo` |
//! | the resource's state does not allow the call | FAILED_PRECONDITION, `PreconditionFailure` |
//! | no node has capacity | RESOURCE_EXHAUSTED, `PreconditionFailure` with each node's reason |
//! | a quota or a plan allows no more | RESOURCE_EXHAUSTED, `QuotaFailure` |
//! | no leader, a new leader, overload | UNAVAILABLE, `RetryInfo`: try again |
//!
//! Each status has an `ErrorInfo` with the domain `drover` and a reason that never changes.

use std::collections::HashMap;
use std::time::Duration;

use drover_types::{OperationId, Reason};
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::model::CLUSTER_KEY;
use crate::store::{CommitError, ReadError, WatchError};
use crate::workflows::{Refusal, cut};

/// The `domain` of every `ErrorInfo`.
pub const ERROR_DOMAIN: &str = "drover";
/// Metadata of UNAVAILABLE: the leader's address.
pub const LEADER_METADATA: &str = "drover-leader";
/// Metadata of an `ErrorInfo`: the text for tenants.
pub(crate) const TENANT_MESSAGE: &str = "tenant_message";
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The error of an API call.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The request was rejected.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// This controller is not the leader.
    #[error("this controller is not the leader: try again")]
    NotLeading {
        /// The leader's address, if known.
        leader_address: Option<String>,
    },
    /// The change may have been committed, or not.
    #[error(
        "the change may or may not have been applied: retry with the same request_id, or check \
         the resource"
    )]
    Unknown,
    /// Too many changes are waiting.
    #[error("this controller is overloaded: try again")]
    Busy,
    /// Every attempt conflicted with a concurrent write.
    #[error("the request conflicted with concurrent changes: try again")]
    Contended,
    /// A node that has not yet reported to this leader may have capacity.
    #[error("not all nodes have reported their pools to the leader yet: try again")]
    AwaitsNodes,
    /// The controller is shutting down.
    #[error("this controller is stopping: try again")]
    Stopping,
    /// The change exceeds the transaction size limit.
    #[error("the change is too large ({bytes} bytes)")]
    TooLarge {
        /// The size of the transaction.
        bytes: usize,
    },
}

/// Builds the error for an invalid field value.
#[must_use]
pub fn invalid(field: &str, value: &str, expected: &str) -> Refusal {
    Refusal::Invalid { field: field.into(), value: value.into(), expected: expected.into() }
}

/// UNAVAILABLE, with the leader's address where it is known.
#[must_use]
pub fn not_leading(leader_address: Option<&str>) -> Status {
    let leader_address = leader_address.map(str::to_owned);
    Fault::NotLeading { leader_address }.into()
}

impl From<CommitError> for Fault {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Guard { .. } => Self::Contended,
            CommitError::NotLeader { leader_address } => Self::NotLeading { leader_address },
            CommitError::Unknown => Self::Unknown,
            CommitError::TooLarge { bytes } => Self::TooLarge { bytes },
            CommitError::Busy => Self::Busy,
            CommitError::Closed => Self::Stopping,
            CommitError::Members(_) | CommitError::MembersChange => {
                let (subject, reason) = (CLUSTER_KEY.to_owned(), Reason::Members);
                let message = error.to_string();
                Self::Refused(Refusal::precondition(subject, reason, message))
            }
        }
    }
}

impl From<WatchError> for Fault {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Compacted(_) => Self::Busy,
            // A member exits after a disk error.
            WatchError::Engine(_) | WatchError::Closed => Self::Stopping,
        }
    }
}

impl From<ReadError> for Fault {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NoLeader => Self::NotLeading { leader_address: None },
            ReadError::Busy => Self::Busy,
            ReadError::Closed => Self::Stopping,
        }
    }
}

impl From<Fault> for Status {
    fn from(fault: Fault) -> Self {
        let message = fault.to_string();
        let (reason, leader) = match fault {
            Fault::Refused(refusal) => return refusal.into(),
            Fault::TooLarge { .. } => {
                return with(Code::InvalidArgument, message, Reason::TooLarge, ErrorDetails::new());
            }
            Fault::NotLeading { leader_address } => (Reason::NotLeading, leader_address),
            Fault::Unknown => (Reason::OutcomeUnknown, None),
            Fault::Busy => (Reason::Overloaded, None),
            Fault::Contended => (Reason::Contended, None),
            Fault::AwaitsNodes => (Reason::AwaitsNodes, None),
            Fault::Stopping => (Reason::Stopping, None),
        };
        let mut status = unavailable(reason, message);
        if let Some(value) = leader.and_then(|leader| MetadataValue::try_from(leader).ok()) {
            status.metadata_mut().insert(LEADER_METADATA, value);
        }
        status
    }
}

/// Errors travel in HTTP/2 headers, which clients limit to 16 KiB in total. Some text appears twice
/// and grows when encoded, so all error text is truncated here.
const MESSAGE_BYTES_MAX: usize = 1024;
const VIOLATIONS_MAX: usize = 16;
const VIOLATION_BYTES_MAX: usize = 200;

/// Truncates a value for display in an error.
pub(crate) fn excerpt(text: &str) -> String {
    const CHARS_MAX: usize = 80;
    let mut shown: String = text.chars().take(CHARS_MAX).collect();
    if text.chars().nth(CHARS_MAX).is_some() {
        shown.push('…');
    }
    shown
}

/// Shortens the values from the request.
fn excerpted(refusal: Refusal) -> Refusal {
    match refusal {
        Refusal::NotFound { name } => Refusal::NotFound { name: cut(&name, 256) },
        Refusal::Invalid { field, value, expected } => {
            Refusal::Invalid { field, value: excerpt(&value), expected }
        }
        Refusal::Changed { name, given, etag } => {
            Refusal::Changed { name, given: excerpt(&given), etag }
        }
        other => other,
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        let refusal = excerpted(refusal);
        let message = cut(&refusal.to_string(), MESSAGE_BYTES_MAX);
        let mut details = ErrorDetails::new();
        let (code, reason) = match &refusal {
            Refusal::Invalid { field, value, expected } => {
                let text = format!("{value:?} is not accepted: expected {expected}");
                details.add_bad_request_violation(field.clone(), cut(&text, MESSAGE_BYTES_MAX));
                (Code::InvalidArgument, Reason::InvalidField)
            }
            Refusal::Forbidden { .. } => (Code::PermissionDenied, Reason::Role),
            Refusal::NotFound { name } => {
                details.set_resource_info(kind_of(name), name.clone(), "", message.clone());
                (Code::NotFound, Reason::NotFound)
            }
            Refusal::AlreadyExists { name } => {
                details.set_resource_info(kind_of(name), name.clone(), "", message.clone());
                (Code::AlreadyExists, Reason::AlreadyExists)
            }
            Refusal::ExternalIdTaken { name, .. } => {
                details.set_resource_info(kind_of(name), name.clone(), "", message.clone());
                (Code::AlreadyExists, Reason::ExternalIdTaken)
            }
            Refusal::Quota { subject, .. } => {
                details.add_quota_failure_violation(subject.clone(), message.clone());
                (Code::ResourceExhausted, Reason::QuotaExceeded)
            }
            Refusal::Busy { name, .. } => {
                details.set_resource_info(kind_of(name), name.clone(), "", message.clone());
                (Code::Aborted, Reason::OperationRunning)
            }
            Refusal::Changed { name, .. } => {
                details.set_resource_info(kind_of(name), name.clone(), "", message.clone());
                (Code::Aborted, Reason::EtagMismatch)
            }
            Refusal::Precondition { subject, reason, .. } => {
                details.add_precondition_failure_violation(
                    *reason,
                    subject.clone(),
                    message.clone(),
                );
                (Code::FailedPrecondition, *reason)
            }
            Refusal::NoRoomThere { node, reason, .. } => {
                let reason = cut(reason, VIOLATION_BYTES_MAX);
                details.add_precondition_failure_violation(Reason::NoRoom, node.clone(), reason);
                (Code::ResourceExhausted, Reason::NoRoom)
            }
            Refusal::NoRoom { no_room, .. } => {
                let rejected = no_room.relevant_rejections();
                for rejected in rejected.iter().take(VIOLATIONS_MAX) {
                    details.add_precondition_failure_violation(
                        Reason::NoRoom,
                        rejected.node.name(),
                        cut(&rejected.reason, VIOLATION_BYTES_MAX),
                    );
                }
                if let Some(more @ 1..) = rejected.len().checked_sub(VIOLATIONS_MAX) {
                    let text = format!("and {more} more nodes");
                    details.add_precondition_failure_violation(Reason::NoRoom, "nodes", text);
                }
                (Code::ResourceExhausted, Reason::NoRoom)
            }
        };
        let mut info = HashMap::new();
        if let Refusal::Busy { operation, .. } = &refusal {
            info.insert("operation".to_owned(), OperationId::name_of(operation));
        }
        if let Some(text) = refusal.tenant_text() {
            info.insert(TENANT_MESSAGE.to_owned(), cut(text, MESSAGE_BYTES_MAX));
        }
        details.set_error_info(reason, ERROR_DOMAIN, info);
        Status::with_error_details(code, message, details)
    }
}

pub(crate) fn with(
    code: Code,
    message: String,
    reason: Reason,
    mut details: ErrorDetails,
) -> Status {
    details.set_error_info(reason, ERROR_DOMAIN, HashMap::new());
    Status::with_error_details(code, message, details)
}

/// UNAVAILABLE, with a reason and a retry hint.
pub(crate) fn unavailable(reason: Reason, message: String) -> Status {
    with(Code::Unavailable, message, reason, ErrorDetails::with_retry_info(Some(RETRY_AFTER)))
}

/// Adds the reason or the retry hint that an UNAVAILABLE in these headers or trailers lacks. Agents
/// and earlier releases send neither.
pub(crate) fn complete_unavailable(headers: &mut HeaderMap) {
    let code = headers.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()));
    if code != Some(Code::Unavailable) {
        return;
    }
    let Some(status) = Status::from_header_map(headers) else { return };
    let mut details = status.get_error_details();
    if details.error_info().is_none_or(|info| info.reason.is_empty()) {
        details.set_error_info(Reason::TemporarilyUnavailable, ERROR_DOMAIN, HashMap::new());
    }
    if details.retry_info().is_none() {
        details.set_retry_info(Some(RETRY_AFTER));
    }
    // Cannot fail: the message has come from a header.
    let _ =
        Status::with_error_details(status.code(), status.message(), details).add_header(headers);
}

/// OUT_OF_RANGE for a watch from a revision that does not exist yet.
#[must_use]
pub fn ahead(from: u64, revision: u64) -> Status {
    let message = format!(
        "from_revision: {from} is in the future: the latest revision is {revision}; use 0 to \
         start there"
    );
    let mut details = ErrorDetails::new();
    let info = HashMap::from([("revision".to_owned(), revision.to_string())]);
    details.set_error_info(Reason::RevisionInFuture, ERROR_DOMAIN, info);
    Status::with_error_details(Code::OutOfRange, message, details)
}

/// OUT_OF_RANGE for a watch from a revision whose events are not kept any more.
#[must_use]
pub fn compacted(from: u64, oldest: u64) -> Status {
    let message = format!(
        "from_revision: {from} has been compacted: the oldest available revision is {oldest}"
    );
    let mut details = ErrorDetails::new();
    let info = HashMap::from([("oldest_revision".to_owned(), oldest.to_string())]);
    details.set_error_info(Reason::RevisionCompacted, ERROR_DOMAIN, info);
    Status::with_error_details(Code::OutOfRange, message, details)
}

/// The canonical name of a gRPC status code, such as `NOT_FOUND`.
pub(crate) fn code_name(code: Code) -> String {
    let mut name = String::new();
    for letter in format!("{code:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

fn kind_of(name: &str) -> &'static str {
    match name.split('/').next() {
        Some("nodes") => "drover.v1.Node",
        Some("domains") => "drover.v1.Domain",
        Some("volumes") => "drover.v1.Volume",
        Some("snapshots") => "drover.v1.Snapshot",
        Some("catalogEntries") => "drover.v1.CatalogEntry",
        Some("images") => "drover.v1.Image",
        Some("networks") => "drover.v1.Network",
        Some("operations") => "drover.v1.Operation",
        Some("tenants") => "drover.v1.Tenant",
        Some("plans") => "drover.v1.Plan",
        Some("webhooks") => "drover.v1.Webhook",
        Some("sshKeys") => "drover.v1.SshKey",
        _ => "drover.v1.Cluster",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scheduler::{NoRoom, OTHER_NODE, Rejection, Resources};
    use drover_types::NodeId;

    /// hyper's total header limit, minus space for the other headers.
    const HEADERS_BYTES_MAX: usize = 15 << 10;

    fn header_bytes(status: &Status) -> usize {
        let headers = status.clone().into_http::<()>().into_parts().0.headers;
        headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum()
    }

    fn no_room(nodes: usize, reason: &str) -> Refusal {
        let rejected =
            |n| Rejection { node: NodeId::trusted(&format!("{n:063}")), reason: reason.to_owned() };
        let no_room = NoRoom { rejected: (0..nodes).map(rejected).collect(), location: None };
        Refusal::NoRoom { needs: Resources { vcpus: 1, memory_bytes: 1 << 20 }, no_room }
    }

    #[test]
    fn every_refusal_fits_into_headers() {
        // Percent-encoding turns a three-byte character into nine bytes.
        let long = "€".repeat(100_000);
        let precondition =
            Refusal::precondition("nodes/a".into(), Reason::NodeNotEmpty, long.clone());
        let changed =
            Refusal::Changed { name: "nodes/a".into(), given: long.clone(), etag: "1".into() };
        let odd = "\u{1}".repeat(100_000);
        for refusal in [
            no_room(1000, "needs 64.0 GiB of memory, 2048 MiB of 2048 MiB free"),
            no_room(1000, &long),
            invalid("page_token", &long, "the next_page_token of the same list"),
            invalid("name", &odd, "nodes/{id}"),
            precondition,
            changed,
        ] {
            let status = Status::from(refusal);
            let bytes = header_bytes(&status);
            assert!(bytes < HEADERS_BYTES_MAX, "{bytes} bytes: {status}");
        }
    }

    #[test]
    fn every_unavailable_gets_a_reason_and_a_retry_hint() {
        let explained = with(Code::Unavailable, "no".into(), Reason::NodeLost, ErrorDetails::new());
        for (status, reason) in [
            (Status::unavailable("no"), Some("TEMPORARILY_UNAVAILABLE")),
            (explained, Some("NODE_LOST")),
            (Status::internal("no"), None),
        ] {
            let mut headers = status.into_http::<()>().into_parts().0.headers;
            complete_unavailable(&mut headers);
            let status = Status::from_header_map(&headers).unwrap();
            assert_eq!(status.message(), "no");
            assert_eq!(status.get_details_error_info().map(|info| info.reason).as_deref(), reason);
            assert_eq!(status.get_details_retry_info().is_some(), reason.is_some());
        }
    }

    #[test]
    fn a_truncated_error_is_marked() {
        let status = Status::from(no_room(60, "cordoned"));
        assert!(status.message().ends_with("(cut)"), "{status}");
        assert!(status.message().len() <= MESSAGE_BYTES_MAX);
        let details = status.get_error_details();
        let violations = &details.precondition_failure().unwrap().violations;
        assert_eq!(violations.len(), VIOLATIONS_MAX + 1);
        assert!(violations[VIOLATIONS_MAX].description.contains("44 more"));

        let status = Status::from(no_room(16, "cordoned"));
        let details = status.get_error_details();
        assert_eq!(details.precondition_failure().unwrap().violations.len(), 16);
    }

    /// Truncating a long list of nodes must keep the requested node's reason.
    #[test]
    fn the_reason_of_the_node_that_was_asked_for_is_shown() {
        let Refusal::NoRoom { needs, mut no_room } = no_room(60, OTHER_NODE) else { panic!() };
        no_room.rejected[59].reason = "cordoned".into();
        let status = Status::from(Refusal::NoRoom { needs, no_room });
        assert!(status.message().ends_with("59: cordoned"), "{status}");
        let details = status.get_error_details();
        assert_eq!(details.precondition_failure().unwrap().violations.len(), 1);
    }
}
