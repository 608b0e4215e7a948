//! Times the web UI's pages and its most expensive queries in a large cluster.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Instant;

use serde_json::{Value, json};

use crate::bench::stats::{Spread, row};
use crate::{Result, paths, process};

/// Each search examines every domain or tenant.
const QUERIES: [(&str, &str); 9] = [
    ("search, one match", "/v1/domains?pageSize=50&orderBy=name&search=customer-099999"),
    ("search, no match", "/v1/domains?pageSize=50&orderBy=name&search=203.0.113"),
    ("search, all match", "/v1/domains?pageSize=50&orderBy=name&search=customer"),
    ("sort by age", "/v1/domains?pageSize=50&orderBy=create_time%20desc"),
    ("search tenants", "/v1/tenants?pageSize=50&search=nobody"),
    ("list nodes", "/v1/nodes?pageSize=1000"),
    ("stock", "/v1/stock"),
    ("abuse report", "/v1/abuse:find?address=10.0.1.1"),
    ("top senders", "/v1/abuse/topSenders"),
];

/// The latency of each query in milliseconds, one call at a time.
pub(super) async fn queries(get: impl AsyncFn(&str) -> Result<()>, runs: u32) -> Result<Value> {
    let mut figures = json!({});
    for (name, path) in QUERIES {
        let mut times = Vec::new();
        for _ in 0..runs {
            let asked = Instant::now();
            get(path).await?;
            times.push(1000.0 * asked.elapsed().as_secs_f64());
        }
        figures[name] = report(name, times);
    }
    Ok(figures)
}

/// The milliseconds until Chromium shows each page with its data.
pub(super) fn pages(address: &str, token: &str, runs: u32) -> Result<Value> {
    let mut node = Command::new("node");
    node.arg(paths::source_dir()?.join("console/test/page-times.js")).arg(runs.to_string());
    node.env("DROVER_URL", format!("http://{address}")).env("DROVER_TOKEN", token);
    let output = process::run(&mut node)?;
    let mut times = BTreeMap::<&str, Vec<f64>>::new();
    for (time, page) in output.lines().filter_map(|line| line.split_once(' ')) {
        times.entry(page).or_default().extend(time.parse::<f64>());
    }
    Ok(times.into_iter().map(|(page, times)| (page, report(page, times))).collect())
}

fn report(name: &str, times: Vec<f64>) -> Value {
    let spread = Spread::of(times);
    println!("{}", row(&format!("{name}, ms"), &spread));
    spread.json()
}
