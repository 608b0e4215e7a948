//! Text output for `vpsctl top` and metered usage.

use std::time::Duration;

use drover_proto::v1::{Domain, MonthlyUsage, Node, TrafficPeriod, UsageRecord};
use drover_types::format_size;
use prost_types::Timestamp;

use super::{billing::of, cores};
use crate::out::{
    human::{short, short_or_dash, time, time_of},
    table::Table,
};

pub(crate) fn months(all: &[MonthlyUsage]) -> String {
    let mut table = Table::new(&[
        "DOMAIN", "TENANT", "UPTIME", "CPU", "WRITTEN", "IN", "OUT", "TRAFFIC", "RESET",
    ]);
    for month in all {
        let used = month.consumed.unwrap_or_default();
        table.row(vec![
            short(&month.domain).to_owned(),
            short_or_dash(&month.tenant),
            time(Duration::from_millis(used.running_ms)),
            time(Duration::from_millis(used.cpu_ms)),
            format_size(used.disk_written_bytes),
            format_size(used.net_in_bytes),
            format_size(used.net_out_bytes),
            traffic(month.traffic_bytes, month.traffic_limit_bytes),
            day(month.traffic_reset_time),
        ]);
    }
    table.render()
}

pub(crate) fn traffic_periods(all: &[TrafficPeriod]) -> String {
    let mut table = Table::new(&["FROM", "RESET", "IN", "OUT", "TRAFFIC"]);
    for period in all {
        table.row(vec![
            day(period.start_time),
            day(period.end_time),
            format_size(period.net_in_bytes),
            format_size(period.net_out_bytes),
            traffic(period.traffic_bytes, period.traffic_limit_bytes),
        ]);
    }
    table.render()
}

fn traffic(bytes: u64, limit_bytes: u64) -> String {
    of(bytes, Some(limit_bytes).filter(|limit| *limit > 0), format_size)
}

/// The date in UTC. Older controllers report none.
fn day(time: Option<Timestamp>) -> String {
    time.map_or_else(|| "-".to_owned(), |time| format!("{:.10}", time.to_string()))
}

pub(crate) fn hours(all: &[UsageRecord]) -> String {
    let mut table = Table::new(&["HOUR", "UPTIME", "CPU", "WRITTEN", "IN", "OUT"]);
    for record in all {
        let used = record.consumed.unwrap_or_default();
        table.row(vec![
            record.hour.unwrap_or_default().to_string(),
            time(Duration::from_millis(used.running_ms)),
            time(Duration::from_millis(used.cpu_ms)),
            format_size(used.disk_written_bytes),
            format_size(used.net_in_bytes),
            format_size(used.net_out_bytes),
        ]);
    }
    table.render()
}

pub(crate) fn top(nodes: &[Node], domains: &[Domain]) -> String {
    format!("{}\n{}", busy_nodes(nodes), busy_domains(domains))
}

fn busy_nodes(all: &[Node]) -> String {
    let mut table = Table::new(&["NODE", "CPU", "LOAD", "MEMORY", "DOMAINS"]);
    for node in all {
        let usage = node.usage.unwrap_or_default();
        table.row(vec![
            short(&node.name).to_owned(),
            cores(usage.cpu_millicores),
            (usage.cpu_millicores / 10)
                .checked_div(usage.cpu_cores)
                .map_or_else(|| "-".to_owned(), |percent| format!("{percent} %")),
            format_size(usage.memory_used_bytes),
            node.domain_count.to_string(),
        ]);
    }
    table.render()
}

fn busy_domains(all: &[Domain]) -> String {
    let mut table = Table::new(&["DOMAIN", "NODE", "CPU", "MEMORY", "IN", "OUT", "UPTIME"]);
    for domain in all {
        let usage = domain.usage.unwrap_or_default();
        table.row(vec![
            short(&domain.name).to_owned(),
            short_or_dash(&domain.node),
            cores(usage.cpu_millicores),
            format_size(usage.memory_resident_bytes),
            format_size(usage.net_rx_bytes),
            format_size(usage.net_tx_bytes),
            time_of(usage.uptime.as_ref()),
        ]);
    }
    table.render()
}
