//! Connects the handlers to the pipeline.

use std::sync::Arc;

use drover_proto::MESSAGE_BYTES_MAX;
use drover_proto::agent::v1::enrolment_service_server::EnrolmentServiceServer;
use drover_proto::agent::v1::join_service_server::JoinServiceServer;
use drover_proto::agent::v1::meter_service_server::MeterServiceServer;
use drover_proto::agent::v1::session_service_server::SessionServiceServer;
use drover_proto::agent::v1::shutdown_service_server::ShutdownServiceServer;
use drover_proto::raft::v1::link_service_server::LinkServiceServer;
use drover_proto::raft::v1::read_service_server::ReadServiceServer;
use drover_proto::v1::abuse_service_server::AbuseServiceServer;
use drover_proto::v1::access_service_server::AccessServiceServer;
use drover_proto::v1::account_service_server::AccountServiceServer;
use drover_proto::v1::backup_service_server::BackupServiceServer;
use drover_proto::v1::billing_service_server::BillingServiceServer;
use drover_proto::v1::catalog_service_server::CatalogServiceServer;
use drover_proto::v1::change_service_server::ChangeServiceServer;
use drover_proto::v1::cluster_service_server::ClusterServiceServer;
use drover_proto::v1::diagnosis_service_server::DiagnosisServiceServer;
use drover_proto::v1::doctor_service_server::DoctorServiceServer;
use drover_proto::v1::domain_action_service_server::DomainActionServiceServer;
use drover_proto::v1::domain_service_server::DomainServiceServer;
use drover_proto::v1::event_service_server::EventServiceServer;
use drover_proto::v1::floating_address_service_server::FloatingAddressServiceServer;
use drover_proto::v1::identity_service_server::IdentityServiceServer;
use drover_proto::v1::image_service_server::ImageServiceServer;
use drover_proto::v1::location_service_server::LocationServiceServer;
use drover_proto::v1::metrics_service_server::MetricsServiceServer;
use drover_proto::v1::network_service_server::NetworkServiceServer;
use drover_proto::v1::node_service_server::NodeServiceServer;
use drover_proto::v1::operation_service_server::OperationServiceServer;
use drover_proto::v1::plan_service_server::PlanServiceServer;
use drover_proto::v1::pool_service_server::PoolServiceServer;
use drover_proto::v1::settings_service_server::SettingsServiceServer;
use drover_proto::v1::sign_in_service_server::SignInServiceServer;
use drover_proto::v1::snapshot_service_server::SnapshotServiceServer;
use drover_proto::v1::ssh_key_service_server::SshKeyServiceServer;
use drover_proto::v1::statement_service_server::StatementServiceServer;
use drover_proto::v1::tenant_service_server::TenantServiceServer;
use drover_proto::v1::usage_service_server::UsageServiceServer;
use drover_proto::v1::volume_service_server::VolumeServiceServer;
use drover_proto::v1::webhook_service_server::WebhookServiceServer;
use tonic::body::Body;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use super::pipeline::forward::Forwarder;
use super::pipeline::gate::{Gate, Origin};
use super::pipeline::precheck::{ANONYMOUS_BYTES_MAX, Precheck};
use super::pipeline::service::Service;
use crate::api::handlers::agent_session::Sessions;

type PublicServer = BoxCloneSyncService<Request<Body>, Response<Body>, !>;

/// All services of the API and the agents' sessions, to be added to a server.
#[must_use]
pub fn routes(service: &Service) -> tonic::service::Routes {
    let forwarder = Forwarder::new(service);
    let uploads = Arc::default();
    let enrolment = EnrolmentServiceServer::new(service.clone());
    let join = JoinServiceServer::new(service.clone());
    let mut router = tonic::service::Routes::default().into_axum_router();
    // The servers are boxed, so that the pipeline's generic code is compiled once for all of them.
    let mut add_public = |name: &str, server: PublicServer| {
        let gate = Gate::new(service, server);
        let pipeline = Origin(Precheck::new(service, &uploads, forwarder.wrap(gate)));
        let pipeline =
            pipeline.map_request(|request: axum::extract::Request| request.map(Body::new));
        router =
            std::mem::take(&mut router).route_service(&format!("/{name}/{{*method}}"), pipeline);
    };
    macro_rules! public {
        ($($server:ident),+) => {
            $(
                let server = $server::new(service.clone()).accept_compressed(Gzip).send_compressed(Gzip);
                add_public($server::<Service>::NAME, PublicServer::new(server));
            )+
        };
    }
    public!(
        NodeServiceServer,
        AccessServiceServer,
        DomainServiceServer,
        PoolServiceServer,
        VolumeServiceServer,
        SnapshotServiceServer,
        BackupServiceServer,
        ImageServiceServer,
        CatalogServiceServer,
        NetworkServiceServer,
        FloatingAddressServiceServer,
        OperationServiceServer,
        EventServiceServer,
        ClusterServiceServer,
        IdentityServiceServer,
        TenantServiceServer,
        PlanServiceServer,
        BillingServiceServer,
        UsageServiceServer,
        WebhookServiceServer,
        ChangeServiceServer,
        DoctorServiceServer,
        AbuseServiceServer,
        DiagnosisServiceServer,
        DomainActionServiceServer,
        LocationServiceServer,
        MetricsServiceServer,
        SettingsServiceServer,
        SignInServiceServer,
        SshKeyServiceServer,
        AccountServiceServer,
        StatementServiceServer
    );
    super::standard::add(router.into(), service)
        .add_service(ShutdownServiceServer::new(Sessions::new(service.clone())))
        .add_service(MeterServiceServer::new(Sessions::new(service.clone())))
        .add_service(forwarder.wrap(enrolment.max_decoding_message_size(ANONYMOUS_BYTES_MAX)))
        .add_service(forwarder.wrap(join.max_decoding_message_size(ANONYMOUS_BYTES_MAX)))
        .add_service(LinkServiceServer::new(service.clone()))
        .add_service(ReadServiceServer::new(service.clone()))
        .add_service(
            SessionServiceServer::new(Sessions::new(service.clone()))
                .max_decoding_message_size(MESSAGE_BYTES_MAX),
        )
}
