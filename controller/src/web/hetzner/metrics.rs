//! A server's graphs.

use drover_proto::Method;
use drover_proto::v1::{GetMetricsRequest, Metrics, MetricsPoint, MetricsRange};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::api::Api;
use super::error::{Error, Result};
use super::input::{Key, Query, check};
use super::json::Json;
use super::resource::spec;

/// A series' name, which begins with its type, and its value.
type Series = (&'static str, fn(&MetricsPoint) -> f64);

const SERIES: [Series; 7] = [
    ("cpu", |point| point.cpu_percent),
    ("disk.0.bandwidth.read", |point| point.disk_read_bytes_per_second as f64),
    ("disk.0.bandwidth.write", |point| point.disk_write_bytes_per_second as f64),
    ("network.0.bandwidth.in", |point| point.net_in_bytes_per_second as f64),
    ("network.0.bandwidth.out", |point| point.net_out_bytes_per_second as f64),
    ("network.0.pps.in", |point| point.net_in_packets_per_second as f64),
    ("network.0.pps.out", |point| point.net_out_packets_per_second as f64),
];

pub(super) async fn get(api: &Api, id: &Key, mut query: Query) -> Result<Json> {
    let server = api.find("servers", id).await?;
    let types = query.all("type").join(",");
    check(
        types.split(',').all(|kind| ["cpu", "disk", "network"].contains(&kind)),
        "type",
        "expected cpu, disk or network",
    )?;
    let mut time = |name: &str| -> Result<Timestamp> {
        // An unescaped `+` arrives as a space.
        query
            .one(name)?
            .replace(' ', "+")
            .parse()
            .map_err(|_| Error::invalid(name, "expected a time such as 2026-12-31T12:00:00Z"))
    };
    let (start, end) = (time("start")?, time("end")?);
    check(start <= end, "end", "expected a time after start")?;
    let step = Some(query.one("step")?)
        .filter(|text| !text.is_empty())
        .map_or(Ok(0.0), |text| text.parse::<f64>());
    let step = step.map_err(|_| Error::invalid("step", "expected a number of seconds"))?;
    query.finish()?;
    let range = match Timestamp::now().as_second() - start.as_second() {
        ..=300 => MetricsRange::Live,
        301..=86_400 => MetricsRange::Day,
        _ => MetricsRange::Month,
    };
    let request = GetMetricsRequest { name: server.name.clone(), range: range.into() };
    let Metrics { mut points, step: stored, .. } = api.read(Method::GetMetrics, &request).await?;
    let step = stored.unwrap_or_default().seconds.max(step as i64).max(1);
    let seconds = |point: &MetricsPoint| point.time.unwrap_or_default().seconds;
    points.retain(|point| (start.as_second()..=end.as_second()).contains(&seconds(point)));
    let asked =
        SERIES.iter().filter(|(name, _)| types.split(',').any(|kind| name.starts_with(kind)));
    let series = asked.map(|(name, value)| {
        // One vCPU is 100 percent.
        let scale = if *name == "cpu" { spec(&server).vcpus.into() } else { 1.0 };
        let values = points.chunk_by(|a, b| seconds(a) / step == seconds(b) / step).map(|same| {
            let mean = same.iter().map(value).sum::<f64>() / same.len() as f64;
            json!([seconds(&same[0]), (mean * scale).to_string()])
        });
        ((*name).to_owned(), json!({"values": Value::from_iter(values)}))
    });
    let series: Map<_, _> = series.collect();
    Ok(
        object! {metrics: json!({"start": start.to_string(), "end": end.to_string(), "step": step, "time_series": series})},
    )
}
