//! The OTLP exporter. It has its own thread and runtime, so it works with any main runtime, even
//! one that is busy or shutting down.

use std::time::Duration;

use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};
use tracing::{Subscriber, level_filters::LevelFilter};
use tracing_subscriber::{Layer, filter::Targets, registry::LookupSpan};

use crate::Error;
use crate::environment::{self, Collector};
use crate::transport::Transport;

/// Time allowed to flush pending spans at exit, unless a timeout is set. The default timeout of
/// 10 s would delay each `vpsctl` command while a collector hangs.
const SHUTDOWN_TIME_MAX: Duration = Duration::from_secs(3);
/// The exporter's own transport is not traced, because each export would create more spans.
const UNTRACED: [&str; 5] = ["h2", "hyper", "hyper_util", "tonic", "tower"];

#[derive(Debug)]
pub(crate) struct Exporter {
    provider: SdkTracerProvider,
    pub(crate) tracer: SdkTracer,
    pub(crate) collector: Collector,
    runtime: tokio::runtime::Runtime,
}

impl Exporter {
    pub(crate) fn start(service: &'static str, collector: &Collector) -> Result<Self, Error> {
        let uri = check(&collector.url)?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("otlp-export")
            .enable_all()
            .build()?;
        let entered = runtime.enter();
        let transport = Transport::new(&uri, collector.has_path)
            .map_err(|e| Error::Exporter { value: collector.url.clone(), reason: e.to_string() })?;
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(transport)
            .with_id_generator(crate::past::Ids)
            .with_resource(environment::resource(service))
            .build();
        let tracer = provider.tracer(service);
        drop(entered);
        Ok(Self { provider, tracer, runtime, collector: collector.clone() })
    }

    pub(crate) fn layer<S>(&self) -> impl Layer<S> + use<S>
    where
        S: Subscriber + for<'a> LookupSpan<'a>,
    {
        let untraced = UNTRACED.map(|target| (target, LevelFilter::OFF));
        let traced = Targets::new()
            .with_default(LevelFilter::INFO)
            .with_targets(untraced)
            .with_target(crate::LOG_ONLY, LevelFilter::OFF);
        tracing_opentelemetry::layer().with_tracer(self.tracer.clone()).with_filter(traced)
    }

    /// Flushes pending spans. Spans that are not sent by the deadline are dropped.
    pub(crate) fn shutdown(self) {
        let time_max = environment::timeout().unwrap_or(SHUTDOWN_TIME_MAX);
        if let Err(error) = self.provider.shutdown_with_timeout(time_max) {
            tracing::warn!(%error, "cannot export the remaining traces at shutdown");
            // An export is still in progress, and its timers would panic without their runtime.
            return std::mem::forget(self.runtime);
        }
        // Not dropped: a runtime may not be dropped inside another one.
        self.runtime.shutdown_background();
    }
}

/// An endpoint is an `http://` or `https://` URL.
fn check(endpoint: &str) -> Result<http::Uri, Error> {
    let refuse = |reason: &str| {
        Err(Error::Endpoint { value: endpoint.to_owned(), reason: reason.to_owned() })
    };
    let uri: http::Uri = match endpoint.parse() {
        Ok(uri) => uri,
        Err(e) => {
            return Err(Error::Endpoint { value: endpoint.to_owned(), reason: format!("{e}") });
        }
    };
    match uri.scheme_str() {
        Some("http" | "https") if uri.host().is_none_or(str::is_empty) => refuse("it has no host"),
        Some("http" | "https") => Ok(uri),
        Some(_) => refuse("the scheme is neither http nor https"),
        None => refuse("it has no scheme"),
    }
}

#[cfg(test)]
mod tests {
    use super::check;

    /// Valid endpoints are accepted. Errors name the field, the value and the expected form.
    #[test]
    fn endpoints() {
        assert!(check("http://127.0.0.1:4317").is_ok());
        assert!(check("https://collector.monitoring.svc").is_ok());
        for bad in ["collector:4317", "127.0.0.1", "ftp://c", "http://", "a b"] {
            let error = check(bad).unwrap_err().to_string();
            assert!(error.starts_with(&format!("otlp-endpoint: \"{bad}\"")), "{error}");
            assert!(error.ends_with("use http://HOST:PORT or https://HOST:PORT"), "{error}");
        }
    }
}
