//! The connection to an OTLP collector: gRPC or HTTP, with or without TLS.

use std::time::Duration;

use drover_https::RootCertStore;
use http::{HeaderMap, HeaderName, Request, Uri, header::CONTENT_TYPE};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use opentelemetry_otlp::{WithExportConfig, WithTonicConfig};
use opentelemetry_proto::{
    tonic::collector::trace::v1::ExportTraceServiceRequest,
    transform::{
        common::tonic::ResourceAttributesWithSchema,
        trace::tonic::group_spans_by_resource_and_scope,
    },
};
use opentelemetry_sdk::{
    Resource,
    error::{OTelSdkError, OTelSdkResult},
    trace::{SdkTracerProvider, SpanData, SpanExporter, TracerProviderBuilder},
};
use percent_encoding::percent_decode_str;
use prost::Message;
use tokio::{runtime::Handle, time::timeout};
use tonic::transport::Endpoint;
use tower::BoxError;

/// Timeout of one export.
const EXPORT_TIME_MAX: Duration = Duration::from_secs(2);
const GRPC_PORT: u16 = 4317;
const HTTP_PORT: u16 = 4318;

/// A tracer provider that exports to `endpoint`, on the current runtime.
pub(crate) fn provider(endpoint: &Uri) -> Result<TracerProviderBuilder, BoxError> {
    let provider = SdkTracerProvider::builder();
    if uses_http(endpoint, setting("PROTOCOL").as_deref()) {
        return Ok(provider.with_batch_exporter(HttpExporter::new(endpoint)?));
    }
    let channel = Endpoint::from(endpoint.clone())
        .connect_timeout(EXPORT_TIME_MAX)
        .timeout(EXPORT_TIME_MAX)
        .connect_with_connector_lazy(connector(endpoint, "h2")?);
    let exporter = opentelemetry_otlp::SpanExporter::builder().with_tonic().with_channel(channel);
    Ok(provider.with_batch_exporter(exporter.with_timeout(EXPORT_TIME_MAX).build()?))
}

/// One of OpenTelemetry's exporter variables; the one for traces overrides the general one.
fn setting(name: &str) -> Option<String> {
    let read = |signal| std::env::var(format!("OTEL_EXPORTER_OTLP_{signal}{name}")).ok();
    ["TRACES_", ""].into_iter().filter_map(read).find(|value| !value.is_empty())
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
    tls.alpn_protocols = vec![alpn.into()];
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    Ok((tcp, tls).into())
}

fn read_roots(file: &str) -> Result<RootCertStore, BoxError> {
    let roots = drover_https::parse_roots(&std::fs::read_to_string(file)?);
    Ok(roots.ok_or("it contains no PEM certificate")?)
}

/// OTLP/HTTP with binary protobuf. The library's hyper client needs a runtime on the batch thread,
/// which has none.
#[derive(Debug)]
struct HttpExporter {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    url: Uri,
    headers: HeaderMap,
    resource: ResourceAttributesWithSchema,
    runtime: Handle,
}

impl HttpExporter {
    fn new(endpoint: &Uri) -> Result<Self, BoxError> {
        let mut headers = HeaderMap::new();
        let listed = setting("HEADERS").unwrap_or_default();
        for (name, value) in listed.split(',').filter_map(|pair| pair.split_once('=')) {
            let value = percent_decode_str(value.trim()).decode_utf8()?;
            headers.insert(name.trim().parse::<HeaderName>()?, value.parse()?);
        }
        headers.insert(CONTENT_TYPE, "application/x-protobuf".parse()?);
        let base = endpoint.to_string();
        let base = base.trim_end_matches('/').trim_end_matches("/v1/traces");
        Ok(Self {
            client: Client::builder(TokioExecutor::new()).build(connector(endpoint, "http/1.1")?),
            url: format!("{base}/v1/traces").parse()?,
            headers,
            resource: ResourceAttributesWithSchema::default(),
            runtime: Handle::current(),
        })
    }

    async fn post(&self, body: Vec<u8>) -> Result<(), BoxError> {
        let mut request = Request::post(&self.url).body(Full::from(body))?;
        request.headers_mut().clone_from(&self.headers);
        let response = self.client.request(request);
        let response = self.runtime.spawn(async { timeout(EXPORT_TIME_MAX, response).await });
        match response.await???.status() {
            status if status.is_success() => Ok(()),
            status => Err(format!("HTTP {status}").into()),
        }
    }
}

impl SpanExporter for HttpExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let resource_spans = group_spans_by_resource_and_scope(batch, &self.resource);
        let posted = self.post(ExportTraceServiceRequest { resource_spans }.encode_to_vec()).await;
        posted.map_err(|error| OTelSdkError::InternalFailure(format!("{}: {error:?}", self.url)))
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.resource = resource.into();
    }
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
