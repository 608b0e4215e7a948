//! The error type of all commands, with each error's message, hint and exit code.

use drover_proto::v1::{Operation, OperationState};
use drover_types::{Reason, StablePhrase};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::out::human::short;

/// The exit codes, as `vpsctl --help` documents them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub(crate) enum Exit {
    /// Success.
    Ok = 0,
    /// Any other error.
    Error = 1,
    /// Invalid usage or argument.
    Usage = 2,
    /// A resource that was named does not exist.
    NotFound = 3,
    /// The resource already exists, is busy, or is in the wrong state.
    Conflict = 4,
    /// Insufficient capacity, or an exceeded quota or rate limit.
    NoRoom = 5,
    /// `--timeout` expired; operations continue, imports and backups are aborted.
    Timeout = 6,
    /// A plan has blockers, or a drain ended with domains left.
    Left = 7,
    /// No controller is reachable, or there is no leader.
    Unavailable = 8,
    /// There is no valid token, or its role may not do this.
    Denied = 9,
    /// Ctrl-C; operations continue, imports and backups are aborted.
    Interrupted = 130,
}

/// A command failure.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// A controller rejected the request.
    #[error("{}", status_lines(.0))]
    Refused(Box<Status>),
    /// No controller responded, or none had a leader.
    #[error("no controller is available: {reason}")]
    Unavailable {
        /// The last controller tried, and its error.
        reason: String,
    },
    /// The controller queried for the cluster status has no leader.
    #[error("controller {0} has no leader: changes are rejected until quorum is restored")]
    NoLeader(u64),
    /// An operation failed or was cancelled.
    #[error("{}", operation_line(.0))]
    Failed(Box<Operation>),
    /// A drain or balance left domains unmigrated, or its plan has blockers.
    #[error("{0}")]
    Left(String),
    /// `--timeout` passed during a wait.
    #[error("timeout: {operation} is still running after {after}")]
    Timeout {
        /// The operation's name.
        operation: String,
        /// The time spent waiting.
        after: String,
        /// As in [`Error::Interrupted`].
        cancellable: bool,
    },
    /// `--timeout` expired while following an open-ended stream.
    #[error("timeout: stopped after {0}")]
    TimeoutFollowing(String),
    /// Ctrl-C during a wait.
    #[error("interrupted: {operation} is still running")]
    Interrupted {
        /// The operation's name.
        operation: String,
        /// Whether the operation can be cancelled. Always false with controllers that predate the
        /// field.
        cancellable: bool,
    },
    /// A conflict detected by the client.
    #[error("{0}")]
    Conflict(String),
    /// An invalid argument, detected before any request was sent.
    #[error("{0}")]
    Usage(String),
    /// An import was aborted and its data discarded.
    #[error("the import of {image} {how}")]
    ImportAborted {
        /// The image's id.
        image: String,
        /// The cause.
        how: ImportAbortCause,
    },
    /// Client-side work, such as a backup, was aborted.
    #[error("{what} {how}")]
    Aborted {
        /// The subject of the message, such as "the backup of web1".
        what: String,
        /// The cause.
        how: AbortCause,
    },
    /// A local backup or a cluster resource does not exist.
    #[error("{0}")]
    Missing(String),
    /// The number of failed `vpsctl doctor` checks, as text.
    #[error("{0} failed")]
    Unhealthy(String),
    /// A local failure, such as a terminal or file error.
    #[error("{0}")]
    Local(String),
    /// Stdout was closed by its reader, such as `head`. The command exits silently with status 0.
    #[error("stdout is closed")]
    PipeClosed,
}

/// The cause of an aborted import.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImportAbortCause {
    /// Ctrl-C.
    #[error("was interrupted; the partial image is discarded")]
    Interrupted,
    /// `--timeout` expired, or the controller stopped responding.
    #[error("timed out after {0}; the partial image is discarded")]
    Timeout(String),
    /// The connection broke.
    #[error("failed: {0}; the partial image is discarded")]
    Lost(String),
}

/// The cause of aborted client-side work.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AbortCause {
    /// Ctrl-C or a termination signal.
    #[error("was interrupted")]
    Interrupted,
    /// `--timeout` expired, or the controller stopped responding.
    #[error("timed out after {0}")]
    Timeout(String),
    /// The connection was lost and could not be resumed.
    #[error("failed: {0}")]
    Lost(String),
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Refused(Box::new(status))
    }
}

