//! Usage records and statements as CSV (RFC 4180).

use drover_proto::v1::{Statement, StatementLine, TenantUsageRecord, UsageRecord};

pub(crate) fn heading() -> String {
    cells(&UsageRecord::default()).map(|(name, _)| name).join(",") + "\r\n"
}

pub(crate) fn line(record: &UsageRecord) -> String {
    cells(record).map(|(_, cell)| cell).join(",") + "\r\n"
}

pub(crate) fn tenant_heading() -> String {
    tenant_cells(&TenantUsageRecord::default()).map(|(name, _)| name).join(",") + "\r\n"
}

pub(crate) fn tenant_line(record: &TenantUsageRecord) -> String {
    tenant_cells(record).map(|(_, cell)| cell).join(",") + "\r\n"
}

fn tenant_cells(record: &TenantUsageRecord) -> [(&'static str, String); 8] {
    [
        ("hour", record.hour.unwrap_or_default().to_string()),
        ("tenant", text(&record.tenant)),
        ("external_id", text(&record.external_id)),
        ("unassigned_ipv4_addresses", record.unassigned_ipv4_addresses.to_string()),
        ("unassigned_ipv6_addresses", record.unassigned_ipv6_addresses.to_string()),
        ("private_networks", record.private_networks.to_string()),
        ("images", record.images.to_string()),
        ("image_bytes", record.image_bytes.to_string()),
    ]
}

/// New columns go last, because scripts may address them by position.
fn cells(record: &UsageRecord) -> [(&'static str, String); 31] {
    let add_ons = record.provisioned.as_ref().and_then(|had| had.add_ons).unwrap_or_default();
    let time =
        |time: Option<prost_types::Timestamp>| time.map(|at| at.to_string()).unwrap_or_default();
    let (used, had) =
        (record.consumed.unwrap_or_default(), record.provisioned.clone().unwrap_or_default());
    [
        ("hour", record.hour.unwrap_or_default().to_string()),
        ("domain", text(&record.domain)),
        ("domain_uid", text(&record.domain_uid)),
        ("tenant", text(&record.tenant)),
        ("external_id", text(&record.external_id)),
        ("running_ms", used.running_ms.to_string()),
        ("vcpu_ms", used.vcpu_ms.to_string()),
        ("memory_mib_ms", used.memory_mib_ms.to_string()),
        ("cpu_ms", used.cpu_ms.to_string()),
        ("disk_written_bytes", used.disk_written_bytes.to_string()),
        ("net_in_bytes", used.net_in_bytes.to_string()),
        ("net_out_bytes", used.net_out_bytes.to_string()),
        ("backups", used.backups.to_string()),
        ("backup_bytes", used.backup_bytes.to_string()),
        ("plan", text(&had.plan)),
        ("plan_version", had.plan_version.to_string()),
        ("vcpus", had.vcpus.to_string()),
        ("memory_bytes", had.memory_bytes.to_string()),
        ("disk_bytes", had.disk_bytes.to_string()),
        ("snapshots", had.snapshots.to_string()),
        ("ipv4_addresses", had.ipv4_addresses.to_string()),
        ("ipv6_addresses", had.ipv6_addresses.to_string()),
        ("suspended", had.suspended.to_string()),
        ("terminated", had.terminated.to_string()),
        ("add_on_memory_bytes", add_ons.memory_bytes.to_string()),
        ("add_on_disk_bytes", add_ons.disk_bytes.to_string()),
        ("add_on_ipv4_addresses", add_ons.ipv4_addresses.to_string()),
        ("temporary_bytes", had.temporary_bytes.to_string()),
        ("kept_backups", had.kept_backups.to_string()),
        ("traffic_start_time", time(record.traffic_start_time)),
        ("traffic_reset_time", time(record.traffic_reset_time)),
    ]
}

/// A heading, and a row for each line of each statement.
pub(crate) fn statements(all: &[Statement]) -> String {
    let blank = charge_cells(&Statement::default(), &StatementLine::default());
    let rows = all.iter().flat_map(|one| one.lines.iter().map(|line| charge_cells(one, line)));
    let rows: String = rows.map(|row| row.map(|(_, cell)| cell).join(",") + "\r\n").collect();
    blank.map(|(name, _)| name).join(",") + "\r\n" + &rows
}

fn charge_cells(statement: &Statement, line: &StatementLine) -> [(&'static str, String); 21] {
    let price = line.price.clone().unwrap_or_default();
    let time =
        |time: Option<prost_types::Timestamp>| time.map(|it| it.to_string()).unwrap_or_default();
    [
        ("month", statement.month.clone()),
        ("complete", statement.complete.to_string()),
        ("tenant", text(&statement.tenant)),
        ("tenant_create_time", statement.tenant_create_time.unwrap_or_default().to_string()),
        ("external_id", text(&statement.external_id)),
        ("resource", text(&line.resource)),
        ("display_name", text(&line.display_name)),
        ("item", line.item().as_str_name().trim_start_matches("CHARGE_ITEM_").to_lowercase()),
        ("plan", text(&line.plan)),
        ("quantity", line.quantity.clone()),
        ("hours", line.hours.to_string()),
        ("hourly_price", price.hourly),
        ("monthly_price", price.monthly),
        ("amount", line.amount.clone()),
        ("currency", statement.currency.clone()),
        ("sold_by_provider", line.sold_by_provider.to_string()),
        ("start_time", time(line.start_time)),
        ("end_time", time(line.end_time)),
        ("location", text(&line.location)),
        ("corrected_month", line.corrected_month.clone()),
        ("reason", text(&line.reason)),
    ]
}

/// Quotes a field, and prefixes an apostrophe if a spreadsheet would evaluate it as a formula.
fn text(text: &str) -> String {
    let guard = if text.trim_start().starts_with(['=', '+', '-', '@']) { "'" } else { "" };
    format!("\"{guard}{}\"", text.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formulas_and_quotes_are_escaped() {
        let record = UsageRecord { external_id: r#"=SUM("a",1)"#.into(), ..UsageRecord::default() };
        assert!(line(&record).contains(r#","'=SUM(""a"",1)",0,"#), "{}", line(&record));
    }
}
