//! The lab's error type.

use std::path::{Path, PathBuf};

/// An error in the lab.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file or a socket.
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
        /// How long.
        seconds: u64,
    },
    /// Any other error, as text.
    #[error("{0}")]
    Other(String),
}

/// The lab's result.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// For `map_err`: an I/O error with what was tried on which path.
    pub fn io(what: &'static str, path: impl AsRef<Path>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.as_ref().to_owned();
        move |source| Self::Io { what, path, source }
    }

    /// An error in words.
    pub fn other(text: impl Into<String>) -> Self {
        Self::Other(text.into())
    }
}
