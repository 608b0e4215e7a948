//! The report of `vpsctl node verify`, and the evaluation of its measurements.

use drover_proto::v1::{Finding, MigrationReport, Node, Verdict};
use drover_test_guest::protocol::{CheckResult, Status};
use drover_types::format_size;
use serde_json::{Value, json};

use super::guest::ClockOffset;
use crate::error::Error;
use crate::out::human::{short, time_us};
use crate::out::{json, pages};

pub(super) const REPORT_BUG: &str =
    "see journalctl -u drover-agent on the node; to report a bug, attach that log and this report";
/// Linux may set its clock from a source with a resolution of one second.
const OFFSET_SECONDS_MAX: f64 = 2.0;
/// Allows for NTP slewing this machine's clock during the test.
const DRIFT_SECONDS_MAX: f64 = 0.25;

#[derive(Default)]
pub(super) struct Report {
    /// The node under test, then the migration's destination.
    pub(super) nodes: Vec<Node>,
    pub(super) findings: Vec<Finding>,
    /// The end of the guest's console output, if the test ended early.
    pub(super) console: Vec<String>,
}

impl Report {
    pub(super) fn errors(&self) -> usize {
        self.findings.iter().filter(|finding| finding.verdict() == Verdict::Error).count()
    }

    pub(super) fn json(&self) -> Result<String, Error> {
        let report = json!({
            "nodes": self.nodes.iter().map(json::view).collect::<Result<Value, _>>()?,
            "findings": self.findings.iter().map(json::view).collect::<Result<Value, _>>()?,
            "console": self.console,
        });
        Ok(format!("{report:#}\n"))
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        for node in &self.nodes {
            let cpu = node.cpu_model.clone().unwrap_or_default();
            text += &format!(
                "{}: Drover {}, Linux {}, CPU {} {:#x} at {} MHz, {} TSC scaling\n",
                short(&node.name),
                node.agent_version,
                node.kernel_version,
                cpu.vendor,
                cpu.signature,
                cpu.tsc_khz / 1000,
                if cpu.tsc_scaling { "with" } else { "without" }
            );
        }
        if !self.console.is_empty() {
            text += &format!("\nThe guest's console:\n  {}\n", self.console.join("\n  "));
        }
        format!("{text}\n{}", pages::findings(&self.findings, true))
    }
}

/// A result that is missing is an error: a kernel message, as a fault causes one, can garble its line.
pub(super) fn guest_checks(results: Vec<CheckResult>, expected: &[&str]) -> Vec<Finding> {
    let is_missing = |check: &&&str| results.iter().all(|result| result.check != **check);
    let missing = expected.iter().filter(is_missing).map(|check| {
        Finding::new(check, "the guest's result did not arrive".to_owned()).fail(REPORT_BUG)
    });
    let missing = Vec::from_iter(missing);
    results.into_iter().map(guest_check).chain(missing).collect()
}

fn guest_check(result: CheckResult) -> Finding {
    let advice = match result.check.as_str() {
        "network" => "check the bridge's MTU, and that the host's firewall passes bridged IPv6",
        "gateway" => {
            "check the network's gateway, the bridge's uplink, and that the switch accepts guests' \
             MAC addresses"
        }
        _ => REPORT_BUG,
    };
    Finding::new(&result.check, result.message)
        .warn_if(result.status == Status::Warning, advice)
        .fail_if(result.status == Status::Error, advice)
}

pub(super) fn migration(report: &MigrationReport) -> Finding {
    let message = format!(
        "from {} in {}, {} sent, downtime {}",
        short(&report.from_node),
        time_us(report.total_us),
        format_size(report.bytes_sent),
        time_us(report.pause_us)
    );
    Finding::new("migration", message)
}

/// Only a difference that the round trip times cannot explain counts.
pub(super) fn time(at_boot: ClockOffset, now: ClockOffset) -> Finding {
    let (drift, uncertainty) = (now.ahead - at_boot.ahead, now.uncertainty + at_boot.uncertainty);
    let message = format!(
        "{:+.3} s from this machine's clock; drift since boot {drift:+.3} s ± {uncertainty:.3} s",
        now.ahead
    );
    let advice = "check that this machine and the nodes synchronise their clocks with NTP";
    Finding::new("time", message)
        .warn_if(now.ahead.abs() - now.uncertainty > OFFSET_SECONDS_MAX, advice)
        .fail_if(drift.abs() - uncertainty > DRIFT_SECONDS_MAX, REPORT_BUG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_and_a_missing_result_are_errors() {
        let result =
            |check: &str, status| CheckResult { status, check: check.into(), message: "-".into() };
        let results = vec![result("cpu", Status::Ok), result("memory", Status::Error)];
        let findings = guest_checks(results, &["cpu", "memory", "disk"]);
        let verdicts = Vec::from_iter(findings.iter().map(|one| (&*one.check, one.verdict())));
        let expected = [("cpu", Verdict::Ok), ("memory", Verdict::Error), ("disk", Verdict::Error)];
        assert_eq!(verdicts, expected);
        assert_eq!(Report { findings, ..Report::default() }.errors(), 2);
    }

    #[test]
    fn drift_fails_an_offset_warns_and_a_slow_connection_does_neither() {
        let verdict = |at_boot, now, uncertainty| {
            let offset = |ahead| ClockOffset { ahead, uncertainty };
            time(offset(at_boot), offset(now)).verdict()
        };
        assert_eq!(verdict(0.5, 0.6, 0.01), Verdict::Ok);
        assert_eq!(verdict(0.5, -0.5, 0.01), Verdict::Error);
        assert_eq!(verdict(-60.0, -60.0, 0.01), Verdict::Warning);
        assert_eq!(verdict(0.0, 3.0, 2.0), Verdict::Ok);
    }
}
