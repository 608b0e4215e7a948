//! Measures the waits in a drain of small guests.
//!
//! A lab host has one core, so its migrations run one at a time, and the link is idle during each
//! wait. The times come from the clock of the source host.

use serde_json::{Value, json};

use super::routing::{boot, in_cluster};
use super::stats::{Spread, heading, row};
use crate::cluster::list;
use crate::guests::Guest;
use crate::{Cluster, Error, Result};

const HOSTS: [&str; 2] = ["host1", "host2"];
const GUESTS: u8 = 4;
/// The keys in the JSON, and the labels.
const FIGURES: [(&str, &str); 3] = [
    ("first_byte_ms", "request to start (ms)"),
    ("between_ms", "handover to start (ms)"),
    ("copy_ms", "start to handover (ms)"),
];

pub(super) fn measure(name: &str, [warm_up, runs]: [u32; 2]) -> Result<()> {
    let drains = in_cluster(name, HOSTS.len(), |cluster| {
        for number in 11..11 + GUESTS {
            let guest = Guest { dirty_mib: 0, ..Guest::new(format!("web{number}"), number) };
            boot(cluster, &[(&guest, HOSTS[0], "")])?;
        }
        let sources = HOSTS.iter().cycle().take((warm_up + runs) as usize);
        sources.map(|host| drain(cluster, host)).collect::<Result<Vec<_>>>()
    })?;
    let mut line = json!({ "bench": "drain", "runs": runs });
    println!("{}", heading());
    for (index, (key, label)) in FIGURES.into_iter().enumerate() {
        let seconds = drains[warm_up as usize..].iter().flat_map(|drain| &drain[index]);
        let spread = Spread::of(seconds.map(|seconds| seconds * 1e3));
        println!("{}", row(label, &spread));
        line[key] = spread.json();
    }
    println!("{line}");
    Ok(())
}

/// Returns the samples of each of [`FIGURES`], in seconds.
fn drain(cluster: &Cluster, host: &str) -> Result<[Vec<f64>; 3]> {
    let (ssh, vpsctl) = (cluster.lab().ssh(host)?, cluster.vpsctl());
    let times = |script: &str| -> Result<Vec<f64>> {
        Ok(ssh
            .run(script)?
            .lines()
            .filter_map(|line| line.split(' ').next()?.parse().ok())
            .collect())
    };
    let requested = times("date +%s.%6N")?.pop().ok_or_else(|| Error::other("no time"))?;
    // Unlike a poll, this wait takes no processor time from the hosts.
    let output = vpsctl.run(&["-o", "json", "--timeout", "600s", "node", "drain", host])?;
    let operation: Value =
        serde_json::from_str(&output).map_err(|error| Error::other(error.to_string()))?;
    vpsctl.run(&["node", "uncordon", host])?;
    let journal = format!("journalctl -u drover-agent -o short-unix --since @{requested}");
    let starts = times(&format!("{journal} | grep 'outgoing migration started'"))?;
    let copy = |line: &Value| Some(line["total_us"].as_f64()? / 1e6);
    let copies = Vec::from_iter(list(&operation["moves"]).filter_map(copy));
    if [starts.len(), copies.len()] != [usize::from(GUESTS); 2] {
        return Err(Error::other(format!("{} migrations began: {operation:#}", starts.len())));
    }
    let between = starts.windows(2).zip(&copies).map(|(pair, copy)| pair[1] - pair[0] - copy);
    Ok([vec![starts[0] - requested], between.collect(), copies])
}
