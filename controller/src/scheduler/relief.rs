//! Plans the migrations that relieve a node's memory pressure.

use std::collections::{BTreeMap, BTreeSet};

use drover_types::{DomainId, NodeId, format_size};

use super::balance::{BalanceMove, bytes_to_copy, moves_of};
use super::place::{PlaceOptions, Strategy, choose};
use super::unit::Unit;
use super::view::{ClusterView, Mobility};

/// The node is measured again after this many migrations.
const MOVES_MAX: usize = 4;

/// Chooses domains whose `resident` memory adds up to `shortfall_bytes`, and allocates them on
/// their destinations in `view`. Those that free the most memory per copied byte go first, and
/// those in `tried` last, so that a domain that fails to migrate does not hold up the others.
pub fn plan_relief(
    view: &mut ClusterView,
    from: &NodeId,
    resident: &BTreeMap<DomainId, u64>,
    tried: &BTreeSet<DomainId>,
    mut shortfall_bytes: u64,
) -> Vec<BalanceMove> {
    let domains = std::mem::take(&mut view.domains);
    let frees = |unit: &Unit<'_>| unit.0.iter().filter_map(|one| resident.get(one.0)).sum::<u64>();
    let running = domains.iter().filter(|(_, domain)| {
        domain.node.as_ref() == Some(from) && domain.mobility == Mobility::Live
    });
    let mut units: Vec<_> = running.map(|first| Unit::of(&domains, view, first)).collect();
    units.retain(|unit| frees(unit) > 0 && unit.0.iter().all(|(_, domain)| domain.is_movable()));
    let worth =
        |unit: &Unit<'_>| frees(unit).min(shortfall_bytes) as f64 / bytes_to_copy(unit) as f64;
    units.sort_by(|a, b| worth(b).total_cmp(&worth(a)).then_with(|| frees(b).cmp(&frees(a))));
    // A domain that leaves its subnets' node has its traffic forwarded.
    units.sort_by_key(|unit| (tried.contains(unit.0[0].0), unit.0[0].1.subnets.is_some()));
    let mut moves: Vec<BalanceMove> = Vec::new();
    for unit in units {
        if shortfall_bytes == 0 || moves.len() >= MOVES_MAX {
            break;
        }
        if unit.0.iter().any(|(id, _)| moves.iter().any(|line| line.domain == **id)) {
            continue;
        }
        let options = PlaceOptions { strategy: Some(Strategy::Spread), ..unit.place_options(view) };
        let Some(to) = choose(view, unit.needs(), &options).map(|(to, _)| to.clone()) else {
            continue;
        };
        unit.allocate(view, &to);
        shortfall_bytes = shortfall_bytes.saturating_sub(frees(&unit));
        let freed = format_size(frees(&unit) >> 20 << 20);
        let effect = format!("{from} is short of memory; frees {freed}");
        moves.extend(moves_of(view, &unit, (from, &to), &effect));
    }
    view.domains = domains;
    moves
}
