//! Compares a small guest's boot and downtime on paravirtual and on hardware nodes. It has the same
//! kernel on both.

use std::time::Instant;

use serde_json::json;

use super::routing::in_cluster;
use super::stats::{Spread, heading, row};
use crate::guests::Guest;
use crate::paravirtual::{GUEST_KERNEL, convert, kernel, set_guest_kernel};
use crate::process::wait_for;
use crate::vps::BOOT_TIMEOUT;
use crate::{Cluster, Error, Result};

const PARAVIRTUAL: [&str; 2] = ["host1", "host2"];
const HARDWARE: [&str; 2] = ["host3", "host4"];
const KERNEL_ON_HOSTS: &str = "/var/lib/pvm-guest";
const FIGURES: [&str; 2] = ["boot_seconds", "downtime_ms"];

pub(super) fn measure(name: &str, [warm_up, runs]: [u32; 2]) -> Result<()> {
    let kernel = kernel(GUEST_KERNEL)?;
    let pairs = in_cluster(name, PARAVIRTUAL.len() + HARDWARE.len(), |cluster| {
        let lab = cluster.lab();
        PARAVIRTUAL.iter().try_for_each(|host| convert(cluster, host))?;
        lab.on_each_host(|_, host| lab.ssh(host)?.push(&kernel, KERNEL_ON_HOSTS))?;
        set_guest_kernel(cluster, "pvm", &kernel)?;
        let pair = |_| Ok([run(cluster, PARAVIRTUAL)?, run(cluster, HARDWARE)?]);
        (0..warm_up + runs).map(pair).collect::<Result<Vec<_>>>()
    })?;
    let mut line = json!({ "bench": "paravirtual", "runs": runs });
    println!("{}", heading());
    for (index, figure) in FIGURES.into_iter().enumerate() {
        let samples = pairs[warm_up as usize..]
            .iter()
            .map(|[pvm, hardware]| [pvm[index], hardware[index], pvm[index] / hardware[index]]);
        for (column, side) in ["paravirtual", "hardware", "ratio"].into_iter().enumerate() {
            let (key, spread) =
                (format!("{side}_{figure}"), Spread::of(samples.clone().map(|all| all[column])));
            println!("{}", row(&key, &spread));
            line[key] = spread.json();
        }
    }
    println!("{line}");
    Ok(())
}

fn run(cluster: &Cluster, [from, to]: [&str; 2]) -> Result<[f64; 2]> {
    let (vpsctl, netns, began) = (cluster.vpsctl(), cluster.lab().netns(), Instant::now());
    let guest =
        Guest { kernel: KERNEL_ON_HOSTS, flags: &["--paravirtual"], ..Guest::new("web1", 11) };
    cluster.wait_success(&guest.create(&vpsctl, Some(from))?, BOOT_TIMEOUT)?;
    wait_for("the guest's page", BOOT_TIMEOUT, || Ok(netns.run(|| guest.boot_id()).ok()))?;
    let boot = began.elapsed().as_secs_f64();
    let moved = vpsctl.json(&["domain", "migrate", &guest.name, "--to", to])?;
    let downtime = moved["migration"]["pause_us"].as_f64();
    let downtime = downtime.ok_or_else(|| Error::other(format!("no downtime in {moved}")))?;
    netns.run(|| guest.check_memory())?;
    vpsctl.run(&["domain", "delete", &guest.name, "--force", "--yes"])?;
    Ok([boot, downtime / 1e3])
}
