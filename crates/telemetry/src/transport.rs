//! The connection to an OTLP collector: gRPC or HTTP, with or without TLS. The library's exporters
//! handle headers, compression and retries.

use std::fs::read_to_string;
use std::time::Duration;

use drover_https::RootCertStore;
use http::Uri;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_otlp::{
    OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, Protocol, WithExportConfig, WithHttpConfig, WithTonicConfig,
};
use opentelemetry_sdk::{
    Resource,
    error::{OTelSdkError, OTelSdkResult},
    trace::{SpanData, SpanExporter},
};
use tokio::{runtime::Handle, time::timeout};
use tonic::transport::Endpoint;
use tower::BoxError;

use crate::environment::{self, setting};

const GRPC_PORT: u16 = 4317;
const HTTP_PORT: u16 = 4318;

/// Runs the library's exporter in a runtime, which the batch processor's thread lacks.
#[derive(Debug)]
pub(crate) struct Transport {
    exporter: opentelemetry_otlp::SpanExporter,
    runtime: Handle,
    time_max: Duration,
}

impl Transport {
    /// Exports to `endpoint`, on the current runtime. Unless it `has_path`, HTTP adds `/v1/traces`.
    pub(crate) fn new(endpoint: &Uri, has_path: bool) -> Result<Self, BoxError> {
        let time_max = environment::timeout().unwrap_or(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT);
        let builder = opentelemetry_otlp::SpanExporter::builder();
        let exporter = if uses_http(endpoint, setting("PROTOCOL").as_deref()) {
            let mut url = endpoint.to_string();
            if !has_path {
                url = url.trim_end_matches('/').trim_end_matches("/v1/traces").to_owned()
                    + "/v1/traces";
            }
            let client = HyperClient::new(connector(endpoint, "http/1.1")?, time_max, None);
            let builder = builder.with_http().with_protocol(Protocol::HttpBinary);
            builder.with_http_client(client).with_endpoint(url).with_timeout(time_max).build()?
        } else {
            let channel = Endpoint::from(endpoint.clone())
                .connect_timeout(time_max)
                .timeout(time_max)
                .connect_with_connector_lazy(connector(endpoint, "h2")?);
            let builder = builder.with_tonic().with_protocol(Protocol::Grpc);
            builder.with_channel(channel).with_timeout(time_max).build()?
        };
        Ok(Self { exporter, runtime: Handle::current(), time_max })
    }
}

impl SpanExporter for Transport {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let export = async { timeout(self.time_max, self.exporter.export(batch)).await };
        self.runtime.block_on(export).map_err(|_| OTelSdkError::Timeout(self.time_max))?
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

/// The gRPC port overrides the protocol variable, which may be set for other programs. gRPC URLs
/// have no path.
fn uses_http(endpoint: &Uri, protocol: Option<&str>) -> bool {
    match (endpoint.port_u16(), protocol) {
        (Some(GRPC_PORT), _) => false,
        (_, Some(protocol)) => protocol.starts_with("http"),
        (port, None) => port == Some(HTTP_PORT) || endpoint.path() != "/",
    }
}

fn connector(endpoint: &Uri, alpn: &str) -> Result<HttpsConnector<HttpConnector>, BoxError> {
    let mut tls = match (endpoint.scheme_str(), setting("CERTIFICATE")) {
        (Some("https"), None) => drover_https::trusting_system()?,
        (Some("https"), Some(file)) => drover_https::trusting(
            read_roots(&file)
                .map_err(|e| format!("OTEL_EXPORTER_OTLP_CERTIFICATE: {file}: {e}"))?,
        ),
        _ => drover_https::trusting(RootCertStore::empty()),
    };
    match (setting("CLIENT_CERTIFICATE"), setting("CLIENT_KEY")) {
        (None, None) => {}
        (Some(chain), Some(key)) => read_to_string(&chain)
            .and_then(|chain| drover_https::identify(&mut tls, &chain, &read_to_string(&key)?))
            .map_err(|e| {
                format!("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE: {chain} with {key}: {e}")
            })?,
        _ => return Err("set both OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and …_CLIENT_KEY".into()),
    }
    tls.alpn_protocols = vec![alpn.into()];
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    Ok((tcp, tls).into())
}

fn read_roots(file: &str) -> Result<RootCertStore, BoxError> {
    let roots = drover_https::parse_roots(&read_to_string(file)?);
    Ok(roots.ok_or("it contains no PEM certificate")?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn port_path_and_variable_select_the_protocol() {
        for (endpoint, protocol, http) in [
            ("http://c:4317", Some("http/protobuf"), false),
            ("http://c:4318", None, true),
            ("http://c:4318", Some("grpc"), false),
            ("https://c", None, false),
            ("https://c", Some("http/protobuf"), true),
            ("https://c/otlp", None, true),
        ] {
            assert_eq!(super::uses_http(&endpoint.parse().unwrap(), protocol), http, "{endpoint}");
        }
    }
}
