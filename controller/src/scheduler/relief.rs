//! Plans the migrations that relieve a node's memory pressure.

use std::collections::{BTreeMap, BTreeSet};

use drover_types::{DomainId, NodeId, format_size};

use super::balance::{BalanceMove, can_accept};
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
    let movable = view.on(from).filter(|(_, domain)| domain.mobility == Mobility::Live);
    let mut candidates: Vec<_> = movable
        .filter_map(|(id, domain)| {
            let bytes = resident.get(id).copied().filter(|bytes| *bytes > 0)?;
            let is_shared = domain.disks.keys().all(|pool| !domain.origin.uid(pool).is_empty());
            let copied = bytes + if is_shared { 0 } else { domain.disk_bytes };
            Some((
                bytes.min(shortfall_bytes) as f64 / copied as f64,
                bytes,
                id.clone(),
                domain.clone(),
            ))
        })
        .collect();
    candidates.sort_by(|a, b| b.0.total_cmp(&a.0).then(b.1.cmp(&a.1)));
    // A domain that leaves its subnets' node has its traffic forwarded.
    candidates.sort_by_key(|(_, _, id, domain)| (tried.contains(id), domain.subnets.is_some()));
    let mut moves = Vec::new();
    for (_, bytes, id, domain) in candidates {
        if shortfall_bytes == 0 || moves.len() == MOVES_MAX {
            break;
        }
        let open = view.nodes.iter().filter(|(to, node)| {
            *to != from
                && node.ready
                && !node.cordoned
                && !node.draining
                && can_accept(view, to, &domain)
        });
        let emptiest = open.max_by_key(|(_, node)| node.free().memory_bytes);
        let Some(to) = emptiest.map(|(to, _)| to.clone()) else { continue };
        view.allocate(&to, domain.needs, &domain.disks, &domain.origin);
        view.note(domain.rules.as_deref(), &to);
        shortfall_bytes = shortfall_bytes.saturating_sub(bytes);
        moves.push(BalanceMove {
            reason: format!("{from} is short of memory; frees {}", format_size(bytes >> 20 << 20)),
            memory_bytes: domain.needs.memory_bytes,
            domain: id,
            from: from.clone(),
            to,
        });
    }
    moves
}
