//! Observability: [`readiness`], and the logs, metrics and traces of operations.

mod operations;
pub mod readiness;

pub(crate) use operations::{COMMITS, OPERATIONS, PAUSES, commit};

/// Converts `NODE_STATE_LOST` to `lost`. These enums all have a two-word prefix.
pub(crate) fn word(value: &str) -> String {
    value.splitn(3, '_').last().unwrap_or_default().to_ascii_lowercase()
}
