//! Errors of pools and images.

use std::io;
use std::path::{Path, PathBuf};

use drover_types::FieldError;

/// An error of a pool or image operation.
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// A value that was given is not accepted; nothing was done.
    #[error(transparent)]
    Invalid(#[from] FieldError),
    /// The pool itself cannot be used: it is missing, is no thin pool, does not zero new blocks …
    #[error("pool {pool}: {reason}")]
    Unusable {
        /// The pool's specification.
        pool: String,
        /// The problem and how to fix it.
        reason: String,
    },
    /// The volume, snapshot or image is not in the pool.
    #[error("{what} is not in pool {pool}")]
    NotFound {
        /// The object, as in `volume UUID`.
        what: String,
        /// The pool's specification.
        pool: String,
    },
    /// A VMM or a reader has the object open.
    #[error("{what} is in use: a VMM or a reader has it open")]
    Busy {
        /// The object, as in `volume UUID`.
        what: String,
    },
    /// Another node is bringing the image into a pool that it shares with this one.
    #[error("another node is copying image {image} into the shared pool")]
    Claimed {
        /// The image's id.
        image: String,
    },
    /// An object of that name exists already, and differs from what was asked for.
    #[error("{what} already exists with {have}, but the request is for {want}")]
    Conflict {
        /// The object, as in `volume UUID`.
        what: String,
        /// The property of the existing object.
        have: String,
        /// The requested property.
        want: String,
    },
    /// A logical volume that Drover did not create has a name that Drover needs.
    #[error(
        "refusing to modify logical volume {name}: it lacks the tag {tag}, so it does not belong \
         to Drover"
    )]
    Foreign {
        /// `VG/NAME`.
        name: String,
        /// The tag that Drover's have.
        tag: &'static str,
    },
    /// The pool is full, or would be.
    #[error("pool {pool} is out of space: {detail}")]
    NoRoom {
        /// The pool's specification.
        pool: String,
        /// The pool's usage.
        detail: String,
    },
    /// A file to be imported ends before it should.
    #[error(
        "the file is truncated: it has {have} bytes, but its {part} needs {want}; copy or \
         download it again"
    )]
    Truncated {
        /// The part that is missing.
        part: &'static str,
        /// The file's bytes.
        have: u64,
        /// The bytes that it would have at least.
        want: u64,
    },
    /// Content has another digest than it should have.
    #[error(
        "{field}: expected {expected}, found {found}: the file is corrupt or not the expected one"
    )]
    Digest {
        /// `sha256` or `sha512` of the file that is imported, `image` of an image's content.
        field: &'static str,
        /// The digest that the content should have.
        expected: String,
        /// The digest that it has.
        found: String,
    },
    /// The caller's cancel flag was set.
    #[error("cancelled")]
    Cancelled,
    /// The operating system refused.
    #[error("{path}: cannot {action}: {source}")]
    Io {
        /// The action that failed, such as "open".
        action: &'static str,
        /// The file or device.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// A tool, such as LVM's, failed.
    #[error("`{command}` failed ({status}): {stderr}")]
    Command {
        /// The command line.
        command: String,
        /// Its exit status.
        status: String,
        /// Its standard error, truncated.
        stderr: String,
    },
    /// A step timed out. Its effect is unknown, and it is safe to retry.
    #[error("{what} timed out after {seconds} s")]
    Timeout {
        /// The command line or the step.
        what: String,
        /// The deadline.
        seconds: u64,
    },
    /// A tool's report cannot be read.
    #[error("cannot parse the output of `{command}`: {detail}")]
    Report {
        /// The command line.
        command: String,
        /// The parse error.
        detail: String,
    },
}

impl PoolError {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }

    pub(crate) fn invalid(
        field: &'static str,
        value: impl std::fmt::Display,
        accepted: impl Into<String>,
    ) -> Self {
        Self::Invalid(FieldError::new(field, value, accepted))
    }
}
