//! The state that agents' sessions, the reconcile loop and the API share: the [`Hub`]. The sessions
//! themselves are served by `api/handlers/agent_session`.

mod hub;
mod keyed_notify;
mod recent_nodes;
mod term_start;

pub(crate) use hub::OpenSession;
pub use hub::{ClusterSnapshot, Hub};
pub use keyed_notify::Listener;

/// Runs a long scan of a snapshot, while another thread takes over this one's tasks.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match tokio::runtime::Handle::current().runtime_flavor() {
        tokio::runtime::RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}
