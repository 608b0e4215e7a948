//! The demo's verdict, and the table that shows its evidence.

use serde_json::Value;

use super::SETTLE_TIMEOUT;
use super::sites::Site;
use crate::client::Observations;
use crate::process::wait_for;
use crate::progress::Progress;
use crate::topology::{self, Topology};
use crate::{Cluster, Error, Result};

const HEADER: [&str; 10] = [
    "domain",
    "from",
    "to",
    "total",
    "downtime",
    "longest ping gap",
    "requests",
    "failed",
    "slowest page",
    "memory, disk",
];

/// A finished migration.
pub(super) struct Move {
    pub(super) domain: String,
    pub(super) from: String,
    pub(super) to: String,
    total_us: u64,
    pause_us: u64,
}

impl Move {
    /// Reads a drain's move or a migration's report, which share these fields.
    pub(super) fn of(domain: &Value, report: &Value) -> Self {
        let id = |name: &Value| {
            name.as_str().and_then(|name| name.rsplit('/').next()).unwrap_or_default().to_owned()
        };
        Self {
            domain: id(domain),
            from: id(&report["from_node"]),
            to: id(&report["to_node"]),
            total_us: report["total_us"].as_u64().unwrap_or(0),
            pause_us: report["pause_us"].as_u64().unwrap_or(0),
        }
    }
}

/// Prints the table, and fails if a customer would have noticed anything.
pub(super) fn conclude(
    cluster: &Cluster,
    topology: Topology,
    sites: &[(Site, Observations)],
    moves: &[Move],
    progress: &Progress,
) -> Result<()> {
    let lab = cluster.lab();
    let (mut table, mut faults) = (vec![HEADER.map(str::to_owned)], Vec::new());
    for (site, seen) in sites {
        let moves: Vec<&Move> = moves.iter().filter(|one| one.domain == site.name).collect();
        let data = lab.netns().run(|| site.check_data());
        table.push(row(seen, moves.first().copied(), data.is_ok()));
        faults.extend(seen.faults().into_iter().chain(data.err().map(|error| error.to_string())));
        if let Some((begin, _)) = seen.pages.first_failure {
            let seconds = progress.seconds_at(begin);
            progress
                .say(&format!("{}: the first failed request began at {seconds:.1} s", site.name));
        }
        // A routed guest's frames never reach the switch.
        if topology == Topology::Bridged {
            let planned = [site.first_host].into_iter().chain(moves.iter().map(|one| &*one.to));
            faults.extend(path_fault(&site.name, &lab.hosts_of_address(&site.mac)?, planned));
        }
    }
    faults.extend(topology::check_no_mac_violations(lab).err().map(|e| e.to_string()));
    faults.extend(check_vmms(cluster, sites.len()).err().map(|e| e.to_string()));
    print_table(&table);
    if !faults.is_empty() {
        return Err(Error::other(format!(
            "customers would have noticed:\n  {}",
            faults.join("\n  ")
        )));
    }
    Ok(())
}

/// The switch records which hosts sent a guest's frames. Alternating hosts mean that it ran twice.
fn path_fault<'a>(
    name: &str,
    senders: &[String],
    planned: impl Iterator<Item = &'a str>,
) -> Option<String> {
    let (senders, planned) = (senders.join(", "), Vec::from_iter(planned).join(", "));
    (senders != planned).then(|| {
        format!("{name}: its frames came from {senders}, but it was moved along {planned}")
    })
}

/// The source's VMM may outlive the migration's operation for a moment.
fn check_vmms(cluster: &Cluster, domains: usize) -> Result<()> {
    let mut vmms = 0;
    wait_for("one VMM for each domain", SETTLE_TIMEOUT, || {
        let hosts = cluster.lab().hosts()?;
        vmms = hosts.iter().map(|host| Ok(cluster.vmm_pids(host)?.len())).sum::<Result<usize>>()?;
        Ok((vmms == domains).then_some(()))
    })
    .map_err(|error| Error::other(format!("{vmms} VMMs run for {domains} domains: {error}")))
}

fn row(seen: &Observations, moved: Option<&Move>, is_intact: bool) -> [String; HEADER.len()] {
    let cell = |text: fn(&Move) -> String| moved.map_or_else(|| "-".to_owned(), text);
    [
        seen.name.clone(),
        cell(|moved| moved.from.clone()),
        cell(|moved| moved.to.clone()),
        cell(|moved| format!("{:.1} s", moved.total_us as f64 / 1e6)),
        cell(|moved| format!("{:.0} ms", moved.pause_us as f64 / 1e3)),
        format!("{} ms", seen.pings.longest_gap.as_millis()),
        seen.pages.requests().to_string(),
        seen.pages.failed.to_string(),
        format!("{} ms", seen.pages.slowest.as_millis()),
        if is_intact { "intact" } else { "NOT INTACT" }.to_owned(),
    ]
}

fn print_table(table: &[[String; HEADER.len()]]) {
    let width = |column: usize| table.iter().map(|row| row[column].len()).max().unwrap_or(0);
    println!();
    for row in table {
        let pad = |(column, cell)| format!("{cell:<0$}", width(column));
        println!("{}", Vec::from_iter(row.iter().enumerate().map(pad)).join("  ").trim_end());
    }
    println!();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_that_ran_twice_or_stayed_is_reported() {
        let fault = |senders: &str| {
            let senders: Vec<String> = senders.split(' ').map(str::to_owned).collect();
            path_fault("web1", &senders, ["host1", "host2"].into_iter())
        };
        assert_eq!(fault("host1 host2"), None);
        assert!(fault("host1 host2 host1 host2").is_some() && fault("host1").is_some());
    }
}
