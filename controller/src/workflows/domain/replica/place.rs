//! Chooses the node of a replica: one on which the domain could restart after the loss of its own.
//!
//! A replica reserves space in its pool, but no memory, because one node's spare memory can serve
//! the loss of any other. Replicas go to the node that would be emptiest if all of its own started.

use std::collections::BTreeMap;

use drover_proto::store::v1::{Replica, Replication};
use drover_proto::v1::{DomainSpec, DrainState, NodeState};
use drover_types::{DomainId, NodeId};

use crate::model::replicas::{has_replica_on, replica_garbage, replica_nodes, replicas_of};
use crate::model::{AgentFeature, DomainRecord, NodeRecord, VolumeRecord, needs};
use crate::scheduler::{
    ClusterView, LOCATION_LABEL, NoRoom, NodeView, PlaceOptions, PoolNeeds, Resources, Strategy,
    place, shortage,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::known_node;
use crate::workflows::base::context::Context;
use crate::workflows::base::placement::{reserve, reserve_on};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::millis;

/// A complete replica waits this long for its node, so that a reboot costs no full copy.
const REBOOT_WAIT_MS: i64 = 10 * 60_000;
/// A replica is not updated while it moves, and an agent runs only two full copies at a time.
const MOVES_MAX: usize = 2;

/// The choices of one reconcile pass, which the rows do not show yet.
#[derive(Default)]
pub(crate) struct ReplicaPlacer {
    chosen: BTreeMap<DomainId, NodeId>,
    added: BTreeMap<NodeId, (Resources, PoolNeeds)>,
}

impl ReplicaPlacer {
    /// Whether a working replica stays until others have left its drained node.
    pub(super) fn must_wait(&self, cx: &Context<'_>, replica: &Replica) -> bool {
        let node = replica.node_id();
        let moving = cx.world.replicas_on(&node).filter(|(id, row)| {
            self.chosen.contains_key(*id)
                || replica_nodes(&row.value).skip(1).any(|old| old == node)
        });
        replica.complete
            && !cx.is_lost(&replica.node)
            && cx.node(&replica.node).is_some_and(|row| is_vacated(&row.value))
            && moving.count() >= MOVES_MAX
    }

    /// Chooses a node for another replica of a stored domain. A domain that finds none asks in every
    /// periodic pass, so the common obstacles are checked first, without copying the view.
    pub(super) fn try_choose(
        &mut self,
        cx: &Context<'_>,
        domain: &DomainRecord,
    ) -> Option<Replica> {
        let (view, (pool, bytes)) = (cx.cluster_view(), space(cx, domain)?);
        let (disks, location) =
            (PoolNeeds::from([(pool.into(), bytes)]), cx.world.location_of(domain));
        let is_candidate = |(id, node): (&NodeId, &NodeView)| {
            id.as_str() != domain.node
                && node.ready
                && !node.cordoned
                && !node.impaired
                && node.replicates(pool)
                && location.is_none_or(|id| node.location() == Some(id))
                && shortage(node, Resources::default(), &disks, None).is_none()
        };
        let can_send = view.nodes.get(&domain.node_id())?.replicates(pool);
        if !can_send || !view.nodes.iter().any(is_candidate) {
            return None;
        }
        self.choose(cx, domain, (pool, bytes)).ok()
    }

    fn choose(
        &mut self,
        cx: &Context<'_>,
        domain: &DomainRecord,
        (pool, bytes): (&str, u64),
    ) -> Result<Replica, NoRoom> {
        let (id, needs) = (domain.id(), needs(domain));
        let mut view = self.view_after_loss(cx, domain);
        let mut options = PlaceOptions {
            strategy: Some(Strategy::Spread),
            excluded: view.domains.remove(&id).map(|seen| seen.excluded).unwrap_or_default(),
            disks: PoolNeeds::from([(pool.to_owned(), bytes)]),
            rules: cx.world.rules_of(domain),
            is_terse: true,
            ..PlaceOptions::default()
        };
        let shared = cx.world.origin(domain).shared;
        for (id, node) in &view.nodes {
            let name = id.as_str();
            let why = if name == domain.node {
                "the domain's own node".to_owned()
            } else if !node.replicates(pool) {
                cannot_replicate(cx, name, pool)
            } else if has_replica_on(domain, name) {
                "has the replica that is to move".to_owned()
            } else if cx.world.garbage.contains_key(&replica_garbage(name, pool, &domain.uid).id) {
                "has yet to delete an earlier replica".to_owned()
            } else if !node.capacity.holds(needs) {
                "is too small for the domain".to_owned()
            } else if shared.keys().any(|pool| !cx.world.is_shared(pool, &domain.node, name)) {
                "does not share the domain's other pools".to_owned()
            } else {
                // The rows of a restored cluster may not know of this replica.
                options.preferred.extend(cx.observed.replica(name, domain).map(|_| id.clone()));
                continue;
            };
            options.excluded.insert(id.clone(), why);
        }
        let fitting = place(&view, needs, &options);
        let node = fitting.or_else(|_| place(&view, Resources::default(), &options))?.node;
        let (standby, disks) = self.added.entry(node.clone()).or_default();
        *standby = standby.plus(needs);
        *disks.entry(pool.to_owned()).or_default() += bytes;
        self.chosen.insert(id, node.clone());
        Ok(Replica { node: node.to_string(), complete: false })
    }

    /// The cluster with every replica started, and without the group members on the domain's node.
    fn view_after_loss(&self, cx: &Context<'_>, domain: &DomainRecord) -> ClusterView {
        // A guest that boots again needs no particular CPU, and its memory is not sent.
        let state = drover_proto::v1::DomainState::Lost.into();
        let value = DomainRecord { cpu: None, state, ..domain.clone() };
        let row = Versioned { value, create_revision: 0, mod_revision: 0 };
        let mut view = cx.cluster_view_with([&row].into_iter());
        for (id, node) in &mut view.nodes {
            let standby = cx.world.load_of(id).map(|load| load.standby);
            node.reserved = node.reserved.plus(standby.unwrap_or_default());
        }
        for (id, (standby, disks)) in &self.added {
            view.allocate(
                id,
                *standby,
                &PlaceOptions { disks: disks.clone(), ..Default::default() },
            );
        }
        for (id, nodes) in view.groups.values_mut().flatten() {
            let member = cx.world.domains.get(id).map(|row| &row.value);
            let Some(member) = member.filter(|member| member.node == domain.node) else { continue };
            let stored = replicas_of(member).find(|replica| may_stay(cx, member, replica));
            let stored = stored.map(|replica| replica.node_id());
            *nodes = self.chosen.get(id).cloned().or(stored).into_iter().collect();
        }
        view
    }
}

/// The pool and the size of a stored domain's replica.
fn space<'a>(cx: &Context<'_>, domain: &'a DomainRecord) -> Option<(&'a str, u64)> {
    let bytes = cx.world.replicated_disks(domain).map(|disk| disk.size_bytes).sum();
    Some((&domain.replication.as_ref()?.pool, bytes))
}

