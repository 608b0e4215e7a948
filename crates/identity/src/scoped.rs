//! Connections that end with the one streaming call that they carry.
//!
//! hyper keeps a call open while its request waits for flow control, even after the response has
//! been dropped. A client that stalls a relayed stream and disconnects would then leave that stream
//! behind on every later hop.

use std::pin::Pin;

use tokio_util::sync::CancellationToken;
pub use tokio_util::sync::DropGuard as ConnectionGuard;
use tonic::transport::Endpoint;

/// The connections of the returned endpoint are closed when the guard is dropped.
#[must_use]
pub fn scoped(endpoint: Endpoint) -> (Endpoint, ConnectionGuard) {
    let closed = CancellationToken::new();
    (endpoint.executor(Executor(closed.clone())), closed.drop_guard())
}

struct Executor(CancellationToken);

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

impl hyper::rt::Executor<Task> for Executor {
    fn execute(&self, task: Task) {
        tokio::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}
