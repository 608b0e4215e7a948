//! Text output for tenants, plans, contracts and webhooks.

use drover_proto::v1::{
    ChangePlanResponse, Contract, Delivery, Plan, SuspensionCause, Tenant, TrafficAction, Webhook,
};
use drover_types::format_size;

use super::{Page, firewall::bandwidth, protection, statement::price, yes_or_empty};
use crate::out::{
    human::{count, or_dash, short, short_or_dash},
    table::Table,
};

pub(crate) fn tenants(all: &[Tenant]) -> String {
    let mut table = Table::new(&[
        "NAME",
        "DOMAINS",
        "VCPUS",
        "MEMORY",
        "DISK",
        "IPV4",
        "PRIVATE NETWORKS",
        "IMAGES",
        "IMAGE SIZE",
        "EXTERNAL ID",
        "DISPLAY NAME",
    ]);
    for tenant in all {
        let (used, quota) = (tenant.used.unwrap_or_default(), tenant.effective_quota());
        table.row(vec![
            short(&tenant.name).to_owned(),
            of(used.domains(), quota.domains, count),
            of(used.vcpus(), quota.vcpus, count),
            of(used.memory_bytes(), quota.memory_bytes, format_size),
            of(used.disk_bytes(), quota.disk_bytes, format_size),
            of(used.ipv4_addresses(), quota.ipv4_addresses, count),
            of(used.private_networks(), quota.private_networks, count),
            of(used.images(), quota.images, count),
            of(used.image_bytes(), quota.image_bytes, format_size),
            or_dash(&tenant.external_id),
            or_dash(&tenant.display_name),
        ]);
    }
    table.optional_column("ORDERING", all.iter().map(|it| yes_or_empty(it.ordering)));
    table.optional_column("SPENDING LIMIT", all.iter().map(|it| it.spending_limit.clone()));
    table.render()
}

pub(crate) fn plans(all: &[Plan], currency: &str) -> String {
    let mut table =
        Table::new(&["NAME", "VERSION", "VCPUS", "MEMORY", "DISK", "TRAFFIC", "PORT", "NETWORK"]);
    for plan in all {
        table.row(vec![
            short(&plan.name).to_owned(),
            plan.version.to_string(),
            plan.vcpus.to_string(),
            format_size(plan.memory_bytes),
            format_size(plan.disk_bytes),
            limit(plan.traffic_bytes, format_size),
            limit(plan.bits_per_second, bandwidth),
            short_or_dash(&plan.network),
        ]);
    }
    table.optional_column("ORDERABLE", all.iter().map(|it| yes_or_empty(it.orderable())));
    table.optional_column("PRICE", all.iter().map(|it| price(it.price.as_ref(), currency)));
    table.render()
}

pub(crate) fn plan(plan: &Plan, currency: &str) -> String {
    let mut page = Page::default();
    page.line("plan", &format!("{}, version {}", short(&plan.name), plan.version));
    page.line("display name", &plan.display_name);
    page.line("external id", &plan.external_id);
    page.line(
        "size",
        &format!(
            "{} vCPU, {}, disk {}",
            plan.vcpus,
            format_size(plan.memory_bytes),
            format_size(plan.disk_bytes)
        ),
    );
    page.line("orderable", &yes_or_empty(plan.orderable()));
    page.line("price", &price(plan.price.as_ref(), currency));
    page.line("backup price", &price(plan.backup_price.as_ref(), currency));
    page.line("pool", &plan.pool);
    page.line("network", short(&plan.network));
    if plan.nat_ports != 0 {
        page.line("nat", &format!("{} ports of a shared address", plan.nat_ports));
    }
    let locations: Vec<_> = plan.locations.iter().map(|name| short(name)).collect();
    page.line("locations", &locations.join(", "));
    page.line("CPU credits", &super::inspect::cpu_credits(plan.cpu_credits, None));
    page.line("CPU cap", &limit(plan.cpu_cap_percent().into(), |percent| format!("{percent} %")));
    let disk = plan.disk_limits.unwrap_or_default();
    page.line("disk limit", &limit(disk.requests_per_second, |most| format!("{most} requests/s")));
    page.line(
        "disk limit",
        &limit(disk.bytes_per_second, |most| format!("{}/s", format_size(most))),
    );
    page.line(
        "IPv6 prefix",
        &limit(plan.ipv6_prefix_length().into(), |length| format!("/{length}")),
    );
    let shown = format!("see vpsctl firewall provider show {}", plan.name);
    page.line("firewall", if plan.provider_rules.is_some() { &shown } else { "" });
    page.line("packets", &limit(plan.packets_per_second(), |most| format!("{most} per second")));
    page.line("port", &limit(plan.bits_per_second, bandwidth));
    page.line(
        if plan.incoming_is_free { "traffic out" } else { "traffic" },
        &limit(plan.traffic_bytes, format_size),
    );
    if plan.traffic_resets_on_order_day() {
        page.line("traffic reset", "on the order's day of the month");
    }
    page.line("paravirtual", if plan.paravirtual() { "allowed" } else { "" });
    if plan.allows_system_change() {
        page.line("system change", "allowed for tenants");
    }
    for threshold in &plan.thresholds {
        let action = match threshold.action() {
            TrafficAction::Unspecified => "event only".to_owned(),
            TrafficAction::Slow => format!("throttled to {}", bandwidth(threshold.bits_per_second)),
            TrafficAction::Suspend => "suspended".to_owned(),
        };
        page.line(&format!("at {} %", threshold.percent), &action);
    }
    page.line("snapshots", &plan.snapshots.map(|most| most.to_string()).unwrap_or_default());
    page.line("backups", &plan.backups.map(|most| format!("{most} per month")).unwrap_or_default());
    page.line("backup policy", &plan.backup.as_ref().map(protection::backup).unwrap_or_default());
    page.line("replication", &plan.replica.as_ref().map(protection::replica).unwrap_or_default());
    page.line("failover", &plan.failover.map(protection::failover).unwrap_or_default());
    for (key, value) in &plan.metadata {
        page.line("metadata", &format!("{key}={value}"));
    }
    page.text
}