fn cannot_replicate(cx: &Context<'_>, node: &str, pool: &str) -> String {
    match cx.world.supports(node, AgentFeature::Replicas) {
        _ if cx.is_lost(node) => "unreachable".to_owned(),
        true => format!("has no ZFS pool {pool}, which a replica needs"),
        false => AgentFeature::Replicas.missing(),
    }
}

/// Why no node is chosen for the domain's replica.
pub(super) fn obstacle(cx: &Context<'_>, domain: &DomainRecord) -> Option<String> {
    let (node, (pool, bytes)) = (&domain.node, space(cx, domain)?);
    if !cx.cluster_view().nodes.get(&NodeId::trusted(node))?.replicates(pool) {
        return Some(format!("{node}: {}", cannot_replicate(cx, node, pool)));
    }
    Some(ReplicaPlacer::default().choose(cx, domain, (pool, bytes)).err()?.reasons())
}

/// Whether the node is being emptied for good. One that is expected back keeps its replicas, so that
/// its domains return without a full copy.
pub(crate) fn is_vacated(node: &NodeRecord) -> bool {
    node.drain_state() != DrainState::Unspecified && !node.in_maintenance && node.shutdown.is_none()
}

/// Whether the replica stays on its node even if another could take it.
pub(super) fn may_stay(cx: &Context<'_>, domain: &DomainRecord, replica: &Replica) -> bool {
    let Some(node) = cx.node(&replica.node).map(|row| &row.value) else { return false };
    let is_expected = match node.state() {
        NodeState::Ready => true,
        NodeState::Lost if replica.complete => {
            cx.now.wall_ms - node.state_time.as_ref().map_or(0, millis) < REBOOT_WAIT_MS
        }
        _ => false,
    };
    let rules = domain.spec.iter().flat_map(|spec| &spec.placement);
    let labels = rules.flat_map(|rules| &rules.node_labels).filter_map(|one| one.split_once('='));
    let mut labels = labels.chain(cx.world.location_of(domain).map(|id| (LOCATION_LABEL, id)));
    is_expected
        && !is_vacated(node)
        && crate::model::paravirtual::obstacle_on(node, domain).is_none()
        && labels.all(|(key, value)| node.labels.get(key).is_some_and(|own| own == value))
}

