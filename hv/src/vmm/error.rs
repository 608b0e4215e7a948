//! Errors of calls to a VMM, and their gRPC status codes.

use tonic::{Code, Status};

use crate::guest_agent::AgentError;
use crate::migration::ControlError;
use crate::saved::SaveError;
use drover_types::FieldError;

/// An error of a call.
#[derive(Debug, thiserror::Error)]
pub enum VmmError {
    /// A field of the request is invalid.
    #[error(transparent)]
    Field(#[from] FieldError),
    /// The request is not allowed in the VMM's current state.
    #[error("{request}: not possible while {state}")]
    State {
        /// The request.
        request: &'static str,
        /// The state that does not allow it.
        state: String,
    },
    /// There is no migration with this id.
    #[error("migration_id: {asked}; accepted: {accepted}")]
    NoMigration {
        /// The id in the request.
        asked: String,
        /// The ID of the current migration.
        accepted: String,
    },
    /// The request is invalid in the migration's current state.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// The save failed, and the guest keeps running.
    #[error(transparent)]
    Save(#[from] SaveError),
    /// A handoff failed, and the guest stays in this process.
    #[error("{0}")]
    Handoff(String),
    /// A guest agent call failed.
    #[error(transparent)]
    Agent(#[from] AgentError),
    /// Too many requests are queued, or the VMM is shutting down.
    #[error("the VMM is busy or shutting down")]
    Busy,
    /// The request was tried and failed.
    #[error("{0}")]
    Failed(String),
}

impl From<VmmError> for Status {
    fn from(error: VmmError) -> Self {
        let code = match &error {
            VmmError::Field(_) => Code::InvalidArgument,
            VmmError::State { .. } | VmmError::Control(_) => Code::FailedPrecondition,
            VmmError::NoMigration { .. } => Code::NotFound,
            VmmError::Agent(error) => match error {
                AgentError::Field(_) => Code::InvalidArgument,
                AgentError::Refused { .. } => Code::FailedPrecondition,
                AgentError::Busy { .. } | AgentError::Closed => Code::Unavailable,
                AgentError::NoAnswer { .. } => Code::DeadlineExceeded,
                AgentError::TooLarge { .. } => Code::ResourceExhausted,
                AgentError::Malformed { .. } => Code::DataLoss,
            },
            VmmError::Save(error) => match error {
                SaveError::Volume(_) => Code::InvalidArgument,
                SaveError::TooSmall { .. } => Code::ResourceExhausted,
                SaveError::Cancelled => Code::Aborted,
                _ => Code::Internal,
            },
            VmmError::Handoff(_) => Code::Aborted,
            VmmError::Busy => Code::Unavailable,
            VmmError::Failed(_) => Code::Internal,
        };
        Self::new(code, error.to_string())
    }
}
