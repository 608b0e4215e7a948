//! Text output for a domain's metrics and its diagnosis.

use std::fmt::Write;

use drover_proto::v1::{CpuCredits, DiagnosisCheck, MetricsPoint, Verdict};
use drover_types::format_size;

use crate::out::table::Table;

const CSV_HEADING: &str = "time,cpu_percent,memory_bytes,disk_read_bytes_per_second,\
    disk_write_bytes_per_second,net_in_bytes_per_second,net_out_bytes_per_second,\
    net_in_packets_per_second,net_out_packets_per_second\r\n";

pub(crate) fn metrics(points: &[MetricsPoint]) -> String {
    let mut headings = vec![
        "TIME",
        "CPU",
        "MEMORY",
        "READ/S",
        "WRITE/S",
        "IN/S",
        "OUT/S",
        "PKT-IN/S",
        "PKT-OUT/S",
    ];
    let has_credits = points.iter().any(|point| point.cpu_credit_seconds.is_some());
    headings.extend(has_credits.then_some("CREDITS"));
    let mut table = Table::new(&headings);
    for point in points {
        let cpu = format!("{:.1}%", point.cpu_percent);
        let (mut row, balance) = (cells(point, cpu, format_size), point.cpu_credit_seconds);
        row.extend(
            has_credits.then(|| balance.map(|left| format!("{left} s")).unwrap_or_default()),
        );
        table.row(row);
    }
    table.render()
}

/// RFC 4180. No cell needs quotes.
pub(crate) fn metrics_csv(points: &[MetricsPoint]) -> String {
    let line = |point: &MetricsPoint| {
        cells(point, point.cpu_percent.to_string(), |bytes| bytes.to_string()).join(",") + "\r\n"
    };
    std::iter::once(CSV_HEADING.to_owned()).chain(points.iter().map(line)).collect()
}

fn cells(point: &MetricsPoint, cpu: String, size: fn(u64) -> String) -> Vec<String> {
    vec![
        point.time.unwrap_or_default().to_string(),
        cpu,
        size(point.memory_bytes),
        size(point.disk_read_bytes_per_second),
        size(point.disk_write_bytes_per_second),
        size(point.net_in_bytes_per_second),
        size(point.net_out_bytes_per_second),
        point.net_in_packets_per_second.to_string(),
        point.net_out_packets_per_second.to_string(),
    ]
}

/// Empty without credits.
pub(super) fn cpu_credits(credits: Option<CpuCredits>, balance: Option<u32>) -> String {
    let Some(CpuCredits { baseline_percent, budget_seconds }) = credits else {
        return String::new();
    };
    let left = balance.map(|seconds| format!(", {seconds} left")).unwrap_or_default();
    format!("baseline {baseline_percent} % of one CPU, budget {budget_seconds} CPU seconds{left}")
}

pub(crate) fn diagnosis(checks: &[DiagnosisCheck]) -> String {
    let mut text = String::new();
    for check in checks {
        let verdict = match check.verdict() {
            Verdict::Error => "error",
            Verdict::Warning => "warning",
            Verdict::Unspecified => "unknown",
            Verdict::Ok => "ok",
        };
        // A message can contain the reason that the provider gave for a suspension.
        let _ = writeln!(text, "{verdict:<8} {}", check.message.replace(char::is_control, " "));
        if !check.advice.is_empty() {
            let _ = writeln!(text, "{:<8} hint: {}", "", check.advice);
        }
    }
    let has = |verdict: Verdict| checks.iter().any(|check| check.verdict() == verdict);
    if has(Verdict::Error) || has(Verdict::Warning) {
        return text;
    }
    text += if has(Verdict::Unspecified) {
        "Some checks could not be made, and the others found no cause.\n"
    } else {
        "No cause was found. Check that the service is running, and that no firewall inside the \
         server blocks it.\n"
    };
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_csv_columns_are_in_the_order_of_the_heading() {
        let point = MetricsPoint {
            time: Some(prost_types::Timestamp { seconds: 60, nanos: 0 }),
            cpu_percent: 1.25,
            memory_bytes: 2 << 20,
            disk_read_bytes_per_second: 3,
            disk_write_bytes_per_second: 4,
            net_in_bytes_per_second: 5,
            net_out_bytes_per_second: 6,
            net_in_packets_per_second: 7,
            net_out_packets_per_second: 8,
            cpu_credit_seconds: None,
        };
        let line = "1970-01-01T00:01:00Z,1.25,2097152,3,4,5,6,7,8\r\n";
        assert_eq!(metrics_csv(&[point]), format!("{CSV_HEADING}{line}"));
        assert!(metrics(&[point]).contains(&format_size(2 << 20)));
        assert!(
            metrics(&[MetricsPoint { cpu_credit_seconds: Some(90), ..point }]).contains("90 s")
        );
    }

    #[test]
    fn a_diagnosis_shows_advice_or_states_that_no_cause_was_found() {
        let mut check = DiagnosisCheck { message: "A\x1b[2J.".into(), ..Default::default() };
        assert!(diagnosis(&[check.clone()]).starts_with("unknown  A [2J.\nSome checks could not"));
        check.set_verdict(Verdict::Ok);
        assert!(diagnosis(&[check.clone()]).contains("No cause was found."));
        check.set_verdict(Verdict::Error);
        check.advice = "Start it.".into();
        assert_eq!(diagnosis(&[check]), "error    A [2J.\n         hint: Start it.\n");
    }
}
