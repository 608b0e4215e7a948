//! Builds the scheduler's view of the cluster from the rows and the agents' reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use drover_proto::agent::v1::{ObservedPool, ObservedState};
use drover_proto::v1::{
    Boot, DomainSpec, DomainState, DrainPolicy, DrainState, Firmware, NodeState, PlacementRules,
    PlacementStrategy, Platform, PoolKind, PoolState, VolumeState,
};
use drover_types::NodeId;

use super::apply::nodes_of;
use super::hardware::HardwareNeeds;
use super::network_needs::NetworkNeeds;
use super::records::{self, needs};
use super::{
    DomainRecord, ImageRecord, NodeObservation, NodeRecord, Observed, SourceEncryption, World,
};
use crate::scheduler::{
    ClusterView, DomainView, Mobility, NodeView, PoolNeeds, PoolView, Resources, Rules, Strategy,
};
use crate::store::Versioned;

/// Nodes that cannot accept a domain regardless of capacity, with the reasons.
type Excluded = BTreeMap<NodeId, String>;

impl World {
    /// Builds a scheduler view of all nodes and the given domains.
    #[must_use]
    pub fn cluster_view<'a>(
        &self,
        observed: &Observed,
        domains: impl Iterator<Item = &'a Versioned<DomainRecord>>,
    ) -> ClusterView {
        let nodes = self.nodes.iter();
        let nodes = nodes.map(|(id, row)| (id.clone(), self.node_view(id, &row.value, observed)));
        let mut view = ClusterView { nodes: nodes.collect(), ..ClusterView::default() };
        self.add_domains(&mut view, observed, domains);
        view
    }

    /// Updates one node in the view.
    pub fn refresh_node(&self, view: &mut ClusterView, observed: &Observed, id: &NodeId) {
        let Some(row) = self.nodes.get(id) else { return drop(view.nodes.remove(id)) };
        view.nodes.insert(id.clone(), self.node_view(id, &row.value, observed));
        // Allocations in a shared pool apply to all nodes that share it.
        for uid in row.value.shared_pools.values() {
            let allocation = self.shared_allocation(uid);
            // The nodes mostly report the same capacity.
            let mut reserves = BTreeMap::new();
            let pools = view.nodes.values_mut().flat_map(|node| node.pools.values_mut());
            for pool in pools.filter(|pool| pool.shared_uid == *uid) {
                let most = pool.reserve_bytes_max;
                pool.allocated_bytes = allocation.bytes + allocation.snapshot_bytes;
                pool.reserve_bytes =
                    *reserves.entry(most).or_insert_with(|| self.loads.largest(("", uid), most, 0));
            }
        }
    }

    /// The provider's choice between packing and spreading.
    #[must_use]
    pub fn strategy(&self) -> Strategy {
        let policy = self.cluster.as_ref().and_then(|row| row.value.policy.as_ref());
        match policy.map(|policy| policy.placement()) {
            Some(PlacementStrategy::Spread) => Strategy::Spread,
            _ => Strategy::BestFit,
        }
    }

    /// Adds domains to a view of the nodes. Also updates the strategy and the migration speeds, which
    /// change without marking a node as dirty.
    pub fn add_domains<'a>(
        &self,
        view: &mut ClusterView,
        observed: &Observed,
        domains: impl Iterator<Item = &'a Versioned<DomainRecord>>,
    ) {
        (view.slower, view.strategy) = (self.speeds.slowdown(), self.strategy());
        view.sent_share = self.speeds.sent_share();
        for (id, node) in &mut view.nodes {
            node.link_bytes_per_second = self.copy_bandwidth(id);
        }
        let (blocked, crowded) = (self.blocked_by_garbage(), super::CrowdedBridges::of(self));
        // Cache the results: most domains share a few CPU models and machine types.
        let mut by_machine: BTreeMap<(i32, i32), Excluded> = BTreeMap::new();
        let mut by_hardware: Vec<(HardwareNeeds<'_>, Excluded)> = Vec::new();
        let mut by_networks: Vec<(NetworkNeeds<'_>, Excluded)> = Vec::new();
        let mut by_encryption: BTreeMap<SourceEncryption, Excluded> = BTreeMap::new();
        for row in domains {
            let domain = &row.value;
            let firmware = firmware_of(domain);
            let platform = domain.spec.as_ref().map(DomainSpec::platform).unwrap_or_default();
            let mut excluded = by_machine
                .entry((firmware.into(), platform.into()))
                .or_insert_with(|| self.without_machine(firmware, platform))
                .clone();
            if self.moves_live(domain) {
                let nodes = by_encryption
                    .entry(SourceEncryption::of(observed, domain))
                    .or_insert_with_key(|source| source.excluded(self, observed));
                excluded.extend(nodes.clone());
            }
            let hardware = self.hardware_needs(observed, domain);
            let cached = by_hardware.iter().position(|(known, _)| *known == hardware);
            let index = cached.unwrap_or_else(|| {
                let nodes = hardware.excluded(self, observed);
                by_hardware.push((hardware, nodes));
                by_hardware.len() - 1
            });
            excluded.extend(by_hardware[index].1.clone());
            let networks = NetworkNeeds::of(self, observed, domain);
            let pinned = networks.pinned_to(&domain.node);
            let cached = by_networks.iter().position(|(known, _)| *known == networks);
            let index = cached.unwrap_or_else(|| {
                let nodes = networks.excluded(self, observed);
                by_networks.push((networks, nodes));
                by_networks.len() - 1
            });
            excluded.extend(by_networks[index].1.clone());
            let without_ports = domain.spec.iter().flat_map(|spec| crowded.excluded(spec));
            excluded.extend(
                without_ports.filter(|(node, _)| !super::apply::nodes_of(domain).contains(node)),
            );
            for volume in self.volumes_of(domain) {
                excluded
                    .extend(blocked.get(volume.value.uid.as_str()).cloned().unwrap_or_default());
            }
            let here =
                self.visible_snapshots_of(domain).filter(|row| row.value.node == domain.node);
            let (mut snapshots, mut snapshots_shared) = (0, 0);
            for snapshot in here.map(|row| &row.value) {
                snapshots += 1;
                let node = &snapshot.node;
                snapshots_shared += usize::from(self.snapshot_is_shared(snapshot, node, node));
            }
            let mobility = match domain.spec.as_ref().map(|spec| spec.drain_policy()) {
                Some(DrainPolicy::Stay) => Mobility::Fixed(
                    "its drain policy is STAY: change the policy, or migrate or delete the \
                     domain manually"
                        .into(),
                ),
                _ => pinned.map_or_else(|| self.mobility(domain, observed), Mobility::Fixed),
            };
            let rules = self.rules_of(domain);
            if let Some(rules) = &rules {
                self.add_groups(view, &rules.rules);
            }
            let seen = DomainView {
                node: NodeId::parse(&domain.node).ok(),
                needs: needs(domain),
                disks: self.pool_needs(domain),
                data: self.data_of(domain, observed),
                bases: self.bases_of(domain, observed),
                mobility,
                excluded,
                origin: self.origin(domain),
                snapshots,
                snapshots_shared,
                load: observed.load_of(domain),
                rules,
                subnets: self.subnet_affinity(domain),
            };
            view.domains.insert(domain.id(), seen);
        }
    }

    /// The domain's placement rules in a move whose destination the scheduler chooses.
    #[must_use]
    pub fn rules_of(&self, domain: &DomainRecord) -> Option<Arc<Rules>> {
        let rules = domain.spec.as_ref()?.placement.as_ref();
        Rules::new(&domain.id(), rules, self.location_of(domain))
    }

    /// Adds the nodes of all domains in the groups that the rules name.
    pub fn add_groups(&self, view: &mut ClusterView, rules: &PlacementRules) {
        for rule in &rules.groups {
            if view.groups.contains_key(&rule.group) {
                continue;
            }
            let domains =
                self.by_group.of(&rule.group).filter_map(|id| self.domains.get_key_value(id));
            let at = domains.map(|(id, row)| (id.clone(), nodes_of(&row.value)));
            view.groups.insert(rule.group.clone(), at.collect());
        }
    }

    fn node_view(&self, id: &NodeId, node: &NodeRecord, observed: &Observed) -> NodeView {
        let mut capacity = node.capacity.unwrap_or_default();
        let load = self.load_of(id);
        let seen = observed.nodes.get(id);
        let mut reserved = load.map(|load| load.reserved).unwrap_or_default();
        for spec in seen.iter().flat_map(|seen| seen.unassigned_specs()) {
            reserved.vcpus = reserved.vcpus.saturating_add(spec.vcpus);
            reserved.memory_bytes = reserved.memory_bytes.saturating_add(spec.memory_bytes);
        }
        if let Some(memory) = seen.and_then(|seen| super::OvercommittedMemory::of(node, seen)) {
            // Domains that are starting or arriving have yet to take their share of the spare memory.
            let measured = self.owned(id).filter(|row| {
                !matches!(row.value.state(), DomainState::Pending | DomainState::Starting)
            });
            let usable = measured.map(|row| needs(&row.value).memory_bytes).sum::<u64>()
                + memory.spare_bytes();
            capacity.memory_bytes = capacity.memory_bytes.min(usable);
        }
        let mut view = NodeView {
            load: seen.map(|seen| seen.load.node(capacity.vcpus)).unwrap_or_default(),
            ready: node.state() == NodeState::Ready,
            cordoned: node.cordoned,
            impaired: !node.fault.is_empty(),
            draining: node.drain_state() != DrainState::Unspecified,
            capacity: Resources { vcpus: capacity.vcpus, memory_bytes: capacity.memory_bytes },
            reserved,
            pools: seen.map(|seen| self.pools(id, seen)).unwrap_or_default(),
            link_bytes_per_second: self.copy_bandwidth(id),
            migrations: load.map_or(0, |load| load.migrations),
            labels: Arc::new(node.labels.clone()),
        };
        // Bases give way to other data.
        for domain in self.bases_on(id).map(|(_, row)| &row.value) {
            let base = super::bases::base_on(domain, id.as_str()).into_iter();
            for (volume, bytes) in base.flat_map(|base| self.base_data(observed, domain, base)) {
                if let Some(pool) = view.pools.get_mut(&volume.pool) {
                    pool.used_bytes = pool.used_bytes.saturating_sub(bytes);
                }
            }
        }
        if view.migrations > 0 {
            self.add_migrations(&mut view, id, observed);
        }
        view
    }

    /// The bytes per second of the node's migrations: as observed, and within its limit.
    fn copy_bandwidth(&self, id: &NodeId) -> u64 {
        let limit = self.nodes.get(id).map(|row| row.value.copy_bandwidth_max);
        self.speeds.link_of(id).min(limit.filter(|limit| *limit != 0).unwrap_or(u64::MAX))
    }

    /// The nodes that have bases of the domain's disks, with their data, the largest first.
    fn bases_of(&self, domain: &DomainRecord, observed: &Observed) -> Vec<(NodeId, u64)> {
        let bases = domain.bases.iter().map(|base| {
            let data = self.base_data(observed, domain, base);
            let usable =
                data.map(|(volume, bytes)| bytes.min(observed.data_bytes(&domain.node, volume)));
            (base.node_id(), usable.sum())
        });
        let mut bases = Vec::from_iter(bases.filter(|(_, bytes)| *bytes > 1));
        bases.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        bases
    }

    /// Counts the load and the remaining data of the migrations in progress on their destination.
    fn add_migrations(&self, view: &mut NodeView, id: &NodeId, observed: &Observed) {
        for domain in self.concerning(id).map(|row| &row.value) {
            // After the handover the guest is measured on its new node.
            let Some(migration) = domain.migration.as_deref().filter(|m| m.from == domain.node)
            else {
                continue;
            };
            if migration.to != id.as_str() {
                view.load.measured -= observed.load_of(domain);
                continue;
            }
            view.load.measured += observed.load_of(domain);
            let volumes = self.volumes_of(domain).map(|row| &row.value);
            for volume in volumes.filter(|one| !migration.shared_volumes.contains(&one.uid)) {
                let copy = super::on_node(Some(migration), volume, &migration.to);
                let written = observed.volume(&migration.to, &copy.uid);
                let written = written.map_or(0, |copy| copy.allocated_bytes);
                if let Some(pool) = view.pools.get_mut(&copy.pool) {
                    pool.incoming_bytes +=
                        observed.data_bytes(&domain.node, volume).saturating_sub(written);
                }
            }
        }
    }

    fn pools(&self, node: &NodeId, seen: &NodeObservation) -> BTreeMap<String, PoolView> {
        seen.pools.values().map(|pool| (pool.id.clone(), self.pool_view(node, pool))).collect()
    }

    /// The allocation of a pool that the node has reported.
    pub(crate) fn pool_view(&self, node: &NodeId, pool: &ObservedPool) -> PoolView {
        let (id, uid) = (pool.id.as_str(), pool.shared_uid.as_str());
        let is_registered = uid == self.shared_uid(node.as_str(), id);
        let closed = match pool.state() {
            // Scheduling relies on the node's row, which does not record the pool's uid yet.
            _ if !is_registered => Some("is still being registered".to_owned()),
            PoolState::Ready => None,
            PoolState::Filling => Some("is above its usage threshold".to_owned()),
            _ => Some(format!("cannot be used: {}", pool.state_reason)),
        };
        let capacity_bytes = ((pool.size_bytes as f64 * pool.overcommit.max(0.0)) as u64)
            .saturating_sub(pool.unavailable_bytes);
        let reserve_bytes_max = if pool.overcommit > 1.0 { 0 } else { capacity_bytes / 2 };
        let place = if uid.is_empty() { (node.as_str(), id) } else { ("", uid) };
        let (volume_bytes, snapshot_bytes) = self.pool_allocation(node, pool);
        PoolView {
            capacity_bytes,
            allocated_bytes: volume_bytes + snapshot_bytes,
            reserve_bytes: self.loads.largest(place, reserve_bytes_max, 0),
            reserve_bytes_max,
            size_bytes: pool.size_bytes,
            used_bytes: pool.used_bytes,
            incoming_bytes: 0,
            broken: !matches!(pool.state(), PoolState::Ready | PoolState::Filling)
                || !is_registered,
            shared_uid: pool.shared_uid.clone(),
            closed,
            replicates: pool.kind() == PoolKind::Zfs
                && self.supports(node.as_str(), super::AgentFeature::Replicas),
        }
    }

    /// Gives the pools of the domain's node the reserves that they need once it has grown by `more`.
    pub(crate) fn resize_reserves(
        &self,
        node: &mut NodeView,
        domain: &DomainRecord,
        more: &PoolNeeds,
    ) {
        let held = self.pool_needs(domain);
        for (id, more) in more {
            let Some(pool) = node.pools.get_mut(id) else { continue };
            let place = match pool.shared_uid.as_str() {
                "" => (domain.node.as_str(), id.as_str()),
                uid => ("", uid),
            };
            // The growth itself must not count as another domain.
            let most = std::mem::take(&mut pool.reserve_bytes_max);
            let before = held.get(id).copied().unwrap_or_default();
            let own = Some(before + more).filter(|after| *after <= most).unwrap_or_default();
            pool.reserve_bytes = self.loads.largest(place, most, before).max(own);
        }
    }

    /// The images that a tenant owns.
    pub(crate) fn images_of(&self, tenant: &str) -> impl Iterator<Item = &Versioned<ImageRecord>> {
        self.accounts.images.slice(tenant).iter().filter_map(|id| self.images.get(id))
    }

    /// The sizes of a pool's volumes, and of its snapshots.
    pub(crate) fn pool_allocation(&self, node: &NodeId, pool: &ObservedPool) -> (u64, u64) {
        if !pool.shared_uid.is_empty() {
            let allocation = self.shared_allocation(&pool.shared_uid);
            return (allocation.bytes, allocation.snapshot_bytes);
        }
        let of = |totals: &PoolNeeds| totals.get(&pool.id).copied().unwrap_or_default();
        self.load_of(node).map_or((0, 0), |load| (of(&load.pools), of(&load.snapshots)))
    }

    /// Nodes that do not support this firmware or platform, each with a remedy.
    #[must_use]
    pub fn without_machine(&self, firmware: Firmware, platform: Platform) -> Excluded {
        let mut excluded = self.without_firmware(firmware);
        if platform == Platform::Xen {
            let lacks = |row: &Versioned<NodeRecord>| {
                !row.value.capacity.is_some_and(|capacity| capacity.xen)
            };
            let nodes = self.nodes.iter().filter(|(_, row)| lacks(row)).map(|(id, _)| id.clone());
            const WHY: &str =
                "cannot run Xen guests: requires Linux 6.9 or later with CONFIG_KVM_XEN";
            excluded.extend(nodes.map(|id| (id, WHY.to_owned())));
        }
        excluded
    }

    fn without_firmware(&self, firmware: Firmware) -> Excluded {
        if firmware == Firmware::Unspecified {
            return BTreeMap::new();
        }
        let is_uefi = firmware == Firmware::Uefi;
        let lacks = |row: &Versioned<NodeRecord>| {
            let capacity = row.value.capacity.unwrap_or_default();
            if is_uefi { !capacity.uefi } else { !capacity.bios }
        };
        let nodes = self.nodes.iter().filter(|(_, row)| lacks(row));
        let why = match is_uefi {
            true => {
                "has no UEFI firmware: install the ovmf package, or the one that vpsctl doctor names, \
                 on the node and restart its agent"
            }
            false => {
                "has no BIOS firmware: install the seabios package, or the one that vpsctl doctor names, \
                 on the node and restart its agent"
            }
        };
        nodes.map(|(id, _)| (id.clone(), why.to_owned())).collect()
    }

    /// For each volume uid, the nodes that cannot accept the volume, with the reason: an
    /// unreachable node has yet to delete an earlier copy.
    fn blocked_by_garbage(&self) -> BTreeMap<&str, Excluded> {
        let mut blocked: BTreeMap<&str, Excluded> = BTreeMap::new();
        for row in self.garbage.values().map(|row| &row.value) {
            let node = row.node_id();
            if row.volume_uid.is_empty() || self.is_reachable(&node) {
                continue;
            }
            let why = format!(
                "{} is unreachable and has an earlier copy of the domain's disks",
                node.name()
            );
            let sharers = self.sharers(&row.shared_uid).filter(|_| !row.shared_uid.is_empty());
            let nodes = sharers.cloned().chain([node]).map(|node| (node, why.clone()));
            blocked.entry(&row.volume_uid).or_default().extend(nodes);
        }
        blocked
    }

    /// The data of the domain's volumes in each pool.
    fn data_of(&self, domain: &DomainRecord, observed: &Observed) -> PoolNeeds {
        let mut data = PoolNeeds::new();
        for volume in self.volumes_of(domain).map(|row| &row.value) {
            *data.entry(volume.pool.clone()).or_default() +=
                observed.data_bytes(&domain.node, volume);
        }
        data
    }

    /// Whether and how the domain can be migrated now. Used to validate migrations and to plan
    /// drains.
    #[must_use]
    pub fn mobility(&self, domain: &DomainRecord, observed: &Observed) -> Mobility {
        let node = &domain.node;
        let rests = records::is_at_rest(domain);
        let copies = self.volumes_of(domain).next().is_some();
        if !self.is_reachable(&NodeId::trusted(node)) && (!rests || copies) {
            return Mobility::Unreachable(format!(
                "nodes/{node} is unreachable, so its domains cannot be migrated: check that the \
                 node is up and drover-agent is running"
            ));
        }
        if domain.state() == DomainState::Lost {
            let why = &domain.state_reason;
            return Mobility::Busy(format!(
                "the domain is LOST ({why}): waiting for its nodes to report where it runs"
            ));
        }
        if records::is_importing(domain) {
            return Mobility::Fixed(
                "it is being imported: finish the import, or delete the domain".into(),
            );
        }
        if domain.failover.is_some() {
            return Mobility::Busy("it is about to restart on another node".into());
        }
        if !domain.operation.is_empty() {
            return Mobility::Busy(format!("operations/{} is in progress", domain.operation));
        }
        let reported = observed.domain(node, &domain.uid).map(|reported| reported.state());
        match domain.state() {
            _ if rests => match self.unready(domain) {
                Some(volume) if volume.state() == VolumeState::Failed => {
                    Mobility::Fixed(records::unready(volume))
                }
                Some(volume) => Mobility::Busy(records::unready(volume)),
                None => Mobility::Cold,
            },
            DomainState::Running if records::has_memory(domain) => {
                Mobility::Busy("its saved state is still being removed".into())
            }
            DomainState::Running if reported == Some(ObservedState::Paused) => {
                Mobility::Busy("its guest is paused".into())
            }
            DomainState::Running if super::awaits_hot_add(observed, domain) => {
                Mobility::Busy("hardware is being added; if that fails, stop and start it".into())
            }
            DomainState::Running if domain.migration.is_none() => Mobility::Live,
            DomainState::Deleting => Mobility::Busy("it is being deleted".into()),
            state => Mobility::Busy(format!("it is {}", state_name(state))),
        }
    }

    pub(super) fn is_reachable(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|row| row.value.state() == NodeState::Ready)
    }
}

fn state_name(state: DomainState) -> String {
    let name = state.as_str_name().trim_start_matches("DOMAIN_STATE_");
    name.to_ascii_lowercase()
}

/// The configured firmware, or else that of the last boot.
fn firmware_of(domain: &DomainRecord) -> Firmware {
    let boot = domain.spec.as_ref().and_then(|spec| spec.boot.as_ref());
    match boot.map(Boot::firmware) {
        None | Some(Firmware::Unspecified) => domain.firmware(),
        Some(firmware) => firmware,
    }
}
