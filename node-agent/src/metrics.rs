//! The agent's Prometheus metrics for the node, its pools and its domains.

use drover_identity::CredentialsWatch;
use drover_proto::agent::v1::{ObservedDomain, ObservedState};
use drover_proto::v1::{Consumed, NodeUsage, PoolState};
use drover_telemetry::metrics::Scrape;
use drover_types::DomainId;
use drover_vmm_api::lease::Deadline;

use crate::node::NodeHandle;
use crate::storage::View;

type Label<'a> = (&'a str, &'a str);

/// Collects the current metrics of node `id`.
pub async fn read(id: String, node: NodeHandle, credentials: CredentialsWatch) -> Scrape {
    let (mut scrape, own) = (Scrape::default(), ("drover_node_name", id.as_str()));
    let Ok(report) = node.report(false).await else { return scrape };
    let usage = report.usage;
    scrape.add(
        "system_cpu_utilization_ratio",
        "CPU utilization of the node, from 0 to 1",
        &[own],
        f64::from(usage.cpu_millicores) / 1000.0 / f64::from(usage.cpu_cores.max(1)),
    );
    scrape.add(
        "system_memory_usage_bytes",
        "Memory in use on the node (total minus available)",
        &[own, ("system_memory_state", "used")],
        usage.memory_used_bytes as f64,
    );
    contention(&mut scrape, own, &usage);
    if let Some(credentials) = &*credentials.borrow() {
        scrape.add(
            "drover_node_certificate_validity_seconds",
            "Time until the node's certificate expires",
            &[own],
            credentials.expires_in().as_secs_f64(),
        );
    }
    pools(&mut scrape, own, &report.storage);
    scrape.add(
        "drover_routing_failed",
        "1 while the node's routes, tunnels or firewall rules are not in force",
        &[own],
        !report.routing_error.is_empty(),
    );
    for (outcome, count) in crate::net::dhcp::request_counts() {
        scrape.add(
            "drover_dhcp_requests_total",
            "DHCP requests and router solicitations that the agent has read from guests",
            &[own, ("drover_dhcp_outcome", outcome)],
            count as f64,
        );
    }
    let runs = |seen: &&ObservedDomain| {
        matches!(
            seen.state(),
            ObservedState::Running | ObservedState::Paused | ObservedState::Stopping
        )
    };
    for seen in report.domains.iter().filter(runs) {
        domain(&mut scrape, own, seen, node.meter.total(&seen.uid).unwrap_or_default());
        let deadline = node.leases.status(&seen.uid).map(|lease| lease.deadline);
        if let Some(deadline) = deadline.filter(|deadline| *deadline != Deadline::UNLIMITED) {
            scrape.add(
                "drover_domain_lease_remaining_seconds",
                "Time until the domain's lease expires; 0 while the guest is paused without one",
                &[own, ("drover_domain_name", DomainId::bare(&seen.name))],
                deadline.since(Deadline::now()).as_secs_f64(),
            );
        }
    }
    scrape
}

/// A value that cannot be measured on this node has no series.
fn contention(scrape: &mut Scrape, node: Label<'_>, usage: &NodeUsage) {
    let contention = usage.contention.unwrap_or_default();
    if let Some(millicores) = contention.cpu_wait_millicores {
        scrape.add(
            "drover_node_cpu_wait_ratio",
            "Average number of vCPUs that are waiting for a core, per core of the node",
            &[node],
            f64::from(millicores) / 1000.0 / f64::from(usage.cpu_cores.max(1)),
        );
    }
    for (resource, percent) in
        [("memory", contention.memory_pressure_percent), ("io", contention.io_pressure_percent)]
    {
        let Some(percent) = percent else { continue };
        scrape.add(
            "drover_node_pressure_ratio",
            "Fraction of the time in which some task is stalled on the resource (Linux PSI)",
            &[node, ("drover_pressure_resource", resource)],
            f64::from(percent) / 100.0,
        );
    }
    for (direction, rate) in [
        ("receive", contention.uplink_rx_bytes_per_second),
        ("transmit", contention.uplink_tx_bytes_per_second),
    ] {
        let Some(rate) = rate else { continue };
        let labels = [node, ("network_io_direction", direction)];
        scrape.add(
            "drover_node_uplink_bytes_per_second",
            "Traffic on the uplink, including migrations and backups",
            &labels,
            rate as f64,
        );
        if let Some(speed) = contention.uplink_bytes_per_second {
            scrape.add(
                "drover_node_uplink_utilization_ratio",
                "Used fraction of the uplink's speed",
                &labels,
                rate as f64 / speed as f64,
            );
        }
    }
}

