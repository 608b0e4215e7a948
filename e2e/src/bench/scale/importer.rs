//! The simulated agents' server. Every import succeeds, so that domains can be ordered. Other calls,
//! such as those for graphs, get an empty response.

use std::convert::Infallible;
use std::task::{Context, Poll};

use drover_proto::v1::{Image, ImportImageRequest, ImportImageResponse};
use futures::future::{BoxFuture, Ready, ok};
use tokio::runtime::Runtime;
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::{Error, Result};

/// Starts the service and returns its address. It runs until the runtime shuts down.
pub(super) fn start(runtime: &Runtime) -> Result<String> {
    let _entered = runtime.enter();
    let no_port = |e| Error::other(format!("no free port: {e}"));
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).map_err(no_port)?;
    let address = incoming.local_addr().map_err(no_port)?.to_string();
    runtime.spawn(Server::builder().serve_with_incoming(Importer, incoming));
    Ok(address)
}

#[derive(Clone)]
struct Importer;

impl tonic::codegen::Service<http::Request<Body>> for Importer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, std::result::Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async {
            Ok(match request.uri().path().ends_with("/ImportImage") {
                true => Grpc::new(ProstCodec::default()).unary(Imported, request).await,
                false => Grpc::new(ProstCodec::default()).unary(Empty, request).await,
            })
        })
    }
}

struct Imported;

impl UnaryService<ImportImageRequest> for Imported {
    type Response = ImportImageResponse;
    type Future = Ready<std::result::Result<Response<ImportImageResponse>, Status>>;

    fn call(&mut self, _: Request<ImportImageRequest>) -> Self::Future {
        let image = Some(Image { digest: "0".repeat(64), size_bytes: 1 << 30, ..Image::default() });
        ok(Response::new(ImportImageResponse { image, ..ImportImageResponse::default() }))
    }
}

struct Empty;

impl UnaryService<()> for Empty {
    type Response = ();
    type Future = Ready<std::result::Result<Response<()>, Status>>;

    fn call(&mut self, _: Request<()>) -> Self::Future {
        ok(Response::new(()))
    }
}
