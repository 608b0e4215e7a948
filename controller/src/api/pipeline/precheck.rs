//! Decides how much of a request's body is read, on the controller that received it.
//!
//! The leader's [`Gate`](super::gate::Gate) still refuses and audits calls. This layer looks the token up
//! in the local replica, so that a caller who will be refused, or who needs no token, costs at most
//! a small buffer.

use std::collections::HashMap;
use std::io::{self, Read};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use drover_identity::admission::Ticket;
use drover_proto::Method;
use drover_proto::v1::Role;
use drover_types::Reason;
use flate2::read::MultiGzDecoder;
use futures::StreamExt;
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use hyper::http::request::Parts;
use hyper::{Request, Response};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_types::ErrorDetails;
use tower::ServiceExt;

use super::delivery;
use super::gate::ResponseFuture;
use crate::api::access::RateLimits;
use crate::api::access::bearer::Bearer;
use crate::api::access::caller::Identity;
use crate::api::access::rights::{Right, right};
use crate::api::errors::{invalid, with};
use crate::api::pipeline::service::Service;

/// The largest request that is read without a valid token. A node's enrolment has a few KiB.
pub(in crate::api) const ANONYMOUS_BYTES_MAX: usize = 16 << 10;
const BODY_BYTES_MAX: usize = 1 << 20;
const BODY_WAIT: Duration = Duration::from_secs(20);
/// Bodies above [`ANONYMOUS_BYTES_MAX`] that one tenant may be sending at the same time.
const TENANT_UPLOADS_MAX: usize = 8;
/// A stream whose messages are no larger is not an upload. A WebSocket's messages have 64 KiB.
const SMALL_MESSAGE_BYTES_MAX: usize = 128 << 10;
/// Two bits can stand for 258 bytes (RFC 1951).
const DEFLATE_RATIO_MAX: usize = 1032;

/// The extension of a REST request: converts its body to an encoded message.
pub(crate) type Transcoder = Arc<dyn Fn(&[u8]) -> Result<Vec<u8>, Status> + Send + Sync>;

/// Limits on large bodies, shared by all services.
#[derive(Default)]
pub(in crate::api) struct Uploads {
    /// The leader counts a call only after its body was read here, so large ones are also counted
    /// beforehand.
    rate_limits: RateLimits,
    /// Each upload holds a reference to its tenant's entry.
    by_tenant: Mutex<HashMap<String, Arc<()>>>,
}

impl Uploads {
    fn begin(&self, identity: &Identity, method: Method) -> Result<Option<Arc<()>>, Status> {
        self.rate_limits.take(identity, method)?;
        let key = match identity {
            Identity::Token(token) if token.role() == Role::Tenant => &token.tenant,
            Identity::Console(link) => &link.tenant,
            _ => return Ok(None),
        };
        let mut by_tenant = self.by_tenant.lock();
        by_tenant.retain(|_, uploads| Arc::strong_count(uploads) > 1);
        let uploads = by_tenant.entry(key.clone()).or_default();
        if Arc::strong_count(uploads) > TENANT_UPLOADS_MAX {
            let message = format!(
                "a tenant may send {TENANT_UPLOADS_MAX} large requests at a time: try again when one has finished"
            );
            let retry = ErrorDetails::with_retry_info(Some(Duration::from_secs(1)));
            return Err(with(Code::ResourceExhausted, message, Reason::RateLimited, retry));
        }
        Ok(Some(uploads.clone()))
    }
}

/// Middleware that limits the size of request bodies according to the caller's identity.
#[derive(Clone)]
pub(in crate::api) struct Precheck<S> {
    inner: S,
    service: Arc<Service>,
    uploads: Arc<Uploads>,
}

