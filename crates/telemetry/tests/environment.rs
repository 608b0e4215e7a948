//! OpenTelemetry's variables, each case in a child process: a process has one environment and one
//! subscriber.

#![expect(clippy::unwrap_used, reason = "a test")]

use std::{sync::Arc, time::Duration};

use http_body_util::BodyExt;
use hyper::{Request, Response, body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use prost::Message;
use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use tokio::{net::TcpListener, process::Command, sync::mpsc, time::timeout};

/// Runs `traced_process` with these `OTEL_EXPORTER_OTLP_` variables, and returns its log.
async fn run(settings: &[(&str, &str)]) -> String {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--nocapture", "traced_process"]).env_clear();
    command
        .envs(settings.iter().map(|(name, value)| (format!("OTEL_EXPORTER_OTLP_{name}"), value)));
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
#[ignore = "the child process of the other tests"]
fn traced_process() {
    let _guard = drover_telemetry::init("drover-test", None).unwrap();
    drop(tracing::info_span!("work"));
}

#[tokio::test]
async fn an_unusable_endpoint_variable_is_a_warning() {
    let log = run(&[("ENDPOINT", "not a URL")]).await;
    assert!(log.contains("OTEL_EXPORTER_OTLP_ENDPOINT is ignored"), "{log}");
}

#[tokio::test]
async fn spans_arrive_over_tls_by_grpc_and_by_http() {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let root = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&root, identity.cert.pem()).unwrap();
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let tls = ServerConfig::builder().with_no_client_auth();
    let tls = Arc::new(tls.with_single_cert(vec![identity.cert.der().clone()], key).unwrap());
    for (protocol, path, prefix_bytes) in [
        ("grpc", "/opentelemetry.proto.collector.trace.v1.TraceService/Export", 5),
        ("http/protobuf", "/v1/traces", 0),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("https://{}", listener.local_addr().unwrap());
        let (sender, mut received) = mpsc::channel(8);
        let collect = service_fn(move |request: Request<Incoming>| {
            let (sender, (head, body)) = (sender.clone(), request.into_parts());
            async move {
                sender.send((head, body.collect().await.unwrap().to_bytes())).await.unwrap();
                Response::builder().body(String::new())
            }
        });
        let tls = tokio_rustls::TlsAcceptor::from(tls.clone());
        tokio::spawn(async move {
            let stream = tls.accept(listener.accept().await.unwrap().0).await.unwrap();
            let server = auto::Builder::new(TokioExecutor::new());
            drop(server.serve_connection(TokioIo::new(stream), collect).await);
        });
        let log = run(&[
            ("ENDPOINT", &endpoint),
            ("PROTOCOL", protocol),
            ("CERTIFICATE", root.path().to_str().unwrap()),
            ("HEADERS", "api-key=a%20b"),
        ])
        .await;
        let request = timeout(Duration::from_secs(20), received.recv()).await;
        let (head, body) = request.expect(&log).expect(&log);
        assert_eq!(head.uri.path(), path);
        assert_eq!(head.headers["api-key"], "a b");
        let batch = ExportTraceServiceRequest::decode(&body[prefix_bytes..]).unwrap();
        assert_eq!(batch.resource_spans[0].scope_spans[0].spans[0].name, "work");
    }
}
