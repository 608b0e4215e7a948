//! Forwards calls to the leader, so that clients may call any controller.
//!
//! The HTTP/2 request is proxied unparsed, including bidirectional streams. Two headers are added:
//! the trace context, and a marker that prevents a second forwarding. If no leader is known, the
//! call waits a few seconds for an election.
//!
//! A forwarded request is authorised by the client's token, never by the forwarding controller's
//! certificate. Otherwise every client of a follower would have a controller's rights.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use drover_proto::Method;
use drover_telemetry::metrics::Durations;
use drover_types::Reason;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;
use tonic::{Code, Status};
use tonic_types::ErrorDetails;
use tower::Service;

use super::follower_reads::FollowerReads;
use super::leader_channel::{FORWARDED_BY, LeaderChannel};
use super::service;
use crate::api::access::bearer::Bearer;
use crate::api::errors::{code_name, with};

/// Calls that are not forwarded: every controller answers for itself.
const LOCAL: [&str; 1] = ["/drover.v1.ClusterService/GetStatus"];
/// Calls that diagnose a lost quorum, so any controller answers them if it finds no leader.
const WITHOUT_LEADER: [Method; 2] = [Method::ListFindings, Method::GetMachineReport];

/// Decides which controller serves a call.
pub(in crate::api) struct Forwarder {
    leader: LeaderChannel,
    reads: FollowerReads,
    service: service::Service,
}

/// A service whose calls run on the leader.
#[derive(Clone)]
pub(in crate::api) struct Forward<S> {
    inner: S,
    forwarder: Arc<Forwarder>,
}

impl Forwarder {
    pub(in crate::api) fn new(service: &service::Service) -> Arc<Self> {
        let (store, member, mtls) = (service.store.clone(), service.member, service.mtls.clone());
        let leader = LeaderChannel::new(store, member, mtls);
        let reads = FollowerReads::start(leader.clone());
        Arc::new(Self { leader, reads, service: service.clone() })
    }

    pub(in crate::api) fn wrap<S>(self: &Arc<Self>, inner: S) -> Forward<S> {
        Forward { inner, forwarder: Arc::clone(self) }
    }

    /// A stream costs a connection, so only an authorised caller gets one, within its limits.
    async fn send(
        &self,
        address: &str,
        method: Option<Method>,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let has_token = request.headers().contains_key(AUTHORIZATION)
            || method.is_some_and(Method::returns_token);
        if has_token && !self.service.mtls.may_send_token(address) {
            let message = "this controller would forward a token to the leader unencrypted: start \
                           all controllers with --tls-dir, or with --allow-plaintext";
            // With a certificate, the first TLS connection to the leader may still be opening.
            let has_tls = self.service.mtls.authority().is_some();
            let code = if has_tls { Code::Unavailable } else { Code::FailedPrecondition };
            return Err(with(code, message.into(), Reason::PlainToken, ErrorDetails::new()));
        }
        let Some(method) = method.filter(|method| method.is_streamed()) else {
            return self.leader.send(address, request).await;
        };
        let (service, bearer) = (&self.service, Bearer::read(request.headers()));
        if service.admit(method, &bearer).is_err() {
            // The token may be newer than this member's rows.
            service.confirm_rows().await?;
        }
        let Ok(identity) = service.admit(method, &bearer) else {
            // The leader audits the refusal.
            return self.leader.send(address, request.map(|_| Body::empty())).await;
        };
        service.rate_limits.take(&identity, method)?;
        let permit = service.stream_limits.call(&identity)?;
        self.leader.stream(address, method, request, permit).await
    }
}

impl<S> Service<Request<Body>> for Forward<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = !> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, !>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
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
                _ => match leader.find(forwarded).await {
                    Ok(None) => inner.call(request).await?,
                    // Boxed, because this future is large and most calls do not need it.
                    Ok(Some(address)) => {
                        let sent = Box::pin(forwarder.send(&address, method, request)).await;
                        sent.unwrap_or_else(Status::into_http)
                    }
                    Err(_)
                        if !forwarded && method.is_some_and(|it| WITHOUT_LEADER.contains(&it)) =>
                    {
                        inner.call(request).await?
                    }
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

static CALLS: Durations<3> = Durations::new(
    "rpc_server_call_duration_seconds",
    "Latency of gRPC and REST calls, until the response or the start of the stream",
    ["rpc_system_name", "rpc_method", "rpc_response_status_code"],
    Duration::from_millis(1),
);

/// Records a call on the member that received it from the client.
fn count_call(method: Method, code: Code, took: Duration) {
    CALLS.observe(["grpc", method.path().trim_start_matches('/'), &code_name(code)], took);
}