impl<S> Precheck<S>
where
    S: tower::Service<Request<Body>, Response = Response<Body>, Error = !> + Clone,
{
    pub(in crate::api) fn new(service: &Service, uploads: &Arc<Uploads>, inner: S) -> Self {
        Self { inner, service: Arc::new(service.clone()), uploads: uploads.clone() }
    }

    async fn serve(mut self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (mut head, body) = request.into_parts();
        let Some(method) = Method::from_path(head.uri.path()) else {
            return Ok(self.pass(head, body).await);
        };
        // Many clients accept gzip without asking for it, and would only waste the controller's CPU.
        if !is_compressed(&head) {
            head.headers.remove("grpc-accept-encoding");
        }
        let identity = self.service.admit(method, &Bearer::read(&head.headers)).ok();
        let share =
            self.service.share(identity.as_ref().unwrap_or(&Identity::Anonymous), &head.extensions);
        let response = if let Some(identity) = identity {
            self.serve_verified(method, identity, head, body).await?
        } else {
            let ticket = head.extensions.get::<Ticket>().cloned();
            // Boxed, so that the large future of this rare case is not copied for every call.
            let response = Box::pin(self.serve_unverified(head, body)).await?;
            if let (Code::Ok, Some(ticket)) = (code(&response), ticket) {
                ticket.authenticate();
            }
            response
        };
        delivery::prepare(method, share, response).await
    }

    async fn serve_verified(
        &mut self,
        method: Method,
        identity: Identity,
        head: Parts,
        body: Body,
    ) -> Result<Response<Body>, Status> {
        let is_anonymous = identity.role().is_none() && right(method) == Right::Everyone;
        if !is_anonymous && let Some(ticket) = head.extensions.get::<Ticket>() {
            ticket.authenticate();
        }
        // tonic reserves the size that a message announces, and then waits for it without a
        // deadline.
        let is_untrusted = is_anonymous || identity.role() == Some(Role::Tenant);
        let is_rest = head.extensions.get::<Transcoder>().is_some();
        if !is_rest && !is_untrusted {
            return Ok(self.pass(head, body).await);
        }
        if method.has_streamed_request() {
            let body = count_large_messages(body, self.uploads.clone(), identity, method);
            return Ok(self.pass(head, body).await);
        }
        let mut reader = Reader::new(body);
        if !reader.ends_within(ANONYMOUS_BYTES_MAX).await?
            || reader.inflates_beyond(&head, ANONYMOUS_BYTES_MAX)
        {
            if is_anonymous {
                return Err(invalid("body", "too long", "at most 16 KiB without a token").into());
            }
            let _upload = self.uploads.begin(&identity, method)?;
            reader.finish().await?;
            if reader.inflates_beyond(&head, BODY_BYTES_MAX) {
                return Err(unreadable());
            }
        }
        let body = reader.message(&head)?;
        Ok(self.pass(head, body).await)
    }

    /// Serves a caller that the local replica rejects. The replica may be stale, so the leader
    /// decides.
    async fn serve_unverified(
        &mut self,
        head: Parts,
        body: Body,
    ) -> Result<Response<Body>, Status> {
        if head.extensions.get::<Transcoder>().is_none() {
            return Ok(self.pass(head, body).await);
        }
        // Reading a small body also keeps an HTTP/1 connection usable.
        let mut reader = Reader::new(body);
        if reader.ends_within(ANONYMOUS_BYTES_MAX).await?
            && let Ok(body) = reader.message(&head)
        {
            return Ok(self.pass(head, body).await);
        }
        // A call without a message does nothing. If it passes the gate, tonic fails it with
        // INTERNAL.
        let probe = self.pass(head.clone(), Body::empty()).await;
        if code(&probe) != Code::Internal {
            return Ok(probe);
        }
        reader.finish().await?;
        let body = reader.message(&head)?;
        Ok(self.pass(head, body).await)
    }

    async fn pass(&mut self, head: Parts, body: Body) -> Response<Body> {
        let Ok(response) = (&mut self.inner).oneshot(Request::from_parts(head, body)).await;
        response
    }
}

impl<S> tower::Service<Request<Body>> for Precheck<S>
where
    S: tower::Service<Request<Body>, Response = Response<Body>, Error = !> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let this = self.clone();
        Box::pin(async move { Ok(this.serve(request).await.unwrap_or_else(Status::into_http)) })
    }
}

fn code(response: &Response<Body>) -> Code {
    let header = response.headers().get(Status::GRPC_STATUS);
    header.map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()))
}

fn is_compressed(head: &Parts) -> bool {
    head.headers.get("grpc-encoding").is_some_and(|encoding| encoding == "gzip")
}

