//! Usage records as CSV (RFC 4180).

use drover_proto::v1::UsageRecord;

pub(crate) fn heading() -> String {
    cells(&UsageRecord::default()).map(|(name, _)| name).join(",") + "\r\n"
}

pub(crate) fn line(record: &UsageRecord) -> String {
    cells(record).map(|(_, cell)| cell).join(",") + "\r\n"
}

fn cells(record: &UsageRecord) -> [(&'static str, String); 24] {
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
