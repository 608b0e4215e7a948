//! The error type of this crate.

use std::fmt::Display;

use uuid::Uuid;

/// The result of an operation on a target.
pub type Result<T> = std::result::Result<T, Error>;

/// A failure. Its message names the object, the problem and the next step, and holds no secret.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    damaged_backup: Option<Uuid>,
}

/// The cause of an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// A setting, a key's text or an argument is malformed.
    Invalid,
    /// The S3 server rejected the credentials, or they lack a permission.
    Credentials,
    /// The bucket does not exist.
    BucketMissing,
    /// The target has no marker: it was never initialised, or the directory is not mounted.
    NotInitialized,
    /// The target is out of space or quota.
    Full,
    /// The target timed out or kept failing. This implies nothing about the stored data.
    Unreachable,
    /// The target refused a request for another reason, and repeating it will not help.
    Rejected,
    /// The backup or disk does not exist.
    NotFound,
    /// Stored data is missing or fails authentication.
    Damaged,
    /// The data was written with another key.
    WrongKey,
    /// The caller's reader or writer failed.
    Source,
    /// The caller cancelled the operation.
    Cancelled,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), damaged_backup: None }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn damaged(object: impl Display, problem: &str) -> Self {
        let advice = "use another backup, and make a new one";
        Self::new(ErrorKind::Damaged, format!("{object} {problem}: {advice}"))
    }

    pub(crate) fn cancelled() -> Self {
        Self::new(ErrorKind::Cancelled, "the operation was cancelled")
    }

    /// Puts the name of the affected resource in front of the message.
    pub(crate) fn about(self, subject: impl Display) -> Self {
        Self { message: format!("{subject}: {}", self.message), ..self }
    }

    /// Attributes damage to the manifest of this backup.
    pub(crate) fn in_manifest(self, id: Uuid) -> Self {
        Self { damaged_backup: (self.kind == ErrorKind::Damaged).then_some(id), ..self }
    }

    /// After a failed deletion: the other backup whose damaged manifest has stopped it.
    pub fn damaged_backup(&self) -> Option<Uuid> {
        self.damaged_backup
    }

    /// The cause, for callers that react to it.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl From<tokio::task::JoinError> for Error {
    /// Passes on a task's panic. Otherwise the runtime is shutting down.
    fn from(error: tokio::task::JoinError) -> Self {
        match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => Self::cancelled(),
        }
    }
}

/// Turns [`ErrorKind::NotFound`] into `None`.
pub(crate) fn optional<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
