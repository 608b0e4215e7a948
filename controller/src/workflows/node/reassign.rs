//! Gives new owners to the domains of a node that is known not to run them.
//!
//! A domain whose disks the new node shares starts there. One with local disks arrives as FAILED,
//! with FAILED volumes, because its data stays behind.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{DomainState, EventSeverity, PowerState, VolumeState};
use drover_types::{DomainId, NodeId, Reason};

use super::failover::rebuild;
use crate::model::{DomainRecord, NodeRecord, VolumeRecord, has_memory, is_at_rest, needs};
use crate::scheduler::{
    ClusterView, Decision, DomainView, NoRoom, Origin, PlaceOptions, Strategy, place,
};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use crate::version::ClusterVersion;
use crate::workflows::backup::{source, takeover};
use crate::workflows::base::context::{Context, MovesStep, Step};
use crate::workflows::base::ownership;
use crate::workflows::base::placement::{placement, reserve};
use crate::workflows::domain::power::starts;
use crate::workflows::storage::content::discard;
use crate::workflows::storage::stranded::is_left_behind;

/// The reassignments collected in one transaction.
pub(super) struct Reassignments<'a> {
    cx: Context<'a>,
    txn: Txn,
    view: ClusterView,
    strategy: Strategy,
    destinations: BTreeMap<NodeId, &'a Versioned<NodeRecord>>,
    claimed: BTreeSet<DomainId>,
    /// The latest choice for each STATIC or FAILOVER network, which its other domains follow.
    networks: BTreeMap<String, NodeId>,
}

