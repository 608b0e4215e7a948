//! gRPC's standard services, health checks and reflection, which need no token.

use axum::extract::Request;
use drover_proto::Method;
use http_body_util::BodyExt;
use hyper::Response;
use tonic::body::Body;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::HealthService;
use tonic_reflection::server::Builder;
use tower::ServiceExt;

use super::access::caller::Identity;
use super::pipeline::precheck::ANONYMOUS_BYTES_MAX;
use super::pipeline::service::Service;

/// The descriptors that a reflection stream can leave unread in its buffers.
const REFLECTION_BYTES: usize = 1 << 20;

/// The health service, with the status in [`Service::health`].
#[must_use]
pub fn health(service: &Service) -> HealthServer<HealthService> {
    HealthServer::new(HealthService::from_health_reporter(service.health.clone()))
        .accept_compressed(Gzip)
        .max_decoding_message_size(ANONYMOUS_BYTES_MAX)
}

/// Whether a path belongs to one of these services.
pub(crate) fn has_path(path: &str) -> bool {
    path.starts_with("/grpc.health.") || path.starts_with("/grpc.reflection.")
}

pub(super) fn add(routes: Routes, service: &Service) -> Routes {
    // Python's client and others still use `v1alpha`.
    let (v1, v1alpha) = (reflection().build_v1(), reflection().build_v1alpha());
    let (v1, v1alpha) = v1.ok().zip(v1alpha.ok()).expect("protoc has written the descriptors");
    let v1 = v1.accept_compressed(Gzip).max_decoding_message_size(ANONYMOUS_BYTES_MAX);
    let v1alpha = v1alpha.accept_compressed(Gzip).max_decoding_message_size(ANONYMOUS_BYTES_MAX);
    let routes = add_counted(routes.add_service(health(service)), v1, service);
    add_counted(routes, v1alpha, service)
}

/// Lists only the services that clients may call.
fn reflection() -> Builder<'static> {
    let names = Method::ALL.iter().filter_map(|method| method.path().split('/').nth(1));
    let standard = ["grpc.health.v1.Health", "grpc.reflection.v1.ServerReflection"];
    let builder = Builder::configure()
        .register_encoded_file_descriptor_set(drover_proto::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET);
    let names: std::collections::BTreeSet<_> = names.chain(standard).collect();
    names.into_iter().fold(builder, Builder::with_service_name)
}

/// Adds a server whose streams count against their address's budget for responses.
fn add_counted<S>(routes: Routes, server: S, service: &Service) -> Routes
where
    S: tower::Service<Request, Response = Response<Body>, Error = !, Future: Send>
        + NamedService
        + Clone
        + Send
        + Sync
        + 'static,
{
    let service = service.clone();
    let counted = tower::service_fn(move |request: Request| {
        let share = service.share(&Identity::Anonymous, request.extensions());
        let response = server.clone().oneshot(request);
        async move {
            let reservation = match share.reserve(REFLECTION_BYTES) {
                Ok(reservation) => reservation,
                Err(status) => return Ok(status.into_http()),
            };
            let hold = move |frame| {
                let _until_the_end = &reservation;
                frame
            };
            Ok(response.await?.map(|body| Body::new(body.map_frame(hold))))
        }
    });
    routes.into_axum_router().route_service(&format!("/{}/{{*method}}", S::NAME), counted).into()
}
