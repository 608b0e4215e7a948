//! Operation progress on stderr: bars on a terminal, otherwise one line per phase and an occasional
//! update during a long phase.

use std::{
    collections::BTreeMap,
    io::IsTerminal,
    time::{Duration, Instant},
};

use drover_proto::v1::{
    MigrationPhase, MigrationReport, MoveState, Operation, OperationKind, OperationState,
    PlannedMove,
};
use drover_types::format_size;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use crate::out::human::{enum_name, operation_title, short, short_or_dash, time_of, time_us};

/// The minimum time between two lines about the same phase, when stderr is not a terminal.
pub(crate) const LINE_INTERVAL: Duration = Duration::from_secs(30);

/// Shows one operation until it is dropped.
pub(crate) enum Progress {
    /// On a terminal: one bar for the operation and one for each move.
    Bars(Bars),
    /// Otherwise: one line per phase.
    Lines(Lines),
}

impl Progress {
    /// Bars when stderr is a terminal.
    pub(crate) fn new() -> Self {
        if std::io::stderr().is_terminal() {
            Self::Bars(Bars::default())
        } else {
            Self::Lines(Lines::default())
        }
    }

    /// Shows the operation as it is now.
    pub(crate) fn update(&mut self, operation: &Operation) {
        match self {
            Self::Bars(bars) => bars.update(operation),
            Self::Lines(lines) => {
                for line in lines.changes(operation, Instant::now()) {
                    eprintln!("{line}");
                }
            }
        }
    }

    /// Prints a line without disturbing the bars.
    pub(crate) fn note(&self, text: &str) {
        match self {
            Self::Bars(bars) => bars.group.suspend(|| eprintln!("{text}")),
            Self::Lines(_) => eprintln!("{text}"),
        }
    }
}

/// The current step of the operation, with a migration's numbers.
fn current_step(operation: &Operation) -> String {
    let mut text = operation.status_message.clone();
    if let Some(report) = &operation.migration {
        let numbers = migration_numbers(report);
        if !numbers.is_empty() {
            text = if text.is_empty() { numbers } else { format!("{text} ({numbers})") };
        }
    }
    if text.is_empty() {
        text = enum_name(operation.state().as_str_name(), "OPERATION_STATE_");
    }
    text + &time_left(operation)
}

fn time_left(operation: &Operation) -> String {
    operation
        .time_left
        .map(|left| format!(", about {} left", time_of(Some(&left))))
        .unwrap_or_default()
}

fn migration_numbers(report: &MigrationReport) -> String {
    match report.phase() {
        MigrationPhase::Copying if report.rounds > 0 => format!(
            "round {}, {} sent, {} left",
            report.rounds,
            format_size(report.bytes_sent),
            format_size(report.remaining_bytes)
        ),
        MigrationPhase::CopyingDisks if report.disk_bytes_total > 0 => format!(
            "disk round {}, {} sent, {} left",
            report.disk_rounds,
            format_size(report.disk_bytes_sent),
            format_size(report.disk_remaining_bytes)
        ),
        _ => String::new(),
    }
}

/// `moved host1 -> host2 in 3.2 s, downtime 45.1 ms`.
fn move_text(kind: OperationKind, planned: &PlannedMove) -> String {
    let (from, to) = (short_or_dash(&planned.from_node), short_or_dash(&planned.to_node));
    let why = if planned.error.is_empty() { &planned.reason } else { &planned.error };
    let is_copy = kind == OperationKind::PrepareMaintenance;
    match planned.state() {
        MoveState::Planned if is_copy => format!("waiting to copy its disks to {to}"),
        MoveState::Moving if is_copy => format!("copying its disks to {to}"),
        MoveState::Moved if is_copy => {
            format!("copied its disks to {to}, sent {}", format_size(planned.copied_bytes))
        }
        MoveState::Failed if is_copy => format!("failed to copy its disks to {to}: {why}"),
        MoveState::Planned | MoveState::Unspecified => format!("waiting to move {from} -> {to}"),
        MoveState::Moving => format!("moving {from} -> {to}"),
        // An offline migration has no timings.
        MoveState::Moved if planned.total_us == 0 => format!("moved {from} -> {to}"),
        MoveState::Moved => format!(
            "moved {from} -> {to} in {}, downtime {}",
            time_us(planned.total_us),
            time_us(planned.pause_us)
        ),
        MoveState::Blocked => format!("cannot move: {why}"),
        MoveState::Failed => format!("failed to move {from} -> {to}: {why}"),
        MoveState::Skipped => format!("skipped: {why}"),
    }
}

/// A status message without its percentages. The API has no separate field for the phase: agents
/// report progress within the text, as in "copying the image, 40 %".
fn phase(message: &str) -> String {
    let is_figure = |c: char| c.is_ascii_digit() || c == '.';
    message
        .split_inclusive('%')
        .map(|part| match part.strip_suffix('%') {
            Some(text) => text.trim_end().trim_end_matches(is_figure).trim_end_matches([',', ' ']),
            None => part,
        })
        .collect()
}

/// The last printed state, used to suppress repeated lines.
#[derive(Default)]
pub(crate) struct Lines {
    /// The phase of the last status line, and when that line was printed.
    last: Option<(String, Instant)>,
    moves: BTreeMap<String, String>,
}