impl From<drover_backup::Error> for Error {
    fn from(error: drover_backup::Error) -> Self {
        use drover_backup::ErrorKind;
        match error.kind() {
            ErrorKind::Invalid => Self::Usage(error.to_string()),
            ErrorKind::NotFound => Self::Missing(error.to_string()),
            _ => Self::Local(error.to_string()),
        }
    }
}

impl Error {
    /// The process's exit code.
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::Refused(status) => status_exit(status),
            Self::Unavailable { .. } | Self::NoLeader(_) => Exit::Unavailable,
            Self::Failed(operation) => operation_exit(operation),
            Self::Left(_) => Exit::Left,
            Self::Timeout { .. } | Self::TimeoutFollowing(_) => Exit::Timeout,
            Self::Interrupted { .. } => Exit::Interrupted,
            Self::Conflict(_) => Exit::Conflict,
            Self::Usage(_) => Exit::Usage,
            Self::ImportAborted { how: ImportAbortCause::Interrupted, .. } => Exit::Interrupted,
            Self::ImportAborted { how: ImportAbortCause::Timeout(_), .. } => Exit::Timeout,
            Self::ImportAborted { how: ImportAbortCause::Lost(_), .. } => Exit::Unavailable,
            Self::Aborted { how: AbortCause::Interrupted, .. } => Exit::Interrupted,
            Self::Aborted { how: AbortCause::Timeout(_), .. } => Exit::Timeout,
            Self::Aborted { how: AbortCause::Lost(_), .. } => Exit::Unavailable,
            Self::Missing(_) => Exit::NotFound,
            Self::Local(_) | Self::Unhealthy(_) => Exit::Error,
            Self::PipeClosed => Exit::Ok,
        }
    }

    /// Whether the caller's role may not make the call.
    pub(crate) fn is_forbidden(&self) -> bool {
        matches!(self, Self::Refused(status) if status.code() == Code::PermissionDenied)
    }

    /// Whether the controller has rejected a field whose path ends with this name.
    pub(crate) fn rejects_field(&self, name: &str) -> bool {
        let Self::Refused(status) = self else { return false };
        let violations = status.get_details_bad_request().map(|bad| bad.field_violations);
        violations.iter().flatten().any(|bad| bad.field.rsplit('.').next() == Some(name))
    }

    /// A next step, for errors whose message does not include one.
    pub(crate) fn hint(&self) -> Option<String> {
        match self {
            // A controller was reached, and the message names the next step.
            Self::Unavailable { reason } if StablePhrase::RenewCa.is_in(reason) => None,
            Self::Unavailable { reason } if StablePhrase::OtherCluster.is_in(reason) => Some(
                "--server takes a controller's API port (7400 by default), not its web port; --ca takes that \
                 cluster's ca.crt".to_owned()),
            Self::Unavailable { .. } => Some(
                "run this as root on a controller, or specify the controllers with vpsctl login, \
                 --server A,B,C or DROVER_SERVER; if quorum is \
                 permanently lost, see drover-controller backup --help".to_owned()),
            Self::Timeout { operation, cancellable, .. }
            | Self::Interrupted { operation, cancellable } => {
                let id = short(operation);
                let watch = format!("watch it again: vpsctl operation wait {id}");
                Some(match cancellable {
                    true => format!("{watch}\n      cancel it:      vpsctl operation cancel {id}"),
                    false => watch,
                })
            }
            Self::ImportAborted { image, .. } => Some(format!(
                "the import may have just completed; check with vpsctl image show {image}"
            )),
            Self::Refused(status) => refusal_hint(status),
            Self::Failed(operation) => {
                let error = operation.error.as_ref()?;
                (error.reason == Reason::NoRoom).then(|| {
                    let capacity = "check capacity with vpsctl node list, and test a placement with --dry-run";
                    location_hint(&error.message).unwrap_or(capacity).to_owned()
                })
            }
            _ => None,
        }
    }
}

/// The reason in a status's details; `None` if it is absent or unknown to this version.
pub(crate) fn reason(status: &Status) -> Option<Reason> {
    status.get_details_error_info()?.reason.parse().ok()
}

