//! What operators watch of a controller: its [`metrics`], its [`readiness`], and each operation in the log and in a
//! trace (`operations`).

pub mod metrics;
mod operations;
pub mod readiness;

pub(crate) use operations::commit;

/// `lost` of `NODE_STATE_LOST`: the names of these enums have two words.
fn word(value: &str) -> String {
    value.splitn(3, '_').last().unwrap_or_default().to_ascii_lowercase()
}
