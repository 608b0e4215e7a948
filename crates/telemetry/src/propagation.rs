//! The W3C `traceparent` header on gRPC calls, written by clients and read by servers.

use std::{
    collections::HashMap,
    pin::Pin,
    sync::atomic::{AtomicBool, Ordering},
    task::{Context, Poll},
};

use http_body_util::BodyExt;
use opentelemetry::{
    global,
    propagation::{Extractor, Injector, TextMapPropagator},
    trace::TraceContextExt,
};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tonic::{
    Code, Request, Status,
    body::Body,
    metadata::{MetadataKey, MetadataMap},
    service::Interceptor,
};
use tower::{Layer, Service};
use tracing::{Instrument, Span, field::Empty};
use tracing_opentelemetry::OpenTelemetrySpanExt;

const HEADER: &str = "traceparent";

static IS_EXPORTED: AtomicBool = AtomicBool::new(false);

pub(crate) fn install() {
    IS_EXPORTED.store(true, Ordering::Relaxed);
    if !crate::environment::lists("OTEL_PROPAGATORS", "none") {
        global::set_text_map_propagator(TraceContextPropagator::new());
    }
}

/// Writes the current span into a call's metadata, so that the server's spans join the caller's
/// trace. Does nothing if traces are not exported.
pub fn inject(metadata: &mut MetadataMap) {
    let context = Span::current().context();
    global::get_text_map_propagator(|p| p.inject_context(&context, &mut Metadata(metadata)));
}

/// The current span as a `traceparent` value, or `None` if traces are not exported.
pub fn trace_parent() -> Option<String> {
    header_of(&Span::current().context())
}

/// Sets the parent of a new span from a `traceparent` value.
pub fn set_parent(span: &Span, trace_parent: &str) {
    if let Some(parent) = context_of(trace_parent) {
        // Fails only where no layer exports spans.
        let _ = span.set_parent(parent);
    }
}

pub(crate) fn header_of(context: &opentelemetry::Context) -> Option<String> {
    let mut headers = HashMap::<String, String>::new();
    TraceContextPropagator::new().inject_context(context, &mut headers);
    headers.remove(HEADER)
}

pub(crate) fn context_of(trace_parent: &str) -> Option<opentelemetry::Context> {
    let headers = HashMap::from([(HEADER.to_owned(), trace_parent.to_owned())]);
    let context = TraceContextPropagator::new()
        .extract_with_context(&opentelemetry::Context::new(), &headers);
    let is_valid = context.span().span_context().is_valid();
    is_valid.then_some(context)
}

/// A client's interceptor that calls [`inject`] for each call:
/// `NodeServiceClient::with_interceptor(channel, TraceClient)`.
#[derive(Clone, Copy, Debug, Default)]
pub struct TraceClient;

impl Interceptor for TraceClient {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        inject(request.metadata_mut());
        Ok(request)
    }
}

/// A server layer that runs each call in a span named after its method, as a child of the caller's
/// span if there is one: `Server::builder().layer(TraceServer)`.
///
/// The span lasts until the call has its status, which for a stream is at its end.
#[derive(Clone, Copy, Debug, Default)]
pub struct TraceServer;

impl<S> Layer<S> for TraceServer {
    type Service = TraceService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        TraceService { inner }
    }
}

/// The service that [`TraceServer`] makes.
#[derive(Clone, Debug)]
pub struct TraceService<S> {
    inner: S,
}

impl<S, B> Service<http::Request<B>> for TraceService<S>
where
    S: Service<http::Request<B>, Response = http::Response<Body>>,
    S::Future: Send + 'static,
    S::Error: 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let span = call_span(&request);
        let future = span.in_scope(|| self.inner.call(request));
        let recorded = span.clone();
        let answer = async move {
            let response = future.await?;
            if !IS_EXPORTED.load(Ordering::Relaxed) || record_status(&recorded, response.headers())
            {
                return Ok(response);
            }
            Ok(response.map(|body| {
                Body::new(body.map_frame(move |frame| {
                    frame.trailers_ref().map(|trailers| record_status(&recorded, trailers));
                    frame
                }))
            }))
        };
        Box::pin(answer.instrument(span))
    }
}

fn call_span<B>(request: &http::Request<B>) -> Span {
    let method = request.uri().path().trim_start_matches('/');
    let span = tracing::info_span!(
        "rpc",
        otel.name = method,
        otel.kind = "server",
        otel.status_code = Empty,
        rpc.system = "grpc",
        rpc.grpc.status_code = Empty
    );
    let parent = global::get_text_map_propagator(|p| p.extract(&Headers(request.headers())));
    if parent.span().span_context().is_valid() {
        // Fails only where no layer exports spans.
        let _ = span.set_parent(parent);
    }
    span
}

/// Records the status, and returns whether these headers or trailers have one. By OpenTelemetry's
/// conventions for gRPC, a server's span fails only with the codes that are the server's fault.
fn record_status(span: &Span, headers: &http::HeaderMap) -> bool {
    use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
    let Some(code) = headers.get(Status::GRPC_STATUS) else { return false };
    let code = Code::from_bytes(code.as_bytes());
    span.record("rpc.grpc.status_code", code as i64);
    if matches!(
        code,
        Unknown | DeadlineExceeded | Unimplemented | Internal | Unavailable | DataLoss
    ) {
        span.record("otel.status_code", "ERROR");
    }
    true
}

struct Metadata<'a>(&'a mut MetadataMap);

impl Injector for Metadata<'_> {
    fn set(&mut self, key: &str, value: String) {
        if let (Ok(key), Ok(value)) = (MetadataKey::from_bytes(key.as_bytes()), value.parse()) {
            self.0.insert(key, value);
        }
    }
}

struct Headers<'a>(&'a http::HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(http::HeaderName::as_str).collect()
    }
}
