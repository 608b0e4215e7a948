//! Waits for the replicas of a lab's domains.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::process::wait_for;
use crate::{Cluster, Error, Result};

/// A first copy of a gigabyte takes minutes between emulated hosts.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Waits until a domain's replica satisfies `good`, and returns its status.
pub fn wait(
    cluster: &Cluster,
    domain: &str,
    what: &str,
    good: impl Fn(&Value) -> bool,
) -> Result<Value> {
    let mut last = Value::Null;
    wait_for(&format!("the replica of {domain}: {what}"), TIMEOUT, || {
        last = cluster.vpsctl().json(&["domain", "show", domain])?["replica"].take();
        Ok(good(&last).then(|| last.clone()))
    })
    .map_err(|error| Error::other(format!("{error}; it is {last}")))
}

/// Waits for the end of a round that began after `since`, and returns the bytes that it sent.
pub fn wait_round(cluster: &Cluster, domain: &str, since: Instant) -> Result<u64> {
    let status = wait(cluster, domain, "a new round", |status| {
        status["age_seconds"].as_u64().is_some_and(|age| age < since.elapsed().as_secs())
            && status["ready"] == true
            && status["copied_bytes"].as_u64().unwrap_or(0) == 0
            && error(status).is_empty()
    })?;
    status["sent_bytes"].as_u64().ok_or_else(|| Error::other(format!("no size in {status}")))
}

/// Starts a round by changing the policy. Returns the argument for [`wait_round`].
pub fn start_round(cluster: &Cluster, domain: &str, policy: &str) -> Result<Instant> {
    // Ages are whole seconds on two clocks, so rounds must be further apart than that.
    let margin = Duration::from_secs(3);
    std::thread::sleep(margin);
    let since = Instant::now();
    std::thread::sleep(margin);
    cluster.vpsctl().run(&["domain", "set", domain, "--replica", policy]).map(|_| since)
}

/// The error in a replica's status, or nothing.
pub fn error(status: &Value) -> &str {
    status["error"].as_str().unwrap_or_default()
}

/// Waits until the domain would be restarted if its host failed.
pub fn wait_protected(cluster: &Cluster, domain: &str) -> Result<()> {
    wait_for("the domain's protection", TIMEOUT, || {
        let shown = cluster.vpsctl().json(&["domain", "show", domain])?;
        Ok((shown["failover_ready"] == true).then_some(()))
    })
}

/// Cuts the power of a domain's host, and returns the time until the domain runs on another.
pub fn fail_over(cluster: &Cluster, domain: &str) -> Result<Duration> {
    let (host, began) = (cluster.domain(domain)?.host().to_owned(), Instant::now());
    cluster.lab().kill(&host)?;
    wait_for("the domain's start on another host", TIMEOUT, || {
        let domain = cluster.domain(domain)?;
        Ok((domain.is_running() && domain.host() != host).then(|| began.elapsed()))
    })
}
