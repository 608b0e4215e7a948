//! The agent's errors, with texts for its log and for a domain's `state_reason`.

use std::io;
use std::path::{Path, PathBuf};

/// An error of the agent. Its text names the flag, file, interface or call.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag has a value that is not accepted.
    #[error("{flag}: {reason}")]
    Flag {
        /// The flag's name.
        flag: &'static str,
        /// The value, and what is accepted.
        reason: String,
    },
    /// The state directory was made by another node or cluster.
    #[error(
        "--state-dir {path}: belongs to node {node} of cluster {cluster}, but the agent was \
         started with --node {given_node} --cluster-id {given_cluster}; restore the original \
         settings or use another directory"
    )]
    OtherIdentity {
        /// The state directory.
        path: PathBuf,
        /// The node that it belongs to.
        node: String,
        /// The cluster that it belongs to.
        cluster: String,
        /// `--node`.
        given_node: String,
        /// `--cluster-id`.
        given_cluster: String,
    },
    /// Another agent runs on the same state directory.
    #[error("--state-dir {0}: in use by another drover-agent")]
    InUse(PathBuf),
    /// The controllers belong to another cluster.
    #[error(
        "--cluster-id {cluster}: rejected by the controller at {address}: {reason}; correct the \
         cluster id or the controller addresses"
    )]
    WrongCluster {
        /// `--cluster-id`.
        cluster: String,
        /// The controller that refused.
        address: String,
        /// The controller's message.
        reason: String,
    },
    /// Reading or writing an on-disk record failed.
    #[error(transparent)]
    Storage(#[from] drover_storage::Error),
    /// A pool operation failed.
    #[error(transparent)]
    InPool(#[from] drover_storage::PoolError),
    /// A backup or its target failed.
    #[error(transparent)]
    Backup(#[from] drover_backup::Error),
    /// The VMM at the other end of a migration cannot be reached.
    #[error("the migration destination {address} is unreachable: {source}")]
    Unreachable {
        /// Its address.
        address: String,
        /// The connection error.
        source: std::io::Error,
    },
    /// The resource is busy; retry later.
    #[error("{0}")]
    Busy(String),
    /// The host lacks something that may appear later, such as a bridge.
    #[error("{0}")]
    Unavailable(String),
    /// A pool is out of space.
    #[error("{0}")]
    NoRoom(String),
    /// A record is intact, but this agent cannot parse it.
    #[error("{path}: the record cannot be used: {reason}")]
    Record {
        /// The file.
        path: PathBuf,
        /// The parse error.
        reason: String,
    },
    /// A file or directory operation failed.
    #[error("{path}: cannot {action}: {source}")]
    Io {
        /// The action that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// An operation on a network interface or bridge failed.
    #[error("{name}: cannot {action}: {source}")]
    Net {
        /// The action that failed.
        action: &'static str,
        /// The interface.
        name: String,
        /// The reason.
        source: io::Error,
    },
    /// A resource that a domain needs is missing or in the wrong state.
    #[error("{0}")]
    Domain(String),
    /// The VMM's API answered with an error.
    #[error("VMM: {call}: {}", .status.message())]
    Vmm {
        /// The call.
        call: &'static str,
        /// The returned status.
        status: Box<tonic::Status>,
    },
    /// The VMM's API did not answer in time.
    #[error("VMM: {call}: timed out after {seconds} s")]
    VmmTimeout {
        /// The call.
        call: &'static str,
        /// The timeout.
        seconds: u64,
    },
    /// The guest agent sent a malformed response.
    #[error("the guest agent sent an invalid response to {command}")]
    GuestAnswer {
        /// The command.
        command: &'static str,
    },
    /// The guest has no such program.
    #[error("{program} is not installed in the guest")]
    GuestProgramMissing {
        /// The program.
        program: &'static str,
    },
    /// A program in the guest timed out and is still running.
    #[error("timed out waiting for {program} in the guest; it is still running")]
    GuestProgramTimeout {
        /// The program.
        program: &'static str,
    },
    /// A VMM process could not be started or monitored.
    #[error("VMM process: cannot {action}: {source}")]
    Process {
        /// The action that failed.
        action: &'static str,
        /// The reason.
        source: io::Error,
    },
    /// An agent task exited unexpectedly.
    #[error("the agent's {0} ended unexpectedly")]
    Ended(&'static str),
}

impl Error {
    /// Whether a record's file was read, and fails its checksum.
    pub(crate) fn is_damaged_record(&self) -> bool {
        matches!(self, Self::Storage(drover_storage::Error::Corrupt { .. }))
    }

    /// Whether the cause is on the host, so that the same step can succeed later.
    pub(crate) fn is_temporary(&self) -> bool {
        use drover_storage::{Error::Io, PoolError};
        match self {
            Self::Busy(_) | Self::Unavailable(_) | Self::NoRoom(_) | Self::Net { .. } => true,
            Self::Io { .. } | Self::Storage(Io { .. }) => true,
            Self::InPool(error) => !matches!(error, PoolError::NotFound { .. }),
            _ => false,
        }
    }

    pub(crate) fn io(action: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io { action, path: path.to_owned(), source }
    }

    /// The exit status: 2 for a usage error, 3 if the state directory is in use or belongs to
    /// another node, 4 for a cluster id mismatch, and 1 otherwise.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Flag { .. } => 2,
            Self::OtherIdentity { .. } | Self::InUse(_) => 3,
            Self::WrongCluster { .. } => 4,
            _ => 1,
        }
    }
}

/// Runs blocking work (fsync, ioctl, fork) on the blocking thread pool.
pub(crate) async fn blocking<T, F>(work: F) -> Result<T, Error>
where
    T: Send + 'static,
    F: FnOnce() -> Result<T, Error> + Send + 'static,
{
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(_) => Err(Error::Ended("blocking task")),
    }
}