impl Lines {
    /// The lines to print for this update.
    fn changes(&mut self, operation: &Operation, now: Instant) -> Vec<String> {
        let mut lines = Vec::new();
        for planned in &operation.moves {
            let text = move_text(operation.kind(), planned);
            if self.moves.get(&planned.domain) != Some(&text) {
                lines.push(format!("{}: {text}", short(&planned.domain)));
                self.moves.insert(planned.domain.clone(), text);
            }
        }
        let message = match operation.status_message.as_str() {
            // Only the operation's name is known so far.
            "" if operation.state() == OperationState::Unspecified => return lines,
            // "running" would read as the state of the domain.
            "" if operation.state() == OperationState::Running => "in progress".to_owned(),
            "" => enum_name(operation.state().as_str_name(), "OPERATION_STATE_"),
            message => message.to_owned(),
        };
        let phase = phase(&message);
        let is_due = self.last.as_ref().is_none_or(|(last, printed)| {
            *last != phase || now.duration_since(*printed) >= LINE_INTERVAL
        });
        if operation.finish_time.is_none() && is_due {
            // Two different percentages on one line would be confusing.
            let percent = match message.contains('%') {
                true => String::new(),
                false => format!(" ({}%{})", operation.progress_percent, time_left(operation)),
            };
            lines.push(format!("{}: {message}{percent}", operation_title(operation)));
            self.last = Some((phase, now));
        }
        lines
    }
}

/// Terminal progress bars, cleared on drop.
#[derive(Default)]
pub(crate) struct Bars {
    group: MultiProgress,
    whole: Option<ProgressBar>,
    moves: BTreeMap<String, ProgressBar>,
}

/// The redraw interval.
pub(crate) const TICK: Duration = Duration::from_millis(200);

pub(crate) fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template)
        .unwrap_or_else(|_| ProgressStyle::default_bar())
        .progress_chars("=> ")
}

impl Bars {
    fn update(&mut self, operation: &Operation) {
        let whole = self.whole.get_or_insert_with(|| {
            let bar = self.group.add(ProgressBar::new(100));
            bar.set_style(style("{spinner} {prefix} [{bar:20}] {pos:>3}% {elapsed} {wide_msg}"));
            bar.enable_steady_tick(TICK);
            bar
        });
        whole.set_prefix(operation_title(operation));
        whole.set_position(u64::from(operation.progress_percent));
        whole.set_message(crate::out::escape::escape(&current_step(operation)).into_owned());
        let width = operation.moves.iter().map(|m| short(&m.domain).chars().count()).max();
        for planned in &operation.moves {
            let bar = self.moves.entry(planned.domain.clone()).or_insert_with(|| {
                let bar = self.group.add(ProgressBar::new(100));
                bar.set_style(style("  {prefix} [{bar:20}] {pos:>3}% {wide_msg}"));
                bar
            });
            let name = short(&planned.domain);
            bar.set_prefix(format!("{name:<0$}", width.unwrap_or(0)));
            let percent = match planned.state() {
                MoveState::Moved => 100,
                _ => u64::from(planned.progress_percent),
            };
            bar.set_position(percent);
            bar.set_message(
                crate::out::escape::escape(&move_text(operation.kind(), planned)).into_owned(),
            );
        }
    }
}

impl Drop for Bars {
    fn drop(&mut self) {
        for bar in self.moves.values().chain(&self.whole) {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_proto::v1::OperationKind;

    fn drain(state: MoveState, percent: u32) -> Operation {
        let mut planned = PlannedMove {
            domain: "domains/web1".to_owned(),
            from_node: "nodes/host1".to_owned(),
            to_node: "nodes/host2".to_owned(),
            progress_percent: percent,
            total_us: 3_200_000,
            pause_us: 45_100,
            ..PlannedMove::default()
        };
        planned.set_state(state);
        let mut operation = Operation {
            target: "nodes/host1".to_owned(),
            status_message: "1 of 1 moves".to_owned(),
            moves: vec![planned],
            ..Operation::default()
        };
        operation.set_kind(OperationKind::DrainNode);
        operation
    }

    #[test]
    fn percentages_print_a_line_per_phase_and_rarely_within_one() {
        let (mut lines, start) = (Lines::default(), Instant::now());
        let mut operation = Operation { name: "op".to_owned(), ..Operation::default() };
        let mut printed = Vec::new();
        // Disk 0 takes 50 s, and disk 1 takes 10 s.
        for (disk, start_ms, step_ms) in [(0, 0, 500), (1, 50_000, 100)] {
            for percent in 0..=100 {
                operation.status_message = format!("copying disk {disk}, {percent} %");
                let now = start + Duration::from_millis(start_ms + percent * step_ms);
                printed.extend(lines.changes(&operation, now));
            }
        }
        assert_eq!(
            printed,
            ["op: copying disk 0, 0 %", "op: copying disk 0, 60 %", "op: copying disk 1, 0 %"]
        );
        assert_eq!(
            phase("a: from host1, 7%; b: from host2, 12.5 %"),
            "a: from host1; b: from host2"
        );
    }

    /// A log gets each step of each domain once, not each percent.
    #[test]
    fn each_step_is_printed_once() {
        let (mut lines, now) = (Lines::default(), Instant::now());
        assert_eq!(
            lines.changes(&drain(MoveState::Moving, 1), now),
            ["web1: moving host1 -> host2", "drain node host1: 1 of 1 moves (0%)"]
        );
        assert!(lines.changes(&drain(MoveState::Moving, 50), now).is_empty());
        assert_eq!(
            lines.changes(&drain(MoveState::Moved, 100), now),
            ["web1: moved host1 -> host2 in 3.2 s, downtime 45.1 ms"]
        );
        assert!(lines.changes(&drain(MoveState::Moved, 100), now).is_empty());
    }
}
