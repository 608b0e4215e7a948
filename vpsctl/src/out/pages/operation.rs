//! Text output for operations and migration reports.

use std::time::SystemTime;

use drover_proto::v1::{MigrationReport, Operation, OperationKind, OperationState};
use drover_types::format_size;

use super::{Page, moves::moves_done};
use crate::out::{
    human::{
        age, count, elapsed, enum_name, operation_title, or_dash, plural, short, short_or_dash,
        time, time_of, time_us,
    },
    table::Table,
};

/// The operations, as the controller orders them.
pub(crate) fn operations(operations: &[Operation], now: SystemTime) -> String {
    let mut table =
        Table::new(&["ID", "ACTION", "STATE", "PROGRESS", "AGE", "DURATION", "MESSAGE"]);
    for operation in operations {
        table.row(vec![
            short(&operation.name).to_owned(),
            operation_title(operation),
            enum_name(operation.state().as_str_name(), "OPERATION_STATE_"),
            format!("{}%", operation.progress_percent),
            age(operation.create_time.as_ref(), now),
            took(operation, now).unwrap_or_else(|| "-".to_owned()),
            operation_message(operation),
        ]);
    }
    table.render()
}

fn operation_message(operation: &Operation) -> String {
    match &operation.error {
        Some(error) if error.reason.is_empty() => error.message.clone(),
        Some(error) => format!("{} ({})", error.message, error.reason),
        None => operation.status_message.clone(),
    }
}

/// The duration of a finished operation.
fn took(operation: &Operation, now: SystemTime) -> Option<String> {
    let whole = elapsed(operation.create_time.as_ref(), now)?;
    let since_end = elapsed(Some(operation.finish_time.as_ref()?), now)?;
    Some(time(whole.saturating_sub(since_end)))
}

/// One operation, with the report or the moves that it has.
pub(crate) fn operation(operation: &Operation, now: SystemTime) -> String {
    let mut page = Page::default();
    page.line("operation", short(&operation.name));
    page.line("action", &operation_title(operation));
    let state = enum_name(operation.state().as_str_name(), "OPERATION_STATE_");
    page.line("state", &format!("{state}, {}%", operation.progress_percent));
    page.line("message", &operation_message(operation));
    if let Some(left) = &operation.time_left {
        page.line("time left", &format!("about {}", time_of(Some(left))));
    }
    if operation.finish_time.is_none() {
        // Older controllers do not report whether an operation is cancellable.
        page.line(
            "cancel",
            match (operation.cancel_requested, operation.cancellable) {
                (true, _) => "requested",
                (false, true) => "possible",
                (false, false) => "",
            },
        );
    }
    page.line("backup", short(&operation.backup));
    page.line("part of", short(&operation.parent));
    page.line("started", &format!("{} ago", age(operation.create_time.as_ref(), now)));
    page.line("duration", &took(operation, now).unwrap_or_default());
    if operation.resumed_count > 0 {
        page.line("resumed", &format!("{}, by a new leader", times(operation.resumed_count)));
    }
    if let Some(report) = operation.migration.as_ref().filter(|_| has_report(operation)) {
        page.text.push('\n');
        page.text.push_str(&migration(&operation.target, report));
    }
    if !operation.moves.is_empty() {
        page.text.push('\n');
        page.text.push_str(&moves_done(operation));
    }
    page.text
}

/// Whether the operation has live migration statistics. An offline migration has none.
pub(crate) fn has_report(operation: &Operation) -> bool {
    operation.migration.as_ref().is_some_and(|report| match operation.state() {
        OperationState::Succeeded => report.memory_bytes > 0,
        OperationState::Cancelled => false,
        _ => report.bytes_sent > 0 && report.memory_bytes > 0,
    })
}

fn times(number: u32) -> String {
    plural(number as usize, "time")
}

/// A migration report: data sent, transfer rate, and a breakdown of the downtime.
pub(crate) fn migration(domain: &str, report: &MigrationReport) -> String {
    let mut page = Page::default();
    let phase = enum_name(report.phase().as_str_name(), "MIGRATION_PHASE_");
    let (from, to) = (short_or_dash(&report.from_node), short_or_dash(&report.to_node));
    page.line("migration", &format!("{} from {from} to {to}, {phase}", short(domain)));
    page.line("total time", &time_us(report.total_us));
    let sent = format!(
        "{} for {} of memory in {}: {} pages, {} zero pages skipped",
        format_size(report.bytes_sent),
        format_size(report.memory_bytes),
        plural(report.rounds as usize, "round"),
        count(report.pages_sent),
        count(report.zero_pages),
    );
    page.line("sent", &sent);
    let why = enum_name(&report.stop_reason, "");
    let rate = format!(
        "{}/s, pre-copy ended: {}",
        format_size(report.rate_bytes_per_second),
        or_dash(&why)
    );
    page.line("rate", &rate);
    page.line("disks", &disks_text(report));
    page.line("saved", &saving_text(report));
    if report.throttled_us > 0 {
        let percent = report.throttle_percent;
        page.line("throttled", &format!("{}, by up to {percent} %", time_us(report.throttled_us)));
    }
    if report.writes_paced_us > 0 {
        page.line("disk writes", &format!("paced for {}", time_us(report.writes_paced_us)));
    }
    page.line("downtime", &time_us(report.pause_us));
    for (part, us) in [
        ("stop the vCPUs and devices", report.pause_stop_us),
        ("send the remaining pages", report.pause_memory_us),
        ("transfer the device state", report.pause_state_us),
        ("hand over and resume", report.pause_commit_us),
    ] {
        page.line("", &format!("{:>9}  {part}", time_us(us)));
    }
    page.text
}

