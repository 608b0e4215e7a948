//! Errors about keys, certificates and join tokens.

use std::path::{Path, PathBuf};

/// Keys and certificates cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A file cannot be read or written.
    #[error("{path}: {reason}")]
    File {
        /// The file.
        path: PathBuf,
        /// The reason, and what is accepted.
        reason: String,
    },
    /// An in-memory key or certificate is invalid.
    #[error("{0}")]
    Material(String),
    /// A join token is malformed.
    #[error("the join token {0}; create one with: vpsctl node token NAME")]
    JoinToken(&'static str),
}

impl Error {
    pub(crate) fn file(path: &Path, reason: impl ToString) -> Self {
        Self::File { path: path.to_owned(), reason: reason.to_string() }
    }

    pub(crate) fn material(what: &str, reason: impl std::fmt::Display) -> Self {
        Self::Material(format!("{what}: {reason}"))
    }
}

/// Formats an error with its causes on one line, since "transport error" alone is not helpful.
#[must_use]
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.ends_with(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}
