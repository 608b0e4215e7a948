//! Observability: [`metrics`], [`readiness`], and logs and traces of operations.

pub mod metrics;
mod operations;
pub mod readiness;

pub(crate) use operations::commit;

/// Converts `NODE_STATE_LOST` to `lost`. These enums all have a two-word prefix.
fn word(value: &str) -> String {
    value.splitn(3, '_').last().unwrap_or_default().to_ascii_lowercase()
}