fn status_exit(status: &Status) -> Exit {
    if reason(status) == Some(Reason::NoRoom) {
        return Exit::NoRoom;
    }
    match status.code() {
        Code::InvalidArgument | Code::OutOfRange => Exit::Usage,
        Code::NotFound => Exit::NotFound,
        Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted => Exit::Conflict,
        Code::ResourceExhausted => Exit::NoRoom,
        Code::DeadlineExceeded => Exit::Timeout,
        Code::Unavailable => Exit::Unavailable,
        Code::Unauthenticated | Code::PermissionDenied => Exit::Denied,
        _ => Exit::Error,
    }
}

fn operation_exit(operation: &Operation) -> Exit {
    match operation.error.as_ref().and_then(|e| e.reason.parse().ok()) {
        Some(Reason::NoRoom) => Exit::NoRoom,
        Some(Reason::NotFound) => Exit::NotFound,
        _ => Exit::Error,
    }
}

/// One line per invalid field, or the status message if no field is named.
fn status_lines(status: &Status) -> String {
    let fields = status.get_details_bad_request().map(|b| b.field_violations).unwrap_or_default();
    let lines: Vec<_> = fields
        .iter()
        .filter(|f| !f.field.is_empty())
        .map(|f| {
            let prefix = format!("{}: ", f.field);
            let detail = f.description.strip_prefix(&prefix).unwrap_or(&f.description);
            format!("{prefix}{detail}")
        })
        .collect();
    match (lines.is_empty(), status.message()) {
        (false, _) => lines.join("\nerror: "),
        (true, "") => format!("the controller returned {:?} without a message", status.code()),
        (true, message) => message.to_owned(),
    }
}

fn refusal_hint(status: &Status) -> Option<String> {
    let info = status.get_details_error_info();
    if let Some(running) = info.as_ref().and_then(|i| i.metadata.get("operation")) {
        let id = short(running);
        // The message already states whether it can be cancelled.
        return Some(format!("vpsctl operation wait {id}"));
    }
    let hint = match (status.code(), reason(status)) {
        (_, Some(Reason::NoRoom)) => {
            let otherwise = match status.message().contains(" in pool ") {
                true => "check capacity with vpsctl node list and vpsctl pool list",
                false => "check capacity with vpsctl node list",
            };
            location_hint(status.message()).unwrap_or(otherwise)
        }
        (_, Some(Reason::NoSuchDisks)) if subject(status)?.starts_with("backups/") => {
            "--recreate restores a deleted domain, and --copy --name NAME makes a copy"
        }
        (Code::NotFound, _) => return missing_hint(&subject(status)?),
        (Code::Aborted, _) => "vpsctl operation list --active shows the operations in progress",
        (Code::Unimplemented, _) if status.message().is_empty() => {
            "the controllers are older than this vpsctl: upgrade them first"
        }
        (Code::OutOfRange, _) => "vpsctl events without --since shows the most recent events",
        _ => return None,
    };
    Some(hint.to_owned())
}

/// The hint for a placement that a location has restricted.
fn location_hint(message: &str) -> Option<&'static str> {
    if StablePhrase::OutsideLocation.is_in(message) || StablePhrase::EmptyLocation.is_in(message) {
        return Some(
            "see vpsctl location list; vpsctl domain set --location changes a domain's location",
        );
    }
    StablePhrase::NoOtherNode.is_in(message).then_some(
        "only the location's nodes were considered: see vpsctl location list and vpsctl node list; \
         vpsctl domain set --location changes a domain's location",
    )
}

fn operation_line(operation: &Operation) -> String {
    let what = crate::out::human::operation_title(operation);
    let ended = match operation.state() {
        OperationState::Cancelled => "cancelled",
        _ => "failed",
    };
    match &operation.error {
        Some(error) if error.message.is_empty() => format!("{what}: {ended}: {}", error.reason),
        Some(error) if error.reason.is_empty() => format!("{what}: {ended}: {}", error.message),
        Some(error) => format!("{what}: {ended}: {} ({})", error.message, error.reason),
        None => format!("{what}: {ended}"),
    }
}

