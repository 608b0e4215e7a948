//! Measures the time from a host's power failure to the start of its guest on another host.
//!
//! The guest's disk is on Ceph, and all settings are defaults. Each run has a new lab, because a
//! cluster that loses several nodes in a row stops restarting domains.

use std::time::{Duration, Instant};

use serde_json::json;

use super::stats::{Spread, heading, rounded, row};
use crate::ceph::{self, Ceph};
use crate::guests::{DiskFigures, Guest};
use crate::lab::{Lab, LabOptions};
use crate::process::wait_for;
use crate::{Cluster, Error, Result, paths};

const TIMEOUT: Duration = Duration::from_secs(300);
const VICTIM: &str = "host1";
/// The power fails at evenly spaced moments of this period, which covers the agents' heartbeats.
const PHASE_PERIOD: Duration = Duration::from_secs(10);

pub(super) fn measure(name: &str, runs: u32) -> Result<()> {
    let mut samples = Vec::new();
    for run in 0..runs {
        let lab = Lab::up(&LabOptions { name: name.to_owned(), ..LabOptions::default() }, |_| {})?;
        let sample = fail_over(&lab, PHASE_PERIOD * run / runs).or_else(|error| {
            let logs = paths::cache_dir().join("logs/bench");
            lab.save_logs(&logs)?;
            Err(Error::other(format!("{error}; see {}", logs.display())))
        });
        lab.down()?;
        let [started, serving] = sample?;
        println!("run {}: started after {started:.1} s, serving after {serving:.1} s", run + 1);
        samples.push([started, serving]);
    }
    let [started, serving] = [0, 1].map(|column| Spread::of(samples.iter().map(|run| run[column])));
    println!("{}\n{}", heading(), row("until started (s)", &started));
    println!("{}", row("until serving (s)", &serving));
    let line = json!({
        "bench": "failover", "runs": runs, "restart_seconds_p50": rounded(started.p50),
        "restart_seconds": started.json(), "serving_seconds": serving.json(),
    });
    println!("{line}");
    Ok(())
}

/// Returns the seconds until the API reports the domain as running elsewhere, and until the guest
/// has booted and answers HTTP.
fn fail_over(lab: &Lab, phase: Duration) -> Result<[f64; 2]> {
    let cluster = Cluster::start(lab, 4, false, |_| {})?;
    Ceph::start(lab)?.add_pool(&cluster)?;
    let guest = Guest {
        disk: Some(format!("size=16MiB,pool={}", ceph::POOL)),
        disk_kib: 256,
        flags: &["--failover", "restart"],
        ..Guest::new("web1", 11)
    };
    let vpsctl = cluster.vpsctl();
    let created = cluster.wait_operation(&guest.create(&vpsctl, Some(VICTIM))?, TIMEOUT)?;
    if created["state"] != "succeeded" {
        return Err(Error::other(format!("the domain was not created: {created:#}")));
    }
    let writing = || {
        wait_for("the guest's disk writes", TIMEOUT, || {
            let figures = lab.netns().run(|| Ok(DiskFigures::of(&guest).ok()))?;
            Ok(figures.filter(|figures| figures.flushed > 0))
        })
    };
    writing()?;
    wait_for("the domain's protection", TIMEOUT, || {
        Ok((vpsctl.json(&["domain", "show", &guest.name])?["failover_ready"] == true).then_some(()))
    })?;
    std::thread::sleep(phase);
    let before = writing()?;

    let power_failure = Instant::now();
    lab.kill(VICTIM)?;
    wait_for("the domain's start on another host", TIMEOUT, || {
        let domain = cluster.domain(&guest.name)?;
        Ok((domain.is_running() && domain.host() != VICTIM).then_some(()))
    })?;
    let started = power_failure.elapsed().as_secs_f64();
    let after = writing()?;
    if after.kept < before.flushed || after.wrong > 0 {
        return Err(Error::other(format!("flushed writes were lost: {before:?}, then {after:?}")));
    }
    Ok([started, power_failure.elapsed().as_secs_f64()])
}
