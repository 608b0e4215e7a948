//! Text output for the plans and results of drains and load balancing.

use std::fmt::Write;
use std::time::SystemTime;

use drover_proto::v1::{
    BalancePlan, Base, DrainEstimate, DrainPlan, MoveState, Operation, OperationKind, PlannedMove,
};
use drover_types::format_size;

use crate::out::{
    human::{enum_name, plural, short, short_or_dash, time, time_of, time_us},
    table::Table,
};

/// The plan of a drain.
pub(crate) fn drain_plan(plan: &DrainPlan) -> String {
    let node = short(&plan.node);
    if plan.moves.is_empty() {
        return format!("{node} has no domains: a drain would only cordon it.\n");
    }
    let blocked = blocked(&plan.moves);
    let going = plan.moves.len() - blocked;
    let mut text = format!("Drain of {node}: {} can move", plural(going, "domain"));
    if blocked > 0 {
        let _ = write!(text, ", {blocked} cannot");
    }
    if going > 0 {
        let expected = time_of(plan.expected_time.as_ref());
        let _ = write!(text, "; about {expected}, {} at a time", plan.parallel_moves.max(1));
    }
    text.push_str(".\n");
    text.push_str(&totals("To send", &plan.moves));
    text.push('\n');
    text.push_str(&moves_planned(&plan.moves));
    text
}

/// The bytes and the saving of all moves, as a line; empty if the controller reports none.
fn totals<'a>(label: &str, moves: impl IntoIterator<Item = &'a PlannedMove>) -> String {
    let add =
        |sum: (u64, u64), line: &PlannedMove| (sum.0 + line.copied_bytes, sum.1 + line.saved_bytes);
    match moves.into_iter().fold((0, 0), add) {
        (0, 0) => String::new(),
        (copied, 0) => format!("{label}: {}.\n", format_size(copied)),
        (copied, saved) => {
            let percent = (saved as f64 * 100.0 / (copied + saved) as f64).floor();
            format!(
                "{label}: {}; saved: {} ({percent} %).\n",
                format_size(copied),
                format_size(saved)
            )
        }
    }
}

fn size_or_dash(bytes: u64) -> String {
    if bytes == 0 { "-".to_owned() } else { format_size(bytes) }
}

/// The bases on a node.
pub(crate) fn bases(bases: &[Base], now: SystemTime) -> String {
    let mut table = Table::new(&["DOMAIN", "ORIGIN", "SIZE", "EXPIRES IN"]);
    for base in bases {
        let end = base.expire_time.and_then(|time| SystemTime::try_from(time).ok());
        table.row(vec![
            short(&base.domain).to_owned(),
            enum_name(base.origin().as_str_name(), "BASE_ORIGIN_"),
            format_size(base.allocated_bytes),
            time(end.and_then(|end| end.duration_since(now).ok()).unwrap_or_default()),
        ]);
    }
    table.render()
}

/// The number of domains in a plan that cannot be migrated.
pub(crate) fn blocked(moves: &[PlannedMove]) -> usize {
    moves.iter().filter(|m| m.state() == MoveState::Blocked).count()
}

/// The number of domains that a finished drain or balance did not migrate.
pub(crate) fn left(moves: &[PlannedMove]) -> usize {
    moves.iter().filter(|m| !matches!(m.state(), MoveState::Moved | MoveState::Skipped)).count()
}

fn moves_planned(moves: &[PlannedMove]) -> String {
    let mut table = Table::new(&["DOMAIN", "MEMORY", "FROM", "TO", "TIME", "REASON"]);
    for planned in moves {
        let cannot = planned.state() == MoveState::Blocked;
        table.row(vec![
            short(&planned.domain).to_owned(),
            format_size(planned.memory_bytes),
            short_or_dash(&planned.from_node),
            if cannot { "cannot move".to_owned() } else { short_or_dash(&planned.to_node) },
            if cannot { "-".to_owned() } else { time_of(planned.expected_time.as_ref()) },
            planned.reason.clone(),
        ]);
    }
    table.render()
}

