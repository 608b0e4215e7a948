//! Handler of `drover.agent.v1.ShutdownService`, with which agents coordinate a host shutdown.

use std::time::Duration;

use drover_proto::agent::v1::shutdown_service_server::ShutdownService;
use drover_proto::agent::v1::{SetShutdownRequest, SetShutdownResponse};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::run::Sessions;
use crate::api::validate;
use crate::store::Txn;
use crate::workflows::node::shutdown::{self, Next};

const CALL_WAIT: Duration = Duration::from_secs(10);
/// Maximum number of commits per call. The agent calls again to continue.
const STEPS_MAX: usize = 32;
const SECONDS_MAX: u32 = 3600;

#[tonic::async_trait]
impl ShutdownService for Sessions {
    async fn set_shutdown(
        &self,
        request: Request<SetShutdownRequest>,
    ) -> Result<Response<SetShutdownResponse>, Status> {
        let node = self.caller(&request.get_ref().node, request.extensions().get())?;
        let (policy, wait_ms) = (
            request.get_ref().policy(),
            i64::from(request.get_ref().seconds.min(SECONDS_MAX)) * 1000,
        );
        let (limits, deadline) = (validate::limits(None)?, Instant::now() + CALL_WAIT);
        for _ in 0..STEPS_MAX {
            let step = self.service.decide(deadline, |cx, _| {
                Ok(match shutdown::next(cx, &node, policy, &limits, wait_ms)? {
                    Next::Commit(txn) => (txn, None),
                    Next::Wait => (Txn::new(), Some(false)),
                    Next::Done => (Txn::new(), Some(true)),
                })
            });
            if let (_, Some(done)) = step.await? {
                return Ok(Response::new(SetShutdownResponse { done }));
            }
        }
        Ok(Response::new(SetShutdownResponse { done: false }))
    }
}
