//! Text output for cluster status, the cluster policy and events.

use drover_proto::v1::{ClusterPolicy, ClusterStatus, Event, ListLinksResponse};
use drover_types::format_size;

use super::Page;
use crate::out::{
    human::{enum_name, or_dash, short, time_of},
    table::Table,
};

/// The leader, the members, and the numbers of nodes and domains.
pub(crate) fn cluster(status: &ClusterStatus) -> String {
    let mut page = Page::default();
    page.line("cluster", &status.cluster_id);
    let leader = match status.leader_id {
        0 => "none".to_owned(),
        id => format!("member {id}, term {}", status.term),
    };
    page.line("leader", &leader);
    page.line("revision", &status.revision.to_string());
    page.line("nodes", &format!("{} ready, {} lost", status.nodes_ready, status.nodes_lost));
    let domains = format!("{} running of {}", status.domains_running, status.domains_total);
    page.line("domains", &domains);
    page.line("operations", &format!("{} active", status.operations_active));
    let awaited: Vec<&str> = status.nodes_awaited.iter().map(|name| short(name)).collect();
    if !awaited.is_empty() {
        let names = awaited.join(", ");
        page.line(
            "restored",
            &format!("changes are blocked until these nodes report their domains: {names}"),
        );
    }
    format!("{}\n{}", page.text, members(status))
}

/// The controllers.
pub(crate) fn members(status: &ClusterStatus) -> String {
    let mut table =
        Table::new(&["MEMBER", "ADDRESS", "ROLE", "REACHABLE", "APPLIED", "DISK FREE", "ERROR"]);
    for member in &status.members {
        let applied = if member.applied_index == 0 {
            "-".to_owned()
        } else {
            member.applied_index.to_string()
        };
        let answered = if member.id == status.answered_by { " (queried)" } else { "" };
        table.row(vec![
            format!("{}{answered}", member.id),
            member.address.clone(),
            or_dash(&member.role.to_ascii_lowercase()),
            if member.reachable { "yes" } else { "no" }.to_owned(),
            applied,
            match member.disk_bytes {
                0 => "-".to_owned(),
                _ if member.disk_low => format!("{}, low", format_size(member.disk_free_bytes)),
                _ => format_size(member.disk_free_bytes),
            },
            member.refusal.clone(),
        ]);
    }
    table.render()
}

/// The TLS status of connections to the controllers, plaintext connections first.
pub(crate) fn links(answer: &ListLinksResponse) -> String {
    if !answer.closed && answer.links.iter().all(|link| !link.tls) {
        return "\nTLS is not in use: create a CA with vpsctl cluster init\n".to_owned();
    }
    let mut links: Vec<_> = answer.links.iter().collect();
    links.sort_by_key(|link| (link.tls, &link.peer, link.controller));
    let mut table = Table::new(&["PEER", "CONTROLLER", "TLS", "DETAIL"]);
    for link in links {
        table.row(vec![
            link.peer.clone(),
            if link.controller == 0 { "-".to_owned() } else { link.controller.to_string() },
            if link.tls { "yes" } else { "no" }.to_owned(),
            link.detail.clone(),
        ]);
    }
    let closed = match answer.closed {
        true => "TLS is required",
        false => "TLS is optional: enforce it with vpsctl cluster require-tls",
    };
    format!("\n{closed}\n{}", table.render())
}

/// The cluster policy.
pub(crate) fn policy(policy: &ClusterPolicy) -> String {
    let balance = policy.balance.clone().unwrap_or_default();
    let or = |value: u32, default: &str| match value {
        0 => default.to_owned(),
        value => value.to_string(),
    };
    // The keys are longer than the labels of a `Page`.
    let mut text = String::new();
    let mut line = |key: &str, value: &str| text.push_str(&format!("{key:<25} {value}\n"));
    let spreads = policy.placement() == drover_proto::v1::PlacementStrategy::Spread;
    line("placement", if spreads { "spread" } else { "pack" });
    line("balance", if balance.enabled { "on" } else { "off" });
    line("moves-per-hour", &or(balance.moves_per_hour, "6"));
    line("at-once", &or(balance.moves_at_once, "1"));
    let rest = time_of(balance.rest.as_ref());
    line("rest", if balance.rest.is_none() { "6 h" } else { &rest });
    line("gain", &format!("{} %", or(balance.gain_percent, "10")));
    let quiet = format!("{} UTC", balance.quiet_hours);
    line("quiet", if balance.quiet_hours.is_empty() { "none" } else { &quiet });
    line("machine-version", &or(policy.machine_version, "1"));
    let failover = policy.failover.unwrap_or_default();
    line("failover.paused", &failover.paused.to_string());
    line("failover.lost-nodes-max", &or(failover.lost_nodes_max, "a tenth, at least 1"));
    line("failover.starts-per-node", &or(failover.starts_per_node, "4"));
    line("failover.backup-age-hours", &or(failover.backup_age_hours, "48, or two intervals"));
    let backups = policy.backups.unwrap_or_default();
    line("backups.jobs-per-node", &or(backups.jobs_per_node, "2"));
    let rate = match backups.bytes_per_second {
        0 => "no limit".to_owned(),
        bytes => format_size(bytes),
    };
    line("backups.bytes-per-second", &rate);
    line("cpu-name", policy.cpu_name.as_deref().unwrap_or("default"));
    line("paravirtual-kernel", policy.paravirtual_kernel.as_deref().map_or("none", short));
    line("address-history-days", &or(policy.address_history_days, "180"));
    let encrypts = policy.encrypt_private_networks.unwrap_or(true);
    line("encrypt-private-networks", if encrypts { "on" } else { "off" });
    text
}

/// One event, on one line.
pub(crate) fn event(event: &Event) -> String {
    let severity = enum_name(event.severity().as_str_name(), "EVENT_SEVERITY_");
    let time = event.time.map(|t| seconds_only(&t.to_string())).unwrap_or_default();
    let line = format!(
        "{:>8}  {time}  {severity:<7}  {:<24}  {}: {}",
        event.revision,
        event.subject,
        event.reason,
        event.message.replace(['\n', '\r'], " ")
    );
    match super::changes::summary(&event.changes).as_str() {
        "" => format!("{}\n", line.trim_end_matches(": ")),
        changes => format!("{line} ({changes})\n"),
    }
}

/// Strips fractional seconds from an RFC 3339 timestamp.
pub(super) fn seconds_only(time: &str) -> String {
    match time.split_once('.') {
        Some((seconds, _)) => format!("{seconds}Z"),
        None => time.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_one_line() {
        let mut it = Event {
            revision: 12,
            time: Some(prost_types::Timestamp { seconds: 1_700_000_000, nanos: 1_000_000 }),
            subject: "domains/web1".to_owned(),
            reason: "DOMAIN_STARTED".to_owned(),
            message: "on host1\nwith care".to_owned(),
            ..Event::default()
        };
        it.set_severity(drover_proto::v1::EventSeverity::Info);
        let line = "      12  2023-11-14T22:13:20Z  info     domains/web1              \
                    DOMAIN_STARTED: on host1 with care\n";
        assert_eq!(event(&it), line);
    }
}
