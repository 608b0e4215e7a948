//! The state that agents' sessions, the reconcile loop and the API share: the [`Hub`]. The sessions
//! themselves are served by `api/handlers/agent_session`.

mod foreign;
mod hub;
mod keyed_notify;

pub use hub::{ClusterSnapshot, Hub};
pub(crate) use hub::{HostAddresses, OpenSession};
pub use keyed_notify::Listener;
