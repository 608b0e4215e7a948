//! Logs, traces and [`metrics`] of Drover's processes, and their [`runtime`] and supervised [`tasks`].
//!
//! A process calls [`init`] once, first thing in `main`, and keeps the [`Guard`] until its end:
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let _telemetry = drover_telemetry::init("drover-controller", None)?;
//! tracing::info!(listen = "127.0.0.1:7400", "ready");
//! # Ok(()) }
//! ```
//!
//! After that, `tracing` has two outputs. Log lines go to stderr: `DROVER_LOG` filters them (`info`
//! by default, e.g. `info,drover_controller=debug`), `DROVER_LOG_FORMAT` is `compact` (the default)
//! or `json`. Spans go to an OTLP collector when a flag or OpenTelemetry's variables name
//! one; otherwise OpenTelemetry is disabled.
//!
//! A trace crosses processes in the W3C `traceparent` header: [`TraceClient`] writes the current
//! span into a call's metadata, [`TraceServer`] opens a span for each call received, as a child of
//! the caller's. Where work outlives a call, the header's value is kept with it ([`trace_parent`],
//! [`PastSpan`]).
//!
//! Start reading at [`init`]; `otlp` has the exporter, `transport` its connection, `environment`
//! its variables, `propagation` the header.

mod environment;
pub mod metrics;
mod otlp;
mod past;
mod propagation;
pub mod runtime;
pub mod support;
pub mod tasks;
mod transport;

use std::io::IsTerminal;

use tracing_subscriber::{
    EnvFilter, Layer, layer::SubscriberExt, registry::LookupSpan, util::SubscriberInitExt,
};

pub use past::{PastSpan, with_span_id};
pub use propagation::{TraceClient, TraceServer, TraceService, inject, set_parent, trace_parent};

/// The package version in a packaged build, otherwise the crate version.
pub const VERSION: &str = match option_env!("DROVER_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};
/// The target of spans that only add their fields to log lines.
pub const LOG_ONLY: &str = "drover_log_only";

/// Filters the log lines, in the syntax of `tracing_subscriber::EnvFilter`.
pub const ENV_LOG: &str = "DROVER_LOG";
/// `compact` or `json`.
pub const ENV_LOG_FORMAT: &str = "DROVER_LOG_FORMAT";

const LOG_FILTER_DEFAULT: &str = "info";

/// Why telemetry could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The log filter does not parse.
    #[error(
        "DROVER_LOG: \"{value}\" is not a valid filter ({reason}); use for example \
     \"info,h2=warn\""
    )]
    Filter {
        /// The rejected value.
        value: String,
        /// The parser's error message.
        reason: String,
    },
    /// The log format is unknown.
    #[error(
        "DROVER_LOG_FORMAT: \"{value}\" is not a supported format; use \"compact\" or \"json\""
    )]
    Format {
        /// The rejected value.
        value: String,
    },
    /// The endpoint is not an `http://` or `https://` URL.
    #[error(
        "otlp-endpoint: \"{value}\" is not accepted ({reason}); use http://HOST:PORT or https://HOST:PORT"
    )]
    Endpoint {
        /// The rejected value.
        value: String,
        /// A description of the problem.
        reason: String,
    },
    /// The exporter could not be built.
    #[error("otlp-endpoint: \"{value}\": {reason}")]
    Exporter {
        /// The endpoint.
        value: String,
        /// The exporter's error message.
        reason: String,
    },
    /// The thread that exports could not be started.
    #[error("cannot start the trace exporter: {0}")]
    Thread(#[from] std::io::Error),
    /// A global subscriber is already set.
    #[error("telemetry is already initialised in this process")]
    AlreadyInitialised,
}

/// Shuts down telemetry on drop, flushing pending spans for at most 6 s, or twice the
/// exporter's timeout if that is set.
#[must_use = "dropping the guard ends the export of traces"]
#[derive(Debug)]
pub struct Guard {
    exporter: Option<otlp::Exporter>,
    past: Option<otlp::Exporter>,
}

impl Guard {
    /// Exports each [`PastSpan`] of this process under this `service.name`, if traces are exported.
    ///
    /// # Errors
    /// The exporter cannot be started.
    pub fn with_past_spans(mut self, service: &'static str) -> Result<Self, Error> {
        if let Some(own) = &self.exporter {
            let exporter = otlp::Exporter::start(service, &own.collector)?;
            past::TRACER.get_or_init(|| exporter.tracer.clone());
            self.past = Some(exporter);
        }
        Ok(self)
    }

    /// Whether spans are exported.
    pub fn exports_traces(&self) -> bool {
        self.exporter.is_some()
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        for exporter in self.exporter.take().into_iter().chain(self.past.take()) {
            exporter.shutdown();
        }
    }
}

/// Whether the environment asks for logs or traces, for a program that has neither by default.
#[must_use]
pub fn is_requested() -> bool {
    std::env::var_os(ENV_LOG).is_some_and(|value| !value.is_empty())
        || environment::collector(None).is_some()
}

/// Starts logs, and traces when there is an endpoint: `otlp_endpoint` first, then OpenTelemetry's
/// variables; an empty one counts as none. `service` is the default of `service.name`.
///
/// Works inside and outside a tokio runtime, of any flavour. An endpoint that does not respond is
/// not an error: spans are dropped, and this is logged. An unusable value of the variable is only a
/// warning, as it may be set for other programs.
///
/// # Errors
/// A filter, format or endpoint that does not parse, or a second call in one process.
pub fn init(service: &'static str, otlp_endpoint: Option<&str>) -> Result<Guard, Error> {
    let filter = log_filter()?;
    let json = log_json()?;
    let collector = environment::collector(otlp_endpoint);
    let variable = collector.as_ref().and_then(|collector| collector.variable);
    let started = collector.map(|collector| otlp::Exporter::start(service, &collector));
    let (exporter, ignored) = match (started.transpose(), variable) {
        (Err(error), Some(variable)) => (None, Some((variable, error))),
        (started, _) => (started?, None),
    };
    let traces = exporter.as_ref().map(|e| e.layer());
    tracing_subscriber::registry()
        .with(log_layer(json).with_filter(filter))
        .with(support::layer())
        .with(traces)
        .try_init()
        .map_err(|_| Error::AlreadyInitialised)?;
    if let Some((variable, error)) = ignored {
        tracing::warn!(%error, "{variable} is ignored: no traces are exported");
    }
    if exporter.is_some() {
        propagation::install();
    }
    Ok(Guard { exporter, past: None })
}

fn log_filter() -> Result<EnvFilter, Error> {
    let value = std::env::var(ENV_LOG).unwrap_or_default();
    let directives = if value.trim().is_empty() { LOG_FILTER_DEFAULT } else { value.trim() };
    EnvFilter::builder()
        .parse(directives)
        .map_err(|e| Error::Filter { value: value.clone(), reason: e.to_string() })
}

fn log_json() -> Result<bool, Error> {
    match std::env::var(ENV_LOG_FORMAT).unwrap_or_default().as_str() {
        "" | "compact" => Ok(false),
        "json" => Ok(true),
        other => Err(Error::Format { value: other.to_owned() }),
    }
}

fn log_layer<S>(json: bool) -> Box<dyn Layer<S> + Send + Sync>
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
{
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal());
    if json { lines.json().flatten_event(true).boxed() } else { lines.compact().boxed() }
}