/// The command that lists resources of the kind that is missing.
fn missing_hint(name: &str) -> Option<String> {
    if name.starts_with("backupTargets/") {
        return Some("vpsctl backup target list shows the existing targets".to_owned());
    }
    if name.starts_with("floatingAddresses/") {
        return Some("vpsctl floating list shows the existing floating addresses".to_owned());
    }
    const NOUNS: [&str; 10] = [
        "location",
        "backup",
        "snapshot",
        "domain",
        "image",
        "volume",
        "network",
        "node",
        "operation",
        "token",
    ];
    let noun = NOUNS.iter().find(|noun| name.starts_with(&format!("{noun}s/")))?;
    Some(format!("vpsctl {noun} list shows the existing {noun}s"))
}

/// The resource that a refusal is about.
fn subject(status: &Status) -> Option<String> {
    let resource = status.get_details_resource_info().map(|info| info.resource_name);
    resource.or_else(|| Some(status.get_details_precondition_failure()?.violations.pop()?.subject))
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_proto::v1::{OperationError, OperationKind};
    use tonic_types::ErrorDetails;

    /// Each invalid field gets one line, without a repeated field name.
    #[test]
    fn fields_come_first() {
        let mut details = ErrorDetails::new();
        details.add_bad_request_violation("domain.spec.vcpus", "0 is not in 1 to 64");
        details.add_bad_request_violation("name", "name: \"a/b\" has a slash");
        let status = Status::with_error_details(Code::InvalidArgument, "two fields", details);
        let error = Error::from(status);
        assert_eq!(
            error.to_string(),
            "domain.spec.vcpus: 0 is not in 1 to 64\nerror: name: \"a/b\" has a slash"
        );
        assert_eq!(error.exit(), Exit::Usage);
        assert_eq!(Error::from(Status::not_found("nodes/x: none")).to_string(), "nodes/x: none");
    }

    /// Each kind of error has its own exit code. `NO_ROOM` takes precedence over the gRPC code.
    #[test]
    fn exit_codes() {
        let exit = |code| Error::from(Status::new(code, "x")).exit();
        assert_eq!(exit(Code::InvalidArgument), Exit::Usage);
        assert_eq!(exit(Code::NotFound), Exit::NotFound);
        assert_eq!(exit(Code::AlreadyExists), Exit::Conflict);
        assert_eq!(exit(Code::Aborted), Exit::Conflict);
        assert_eq!(exit(Code::ResourceExhausted), Exit::NoRoom);
        assert_eq!(exit(Code::Internal), Exit::Error);
        assert_eq!(exit(Code::Unauthenticated), Exit::Denied);
        assert_eq!(exit(Code::PermissionDenied), Exit::Denied);
        let details = ErrorDetails::with_error_info("NO_ROOM", "drover", []);
        let status = Status::with_error_details(Code::FailedPrecondition, "full", details);
        assert_eq!(Error::from(status).exit(), Exit::NoRoom);

        let mut operation = Operation {
            target: "domains/web1".to_owned(),
            error: Some(OperationError { reason: "NO_ROOM".to_owned(), message: "full".into() }),
            ..Operation::default()
        };
        operation.set_kind(OperationKind::CreateDomain);
        operation.set_state(OperationState::Failed);
        let error = Error::Failed(Box::new(operation));
        assert_eq!(error.exit(), Exit::NoRoom);
        assert_eq!(error.to_string(), "create domain web1: failed: full (NO_ROOM)");
    }

    #[test]
    fn a_placement_that_fails_for_its_location_hints_at_the_location() {
        let hint = |message: &str| {
            let details = ErrorDetails::with_error_info("NO_ROOM", "drover", []);
            let status = Status::with_error_details(Code::ResourceExhausted, message, details);
            Error::from(status).hint().unwrap()
        };
        assert!(hint("host2: is not in locations/fra").starts_with("see vpsctl location list"));
        assert!(hint("host1: cordoned; locations/fra has no other node").contains("--location"));
        assert_eq!(hint("host1: cordoned"), "check capacity with vpsctl node list");
    }

    #[test]
    fn a_wrong_peer_is_not_a_lost_quorum() {
        let reason = "a:1 is not a controller of the cluster that is meant".to_owned();
        assert!(Error::Unavailable { reason }.hint().unwrap().contains("web port"));
    }
}
