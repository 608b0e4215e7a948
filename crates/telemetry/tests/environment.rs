//! OpenTelemetry's variables, each case in a child process: a process has one environment and one
//! subscriber.

#![expect(clippy::unwrap_used, reason = "a test")]

use std::{io::Read, sync::Arc, sync::Mutex, time::Duration};

use http_body_util::BodyExt;
use hyper::{Request, Response, body::Incoming, http::request::Parts, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use prost::Message;
use rustls::{ServerConfig, pki_types::PrivateKeyDer, server::WebPkiClientVerifier};
use tokio::{net::TcpListener, process::Command};

const GRPC_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// Runs `traced_process` with these variables, and returns its log. A name that does not start with
/// `OTEL_` gets the exporter's prefix.
async fn run(settings: &[(&str, &str)]) -> String {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--nocapture", "traced_process"]).env_clear();
    for (name, value) in settings {
        let prefix = if name.starts_with("OTEL_") { "" } else { "OTEL_EXPORTER_OTLP_" };
        command.env(format!("{prefix}{name}"), value);
    }
    let output = command.output().await.unwrap();
    let log = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() && !log.contains("panicked"), "{log}");
    log
}

#[test]
#[ignore = "the child process of the other tests"]
fn traced_process() {
    // As the daemons' flag does.
    let flag = std::env::var("OTEL_EXPORTER_OTLP_ENDPOINT").ok();
    let _guard = drover_telemetry::init("drover-test", flag.as_deref()).unwrap();
    drop(tracing::info_span!("work"));
}

/// The behaviour of a receiver.
#[derive(Clone, Default)]
struct Script {
    tls: Option<Arc<ServerConfig>>,
    delay: Duration,
    /// The number of requests that get 503 or UNAVAILABLE first.
    refusals: usize,
}

/// A receiver for both protocols, with the requests that it has answered.
struct Receiver {
    url: String,
    requests: Arc<Mutex<Vec<(Parts, ExportTraceServiceRequest)>>>,
}

impl Receiver {
    async fn start(script: Script) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scheme = if script.tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let receiver = Self { url, requests: Arc::default() };
        let requests = receiver.requests.clone();
        let collect = service_fn(move |request: Request<Incoming>| {
            let (requests, (head, body)) = (requests.clone(), request.into_parts());
            async move {
                let batch = decode(&head, &body.collect().await.unwrap().to_bytes());
                tokio::time::sleep(script.delay).await;
                let (is_grpc, mut requests) =
                    (head.uri.path() == GRPC_PATH, requests.lock().unwrap());
                requests.push((head, batch));
                let response = match (requests.len() <= script.refusals, is_grpc) {
                    (true, true) => Response::builder().header("grpc-status", "14"),
                    (true, false) => Response::builder().status(503),
                    (false, _) => Response::builder(),
                };
                response.body(if is_grpc { "\0".repeat(5) } else { String::new() })
            }
        });
        tokio::spawn(async move {
            loop {
                let (stream, server) =
                    (listener.accept().await.unwrap().0, auto::Builder::new(TokioExecutor::new()));
                let (tls, collect) = (script.tls.clone(), collect.clone());
                tokio::spawn(async move {
                    let Some(tls) = tls else {
                        return server.serve_connection(TokioIo::new(stream), collect).await;
                    };
                    let stream = tokio_rustls::TlsAcceptor::from(tls).accept(stream).await?;
                    server.serve_connection(TokioIo::new(stream), collect).await
                });
            }
        });
        receiver
    }

    fn paths(&self) -> Vec<String> {
        self.requests.lock().unwrap().iter().map(|(head, _)| head.uri.path().to_owned()).collect()
    }

    fn attribute(&self, key: &str) -> String {
        let resource = self.requests.lock().unwrap()[0].1.resource_spans[0].resource.clone();
        let found = resource.unwrap().attributes.into_iter().find(|one| one.key == key).unwrap();
        let Some(Value::StringValue(text)) = found.value.unwrap().value else { panic!("{key}") };
        text
    }
}

fn decode(head: &Parts, body: &[u8]) -> ExportTraceServiceRequest {
    let (body, mut plain) = (&body[if head.uri.path() == GRPC_PATH { 5 } else { 0 }..], Vec::new());
    if !is_compressed(head) {
        return Message::decode(body).unwrap();
    }
    flate2::read::GzDecoder::new(body).read_to_end(&mut plain).unwrap();
    Message::decode(&plain[..]).unwrap()
}

fn is_compressed(head: &Parts) -> bool {
    ["grpc-encoding", "content-encoding"].iter().any(|name| head.headers.contains_key(*name))
}

