//! Connections from the leader to a node's agent, for calls that the agent handles. Each call has
//! its own, so that a stalled stream delays no other.

use std::time::Duration;

use drover_identity::{ConnectionGuard, scoped};
use drover_types::{NodeId, Reason};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::service::Service;
use crate::api::errors::unavailable;
use crate::model::NodeRecord;
use crate::workflows::Refusal;

const CONNECT_WAIT: Duration = Duration::from_secs(3);
const KEEPALIVE: Duration = Duration::from_secs(10);
/// The unread data of a console, screen or watch on each hop. A tenant may have hundreds of these,
/// so HTTP/2's window is far below hyper's default of 2 MiB. It allows 6 MB/s at a delay of 20 ms.
pub(super) const SMALL_WINDOW_BYTES: u32 = 128 << 10;

impl Service {
    /// Connects to the agent of a node, given by its id.
    ///
    /// # Errors
    /// UNAVAILABLE: the agent cannot be reached, or another machine answers at its address.
    pub(in crate::api) async fn connect_agent(&self, node: &str) -> Result<Channel, Status> {
        self.connect_with(node, |endpoint| endpoint).await
    }

    /// Like [`Self::connect_agent`], for a console or screen. The guard closes the connection.
    pub(in crate::api) async fn connect_console(
        &self,
        node: &str,
    ) -> Result<(Channel, Option<ConnectionGuard>), Status> {
        let mut guard = None;
        let configure = |endpoint: Endpoint| {
            let (endpoint, own) = scoped(endpoint.initial_stream_window_size(SMALL_WINDOW_BYTES));
            guard = Some(own);
            endpoint
        };
        Ok((self.connect_with(node, configure).await?, guard))
    }

    async fn connect_with(
        &self,
        node: &str,
        configure: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, Status> {
        let (view, lost) = (self.store.view(), |message| unavailable(Reason::NodeLost, message));
        let row = view.get::<NodeRecord>(node);
        let NodeRecord { address, uid, .. } =
            row.ok_or_else(|| Refusal::NotFound { name: NodeId::name_of(node) })?.value;
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|e| lost(format!("invalid agent address {address}: {e}")))?
            .connect_timeout(CONNECT_WAIT)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE);
        self.mtls.agent(&view, (node, &uid), &configure(endpoint)).await.map_err(|error| {
            let reason = drover_identity::with_causes(&error);
            lost(format!("the agent at {address} cannot be reached: {reason}"))
        })
    }
}