pub(crate) fn contract(contract: &Contract) -> String {
    let mut page = Page::default();
    page.line(
        "contract",
        &match (&contract.delete_time, &contract.suspension) {
            (Some(time), _) => format!("terminated: will be deleted at {time}"),
            (None, Some(suspension)) => format!("suspended: {}", suspension.reason),
            (None, None) => "in service".to_owned(),
        },
    );
    // The line above is enough for a single suspension that a plain `unsuspend` lifts.
    let all: Vec<_> = contract.suspension.iter().chain(&contract.other_suspensions).collect();
    if all.len() > 1 || all.iter().any(|stored| stored.cause() == SuspensionCause::Abuse) {
        for stored in all {
            let cause = match stored.cause() {
                _ if stored.for_traffic => "traffic",
                SuspensionCause::Abuse => "abuse",
                _ => "billing",
            };
            page.line("suspended for", &format!("{cause}: {}", stored.reason));
        }
    }
    page.line("isolated", &super::abuse::isolation(contract.isolation.as_ref()));
    if !contract.plan.is_empty() {
        page.line("plan", &format!("{}, version {}", short(&contract.plan), contract.plan_version));
    }
    page.line("kept price", &price(contract.kept_price.as_ref(), ""));
    page.line("ordered by", if contract.ordered_by_tenant { "the tenant" } else { "" });
    page.line("paid backups", if contract.scheduled_backups { "on" } else { "" });
    let add_ons = contract.add_ons.unwrap_or_default();
    page.line("extra memory", &limit(add_ons.memory_bytes, format_size));
    page.line("extra disk", &limit(add_ons.disk_bytes, format_size));
    page.line("extra IPv4", &limit(add_ons.ipv4_addresses.into(), count));
    page.line("port", &limit(contract.bits_per_second, bandwidth));
    page.line(
        "traffic",
        &limit(contract.traffic_percent.into(), |percent| {
            format!("reached {percent} % of the allowance")
        }),
    );
    if contract.traffic_reset_day != 0 {
        page.line("traffic reset", &format!("on day {} of the month", contract.traffic_reset_day));
    }
    for (address, name) in &contract.reverse_dns {
        page.line("reverse DNS", &format!("{address} is {name}"));
    }
    page.text
}

pub(crate) fn plan_change(change: &ChangePlanResponse) -> String {
    let mut page = Page::default();
    for (label, fields) in
        [("immediately", &change.changed_now), ("at restart", &change.changed_at_restart)]
    {
        page.line(label, &if fields.is_empty() { "nothing".to_owned() } else { fields.join(", ") });
    }
    for one in &change.changes {
        page.line("change", &super::changes::change(one));
    }
    page.line("price", &price(change.price.as_ref(), &change.currency));
    if change.price_awaits_size {
        page.line("charged", "the previous price, until the guest has the new size");
    }
    page.line("backup price", &price(change.backup_price.as_ref(), &change.currency));
    if change.changes.iter().any(|it| it.field == "backup.interval" && it.new_value.is_empty()) {
        page.line("backups", "scheduled backups end");
    }
    page.line("added", &change.added_addresses.join(", "));
    page.line("released", &change.released_addresses.join(", "));
    if change.suspends_for_traffic {
        page.line("traffic", "suspends the domain, which has reached a threshold of this plan");
    }
    if change.reduced_bits_per_second != 0 {
        let speed = bandwidth(change.reduced_bits_per_second);
        page.line(
            "traffic",
            &format!("slows the domain to {speed}: it has reached a threshold of this plan"),
        );
    }
    if change.migrates_first {
        page.line("migration", "the new size does not fit its node, so the domain moves first");
    }
    page.line("backups", &super::expiring_backups(change.expiring_backups).unwrap_or_default());
    page.text
}

pub(crate) fn webhooks(all: &[Webhook]) -> String {
    let mut table = Table::new(&["NAME", "PENDING", "FAILED", "DROPPED", "URL", "REASONS"]);
    for webhook in all {
        table.row(vec![
            short(&webhook.name).to_owned(),
            webhook.pending.to_string(),
            webhook.failed.to_string(),
            webhook.dropped.to_string(),
            webhook.url.clone(),
            or_dash(&webhook.reasons.join(",")),
        ]);
    }
    table.render()
}

pub(crate) fn deliveries(all: &[Delivery]) -> String {
    let mut table = Table::new(&["REASON", "SUBJECT", "ATTEMPTS", "NEXT", "ERROR"]);
    for delivery in all {
        let event = delivery.event.clone().unwrap_or_default();
        table.row(vec![
            event.reason,
            event.subject,
            delivery.attempts.to_string(),
            delivery
                .next_attempt_time
                .map_or_else(|| "none (failed)".to_owned(), |time| time.to_string()),
            or_dash(&delivery.error),
        ]);
    }
    table.render()
}

/// `3 of 5`, or `3` without a limit.
pub(super) fn of(used: u64, limit: Option<u64>, unit: fn(u64) -> String) -> String {
    limit.map_or_else(|| unit(used), |limit| format!("{} of {}", unit(used), unit(limit)))
}

/// Formats a limit, or `-` for 0.
fn limit(value: u64, unit: fn(u64) -> String) -> String {
    if value == 0 { "-".to_owned() } else { unit(value) }
}