/// The result of each migration.
pub(crate) fn moves_done(operation: &Operation) -> String {
    let mut table = Table::new(&[
        "DOMAIN", "FROM", "TO", "STATE", "TOTAL", "DOWNTIME", "SENT", "SAVED", "REASON",
    ]);
    let measured = |us| if us == 0 { "-".to_owned() } else { time_us(us) };
    let is_done = |line: &&PlannedMove| line.state() == MoveState::Moved;
    for done in &operation.moves {
        let why = if done.error.is_empty() { &done.reason } else { &done.error };
        let ended = Some(done).filter(is_done);
        table.row(vec![
            short(&done.domain).to_owned(),
            short_or_dash(&done.from_node),
            short_or_dash(&done.to_node),
            match (operation.kind(), done.state()) {
                (OperationKind::PrepareMaintenance, MoveState::Moving) => "copying".to_owned(),
                (OperationKind::PrepareMaintenance, MoveState::Moved) => "copied".to_owned(),
                (_, state) => enum_name(state.as_str_name(), "MOVE_STATE_"),
            },
            measured(done.total_us),
            measured(done.pause_us),
            size_or_dash(ended.map_or(0, |line| line.copied_bytes)),
            size_or_dash(ended.map_or(0, |line| line.saved_bytes)),
            why.clone(),
        ]);
    }
    table.render() + &totals("Sent", operation.moves.iter().filter(is_done))
}

/// The moves that the balancer proposes.
pub(crate) fn balance_plan(plan: &BalancePlan) -> String {
    let mut text = match plan.moves.len() {
        0 => "Nothing to move.\n".to_owned(),
        count => format!(
            "{} would relieve contention.\n\n{}",
            plural(count, "migration"),
            moves_planned(&plan.moves)
        ),
    };
    for remark in &plan.remarks {
        let _ = writeln!(text, "- {remark}");
    }
    text
}

/// Whether each node could be drained, followed by the obstacles.
pub(crate) fn drain_estimates(estimates: &[DrainEstimate]) -> String {
    let mut table =
        Table::new(&["NODE", "DOMAINS", "DRAINABLE", "COPIED", "TIME", "BUSIEST TARGET"]);
    let mut obstacles = String::new();
    for estimate in estimates {
        let node = short(&estimate.node);
        let moves = estimate.domain_count > estimate.blocked_count;
        let if_moves = |text: String| if moves { text } else { "-".to_owned() };
        table.row(vec![
            node.to_owned(),
            estimate.domain_count.to_string(),
            match estimate.blocked_count {
                0 => "yes".to_owned(),
                count => format!("no, {count} blocked"),
            },
            if_moves(format_size(estimate.copied_bytes)),
            if_moves(time_of(estimate.expected_time.as_ref())),
            if_moves(format!("{} % load", estimate.destination_load_percent)),
        ]);
        if !estimate.obstacle.is_empty() {
            let _ = write!(obstacles, "\n{node}: {}\n", estimate.obstacle);
        }
    }
    table.render() + &obstacles
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(domain: &str, state: MoveState) -> PlannedMove {
        let mut planned = PlannedMove {
            domain: format!("domains/{domain}"),
            from_node: "nodes/host1".to_owned(),
            memory_bytes: 256 << 20,
            ..PlannedMove::default()
        };
        planned.set_state(state);
        planned
    }

    /// The plan shows destinations, estimated times and blockers.
    #[test]
    fn a_drain_plan_is_formatted() {
        let mut web = planned("web1", MoveState::Planned);
        web.to_node = "nodes/host2".to_owned();
        web.reason = "best fit".to_owned();
        (web.copied_bytes, web.saved_bytes) = (1 << 30, 9 << 30);
        web.expected_time = Some(prost_types::Duration { seconds: 4, nanos: 200_000_000 });
        let mut db = planned("db1", MoveState::Blocked);
        db.reason = "its drain policy is stay".to_owned();
        let plan = DrainPlan {
            node: "nodes/host1".to_owned(),
            moves: vec![web, db],
            expected_time: Some(prost_types::Duration { seconds: 5, nanos: 0 }),
            parallel_moves: 2,
        };
        let expected = "\
Drain of host1: 1 domain can move, 1 cannot; about 5.0 s, 2 at a time.
To send: 1 GiB; saved: 9 GiB (90 %).

DOMAIN   MEMORY    FROM    TO            TIME    REASON
web1     256 MiB   host1   host2         4.2 s   best fit
db1      256 MiB   host1   cannot move   -       its drain policy is stay
";
        assert_eq!(drain_plan(&plan), expected);
        assert_eq!(blocked(&plan.moves), 1);
    }
}
