//! OpenTelemetry's standard variables, where its libraries do not read them by themselves. The rules
//! are those of the specification's pages "Environment Variable Specification" and "OpenTelemetry
//! Protocol Exporter".

use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use percent_encoding::percent_decode_str;

const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
const TRACES_ENDPOINT: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";

/// The address of a collector.
#[derive(Clone, Debug)]
pub(crate) struct Collector {
    pub(crate) url: String,
    /// The URL is that for traces, so HTTP adds no path to it.
    pub(crate) has_path: bool,
    /// The variable that names it; `None` for a flag.
    pub(crate) variable: Option<&'static str>,
}

/// An empty variable counts as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// Whether a variable's comma-separated values include this one.
pub(crate) fn lists(name: &str, value: &str) -> bool {
    variable(name)
        .is_some_and(|all| all.split(',').any(|one| one.trim().eq_ignore_ascii_case(value)))
}

/// One of the exporter's variables; the one for traces overrides the general one.
pub(crate) fn setting(name: &str) -> Option<String> {
    ["TRACES_", ""]
        .iter()
        .find_map(|signal| variable(&format!("OTEL_EXPORTER_OTLP_{signal}{name}")))
}

/// The time limit for one export with its retries, if one is set. Zero means no limit, which is an
/// hour here.
pub(crate) fn timeout() -> Option<Duration> {
    let millis: u32 = setting("TIMEOUT")?.parse().ok()?;
    Some(Duration::from_millis(if millis == 0 { 3_600_000 } else { millis.into() }))
}

/// The destination of traces, if they are exported. The daemons' `flag` defaults to the general
/// variable, and then has no precedence over the one for traces.
pub(crate) fn collector(flag: Option<&str>) -> Option<Collector> {
    let is_requested = lists("OTEL_TRACES_EXPORTER", "otlp");
    if lists("OTEL_SDK_DISABLED", "true") || lists("OTEL_TRACES_EXPORTER", "none") && !is_requested
    {
        return None;
    }
    let flag = flag.map(str::trim).filter(|url| !url.is_empty());
    if let Some(url) = flag.filter(|url| Some(*url) != variable(ENDPOINT).as_deref()) {
        return Some(Collector { url: url.to_owned(), has_path: false, variable: None });
    }
    let named =
        [TRACES_ENDPOINT, ENDPOINT].into_iter().find_map(|name| Some((name, variable(name)?)));
    let (name, url) = named.or_else(|| {
        let is_http = setting("PROTOCOL").is_some_and(|protocol| protocol.starts_with("http"));
        let port = if is_http { 4318 } else { 4317 };
        is_requested.then(|| ("OTEL_TRACES_EXPORTER", format!("http://localhost:{port}")))
    })?;
    // A gRPC target may lack a scheme.
    let is_target = !url.contains('/') && url.contains(':');
    let scheme = match setting("INSECURE") {
        _ if !is_target => "",
        Some(value) if value.eq_ignore_ascii_case("true") => "http://",
        _ => "https://",
    };
    let has_path = name == TRACES_ENDPOINT;
    Some(Collector { url: format!("{scheme}{url}"), has_path, variable: Some(name) })
}

/// Describes this process. The operator's attributes take precedence.
pub(crate) fn resource(service: &'static str) -> Resource {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let listed = variable("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
    // The library reads these too, but does not decode them.
    let decode = |text: &str| percent_decode_str(text.trim()).decode_utf8_lossy().into_owned();
    let given = listed.split(',').filter_map(|pair| pair.split_once('='));
    Resource::builder()
        .with_service_name(service)
        .with_attribute(KeyValue::new("service.version", crate::VERSION))
        .with_attribute(KeyValue::new("host.name", host.trim().to_owned()))
        .with_attribute(KeyValue::new("process.pid", i64::from(std::process::id())))
        .with_attributes(given.map(|(key, value)| KeyValue::new(decode(key), decode(value))))
        .with_attributes(
            variable("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name)),
        )
        .build()
}
