//! Whether a node could be drained now, and how long that would take.

use drover_proto::v1::{DrainEstimate, MigrationLimits};
use drover_types::NodeId;

use super::propose_drain;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::{duration, ms};

/// Summarises the plan of a drain with default limits.
///
/// # Errors
/// The node does not exist.
pub fn estimate_drain(cx: &Context<'_>, node: &NodeId) -> Result<DrainEstimate, Refusal> {
    let plan = propose_drain(cx, node, &MigrationLimits::default())?;
    let blocked = || plan.moves.iter().filter(|line| line.is_blocked());
    let obstacle = blocked().next().map(|line| format!("{}: {}", line.domain.name(), line.reason));
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let level = plan.moves.iter().map(|line| line.destination_level).fold(0.0, f64::max);
    Ok(DrainEstimate {
        node: node.name(),
        domain_count: count(plan.moves.len()),
        blocked_count: count(blocked().count()),
        obstacle: obstacle.unwrap_or_default(),
        copied_bytes: plan.moves.iter().map(|line| line.size.bytes()).sum(),
        expected_time: Some(duration(ms(plan.expected_time))),
        destination_load_percent: (level * 100.0).round() as u32,
    })
}
