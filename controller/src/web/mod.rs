//! The web port: the web UI and the public API (REST and gRPC), with a certificate that ordinary
//! clients can verify.
//!
//! Each request becomes an in-process gRPC call, so it passes the same forwarding, authorisation,
//! rate limits and audit. Except for signing in, health checks and reflection, a
//! token is required here even if the cluster allows
//! anonymous calls, because any web page could make a browser call this port.
//!
//! - `routes`: maps paths to methods, using the `google.api.http` options
//! - `rest`: translates requests to gRPC calls
//! - `json`: responses and errors as JSON
//! - `hetzner`: the API that is compatible with Hetzner Cloud's
//! - `openapi`: the OpenAPI document
//! - `socket`: the serial console and the VNC screen over WebSockets
//! - `upload`: an image file in the body of a request
//! - `assets`: the web UI files
//! - [`tls`]: the HTTPS certificate

mod assets;
mod hetzner;
mod json;
mod openapi;
mod rest;
mod routes;
mod socket;
pub mod tls;
pub mod upload;

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use drover_identity::admission::{Admission, Ticket};
use drover_identity::{Peer, PeerIdentity};
use drover_proto::Method;
use drover_telemetry::{TraceServer, TraceService};
use drover_types::Reason;
use futures::TryFutureExt;
use hyper::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, HeaderValue, TE, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::Extensions;
use hyper::service::service_fn;
use hyper::{HeaderMap, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tonic::service::Routes;
use tonic::{Code, Status};
use tonic_types::ErrorDetails;
use tower::{Layer, ServiceExt};

use crate::api::access::rights::precedes_sign_in;
use crate::api::errors::{excerpt, with};
use crate::api::standard;

/// The buffer of an HTTP/2 stream or an HTTP/1 connection, which must hold a request's head.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// Timeout for a TLS handshake, request headers, and a WebSocket's token.
const READ_WAIT: Duration = Duration::from_secs(20);
/// Backoff after `accept` runs out of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// HTTP/2's windows for requests. A reverse proxy has many clients on one connection, and a stalled
/// upload must leave most of that connection's window to the others.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
const CONNECTION_WINDOW_BYTES: u32 = drover_proto::CALLS_AT_ONCE_MAX * STREAM_WINDOW_BYTES;
const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];

/// The optional parts of the web port.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Serves the Hetzner-compatible API.
    pub hetzner_api: bool,
}

/// A connection's handle to the in-process API.
#[derive(Clone)]
struct Gateway {
    api: TraceService<Routes>,
    address: SocketAddr,
    ticket: Ticket,
    options: Options,
}

impl Gateway {
    /// Adds the connection to a call, for the audit and the connection limits.
    fn annotate(&self, extensions: &mut Extensions) {
        extensions.insert(Peer { address: self.address, identity: PeerIdentity::Anonymous });
        extensions.insert(self.ticket.clone());
    }
}

