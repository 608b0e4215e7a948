//! Forwards calls to the leader, so that clients may call any controller.
//!
//! The HTTP/2 request is proxied unparsed, including bidirectional streams. Two headers are added:
//! the trace context, and a marker that prevents a second forwarding. If no leader is known, the
//! call waits a few seconds for an election.
//!
//! A forwarded request is authorised by the client's token, never by the forwarding controller's
//! certificate. Otherwise every client of a follower would have a controller's rights.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use drover_proto::Method;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::metadata::MetadataMap;
use tonic::server::NamedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tower::{Service, ServiceExt};
use tracing::debug;

use super::errors::not_leading;
use super::follower_reads::FollowerReads;
use crate::api;
use crate::monitoring::metrics::count_call;
use crate::mtls::Mtls;
use crate::store::{Leadership, MemberId, Store};

/// The header of a forwarded request: the id of the controller that forwarded it.
const FORWARDED_BY: &str = "drover-forwarded-by";
/// An election takes about a second.
const LEADER_WAIT: Duration = Duration::from_secs(5);
const CONNECT_WAIT: Duration = Duration::from_secs(2);
const KEEPALIVE: Duration = Duration::from_secs(5);
/// Time for a deposed leader to finish its calls in progress.
const OLD_LEADER_WAIT: Duration = Duration::from_secs(1);

/// Calls that are not forwarded: every controller answers for itself.
const LOCAL: [&str; 1] = ["/drover.v1.ClusterService/GetStatus"];

/// Finds the leader and keeps a channel to it.
#[derive(Clone)]
pub(super) struct LeaderChannel {
    store: Store,
    member: MemberId,
    mtls: Mtls,
    channels: Arc<Mutex<BTreeMap<String, Channel>>>,
}

/// Decides which controller serves a call.
pub(super) struct Forwarder {
    leader: LeaderChannel,
    reads: FollowerReads,
    service: api::Service,
}

/// A service whose calls run on the leader.
#[derive(Clone)]
pub(super) struct Forward<S> {
    inner: S,
    forwarder: Arc<Forwarder>,
}

impl Forwarder {
    pub(super) fn new(service: &api::Service) -> Arc<Self> {
        let (store, member, mtls) = (service.store.clone(), service.member, service.mtls.clone());
        let leader = LeaderChannel { store, member, mtls, channels: Arc::default() };
        let reads = FollowerReads::start(leader.clone());
        Arc::new(Self { leader, reads, service: service.clone() })
    }

    pub(super) fn wrap<S>(self: &Arc<Self>, inner: S) -> Forward<S> {
        Forward { inner, forwarder: Arc::clone(self) }
    }
}

impl LeaderChannel {
    pub(super) fn term(&self) -> u64 {
        self.store.term()
    }

    /// The leader's channel; `None` when this controller leads.
    pub(super) async fn connect(&self, forwarded: bool) -> Result<Option<Channel>, Status> {
        if self.store.is_leader() {
            return Ok(None);
        }
        let mut leadership = self.store.leadership();
        let known = |held: &Leadership| {
            held.is_leader || held.leader.is_some_and(|leader| leader != self.member)
        };
        let held = match timeout(LEADER_WAIT, leadership.wait_for(known)).await {
            Ok(Ok(held)) => held.clone(),
            _ => {
                return Err(Status::unavailable(format!(
                    "the cluster has no leader; waited {} s for an election",
                    LEADER_WAIT.as_secs()
                )));
            }
        };
        if held.is_leader {
            return Ok(None);
        }
        let address = held.leader_address.as_deref();
        if forwarded {
            return Err(not_leading(address));
        }
        match address {
            Some(address) => self.channel(address).map(Some),
            None => Err(not_leading(None)),
        }
    }

    fn channel(&self, address: &str) -> Result<Channel, Status> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|e| Status::unavailable(format!("invalid leader address {address}: {e}")))?
            .connect_timeout(CONNECT_WAIT)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE)
            .keep_alive_while_idle(true);
        let channel = self.mtls.controller(&endpoint);
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// Resolves shortly after the current leader is replaced. A hung leader would otherwise be
    /// detected only by the keepalive timeout.
    async fn leader_is_replaced(&self) {
        let mut leadership = self.store.leadership();
        let leader = leadership.borrow_and_update().leader;
        let replaced = leadership.wait_for(|held| held.leader.is_some() && held.leader != leader);
        if replaced.await.is_err() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(OLD_LEADER_WAIT).await;
    }

    async fn send(&self, channel: Channel, mut request: Request<Body>) -> Response<Body> {
        let mut metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
        drover_telemetry::inject(&mut metadata);
        *request.headers_mut() = metadata.into_headers();
        request.headers_mut().insert(FORWARDED_BY, HeaderValue::from(self.member));
        let sent = match ServiceExt::<Request<Body>>::ready_oneshot(channel).await {
            Ok(mut channel) => {
                tokio::select! {
                    answer = channel.call(request) => answer,
                    () = self.leader_is_replaced() => {
                        let message = "the leader changed before responding: the request may have \
                             been applied";
                        return Status::unavailable(message).into_http();
                    }
                }
            }
            Err(error) => Err(error),
        };
        sent.unwrap_or_else(|error| {
            debug!(%error, "cannot forward a call to the leader");
            Status::unavailable(format!("the leader did not respond: {error}")).into_http()
        })
    }
}

impl<S> Service<Request<Body>> for Forward<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // This call needs the service that was polled ready, and leaves the clone for the next one.
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);
        let forwarder = self.forwarder.clone();
        Box::pin(async move {
            let forwarded = request.headers().contains_key(FORWARDED_BY);
            let (began, path) = (Instant::now(), request.uri().path());
            let (method, is_local) = (Method::from_path(path), LOCAL.contains(&path));
            let Forwarder { leader, reads, service } = &*forwarder;
            let response = match method {
                _ if is_local => inner.call(request).await?,
                Some(method) if reads.accepts(service, method, request.headers()).await => {
                    reads.serve(move || inner.call(request)).await?
                }
                _ => match leader.connect(forwarded).await {
                    Ok(None) => inner.call(request).await?,
                    // Boxed, because this future is large and most calls do not need it.
                    Ok(Some(channel)) => Box::pin(leader.send(channel, request)).await,
                    Err(status) => status.into_http(),
                },
            };
            if let Some(method) = method.filter(|_| !forwarded) {
                let code = response
                    .headers()
                    .get(Status::GRPC_STATUS)
                    .map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()));
                count_call(method, code, began.elapsed());
            }
            Ok(response)
        })
    }
}

impl<S: NamedService> NamedService for Forward<S> {
    const NAME: &'static str = S::NAME;
}
