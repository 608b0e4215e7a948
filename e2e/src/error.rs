//! The lab's error type.

use std::path::{Path, PathBuf};

/// An error in the lab.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O error on a file or socket.
    #[error("{what} {path}: {source}", path = path.display())]
    Io {
        /// The failed action, such as "cannot read".
        what: &'static str,
        /// The file or socket.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// A program that could not be started, or failed.
    #[error("{program}: {reason}")]
    Program {
        /// Its command line, or its name.
        program: String,
        /// The exit status and output.
        reason: String,
    },
    /// Something did not happen in time.
    #[error("{what} did not happen within {seconds} s")]
    Timeout {
        /// The awaited condition.
        what: String,
        /// The timeout.
        seconds: u64,
    },
    /// Any other error, as text.
    #[error("{0}")]
    Other(String),
}

/// The lab's result.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Returns a `map_err` adapter that adds the action and path to an I/O error.
    pub fn io(what: &'static str, path: impl AsRef<Path>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.as_ref().to_owned();
        move |source| Self::Io { what, path, source }
    }

    /// For `map_err`: a probe could not be started or ended.
    pub fn probe(source: std::io::Error) -> Self {
        Self::Other(format!("cannot probe the guest: {source}"))
    }

    /// Creates an error from a message.
    pub fn other(text: impl Into<String>) -> Self {
        Self::Other(text.into())
    }
}
