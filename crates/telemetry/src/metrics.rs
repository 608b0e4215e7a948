//! The Prometheus `/metrics` endpoint. Names follow the OpenTelemetry conventions, translated for
//! Prometheus: underscores for dots, then the unit, then `_total` for counters.
//!
//! State is collected for each [`Scrape`], so a deleted domain leaves no stale series.
//! [`Durations`] are recorded as they occur.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use http::{HeaderValue, Request, Response, StatusCode, header::CONTENT_TYPE};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use prometheus::{
    HistogramOpts, HistogramVec, TextEncoder,
    proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType},
};
use rustix::time::{ClockId, clock_gettime};
use tokio::{
    net::TcpListener,
    sync::Semaphore,
    time::{sleep, timeout},
};

/// Maximum concurrent connections. Further ones wait in the listen backlog.
const CONNECTIONS_MAX: usize = 8;
/// Timeout for a connection, which serves a single request.
const SCRAPE_TIME_MAX: Duration = Duration::from_secs(10);
/// Delay after `accept` fails for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The metrics collected for one scrape.
#[derive(Debug, Default)]
pub struct Scrape {
    families: BTreeMap<&'static str, MetricFamily>,
}

impl Scrape {
    /// Adds a series: a counter if the name ends in `_total`, otherwise a gauge.
    pub fn add(
        &mut self,
        name: &'static str,
        help: &str,
        labels: &[(&str, &str)],
        value: impl Into<f64>,
    ) {
        let is_counter = name.ends_with("_total");
        let mut metric = Metric::default();
        let pair = |&(name, value): &(&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name(name.to_owned());
            pair.set_value(value.to_owned());
            pair
        };
        metric.set_label(labels.iter().map(pair).collect());
        if is_counter {
            let mut counter = Counter::default();
            counter.set_value(value.into());
            metric.set_counter(counter);
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(value.into());
            metric.set_gauge(gauge);
        }
        let family = self.families.entry(name).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(name.to_owned());
            family.set_help(help.to_owned());
            family.set_field_type(if is_counter { MetricType::COUNTER } else { MetricType::GAUGE });
            family
        });
        family.mut_metric().push(metric);
    }

    /// Encodes the scrape, adding process metrics and all [`Durations`].
    fn text(mut self) -> String {
        self.add(
            "drover_build_info",
            "Build information: always 1, with the version as a label",
            &[("service_version", crate::VERSION)],
            1,
        );
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        self.add(
            "process_cpu_time_seconds_total",
            "CPU time of this process",
            &[],
            cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
        );
        let status = procfs::process::Process::myself().and_then(|process| process.status());
        let resident_kib = status.ok().and_then(|status| status.vmrss).unwrap_or_default();
        self.add(
            "process_memory_usage_bytes",
            "Resident memory of this process",
            &[],
            resident_kib as f64 * 1024.0,
        );
        let mut families = prometheus::gather();
        families.extend(self.families.into_values());
        // It fails only for a family without a name or a series.
        TextEncoder::new().encode_to_string(&families).unwrap_or_default()
    }
}

/// A histogram of durations with `N` labels, usable as a `static`.
#[derive(Debug)]
pub struct Durations<const N: usize> {
    name: &'static str,
    help: &'static str,
    labels: [&'static str; N],
    least: Duration,
    histogram: OnceLock<HistogramVec>,
}

impl<const N: usize> Durations<N> {
    /// Creates a histogram with 15 buckets whose upper bounds double, starting at `least`.
    pub const fn new(
        name: &'static str,
        help: &'static str,
        labels: [&'static str; N],
        least: Duration,
    ) -> Self {
        Self { name, help, labels, least, histogram: OnceLock::new() }
    }

    /// Records a duration. Label values must have low cardinality.
    pub fn observe(&self, values: [&str; N], time: Duration) {
        self.histogram().with_label_values(&values).observe(time.as_secs_f64());
    }

    /// Initializes a series to 0, because Prometheus does not count a first sample as an increase.
    pub fn announce(&self, values: [&str; N]) {
        self.histogram().with_label_values(&values);
    }

    fn histogram(&self) -> &HistogramVec {
        self.histogram.get_or_init(|| {
            let buckets = (0..15).map(|step| (self.least * (1 << step)).as_secs_f64()).collect();
            let options = HistogramOpts::new(self.name, self.help).buckets(buckets);
            prometheus::register_histogram_vec!(options, &self.labels)
                .expect("a histogram has a valid name of its own")
        })
    }
}

/// Serves `/metrics` indefinitely, without authentication.
pub async fn serve<F>(listener: TcpListener, read: impl Fn() -> F + Send + Sync + 'static)
where
    F: Future<Output = Scrape> + Send + 'static,
{
    let (slots, read) = (Arc::new(Semaphore::new(CONNECTIONS_MAX)), Arc::new(read));
    while let Ok(permit) = slots.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let read = read.clone();
        let service = service_fn(move |request: Request<_>| {
            answer((request.uri().path() == "/metrics").then(&*read))
        });
        let connection =
            http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            // The scraper reports its own failures.
            let _ = timeout(SCRAPE_TIME_MAX, connection).await;
            drop(permit);
        });
    }
}

async fn answer(scrape: Option<impl Future<Output = Scrape>>) -> Result<Response<String>, !> {
    let (status, text) = match scrape {
        Some(scrape) => (StatusCode::OK, scrape.await.text()),
        None => (StatusCode::NOT_FOUND, "this port serves only /metrics\n".to_owned()),
    };
    let mut response = Response::new(text);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(prometheus::TEXT_FORMAT));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_selects_the_type_and_labels_are_escaped() {
        let mut scrape = Scrape::default();
        scrape.add("a_total", "A", &[("name", "x\"} 1\nb")], 2);
        scrape.add("b_bytes", "B", &[], 3);
        scrape.add("a_total", "A", &[("name", "y")], 4);
        let expected = "# HELP a_total A\n# TYPE a_total counter\na_total{name=\"x\\\"} 1\\nb\"} 2\na_total{name=\"y\"} 4\n\
                        # HELP b_bytes B\n# TYPE b_bytes gauge\nb_bytes 3\n";
        assert_eq!(&scrape.text()[..expected.len()], expected);
    }
}