impl<'a> Reassignments<'a> {
    /// Prepares to place these domains.
    pub(super) fn new(
        cx: &Context<'a>,
        rows: &[&Versioned<DomainRecord>],
        strategy: Strategy,
    ) -> Self {
        // A guest that boots again needs no particular CPU.
        let booting = |row: &&Versioned<DomainRecord>| {
            let cpu = row.value.cpu.clone().filter(|_| has_memory(&row.value));
            Versioned { value: DomainRecord { cpu, ..row.value.clone() }, ..**row }
        };
        let rows: Vec<_> = rows.iter().map(booting).collect();
        let mut view = cx.cluster_view_with(rows.iter());
        // Otherwise each member of an affinity group would keep the others from leaving.
        for members in view.groups.values_mut() {
            members.retain(|id, _| rows.iter().all(|row| row.value.id != id.as_str()));
        }
        let (txn, destinations) = (Txn::new().term_is(cx.term), BTreeMap::new());
        Self {
            cx: *cx,
            txn,
            view,
            strategy,
            destinations,
            claimed: BTreeSet::new(),
            networks: BTreeMap::new(),
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.txn.bytes() > TXN_BYTES_ENOUGH
    }

    /// Adds other writes of a domain's row.
    pub(super) fn add(&mut self, domain: &DomainRecord, txn: Txn) {
        self.txn = std::mem::take(&mut self.txn).and(txn);
        self.claimed.insert(domain.id());
    }

    pub(super) fn finish(self, subject: String) -> Option<MovesStep> {
        let step = Step { subject, txn: self.destinations.into_values().fold(self.txn, reserve) };
        (!self.claimed.is_empty()).then_some(MovesStep { step, claimed: self.claimed })
    }

    /// Chooses a new node for a domain whose newest data is on `node`, and counts the capacity as
    /// used for the rest of this pass.
    pub(super) fn place(
        &mut self,
        node: &NodeId,
        domain: &DomainRecord,
        mut excluded: BTreeMap<NodeId, String>,
    ) -> Result<Decision, NoRoom> {
        let cx = &self.cx;
        // As in a live migration, the new node must share the pools that can be fenced.
        let mut volumes = cx.world.volumes_of(domain);
        let live = volumes.any(|volume| cx.world.can_fence(&domain.node, &volume.value.pool));
        let only = source::required_node(cx, domain).map(NodeId::trusted);
        let mut origin = Origin { live, ..cx.world.origin(domain) };
        // A rebuild from a backup cannot use a replica's space, and needs no ZFS.
        origin.replica.take_if(|_| only.is_none());
        origin.replica.iter_mut().for_each(|replica| replica.current.clone_from(&only));
        let mut disks = cx.world.pool_needs(domain);
        // The other volumes in the replica's pool, such as CDs, are dropped.
        disks.extend(origin.replica.iter().map(|replica| (replica.pool.clone(), replica.bytes)));
        let seen = self.view.domains.get(&domain.id());
        excluded.extend(seen.map(|seen| seen.excluded.clone()).unwrap_or_default());
        let copies =
            older_copies(cx, node, domain).into_iter().filter(|id| Some(id) != only.as_ref());
        excluded.extend(copies.map(|id| (id, "has an older copy of its disks".into())));
        let network = seen.and_then(|seen| Some(seen.subnets.as_ref()?.network.clone()));
        let mut preferred = seen.map(DomainView::preferred).unwrap_or_default();
        preferred.extend(network.as_ref().and_then(|id| self.networks.get(id)).cloned());
        let options = PlaceOptions {
            preferred,
            strategy: Some(self.strategy),
            load: seen.map(|seen| seen.load).unwrap_or_default(),
            disks,
            // A replica's node that is cordoned is better than none.
            ignores_cordon: only
                .iter()
                .filter_map(|id| cx.world.nodes.get(id))
                .any(|row| row.value.shutdown.is_none()),
            only,
            origin: Some(origin),
            excluded,
            rules: cx.world.rules_of(domain),
            ..PlaceOptions::default()
        };
        let decision = place(&self.view, needs(domain), &options)?;
        self.view.allocate(&decision.node, needs(domain), &options);
        self.networks.extend(network.map(|id| (id, decision.node.clone())));
        Ok(decision)
    }

    /// Records why a domain has to wait.
    pub(super) fn explain(&mut self, row: &Versioned<DomainRecord>, reason: String) {
        let mut domain = DomainRecord { state_reason: reason, ..row.value.clone() };
        // A stopped domain keeps its state, and can start in place if the node returns.
        if !is_at_rest(&domain) {
            domain.set_state(DomainState::Lost);
        }
        if domain != row.value {
            self.add(&domain, Txn::new().unchanged(row).put(&domain));
        }
    }

    /// Makes the chosen node the owner.
    pub(super) fn reassign(
        &mut self,
        node: &NodeId,
        row: &Versioned<DomainRecord>,
        decision: &Decision,
    ) {
        let (cx, id, to) = (&self.cx, row.value.id(), decision.node.clone());
        let Some(target) = cx.world.nodes.get(&to) else { return };
        self.destinations.insert(to.clone(), target);
        let fate = if cx.is_dead(node.as_str()) { "was declared dead" } else { "was fenced" };
        let mut domain = DomainRecord { failover: None, ..row.value.clone() };
        domain.placement = Some(placement(cx, decision));
        ownership::assign(&mut domain, &to);
        let mut txn = std::mem::take(&mut self.txn).unchanged(row);
        for snapshot in cx.world.goes_along(&row.value, node.as_str(), to.as_str()) {
            let mut record = snapshot.value.clone();
            to.as_str().clone_into(&mut record.node);
            txn = txn.unchanged(snapshot).put(&record);
        }
        let lies_there = |volume: &&Versioned<VolumeRecord>| {
            !cx.world.is_shared(&volume.value.pool, node.as_str(), to.as_str())
        };
        let left: Vec<_> = cx.world.volumes_of(&row.value).filter(lies_there).collect();
        let event = if left.is_empty() {
            let runs = domain.desired_power() == PowerState::Running;
            if runs {
                starts(cx, &mut domain);
            }
            let what = if runs { "starts" } else { "stays stopped" };
            let message = format!(
                "{} {fate}: the domain {what} on {}, epoch {}",
                node.name(),
                to.name(),
                domain.epoch
            );
            cx.event(EventSeverity::Warning, id.name(), Reason::DomainRestarted, message)
        } else {
            // Disks that an earlier node took with it never reached this one.
            let (stranded, left): (Vec<_>, Vec<_>) =
                left.into_iter().partition(|volume| is_left_behind(&row.value, &volume.value));
            let why = match stranded.first().filter(|_| left.is_empty()) {
                Some(volume) => volume.value.state_reason.clone(),
                None => format!("its data is on {}, which {fate}", node.name()),
            };
            let rescue = cx.world.rescue_of(&row.value);
            let unsaved = cx.world.memory_of(&row.value).filter(|volume| is_filling(volume));
            let gone: Vec<&String> =
                rescue.iter().chain(&unsaved).map(|row| &row.value.id).collect();
            // Rescue mode and unfinished saves do not survive the loss of the node.
            for volume in
                left.iter().chain(&stranded).filter(|volume| gone.contains(&&volume.value.id))
            {
                txn = discard(cx, txn, node.as_str(), volume);
            }
            if rescue.is_some() {
                domain.rescue_image.clear();
            }
            if unsaved.is_some() {
                domain.memory_volume.clear();
            }
            for volume in left.iter().filter(|volume| !gone.contains(&&volume.value.id)) {
                let mut record = volume.value.clone();
                record.unfilled |= is_filling(volume);
                record.set_state(VolumeState::Failed);
                record.state_reason.clone_from(&why);
                txn = txn.unchanged(volume).put(&record);
            }
            let earlier = row.value.failover.iter().flat_map(|failover| &failover.from);
            let earlier = earlier.map(String::as_str).filter(|other| *other != node.as_str());
            let copies = older_copies(cx, node, &row.value);
            for other in earlier.chain(copies.iter().chain([node]).map(NodeId::as_str)) {
                if !domain.left_on.iter().any(|listed| listed == other) {
                    // The node with the newest data is the last.
                    let index = if left.is_empty() { 0 } else { domain.left_on.len() };
                    domain.left_on.insert(index, other.to_owned());
                }
            }
            // Older clusters have no backups to rebuild from.
            if cx.world.version() >= ClusterVersion::Failover {
                domain.was_running |= cx.world.should_run(&row.value);
                domain.rebuild |= rebuild::is_automatic(cx, &row.value);
            }
            let lacks_imports = !takeover::may_rebuild(cx, node.as_str());
            // An operator's request stays.
            domain.rebuild &= !lacks_imports || row.value.rebuild;
            domain.set_desired_power(PowerState::Stopped);
            domain.set_state(DomainState::Failed);
            let has_replica = source::replica(cx, &row.value).is_some();
            let remedy = match domain.rebuild {
                true if has_replica => "it is rebuilt from its replica; only if that fails, ",
                false if has_replica => "run vpsctl node rebuild to use its replica, ",
                true => "it is rebuilt from its newest backup; only if that fails, ",
                false => "",
            };
            let remedy = match lacks_imports && cx.world.backup_policy(&domain).is_some() {
                true => "run vpsctl backup import and then vpsctl node rebuild, ",
                false => remedy,
            };
            domain.state_reason = format!(
                "{why}: {remedy}restore a snapshot from another node, restore a backup onto it, reinstall it, or delete it"
            );
            cx.event(
                EventSeverity::Error,
                id.name(),
                Reason::DomainFailed,
                domain.state_reason.clone(),
            )
        };
        self.txn = txn.put(&domain).put(&event);
        self.claimed.insert(id);
    }
}

fn is_filling(volume: &Versioned<VolumeRecord>) -> bool {
    volume.value.state() == VolumeState::Creating
}

/// Other nodes with stale copies of the domain's disks, from an interrupted or earlier migration.
/// The domain must not boot from these copies.
fn older_copies(cx: &Context<'_>, dead: &NodeId, domain: &DomainRecord) -> Vec<NodeId> {
    let has_one = |node: &&NodeId| {
        cx.world.volumes_of(domain).any(|volume| {
            let VolumeRecord { uid, pool, .. } = &volume.value;
            cx.observed.volume(node.as_str(), uid).is_some()
                && !cx.world.is_shared(pool, dead.as_str(), node.as_str())
        })
    };
    cx.world.nodes.keys().filter(|id| *id != dead).filter(has_one).cloned().collect()
}
