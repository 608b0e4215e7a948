//! Measures a drain with and without a replica, the size of a round, and a restart from the replica.
//!
//! The guest is idle, and half of its 2 GiB disk holds incompressible data. Each run has a new lab,
//! because it ends with a power failure.

use std::time::Instant;

use serde_json::json;

use super::routing::{boot, in_cluster};
use super::stats::{Spread, heading, row};
use crate::guests::Guest;
use crate::{Cluster, Result, replicas, zfs};

const HOSTS: [&str; 2] = ["host1", "host2"];
const DOMAIN: &str = "web1";
const DISK_BYTES: u64 = 2 << 30;
/// 1 % of the disk changes, in scattered writes of this size.
const WRITE_BYTES: u64 = 64 << 10;
/// The keys in the JSON, and the labels.
const FIGURES: [(&str, &str); 5] = [
    ("full_drain_seconds", "drain, no replica (s)"),
    ("replica_drain_seconds", "drain, replica (s)"),
    ("drain_percent", "their ratio (%)"),
    ("sent_percent", "sent after 1 % (%)"),
    ("restart_seconds", "power cut to start (s)"),
];

pub(super) fn measure(name: &str, runs: u32) -> Result<()> {
    let samples = (0..runs).map(|_| in_cluster(name, HOSTS.len(), run));
    let samples = samples.collect::<Result<Vec<_>>>()?;
    let mut line = json!({ "bench": "replicas", "runs": runs });
    println!("{}", heading());
    for (index, (key, label)) in FIGURES.into_iter().enumerate() {
        let spread = Spread::of(samples.iter().map(|sample| sample[index]));
        println!("{}", row(label, &spread));
        line[key] = spread.json();
    }
    println!("{line}");
    Ok(())
}

fn run(cluster: &Cluster) -> Result<[f64; 5]> {
    zfs::add_pool(cluster, &HOSTS)?;
    let guest = Guest { dirty_mib: 0, ..Guest::new(DOMAIN, 11) };
    boot(cluster, &[(&guest, HOSTS[0], &format!("--disk size=2GiB,pool={}", zfs::POOL))])?;
    write(cluster, HOSTS[0], 16 << 20, DISK_BYTES / 2, 1)?;
    let full = drain(cluster, HOSTS[0])?;

    let round = |policy| {
        replicas::wait_round(cluster, DOMAIN, replicas::start_round(cluster, DOMAIN, policy)?)
    };
    println!("the first round sent {} bytes", round("every=1h")?);
    write(cluster, HOSTS[1], WRITE_BYTES, DISK_BYTES / 100, 99)?;
    let sent = round("every=2h")?;
    println!("the second round sent {sent} bytes");
    let short = drain(cluster, HOSTS[1])?;

    cluster.vpsctl().run(&["domain", "set", DOMAIN, "--failover", "rebuild"])?;
    round("every=1m")?;
    replicas::wait_protected(cluster, DOMAIN)?;
    let restart = replicas::fail_over(cluster, DOMAIN)?.as_secs_f64();
    Ok([full, short, 100.0 * short / full, 100.0 * sent as f64 / DISK_BYTES as f64, restart])
}

/// Writes random data to every `stride`th piece of the disk. The host does it, because an emulated
/// guest would take many minutes.
fn write(cluster: &Cluster, host: &str, piece_bytes: u64, bytes: u64, stride: u64) -> Result<()> {
    let ssh = cluster.lab().ssh(host)?;
    ssh.run(&format!("head -c {piece_bytes} /dev/urandom > /run/piece"))?;
    let positions = (0..bytes.div_ceil(piece_bytes)).map(|piece| (piece * stride).to_string());
    for batch in Vec::from_iter(positions).chunks(16) {
        ssh.run(&format!(
            "set -e; disk=$(ls /dev/zvol/{}/drover_volume_*); for at in {}; do \
             dd if=/run/piece of=$disk bs={piece_bytes} seek=$at oflag=direct status=none; done",
            zfs::DATASET,
            batch.join(" ")
        ))?;
    }
    ssh.run("rm /run/piece; zpool sync").map(drop)
}

fn drain(cluster: &Cluster, host: &str) -> Result<f64> {
    let (vpsctl, began) = (cluster.vpsctl(), Instant::now());
    vpsctl.run(&["--timeout", "900s", "node", "drain", host])?;
    let seconds = began.elapsed().as_secs_f64();
    println!("drained {host} in {seconds:.1} s");
    vpsctl.run(&["node", "uncordon", host]).map(|_| seconds)
}
