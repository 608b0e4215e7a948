//! A follower's connections to the leader.
//!
//! The calls on an HTTP/2 connection share its flow-control windows and its limit of streams, so no
//! client may keep either occupied (I6). Each streaming call has a connection of its own. The other
//! calls share connections, and their responses are read at once, however slow the client is.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_identity::scoped;
use drover_proto::{CALLS_AT_ONCE_MAX, Method};
use drover_types::Reason;
use futures::StreamExt;
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{ConnectError, Status};
use tower::ServiceExt;
use tracing::debug;

use super::agents::SMALL_WINDOW_BYTES;
use crate::api::errors::{not_leading, unavailable};
use crate::mtls::Mtls;
use crate::store::{Leadership, MemberId, Store};

/// An election takes about a second.
const LEADER_WAIT: Duration = Duration::from_secs(5);

const CONNECT_WAIT: Duration = Duration::from_secs(2);

const KEEPALIVE: Duration = Duration::from_secs(5);

/// Time for a deposed leader to finish its calls in progress.
const OLD_LEADER_WAIT: Duration = Duration::from_secs(1);

/// Calls on one shared connection. The rest of the leader's limit is for cancelled calls that it
/// has not yet noticed.
const SHARERS_MAX: usize = CALLS_AT_ONCE_MAX as usize / 2;

/// The header of a forwarded request: the id of the controller that forwarded it.
pub(super) const FORWARDED_BY: &str = "drover-forwarded-by";

/// Finds the leader and keeps connections to it.
#[derive(Clone)]
pub(super) struct LeaderChannel {
    store: Store,
    member: MemberId,
    mtls: Mtls,
    /// The shared connections by address. Each call holds a reference to its connection.
    channels: Arc<Mutex<BTreeMap<String, Vec<Arc<Channel>>>>>,
}

impl LeaderChannel {
    pub(super) fn new(store: Store, member: MemberId, mtls: Mtls) -> Self {
        Self { store, member, mtls, channels: Arc::default() }
    }

    pub(super) fn term(&self) -> u64 {
        self.store.term()
    }

    /// The leader's address; `None` when this controller leads.
    pub(super) async fn find(&self, forwarded: bool) -> Result<Option<String>, Status> {
        if self.store.is_leader() {
            return Ok(None);
        }
        let mut leadership = self.store.leadership();
        let known = |current: &Leadership| {
            current.is_leader || current.leader.is_some_and(|leader| leader != self.member)
        };
        let current = match timeout(LEADER_WAIT, leadership.wait_for(known)).await {
            Ok(Ok(current)) => current.clone(),
            _ => {
                return Err(unavailable(
                    Reason::NotLeading,
                    format!(
                        "the cluster has no leader; waited {} s for an election",
                        LEADER_WAIT.as_secs()
                    ),
                ));
            }
        };
        if current.is_leader {
            return Ok(None);
        }
        match current.leader_address {
            Some(address) if !forwarded => Ok(Some(address)),
            address => Err(not_leading(address.as_deref())),
        }
    }

    /// A connection for a call without streams, which must keep the result until its end.
    pub(super) fn shared(&self, address: &str) -> Result<Arc<Channel>, Status> {
        let mut channels = self.channels.lock();
        if !channels.contains_key(address) {
            channels.insert(address.to_owned(), Vec::new());
        }
        let pool = channels.get_mut(address).expect("it was just inserted");
        if let Some(channel) = pool.iter().find(|one| Arc::strong_count(one) <= SHARERS_MAX) {
            return Ok(channel.clone());
        }
        let channel = Arc::new(self.mtls.controller(&endpoint(address)?));
        pool.push(channel.clone());
        Ok(channel)
    }

    /// Resolves shortly after the current leader is replaced. A hung leader would otherwise be
    /// detected only by the keepalive timeout.
    pub(super) async fn leader_is_replaced(&self) {
        let mut leadership = self.store.leadership();
        let leader = leadership.borrow_and_update().leader;
        let replaced =
            leadership.wait_for(|current| current.leader.is_some() && current.leader != leader);
        if replaced.await.is_err() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(OLD_LEADER_WAIT).await;
    }

    /// Forwards a call, and reads its whole response.
    pub(super) async fn send(
        &self,
        address: &str,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let channel = self.shared(address)?;
        self.until_replaced(async {
            let (head, body) = self.call(Channel::clone(&channel), request).await?.into_parts();
            if head.headers.contains_key(Status::GRPC_STATUS) {
                return Ok(Response::from_parts(head, Body::empty()));
            }
            let body = body.collect().await.map_err(|error| interrupted(&error))?;
            Ok(Response::from_parts(head, Body::new(body)))
        })
        .await
    }

    /// Forwards a streaming call over a new connection, which closes with the call. `permit` is kept
    /// until then.
    pub(super) async fn stream(
        &self,
        address: &str,
        method: Method,
        request: Request<Body>,
        permit: impl Send + 'static,
    ) -> Result<Response<Body>, Status> {
        let is_bulk =
            matches!(method, Method::ReadSnapshot | Method::BackupCluster | Method::Export);
        let window = (!is_bulk).then_some(SMALL_WINDOW_BYTES);
        let (endpoint, connection) = scoped(endpoint(address)?.initial_stream_window_size(window));
        let (channel, held) = (self.mtls.controller(&endpoint), (permit, connection));
        let response = self.until_replaced(self.call(channel, request)).await?;
        if response.headers().contains_key(Status::GRPC_STATUS) {
            return Ok(response.map(|_| Body::empty()));
        }
        // The client would see a broken connection as INTERNAL, which it does not retry.
        let with_status = move |frame: Result<_, Status>| {
            let _until_the_end = &held;
            frame.or_else(|error| {
                let mut trailers = HeaderMap::new();
                interrupted(&error).add_header(&mut trailers).map(|()| Frame::trailers(trailers))
            })
        };
        Ok(response.map(|body| Body::new(StreamBody::new(BodyStream::new(body).map(with_status)))))
    }

    async fn until_replaced<T>(
        &self,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            biased;
            answer = call => answer,
            () = self.leader_is_replaced() => {
                let message = "the leader changed before responding: the request may have been applied";
                Err(unavailable(Reason::OutcomeUnknown, message.to_owned()))
            }
        }
    }

    async fn call(
        &self,
        channel: Channel,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let mut metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
        drover_telemetry::inject(&mut metadata);
        *request.headers_mut() = metadata.into_headers();
        request.headers_mut().insert(FORWARDED_BY, HeaderValue::from(self.member));
        channel.oneshot(request).await.map_err(|error| interrupted(&error))
    }
}

fn endpoint(address: &str) -> Result<Endpoint, Status> {
    let invalid =
        |e| unavailable(Reason::NotLeading, format!("invalid leader address {address}: {e}"));
    Ok(Endpoint::from_shared(format!("http://{address}"))
        .map_err(invalid)?
        .connect_timeout(CONNECT_WAIT)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .keep_alive_while_idle(true))
}

/// The error of a call that has lost its connection, or never had one.
fn interrupted(error: &(dyn std::error::Error + 'static)) -> Status {
    debug!(%error, "cannot forward a call to the leader");
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    match causes.any(|cause| cause.is::<ConnectError>()) {
        true => unavailable(Reason::NotLeading, "the leader is unreachable: try again".into()),
        false => unavailable(
            Reason::OutcomeUnknown,
            "the connection to the leader was lost: the request may have been applied".into(),
        ),
    }
}
