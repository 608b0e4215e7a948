//! Prepares a response for its client, on the controller that received the call: counts it against
//! the caller's budget of memory, and completes an UNAVAILABLE.

use drover_identity::Peer;
use drover_identity::admission::Ticket;
use drover_proto::Method;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::Response;
use hyper::http::Extensions;
use tonic::Status;
use tonic::body::Body;

use super::service::Service;
use crate::api::access::Share;
use crate::api::access::caller::Identity;
use crate::api::access::rights::is_read;
use crate::api::errors::complete_unavailable;

impl Service {
    /// A tenant's tokens have one share together, and so do an address's calls without a token.
    pub(in crate::api) fn share(&self, identity: &Identity, request: &Extensions) -> Share {
        let caller = identity.customer().unwrap_or_else(|| match identity {
            Identity::Anonymous => {
                request.get::<Peer>().map(|peer| peer.address.ip().to_string()).unwrap_or_default()
            }
            staff => format!("token {}", staff.id()),
        });
        self.response_budget.share(&caller, request.get::<Ticket>().cloned())
    }
}

/// The response gets the share as an extension, for the web port's translation to JSON.
pub(super) async fn prepare(
    method: Method,
    share: Share,
    response: Response<Body>,
) -> Result<Response<Body>, Status> {
    let (mut head, body) = response.into_parts();
    complete_unavailable(&mut head.headers);
    let body = if head.headers.contains_key(Status::GRPC_STATUS) {
        body
    } else if method.is_streamed() {
        Body::new(body.map_frame(|mut frame| {
            frame.trailers_mut().map(complete_unavailable);
            frame
        }))
    } else {
        let body = body.collect().await?;
        let (trailers, message) = (body.trailers().cloned().unwrap_or_default(), body.to_bytes());
        let reservation = match is_read(method) {
            true => share.reserve(message.len())?,
            false => share.reserve_anyway(message.len()),
        };
        let frames = [Frame::data(reservation.attach(message)), Frame::trailers(trailers)];
        Body::new(StreamBody::new(futures::stream::iter(frames.map(Ok::<_, Status>))))
    };
    head.extensions.insert(share);
    Ok(Response::from_parts(head, body))
}