/// Makes a tenant's stream one of its uploads from its first large message on. That message may wait
/// in a buffer for as long as the stream lasts.
fn count_large_messages(
    body: Body,
    uploads: Arc<Uploads>,
    identity: Identity,
    method: Method,
) -> Body {
    let (mut framing, mut upload) = (Framing::default(), None);
    let check = move |frame: Result<Frame<Bytes>, Status>| {
        let frame = frame?;
        if upload.is_none()
            && frame.data_ref().is_some_and(|data| framing.starts_large_message(data))
        {
            upload = uploads.begin(&identity, method)?;
        }
        Ok::<_, Status>(frame)
    };
    Body::new(StreamBody::new(BodyStream::new(body).map(check)))
}

/// Follows the five-byte prefixes of gRPC messages: a flag for compression, and the length.
#[derive(Default)]
struct Framing {
    prefix: Vec<u8>,
    bytes_left: usize,
}

impl Framing {
    /// A compressed message counts with the most that it can inflate to.
    fn starts_large_message(&mut self, mut data: &[u8]) -> bool {
        loop {
            let skipped = self.bytes_left.min(data.len());
            self.bytes_left -= skipped;
            let Some((byte, rest)) = data[skipped..].split_first() else { return false };
            data = rest;
            self.prefix.push(*byte);
            if let [compressed, a, b, c, d] = self.prefix[..] {
                self.prefix.clear();
                self.bytes_left = u32::from_be_bytes([a, b, c, d]) as usize;
                if self.bytes_left * if compressed == 0 { 1 } else { DEFLATE_RATIO_MAX }
                    > SMALL_MESSAGE_BYTES_MAX
                {
                    return true;
                }
            }
        }
    }
}

/// Buffers a body in steps, under one deadline.
struct Reader {
    body: Body,
    bytes: Vec<u8>,
    deadline: Instant,
}

impl Reader {
    fn new(body: Body) -> Self {
        Self { body, bytes: Vec::new(), deadline: Instant::now() + BODY_WAIT }
    }

    /// Reads to the end, unless the body has or announces more than `limit` bytes.
    async fn ends_within(&mut self, limit: usize) -> Result<bool, Status> {
        while self.body.size_hint().lower().saturating_add(self.bytes.len() as u64) <= limit as u64
        {
            match timeout_at(self.deadline, self.body.frame()).await {
                Ok(Some(Ok(frame))) => self.bytes.put(frame.into_data().unwrap_or_default()),
                Ok(None) => {
                    self.body = Body::empty();
                    return Ok(true);
                }
                Ok(Some(Err(_))) | Err(_) => return Err(unreadable()),
            }
        }
        Ok(false)
    }

    /// Whether the message is compressed, and has more than `limit` bytes without compression.
    fn inflates_beyond(&self, head: &Parts, limit: usize) -> bool {
        let ([1, _, _, _, _, data @ ..], true) = (&self.bytes[..], is_compressed(head)) else {
            return false;
        };
        let mut inflated = MultiGzDecoder::new(data).take(limit as u64 + 1);
        io::copy(&mut inflated, &mut io::sink()).is_ok_and(|bytes| bytes > limit as u64)
    }

    async fn finish(&mut self) -> Result<(), Status> {
        self.ends_within(BODY_BYTES_MAX).await?.then_some(()).ok_or_else(unreadable)
    }

    /// Returns the body with gRPC framing.
    fn message(&self, head: &Parts) -> Result<Body, Status> {
        let framed = match head.extensions.get::<Transcoder>() {
            None => self.bytes.clone(),
            Some(transcode) => {
                let message = transcode(&self.bytes)?;
                [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
            }
        };
        Ok(Body::new(Full::new(Bytes::from(framed))))
    }
}

fn unreadable() -> Status {
    let accepted = format!("at most 1 MiB, within {} s", BODY_WAIT.as_secs());
    invalid("body", "too long, or incomplete", &accepted).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_message_is_found_however_the_stream_is_split() {
        let prefix = |flag, length: usize| [&[flag][..], &(length as u32).to_be_bytes()].concat();
        let small =
            [prefix(0, 0), prefix(1, 100), vec![0xff; 100], prefix(0, 300), vec![0xff; 300]]
                .concat();
        for large in [prefix(0, SMALL_MESSAGE_BYTES_MAX + 1), prefix(1, 200)] {
            let stream = [&small[..], &large].concat();
            for size in 1..stream.len() {
                let mut framing = Framing::default();
                let found = stream.chunks(size).position(|data| framing.starts_large_message(data));
                assert_eq!(found, Some((stream.len() - 1) / size), "{size}");
            }
        }
    }
}