/// The nodes that could not replicate a new domain's first disk, each with the reason.
pub(in crate::workflows::domain) fn unfit_sources(
    cx: &Context<'_>,
    view: &ClusterView,
    spec: &DomainSpec,
) -> Vec<(NodeId, String)> {
    let Some(disk) = spec.disks.iter().find(|disk| !disk.cdrom) else { return Vec::new() };
    let unfit = view.nodes.iter().filter_map(|(id, node)| {
        let (name, pool) = node.pool(&disk.pool)?;
        (pool.shared_uid.is_empty() && !pool.replicates)
            .then(|| (id.clone(), cannot_replicate(cx, id.as_str(), name)))
    });
    unfit.collect()
}

/// Reserves the replica of a new domain, whose row the caller writes.
///
/// # Errors
/// No other node can hold it.
pub(in crate::workflows::domain) fn reserve_first(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    volumes: &[VolumeRecord],
) -> Result<Txn, Refusal> {
    let disks = domain.spec.iter().flat_map(|spec| &spec.disks).zip(volumes);
    let local: Vec<_> = (disks.filter(|(disk, _)| !disk.cdrom).map(|(_, volume)| volume))
        .filter(|volume| cx.world.shared_uid(&domain.node, &volume.pool).is_empty())
        .collect();
    let Some(pool) = local.first().map(|first| first.pool.clone()) else { return Ok(Txn::new()) };
    let bytes = local.iter().filter(|one| one.pool == pool).map(|one| one.size_bytes).sum();
    let target =
        ReplicaPlacer::default().choose(cx, domain, (&pool, bytes)).map_err(|mut no_room| {
            no_room
                .rejected
                .iter_mut()
                .for_each(|one| one.reason.insert_str(0, "for the replica: "));
            Refusal::NoRoom { needs: Resources::default(), no_room }
        })?;
    let node = known_node(cx, &target.node_id())?;
    let (policy, target) = (cx.world.replica_policy(domain), Some(target));
    domain.replication = Some(Box::new(Replication { policy, pool, target, ..Default::default() }));
    Ok(reserve(Txn::new(), node))
}

/// Reserves the growth of the domain's disks for its replica too, unless that is unreachable.
///
/// # Errors
/// The replica's pool lacks the space.
pub(in crate::workflows::domain) fn reserve_growth(
    cx: &Context<'_>,
    txn: Txn,
    domain: &DomainRecord,
    mut growth: PoolNeeds,
) -> Result<Txn, Refusal> {
    growth.retain(|pool, _| domain.replication.iter().any(|stored| stored.pool == *pool));
    match replica_nodes(domain).next() {
        Some(node) if !growth.is_empty() && super::is_reporting(cx, node.as_str()) => {
            let subject = (domain.id().name(), node.as_str());
            let reserved = reserve_on(cx, txn, subject, Resources::default(), &growth);
            reserved.map_err(|mut refusal| {
                if let Refusal::NoRoomThere { reason, .. } = &mut refusal {
                    reason.insert_str(0, "its replica ");
                }
                refusal
            })
        }
        _ => Ok(txn),
    }
}
