//! Connections from the leader to a node's agent, for calls that the agent handles.

use std::time::Duration;

use drover_types::NodeId;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::service::Service;
use crate::model::NodeRecord;
use crate::workflows::Refusal;

const CONNECT_WAIT: Duration = Duration::from_secs(3);
const KEEPALIVE: Duration = Duration::from_secs(10);

impl Service {
    /// Connects to the agent of a node, given by its id.
    ///
    /// # Errors
    /// UNAVAILABLE: the agent cannot be reached, or another machine answers at its address.
    pub(in crate::api) async fn connect_agent(&self, node: &str) -> Result<Channel, Status> {
        let view = self.store.view();
        let row = view.get::<NodeRecord>(node);
        let NodeRecord { address, uid, .. } =
            row.ok_or_else(|| Refusal::NotFound { name: NodeId::name_of(node) })?.value;
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|e| Status::unavailable(format!("invalid agent address {address}: {e}")))?
            .connect_timeout(CONNECT_WAIT)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE);
        self.mtls.agent(&view, (node, &uid), &endpoint).await.map_err(|error| {
            let reason = drover_identity::with_causes(&error);
            Status::unavailable(format!("the agent at {address} cannot be reached: {reason}"))
        })
    }
}