/// Accepts connections forever. `api` comes from [`routes`](crate::api::routes()).
pub async fn serve(
    listener: TcpListener,
    tls: Option<watch::Receiver<TlsAcceptor>>,
    api: Routes,
    options: Options,
) {
    let (admission, api) = (Admission::default(), TraceServer.layer(api.prepare()));
    loop {
        // Lets evicted connections release their file descriptors during a flood.
        tokio::task::yield_now().await;
        let Ok((stream, address)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        // A failure only increases latency.
        let _ = stream.set_nodelay(true);
        let (stream, ticket) = admission.admit(stream, address);
        let gateway = Gateway { api: api.clone(), address, ticket, options };
        match tls.as_ref().map(|newest| newest.borrow().clone()) {
            None => tokio::spawn(connection(stream, gateway)),
            Some(tls) => tokio::spawn(async move {
                if let Ok(Ok(stream)) = timeout(READ_WAIT, tls.accept(stream)).await {
                    connection(stream, gateway).await;
                }
            }),
        };
    }
}

async fn connection(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    gateway: Gateway,
) {
    let ticket = gateway.ticket.clone();
    let service = service_fn(move |request: Request<_>| {
        let response = answer(gateway.clone(), request.map(Body::new));
        gateway
            .ticket
            .clone()
            .track(response.map_ok(|response| response.map(tonic::body::Body::new)))
    });
    let mut server = auto::Builder::new(TokioExecutor::new());
    server
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(READ_WAIT)
        .max_buf_size(BUFFER_BYTES_MAX);
    server
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(READ_WAIT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(BUFFER_BYTES_MAX)
        .max_concurrent_streams(drover_proto::CALLS_AT_ONCE_MAX);
    let mut serving =
        std::pin::pin!(server.serve_connection_with_upgrades(TokioIo::new(stream), service));
    // An idle connection is first shut down gracefully, and dropped if the client ignores that.
    for _ in 0..2 {
        tokio::select! {
            biased;
            end = &mut serving => {
                return tracing::debug!(?end, "web connection closed");
            }
            () = ticket.idle() => serving.as_mut().graceful_shutdown(),
        }
    }
}

async fn answer(gateway: Gateway, request: Request) -> Result<Response, !> {
    let (path, kind) = (request.uri().path(), request.headers().get(CONTENT_TYPE));
    let method = Method::from_path(path);
    if method.is_some() || standard::has_path(path) {
        return grpc(gateway, method, request).await;
    }
    if request.version() == Version::HTTP_2
        && kind.is_some_and(|kind| kind == "application/grpc")
        && !path.starts_with("/v1/")
    {
        let message = format!("unknown method {}", excerpt(path));
        return Ok(with(Code::Unimplemented, message, Reason::NoSuchMethod, ErrorDetails::new())
            .into_http());
    }
    let mut response = match request.uri().path() {
        "/v1/openapi.json" => json::response(openapi::DOCUMENT.as_str()),
        _ if upload::matches(&request) => upload::answer(gateway, request).await,
        path if path.starts_with("/v1/") => rest::answer(gateway, request).await,
        path if path.starts_with(hetzner::PREFIX) => {
            Box::pin(hetzner::answer(gateway, request)).await
        }
        path if path.starts_with("/ws/") => socket::answer(gateway, request).await,
        _ => assets::answer(&request),
    };
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
        .headers_mut()
        .entry(CACHE_CONTROL)
        .or_insert_with(|| HeaderValue::from_static("no-store"));
    Ok(response)
}

/// `method` is `None` for the standard services.
async fn grpc(
    gateway: Gateway,
    method: Option<Method>,
    mut request: Request,
) -> Result<Response, !> {
    let given = std::mem::take(request.headers_mut());
    *request.headers_mut() = match method.map(|method| forwarded_headers(method, &given)) {
        Some(Err(status)) => return Ok(status.into_http()),
        Some(Ok(headers)) => headers,
        None => only(&given, &TRACE_HEADERS),
    };
    request.headers_mut().extend(only(&given, &["grpc-encoding", "grpc-accept-encoding"]));
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
    gateway.annotate(request.extensions_mut());
    Ok(gateway.api.oneshot(request).await?.map(Body::new))
}

/// Keeps only the required token and the trace context, so that clients cannot set internal
/// headers.
fn forwarded_headers(method: Method, headers: &HeaderMap) -> Result<HeaderMap, Status> {
    if !headers.contains_key(AUTHORIZATION) && !precedes_sign_in(method) {
        let message = "the header \"Authorization: Bearer TOKEN\" is missing: create a token with \
             vpsctl token create";
        return Err(with(
            Code::Unauthenticated,
            message.into(),
            Reason::NoToken,
            ErrorDetails::new(),
        ));
    }
    Ok(only(headers, &[AUTHORIZATION.as_str(), TRACE_HEADERS[0], TRACE_HEADERS[1]]))
}

fn only(headers: &HeaderMap, names: &[&str]) -> HeaderMap {
    let passed = headers.iter().filter(|(name, _)| names.contains(&name.as_str()));
    passed.map(|(name, value)| (name.clone(), value.clone())).collect()
}
