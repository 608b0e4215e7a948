//! A stream of requests or responses that ends when its caller loses access.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http_body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::codegen::http::HeaderMap;

use crate::api::access::caller::Caller;
use crate::api::access::redact_errors;

struct RevocableBody<F> {
    caller: Arc<Caller>,
    answers: Option<Body>,
    refused: Pin<Box<F>>,
}

/// Wraps `body` so that it ends with the status of `refused` as soon as that resolves.
pub(super) fn until(
    body: Body,
    caller: Arc<Caller>,
    refused: impl Future<Output = Status> + Send + 'static,
) -> Body {
    Body::new(RevocableBody { caller, answers: Some(body), refused: Box::pin(refused) })
}

impl<F: Future<Output = Status>> http_body::Body for RevocableBody<F> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let Some(answers) = &mut this.answers else { return Poll::Ready(None) };
        // The requests and the responses are checked separately. A handler whose input was cut off
        // ends normally, which the client must not take for success.
        if let Poll::Ready(status) = this.refused.as_mut().poll(cx) {
            this.caller.revoked.get_or_init(|| status);
        }
        let frame = match this.caller.revoked.get() {
            None => Some(ready!(Pin::new(answers).poll_frame(cx))),
            Some(_) => None,
        };
        if let Some(status) = this.caller.revoked.get() {
            // Dropping the body cancels its producer.
            this.answers = None;
            let mut trailers = HeaderMap::new();
            let added = status.add_header(&mut trailers);
            return Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))));
        }
        let redact = |frame: Frame<Bytes>| match frame.into_trailers() {
            Ok(trailers) => Frame::trailers(redact_errors::trailers(&this.caller, trailers)),
            Err(data) => data,
        };
        Poll::Ready(frame.flatten().map(|frame| frame.map(redact)))
    }
}