/// `9 GiB already on the destination, 1 GiB by compression`; empty if nothing was saved.
fn saving_text(report: &MigrationReport) -> String {
    let parts = [
        (report.disk_reused_bytes, "already on the destination"),
        (report.compression_saved_bytes, "by compression"),
    ];
    let parts = parts.into_iter().filter(|(bytes, _)| *bytes > 0);
    Vec::from_iter(parts.map(|(bytes, how)| format!("{} {how}", format_size(bytes)))).join(", ")
}

/// `3.2 GiB of 10 GiB in 4 rounds, 7 GiB of zeros skipped`; empty if no disk was copied.
fn disks_text(report: &MigrationReport) -> String {
    if report.disk_bytes_total == 0 {
        return String::new();
    }
    let rounds = plural(report.disk_rounds as usize, "round");
    format!(
        "{} of {} in {rounds}, {} of zeros skipped",
        format_size(report.disk_bytes_sent),
        format_size(report.disk_bytes_total),
        format_size(report.disk_zero_bytes),
    )
}

/// A one-line summary of a successful operation.
pub(crate) fn done(operation: &Operation, now: SystemTime) -> String {
    let (target, backup) = (short(&operation.target), short(&operation.backup));
    let what = match operation.kind() {
        OperationKind::StartDomain => format!("{target} is started"),
        OperationKind::StopDomain => format!("{target} is stopped"),
        OperationKind::DeleteDomain => format!("{target} is deleted"),
        OperationKind::MigrateDomain => {
            let report = operation.migration.clone().unwrap_or_default();
            let to = short(&report.to_node);
            match report.disk_bytes_total {
                0 => format!("{target} was migrated offline to {to}"),
                bytes => format!(
                    "{target} was migrated offline to {to}, with {} of disks{}",
                    format_size(bytes),
                    match saving_text(&report).as_str() {
                        "" => String::new(),
                        saving =>
                            format!("; sent {}, saved {saving}", format_size(report.bytes_sent)),
                    }
                ),
            }
        }
        // The message states when the new size applies and whether filesystems were grown.
        OperationKind::ResizeDomain => match operation.status_message.as_str() {
            "" | "done" => format!("{target} is resized"),
            words => format!("{target}: {words}"),
        },
        OperationKind::ReinstallDomain => format!("{target} is reinstalled"),
        OperationKind::RescueDomain => format!("{target} is running in rescue mode"),
        OperationKind::EndRescue => format!("{target} has left rescue mode"),
        OperationKind::SaveDomain => format!("{target} is saved"),
        OperationKind::CreateSnapshot => format!("created a snapshot of {target}"),
        OperationKind::RestoreSnapshot => {
            format!("restored the disks of {target} from the snapshot")
        }
        OperationKind::CaptureImage => format!("captured an image of {target}"),
        OperationKind::CreateVolume => format!("{target} is created"),
        OperationKind::UpdateResource => format!("{target} is updated"),
        OperationKind::CreateBackup => format!("created backup {backup} of {target}"),
        OperationKind::RestoreBackup => format!("restored backup {backup} to {target}"),
        OperationKind::VerifyBackup => format!("backup {backup} is intact"),
        OperationKind::BalanceCluster if operation.moves.is_empty() => {
            return "nothing to move; --dry-run shows why\n".to_owned();
        }
        _ => format!("{}: done", operation_title(operation)),
    };
    match took(operation, now) {
        Some(took) => format!("{what} (took {took})\n"),
        None => format!("{what}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The downtime is broken down into one line per step.
    #[test]
    fn a_migration_report_breaks_down_the_downtime() {
        let mut report = MigrationReport {
            from_node: "nodes/host1".to_owned(),
            to_node: "nodes/host2".to_owned(),
            rounds: 3,
            memory_bytes: 128 << 20,
            bytes_sent: 140 << 20,
            pages_sent: 35_840,
            zero_pages: 12_000,
            rate_bytes_per_second: 100 << 20,
            total_us: 1_800_000,
            pause_us: 30_000,
            pause_stop_us: 1_000,
            pause_memory_us: 12_000,
            pause_state_us: 10_000,
            pause_commit_us: 7_000,
            stop_reason: "CONVERGED".to_owned(),
            disk_bytes_total: 10 << 30,
            disk_bytes_sent: 3 << 30,
            disk_zero_bytes: 7 << 30,
            disk_rounds: 4,
            ..MigrationReport::default()
        };
        report.set_phase(drover_proto::v1::MigrationPhase::Done);
        let text = migration("domains/web1", &report);
        for line in [
            "migration     web1 from host1 to host2, done",
            "total time    1.8 s",
            "sent          140 MiB for 128 MiB of memory in 3 rounds: 35,840 pages, 12,000 zero pages skipped",
            "rate          100 MiB/s, pre-copy ended: converged",
            "disks         3 GiB of 10 GiB in 4 rounds, 7 GiB of zeros skipped",
            "downtime      30.0 ms",
            "                12.0 ms  send the remaining pages",
        ] {
            assert!(text.lines().any(|l| l == line), "no \"{line}\" in\n{text}");
        }
    }
}