#[tokio::test]
async fn an_unusable_endpoint_variable_is_a_warning() {
    let log = run(&[("ENDPOINT", "not a URL")]).await;
    assert!(log.contains("OTEL_EXPORTER_OTLP_ENDPOINT is ignored"), "{log}");
}

#[tokio::test]
async fn compressed_spans_arrive_over_mutual_tls_by_grpc_and_by_http() {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let [root, key_file] = ["root", "key"].map(|name| format!("{}/{name}", dir.path().display()));
    std::fs::write(&root, identity.cert.pem()).unwrap();
    std::fs::write(&key_file, identity.signing_key.serialize_pem()).unwrap();
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let clients = Arc::new(drover_https::parse_roots(&identity.cert.pem()).unwrap());
    let verifier = WebPkiClientVerifier::builder_with_provider(clients, drover_https::provider());
    let tls = ServerConfig::builder_with_provider(drover_https::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap());
    let tls = Arc::new(tls.with_single_cert(vec![identity.cert.der().clone()], key).unwrap());
    for (protocol, path) in [("grpc", GRPC_PATH), ("http/protobuf", "/v1/traces")] {
        let receiver =
            Receiver::start(Script { tls: Some(tls.clone()), ..Script::default() }).await;
        let log = run(&[
            ("ENDPOINT", &receiver.url),
            ("PROTOCOL", protocol),
            ("CERTIFICATE", &root),
            ("CLIENT_CERTIFICATE", &root),
            ("CLIENT_KEY", &key_file),
            ("COMPRESSION", "gzip"),
            ("HEADERS", "api-key=a%20b"),
        ])
        .await;
        assert_eq!(receiver.paths(), [path], "{log}");
        let (head, batch) = &receiver.requests.lock().unwrap()[0];
        assert!(is_compressed(head) && head.headers["api-key"] == "a b", "{head:?}");
        assert_eq!(batch.resource_spans[0].scope_spans[0].spans[0].name, "work");
    }
}

#[tokio::test]
async fn variables_select_the_destination() {
    let http = ("PROTOCOL", "http/protobuf");
    for (settings, paths) in [
        (&[("OTEL_SDK_DISABLED", "TRUE"), ("ENDPOINT", "http://{}")][..], &[][..]),
        (&[("OTEL_TRACES_EXPORTER", "none"), ("ENDPOINT", "http://{}")], &[]),
        (&[("OTEL_SDK_DISABLED", "false"), ("ENDPOINT", "http://{}")], &[GRPC_PATH]),
        (&[("ENDPOINT", "{}"), ("INSECURE", "true")], &[GRPC_PATH]),
        (&[("ENDPOINT", "http://{}/a"), ("TRACES_ENDPOINT", ""), http], &["/a/v1/traces"]),
        (&[("ENDPOINT", "http://{}/a"), ("TRACES_ENDPOINT", "http://{}/b"), http], &["/b"]),
        (&[("TRACES_ENDPOINT", "http://{}"), http], &["/"]),
    ] {
        let receiver = Receiver::start(Script::default()).await;
        let address = receiver.url.trim_start_matches("http://");
        let values: Vec<_> =
            settings.iter().map(|(_, value)| value.replace("{}", address)).collect();
        let filled = settings.iter().zip(&values).map(|((name, _), value)| (*name, value.as_str()));
        let log = run(&Vec::from_iter(filled)).await;
        assert_eq!(receiver.paths(), paths, "{settings:?}: {log}");
    }
}

#[tokio::test]
async fn the_operator_names_the_service_and_the_host() {
    let attributes = ("OTEL_RESOURCE_ATTRIBUTES", "host.name=rack%2C1, service.name=listed");
    for (name, expected) in [("", "listed"), ("named", "named")] {
        let receiver = Receiver::start(Script::default()).await;
        run(&[("ENDPOINT", &receiver.url), attributes, ("OTEL_SERVICE_NAME", name)]).await;
        let found = ["service.name", "host.name"].map(|key| receiver.attribute(key));
        assert_eq!(found, [expected, "rack,1"]);
    }
}

#[tokio::test]
async fn a_slow_or_refusing_receiver_gets_the_spans() {
    let export = async |protocol, script: Script| {
        let (expected, receiver) = (script.refusals + 1, Receiver::start(script).await);
        let log =
            run(&[("ENDPOINT", &receiver.url), ("PROTOCOL", protocol), ("TIMEOUT", "30000")]).await;
        assert_eq!(receiver.paths().len(), expected, "{protocol}: {log}");
    };
    let slow = Script { delay: Duration::from_millis(3200), ..Script::default() };
    let refusing = Script { refusals: 1, ..Script::default() };
    tokio::join!(
        export("grpc", slow.clone()),
        export("http/protobuf", slow),
        export("grpc", refusing.clone()),
        export("http/protobuf", refusing),
    );
}