fn pools(scrape: &mut Scrape, node: Label<'_>, view: &View) {
    if let Some(bytes) = drover_storage::zfs::arc::size_bytes() {
        scrape.add("drover_node_zfs_arc_bytes", "Memory in ZFS's cache", &[node], bytes as f64);
    }
    for pool in &view.pools {
        let own = ("drover_pool_name", pool.id.as_str());
        scrape.add(
            "drover_pool_failed",
            "1 while the pool cannot be used",
            &[node, own],
            pool.state() == PoolState::Failed,
        );
        let Some(usage) = view.usage.get(&pool.id) else { continue };
        scrape.add(
            "drover_pool_degraded",
            "1 while a ZFS pool works, but has lost a disk",
            &[node, own],
            usage.degraded.is_some(),
        );
        scrape.add("drover_pool_limit_bytes", "Size of the pool", &[node, own], usage.bytes as f64);
        for (area, taken) in [
            ("data", Some(usage.data_fraction())),
            ("thin_metadata", usage.metadata_fraction),
            ("vg_metadata", usage.vg_metadata_fraction),
        ] {
            if let Some(taken) = taken {
                scrape.add(
                    "drover_pool_utilization_ratio",
                    "Used fraction of the pool's data or metadata space",
                    &[node, own, ("drover_pool_area", area)],
                    taken,
                );
            }
        }
    }
}

/// Counters reset with each VMM process, and therefore after a migration.
fn domain(scrape: &mut Scrape, node: Label<'_>, seen: &ObservedDomain, total: Consumed) {
    let (own, usage) =
        (("drover_domain_name", DomainId::bare(&seen.name)), seen.usage.unwrap_or_default());
    scrape.add(
        "drover_domain_cpu_time_seconds_total",
        "CPU time of the domain's VMM",
        &[node, own],
        total.cpu_ms as f64 / 1000.0,
    );
    if let Some(millicores) = usage.cpu_wait_millicores {
        scrape.add(
            "drover_domain_cpu_wait_cores",
            "Average number of the domain's vCPUs that are waiting for a core",
            &[node, own],
            f64::from(millicores) / 1000.0,
        );
    }
    scrape.add(
        "drover_domain_memory_usage_bytes",
        "Resident memory of the domain's VMM",
        &[node, own],
        usage.memory_resident_bytes as f64,
    );
    scrape.add(
        "drover_domain_uptime_seconds",
        "Time since the guest booted; not reset by live migration",
        &[node, own],
        usage.uptime.unwrap_or_default().seconds as f64,
    );
    scrape.add(
        "drover_domain_disk_io_bytes_total",
        "Bytes that the guest wrote to its disks",
        &[node, own, ("disk_io_direction", "write")],
        total.disk_written_bytes as f64,
    );
    for (direction, bytes) in [("receive", total.net_in_bytes), ("transmit", total.net_out_bytes)] {
        scrape.add(
            "drover_domain_network_io_bytes_total",
            "Network bytes received or transmitted by the guest",
            &[node, own, ("network_io_direction", direction)],
            bytes as f64,
        );
    }
    for (reason, frames) in [
        ("source", usage.net_foreign_source_frames),
        ("rule", usage.net_denied_frames),
        ("limit", usage.net_over_limit_frames),
    ] {
        scrape.add(
            "drover_domain_network_packet_dropped_total",
            "Frames that the domain's firewall dropped",
            &[node, own, ("drover_firewall_reason", reason)],
            frames as f64,
        );
    }
}
