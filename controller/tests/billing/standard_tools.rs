//! The web port with gRPC's standard clients, and the errors that clients retry.

use std::sync::Arc;

use drover_proto::v1::GetTenantRequest;
use drover_proto::v1::tenant_service_client::TenantServiceClient;
use tokio::process::Command;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::transport::Endpoint;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn the_web_port_has_health_checks_and_accepts_gzip() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let channel =
        Endpoint::from_shared(format!("http://{}", admin.address)).unwrap().connect_lazy();
    let mut health = HealthClient::new(channel.clone()).send_compressed(Gzip);
    health.check(HealthCheckRequest::default()).await.unwrap();

    let tenant =
        admin.with(json!({"name": "tokens/acme", "role": "ROLE_TENANT", "tenant": "acme"})).await;
    let request = |name: String| {
        let mut request = tonic::Request::new(GetTenantRequest { name });
        request
            .metadata_mut()
            .insert("authorization", format!("Bearer {}", tenant.token).parse().unwrap());
        request
    };
    let mut plain = TenantServiceClient::new(channel).accept_compressed(Gzip);
    let mut compressing = plain.clone().send_compressed(Gzip);
    for (client, is_compressed) in [(&mut plain, false), (&mut compressing, true)] {
        let response = client.get_tenant(request("tenants/acme".into())).await.unwrap();
        assert_eq!(response.metadata().contains_key("grpc-encoding"), is_compressed);
        assert_eq!(response.into_inner().name, "tenants/acme");
    }
    let refused = compressing.get_tenant(request("x".repeat(2 << 20))).await.unwrap_err();
    assert!(refused.message().contains("at most 1 MiB"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_leader_is_an_error_with_a_reason_and_a_retry_hint() {
    let mut controllers = Controllers::start(3).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let leader = controllers.leader().await;
    let survivor = leader % 3 + 1;
    let admin = Rest { address: controllers.web_address(survivor), ..admin };
    admin.get("tenants/acme").await;
    controllers.kill(survivor % 3 + 1).await;
    controllers.kill(leader).await;
    // The first call still finds the old leader's address, and the last one no leader.
    within("the loss of the quorum", async {
        loop {
            let response =
                admin.send("POST domains:order", order(json!({})).to_string().into()).await;
            assert!(response.headers().contains_key("retry-after"), "{response:?}");
            let error = refusal(
                &serde_json::from_slice(&response.collect().await.unwrap().to_bytes()).unwrap(),
            );
            let reason = error.strip_prefix("503 ").unwrap().split(' ').next().unwrap();
            assert!(["NOT_LEADING", "OUTCOME_UNKNOWN", "STOPPING"].contains(&reason), "{error}");
            if error.contains("has no leader") {
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "installs grpcurl and the generators of Go and Python"]
async fn the_guides_grpc_commands_work() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let dir = tempfile::tempdir().unwrap();
    let certificate = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(dir.path().join("ca.crt"), certificate.cert.pem()).unwrap();
    let key =
        rustls::pki_types::PrivateKeyDer::Pkcs8(certificate.signing_key.serialize_der().into());
    let tls = rustls::ServerConfig::builder_with_provider(drover_https::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let mut tls = tls.with_single_cert(vec![certificate.cert.der().clone()], key).unwrap();
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let tls = tokio::sync::watch::channel(Arc::new(tls).into()).1;
    let (routes, options) = (
        drover_controller::api::routes(controllers.service(1)),
        drover_controller::web::Options { hetzner_api: false },
    );
    tokio::spawn(drover_controller::web::serve(listener, Some(tls), routes, options));

    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../e2e/clients/grpc"));
    command.envs([("DROVER_URL", url), ("DROVER_TOKEN", admin.token.clone())]);
    command.env("CURL_CA_BUNDLE", dir.path().join("ca.crt")).current_dir(&dir);
    assert!(command.kill_on_drop(true).status().await.unwrap().success());
    admin.becomes("domains/acme-web", "RUNNING").await;
}
