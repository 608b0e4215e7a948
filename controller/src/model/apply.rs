//! Keeps the [`World`] in sync with the store: loads all rows once, then applies each revision's
//! changes to the rows, indexes and totals.
//!
//! The cost of a change depends on the affected rows, not on the size of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use drover_proto::v1::NetworkMode;
use drover_proto::v1::{CpuFeatures, DomainState, NodeState, VolumeState};
use drover_types::{DomainId, MachineVersion, NodeId, OperationId};

use super::guest_metadata::address_in;
use super::hosts::{has_same_addresses, has_same_controllers, routed_prefixes};
use super::loads::{Share, SharedVolume};
use super::replicas::replica_nodes;
use super::routes::{gateways, has_same_routes};
use super::world::{Rows, World};
use super::{
    AddressRecord, BackupSeriesRecord, BackupTargetRecord, ClockRecord, ClusterRecord, Collection,
    DomainRecord, FloatingAddressRecord, GarbageRecord, GroupRecord, ImageRecord, MemberRecord,
    NetworkRecord, NodeRecord, OperationRecord, PlanRecord, SnapshotPart, SnapshotRecord,
    TenantRecord, VolumeRecord, node_cpu, records,
};
use crate::raft::GROUP_KEY;
use crate::store::{Change, ChangeSet, MemberId, Record, Table, Txn, Versioned, View, Write};

/// The nodes whose desired state may have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirtyNodes {
    /// All nodes are affected.
    pub all: bool,
    /// The affected nodes, unless `all` is set.
    pub nodes: BTreeSet<NodeId>,
}

impl DirtyNodes {
    /// Merges another set into this one.
    pub fn add(&mut self, other: Self) {
        self.all |= other.all;
        match self.all {
            true => self.nodes = BTreeSet::new(),
            false => self.nodes.extend(other.nodes),
        }
    }
}

/// A decoded change to a row. `None` means that the row was deleted.
enum RowChange {
    Node(NodeId, Option<Box<NodeRecord>>),
    Domain(DomainId, Option<Box<DomainRecord>>),
    Operation(OperationId, Option<Box<OperationRecord>>),
    Volume(String, Option<VolumeRecord>),
    Snapshot(String, Option<SnapshotRecord>),
    Image(String, Option<Box<ImageRecord>>),
    Garbage(String, Option<GarbageRecord>),
    Network(String, Option<Box<NetworkRecord>>),
    Cluster(Option<ClusterRecord>),
    /// The only setting that decisions need.
    MetadataAddress(Option<String>),
    Member(MemberId, Option<MemberRecord>),
    Group(Option<GroupRecord>),
    Clock(Option<ClockRecord>),
    Tenant(String, Option<TenantRecord>),
    Plan(String, Option<PlanRecord>),
    Location(String, Option<super::LocationRecord>),
    BackupTarget(String, Option<Box<BackupTargetRecord>>),
    BackupSeries(String, Option<BackupSeriesRecord>),
    Backup(String, Option<bytes::Bytes>),
    Address(String, Option<Box<AddressRecord>>),
    FloatingAddress(String, Option<Box<FloatingAddressRecord>>),
    SharedFirewall(String, Option<super::SharedFirewallRecord>),
    PlacementGroup(String, Option<super::PlacementGroupRecord>),
    PriceList(Option<Box<super::PriceListRecord>>),
}

impl RowChange {
    fn read(change: &Change) -> Option<Self> {
        let key = &change.key;
        Some(match change.table {
            table if table == Table::Nodes.number() => {
                Self::Node(NodeId::trusted(key), change.record().map(Box::new))
            }
            table if table == Table::Domains.number() => {
                Self::Domain(DomainId::trusted(key), change.record().map(Box::new))
            }
            table if table == Table::Operations.number() => {
                Self::Operation(OperationId::trusted(key), change.record().map(Box::new))
            }
            table if table == Table::Volumes.number() => Self::Volume(key.clone(), change.record()),
            table if table == Table::Snapshots.number() => {
                Self::Snapshot(key.clone(), change.record())
            }
            table if table == Table::Images.number() => {
                Self::Image(key.clone(), change.record().map(Box::new))
            }
            table if table == Table::Garbage.number() => {
                Self::Garbage(key.clone(), change.record())
            }
            table if table == Table::Networks.number() => {
                Self::Network(key.clone(), change.record().map(Box::new))
            }
            table if table == Table::Cluster.number() => Self::Cluster(change.record()),
            table if table == Table::Settings.number() => {
                Self::MetadataAddress(change.record().as_ref().and_then(address_in))
            }
            table if table == Table::Clock.number() => Self::Clock(change.record()),
            table if table == Table::Meta.number() => {
                let id = key.strip_prefix("members/")?.parse().ok()?;
                Self::Member(id, change.record())
            }
            table if table == Table::Group.number() => Self::Group(change.record()),
            table if table == Table::Tenants.number() => Self::Tenant(key.clone(), change.record()),
            table if table == Table::Plans.number() => Self::Plan(key.clone(), change.record()),
            table if table == Table::Locations.number() => {
                Self::Location(key.clone(), change.record())
            }
            table if table == Table::BackupTargets.number() => {
                Self::BackupTarget(key.clone(), change.record().map(Box::new))
            }
            table if table == Table::BackupSeries.number() => {
                Self::BackupSeries(key.clone(), change.record())
            }
            table if table == Table::Backups.number() => {
                Self::Backup(key.clone(), change.value.clone())
            }
            table if table == Table::Addresses.number() => {
                Self::Address(key.clone(), change.record().map(Box::new))
            }
            table if table == Table::FloatingAddresses.number() => {
                Self::FloatingAddress(key.clone(), change.record().map(Box::new))
            }
            table if table == Table::SharedFirewalls.number() => {
                Self::SharedFirewall(key.clone(), change.record())
            }
            table if table == Table::PlacementGroups.number() => {
                Self::PlacementGroup(key.clone(), change.record())
            }
            table if table == Table::PriceList.number() => {
                Self::PriceList(change.record().map(Box::new))
            }
            _ => return None,
        })
    }

    /// The resource, and the external id that it has after the change.
    fn external_id(&self) -> Option<(Collection, &str, Option<&String>)> {
        use Collection as C;
        Some(match self {
            Self::Node(id, now) => (C::Nodes, id.as_str(), now.as_ref().map(|r| &r.external_id)),
            Self::Domain(id, now) => {
                (C::Domains, id.as_str(), now.as_ref().map(|r| &r.external_id))
            }
            Self::Volume(id, now) => {
                (C::Volumes, id.as_str(), now.as_ref().map(|r| &r.external_id))
            }
            Self::Snapshot(id, now) => {
                (C::Snapshots, id.as_str(), now.as_ref().map(|r| &r.external_id))
            }
            Self::Image(id, now) => (C::Images, id.as_str(), now.as_ref().map(|r| &r.external_id)),
            Self::Network(id, now) => {
                (C::Networks, id.as_str(), now.as_ref().map(|r| &r.external_id))
            }
            Self::Plan(id, now) => (C::Plans, id.as_str(), now.as_ref().map(|r| &r.external_id)),
            Self::Tenant(id, now) => {
                let tenant = now.as_ref().and_then(|record| record.tenant.as_ref());
                (C::Tenants, id.as_str(), tenant.map(|tenant| &tenant.external_id))
            }
            _ => return None,
        })
    }
}

/// Frees the spare capacity that decoding leaves in a record's lists: a quarter of all memory.
fn shrink(domain: &mut DomainRecord) {
    if let Some(spec) = &mut domain.spec {
        spec.disks.shrink_to_fit();
        spec.interfaces.shrink_to_fit();
        for nic in &mut spec.interfaces {
            nic.addresses.shrink_to_fit();
            nic.name_servers.shrink_to_fit();
        }
    }
    if let Some(placement) = &mut domain.placement {
        placement.rejected.shrink_to_fit();
    }
}

/// The domains whose desired state may change in a revision.
#[derive(Default)]
struct DesiredChanges {
    domains: BTreeMap<DomainId, BTreeSet<NodeId>>,
    /// Any domain on a dirty node may be affected.
    anything: bool,
    /// Some of the domains are listed because a network or node has changed their routes.
    routes: bool,
    /// The tunnel peers may have changed.
    peers: bool,
}

/// The domains, detached volumes and snapshots whose allocations change in a revision.
#[derive(Default)]
struct LoadDelta {
    domains: BTreeSet<DomainId>,
    volumes: BTreeSet<String>,
    snapshots: BTreeSet<String>,
}

impl World {
    /// Loads all rows and builds the indexes.
    #[must_use]
    pub fn load(view: &View) -> Self {
        let mut world = Self { revision: view.revision(), ..Self::default() };
        world.desired_revisions.change_all(world.revision);
        for row in view.all::<NodeRecord>() {
            let id = row.value.id();
            if is_awaited(&row.value) {
                world.awaited.insert_mut(id.clone());
            }
            world.nodes.insert_mut(id, row);
        }
        world.find_baselines();
        world.find_default_bridges();
        for row in view.all::<DomainRecord>() {
            world.running += runs(&row.value);
            world.sales.change_domain(None, Some(&row.value));
            world.routing.change_domain(None, Some(&row.value));
            world.put_domain(row);
        }
        for row in view.all::<OperationRecord>() {
            world.history.put((row.create_revision, row.value.id()), &row.value.target);
            world.put_operation(row);
        }
        world.forget_ended_moves();
        world.clock_ms =
            view.get::<ClockRecord>(super::CLOCK_KEY).map_or(0, |row| row.value.clock_ms);
        world.cluster = view.get(super::CLUSTER_KEY);
        world.metadata_address =
            view.all::<super::SettingsRecord>().find_map(|row| address_in(&row.value));
        world.members = view.all::<MemberRecord>().map(|row| (row.value.id, row)).collect();
        world.group = view.get(GROUP_KEY);
        view.all::<VolumeRecord>().for_each(|row| world.put_volume(row));
        view.all::<SnapshotRecord>().for_each(|row| world.put_snapshot(row));
        world.images = by_key(view.all());
        for row in world.images.clone().values() {
            world.index_image(&row.value, true);
        }
        world.garbage = by_key(view.all());
        world.networks = by_key(view.all());
        world.sales.tenants = by_key(view.all());
        world.sales.plans = by_key(view.all());
        world.sales.locations = by_key(view.all());
        world.accounts.prices = view.get(super::PRICES_KEY);
        world.accounts.groups = by_key(view.all());
        for row in view.all::<super::SharedFirewallRecord>() {
            world.accounts.change_firewall(&row.value.key(), Some(row));
        }
        world.backups.targets = by_key(view.all());
        world.backups.series = by_key(view.all());
        world.backups.load(view);
        world.index_external_ids();
        for row in world.networks.values() {
            world.addresses.put_network(&row.value);
            world.sales.change_network(None, Some(&row.value));
            world.accounts.change_network(None, Some(&row.value));
            world.routing.change_network(None, Some(&row.value));
        }
        view.all::<FloatingAddressRecord>().for_each(|row| world.put_floating_address(row));
        for row in view.all::<AddressRecord>() {
            world.addresses.put_release(&row.value, row.mod_revision);
        }
        for row in world.domains.clone().values() {
            let share = world.share_of(&row.value);
            world.loads.add(&share);
            if let Some(share) = world.share_of_replicas(&row.value) {
                world.loads.add(&share);
            }
        }
        for row in world.volumes.clone().values() {
            if let Some(share) = world.share_of_detached(&row.value) {
                world.loads.add(&share);
            }
        }
        for row in world.snapshots.clone().values() {
            world.shares_of_snapshot(&row.value).iter().for_each(|share| world.loads.add(share));
        }
        world
    }

    /// Applies the next revision. Returns the nodes whose desired state may have changed.
    pub fn apply(&mut self, set: &ChangeSet) -> DirtyNodes {
        let mut dirty = DirtyNodes::default();
        let changes: Vec<RowChange> = set.changes.iter().filter_map(RowChange::read).collect();
        let load_delta = self.load_delta(&changes);
        let mut desired_changes = self.desired_changes(&changes);
        let kernel = self.paravirtual_kernel();
        let had_tunnels = self.routing.has_tunnels();
        if changes.iter().any(|change| self.may_change_hosts(change)) {
            self.desired_revisions.change_hosts(set.revision);
        }
        for share in self.shares(&load_delta) {
            self.loads.take(&share);
            dirty.nodes.extend(share.nodes);
        }
        dirty.nodes.extend(self.fencing_nodes(&desired_changes));
        self.revision = set.revision;
        for change in changes {
            self.change(change, &mut dirty);
        }
        dirty.nodes.extend(self.fencing_nodes(&desired_changes));
        for share in self.shares(&load_delta) {
            self.loads.add(&share);
            dirty.nodes.extend(share.nodes);
        }
        if kernel != self.paravirtual_kernel() {
            let nodes = self.nodes.iter().filter(|(_, row)| super::is_paravirtual(&row.value));
            dirty.nodes.extend(nodes.map(|(id, _)| id.clone()));
        }
        if dirty.all {
            self.desired_revisions.change_all(set.revision);
        }
        for (id, nodes) in &mut desired_changes.domains {
            nodes.extend(
                self.domains.get(id).iter().flat_map(|row| self.nodes_with_part(&row.value)),
            );
            dirty.nodes.extend(nodes.iter().cloned());
            nodes
                .iter()
                .for_each(|node| self.desired_revisions.change_domain(node, id, set.revision));
        }
        for node in &dirty.nodes {
            match desired_changes.anything {
                true => self.desired_revisions.change_node(node, set.revision),
                false => self.desired_revisions.change_rest(node, set.revision),
            }
        }
        if desired_changes.routes {
            self.desired_revisions.change_routes(set.revision);
        }
        if desired_changes.peers || had_tunnels != self.routing.has_tunnels() {
            // All sessions wake up, but no domain is derived again.
            self.desired_revisions.change_peers(set.revision);
            dirty.all = true;
        }
        dirty
    }

    /// The world as it would be after a transaction, whose guards are not checked.
    pub(crate) fn after(&self, txn: &Txn) -> Self {
        let changes = txn.writes().iter().cloned().map(|write| match write {
            Write::Put { table, key, value } => Change { table, key, value: Some(value) },
            Write::Delete { table, key } => Change { table, key, value: None },
        });
        let mut world = self.clone();
        world.apply(&ChangeSet { revision: self.revision + 1, changes: changes.collect() });
        world
    }

    /// The nodes whose desired state has a part for the domain.
    fn nodes_with_part(&self, domain: &DomainRecord) -> impl Iterator<Item = NodeId> {
        let bases = domain.bases.iter().map(|base| base.node_id());
        self.desiring_nodes(domain).into_iter().chain(replica_nodes(domain)).chain(bases)
    }

    /// The nodes that have a fence job for one of these domains.
    fn fencing_nodes(&self, changes: &DesiredChanges) -> Vec<NodeId> {
        let rows = self.failing_over.iter().filter(|id| changes.domains.contains_key(*id));
        let failovers = rows.filter_map(|id| self.domains.get(id)?.value.failover.as_ref());
        let nodes = failovers.map(|failover| &failover.job_node).filter(|node| !node.is_empty());
        nodes.map(|node| NodeId::trusted(node)).collect()
    }

    /// The domains affected by these changes, each with its nodes before the changes.
    fn desired_changes(&self, changes: &[RowChange]) -> DesiredChanges {
        let mut desired_changes = DesiredChanges::default();
        for change in changes {
            self.add_routing_changes(change, &mut desired_changes);
            match change {
                RowChange::Domain(id, _) => {
                    desired_changes.domains.entry(id.clone()).or_default();
                }
                RowChange::Volume(id, now) => {
                    let stored = self.volumes.get(id).map(|row| &row.value);
                    let domains = stored.into_iter().chain(now).map(|volume| &volume.domain);
                    for id in domains.filter(|id| !id.is_empty()) {
                        desired_changes.domains.entry(DomainId::trusted(id)).or_default();
                    }
                }
                // Nodes store it for a recovery.
                RowChange::FloatingAddress(id, now) => {
                    let stored = self.floating_addresses.get(id).map(|row| &row.value);
                    let both = stored.into_iter().chain(now.as_deref());
                    for floating in both.flat_map(|record| &record.floating_address) {
                        if let Ok(id) = DomainId::from_name(&floating.domain) {
                            desired_changes.domains.entry(id).or_default();
                        }
                    }
                }
                RowChange::SharedFirewall(id, _) => {
                    for id in self.domain_ids_of(super::tenant_in_id(id)) {
                        desired_changes.domains.entry(id.clone()).or_default();
                    }
                }
                // The desired state of a new volume lists the nodes that have its image.
                RowChange::Image(..) => desired_changes.anything = true,
                RowChange::Node(id, now) => {
                    desired_changes.anything |= now.is_none() || !self.nodes.contains_key(id);
                }
                _ => {}
            }
        }
        for (id, nodes) in &mut desired_changes.domains {
            nodes.extend(
                self.domains.get(id).iter().flat_map(|row| self.nodes_with_part(&row.value)),
            );
        }
        desired_changes
    }

    /// Whether [`World::hosts`] may differ after the change.
    fn may_change_hosts(&self, change: &RowChange) -> bool {
        match change {
            RowChange::Node(id, now) => {
                !has_same_addresses(self.nodes.get(id).map(|row| &row.value), now.as_deref())
            }
            RowChange::Cluster(now) => {
                !has_same_controllers(self.cluster.as_ref().map(|row| &row.value), now.as_ref())
            }
            RowChange::Member(..) => true,
            RowChange::Network(id, now) => {
                let rows = [self.networks.get(id).map(|row| &row.value), now.as_deref()];
                let [had, has] = rows.map(|row| row?.network.as_ref());
                had != has && has.or(had).is_some_and(|row| row.mode() != NetworkMode::Private)
            }
            RowChange::Domain(id, now) => {
                self.changes_hosts(self.domains.get(id).map(|row| &row.value), now.as_deref())
            }
            // It may lie outside the ranges, which can shrink.
            RowChange::FloatingAddress(id, now) => {
                now.is_some() != self.floating_addresses.contains_key(id)
            }
            _ => false,
        }
    }

    /// Adds the effects of a network's or a node's row on routes and tunnel peers.
    fn add_routing_changes(&self, change: &RowChange, changes: &mut DesiredChanges) {
        let rerouted = match change {
            RowChange::Network(id, now) => {
                let (stored, now) = (self.networks.get(id).map(|row| &row.value), now.as_deref());
                let [had, has] = [stored, now].map(|row| row?.network.as_ref());
                // The metadata service shows a private network's name.
                let [was_named, is_named] =
                    [stored, now].map(|row| Some(&row?.metadata.as_ref()?.display_name));
                let has_changed = had != has || was_named != is_named;
                if has.or(had).is_some_and(|row| row.mode() == NetworkMode::Private) && has_changed
                {
                    self.routing.private_members.keys(id).collect()
                } else if has_same_routes(stored, now) {
                    return;
                } else {
                    self.routing.members.keys(id).collect()
                }
            }
            RowChange::Node(id, now) if self.routing.has_tunnels() => {
                let rows = [self.nodes.get(id).map(|row| &row.value), now.as_deref()];
                let [had, has] = rows.map(|row| row.and_then(|row| row.tunnel.as_ref()));
                changes.peers |= had != has;
                let [was, is] = rows.map(|row| row.map(NodeRecord::state));
                if was == is {
                    return;
                }
                self.routed_through(id)
            }
            _ => return,
        };
        for id in rerouted {
            changes.routes = true;
            changes.domains.entry(id.clone()).or_default();
        }
    }

    fn change(&mut self, change: RowChange, dirty: &mut DirtyNodes) {
        let revision = self.revision;
        if let Some((collection, id, next)) = change.external_id() {
            self.index_external_id(collection, id, next);
        }
        match change {
            RowChange::Tenant(id, record) => replace(&mut self.sales.tenants, id, record, revision),
            RowChange::SharedFirewall(id, record) => {
                let created = self.accounts.firewalls.get(&id).map(|row| row.create_revision);
                self.accounts.change_firewall(&id, versioned(record, created, revision));
            }
            RowChange::PlacementGroup(id, record) => {
                replace(&mut self.accounts.groups, id, record, revision)
            }
            RowChange::PriceList(record) => {
                let created = self.accounts.prices.take().map(|row| row.create_revision);
                self.accounts.prices = versioned(record.map(|record| *record), created, revision);
            }
            RowChange::Plan(id, record) => replace(&mut self.sales.plans, id, record, revision),
            RowChange::MetadataAddress(address) => {
                dirty.all |= self.metadata_address != address;
                self.metadata_address = address;
            }
            RowChange::Location(id, record) => {
                dirty.all |= self.metadata_address.is_some()
                    && self.sales.locations.contains_key(&id) != record.is_some();
                replace(&mut self.sales.locations, id, record, revision);
            }
            RowChange::Node(id, record) => {
                self.change_node(&id, record.map(|record| *record), dirty)
            }
            RowChange::Domain(id, record) => {
                self.change_domain(&id, record.map(|record| *record), dirty);
            }
            RowChange::Operation(id, record) => {
                self.change_operation(&id, record.map(|record| *record));
            }
            RowChange::Volume(id, record) => {
                self.change_volume(id, record);
            }
            RowChange::Snapshot(id, record) => {
                let stored = self.remove_snapshot(&id);
                let created = stored.as_ref().map(|stored| stored.create_revision);
                let row = versioned(record, created, revision);
                for snapshot in stored.iter().chain(&row).map(|row| &row.value) {
                    self.desired_revisions.change_snapshots(&snapshot.node_id(), revision);
                    dirty.nodes.insert(snapshot.node_id());
                    dirty.nodes.extend(copier(snapshot));
                }
                if let Some(row) = row {
                    self.put_snapshot(row);
                }
            }
            RowChange::BackupTarget(id, record) => {
                // Jobs and restores carry the target's address, credentials and writer.
                let access = |row: &BackupTargetRecord| {
                    row.target.as_ref().map(|target| (target.s3.clone(), target.writer.clone()))
                };
                let stored = self.backups.targets.get(&id).map(|row| access(&row.value));
                dirty.all |= stored.is_some() && stored != record.as_deref().map(access);
                replace(&mut self.backups.targets, id, record.map(|record| *record), revision);
            }
            RowChange::BackupSeries(id, record) => {
                replace(&mut self.backups.series, id, record, revision);
            }
            RowChange::Backup(id, value) => {
                dirty.nodes.extend(self.backups.change(&id, value.as_deref(), revision));
            }
            RowChange::Image(id, record) => {
                dirty.nodes.extend(self.nodes_using_image(&id, record.as_deref()));
                if let Some(stored) = self.images.get(&id).cloned() {
                    self.index_image(&stored.value, false);
                }
                if let Some(image) = &record {
                    self.index_image(image, true);
                }
                replace(&mut self.images, id, record.map(|record| *record), revision);
            }
            RowChange::Garbage(id, record) => {
                let node = id.split_once('/').map_or("", |(node, _)| node);
                dirty.nodes.insert(NodeId::trusted(node));
                replace(&mut self.garbage, id, record, revision);
            }
            RowChange::Network(id, record) => {
                let stored = self.networks.get(&id).map(|row| &row.value);
                self.sales.change_network(stored, record.as_deref());
                self.accounts.change_network(stored, record.as_deref());
                self.routing.change_network(stored, record.as_deref());
                // A gateway may have the job that runs the failover hook.
                let rows = [stored, record.as_deref()];
                let [had, has] = rows.map(|row| row.map(|row| (&row.subnet_move, &row.network)));
                if had != has {
                    dirty.nodes.extend(rows.into_iter().flatten().flat_map(gateways));
                }
                if let Some(stored) = self.networks.get(&id) {
                    self.addresses.remove_network(&stored.value);
                    // Assignments include these settings.
                    let networks = stored.value.network.as_ref();
                    let networks =
                        networks.zip(record.as_ref().and_then(|now| now.network.as_ref()));
                    dirty.all |= networks.is_some_and(|(stored, now)| {
                        // Tenants change private networks, whose members are marked one by one.
                        now.mode() != NetworkMode::Private
                            && (stored.dhcp != now.dhcp
                                || stored.provider_rules != now.provider_rules
                                || !routed_prefixes(stored).eq(routed_prefixes(now)))
                    });
                }
                if let Some(record) = &record {
                    self.addresses.put_network(record);
                }
                replace(&mut self.networks, id, record.map(|record| *record), revision);
            }
            RowChange::Address(id, record) => {
                self.addresses.remove_release(&id);
                record.iter().for_each(|record| self.addresses.put_release(record, revision));
            }
            RowChange::FloatingAddress(id, record) => {
                let created = self.remove_floating_address(&id).map(|row| row.create_revision);
                let row = versioned(record.map(|record| *record), created, revision);
                row.into_iter().for_each(|row| self.put_floating_address(row));
            }
            RowChange::Cluster(record) => {
                let bandwidth = self.backup_limits().bytes_per_second;
                let created = self.cluster.take().map(|row| row.create_revision);
                self.cluster = versioned(record, created, revision);
                dirty.all |= bandwidth != self.backup_limits().bytes_per_second;
            }
            RowChange::Member(id, record) => replace(&mut self.members, id, record, revision),
            RowChange::Group(record) => {
                let created = self.group.take().map(|row| row.create_revision);
                self.group = versioned(record, created, revision);
            }
            RowChange::Clock(record) => self.clock_ms = record.map_or(0, |clock| clock.clock_ms),
        }
    }

    fn change_node(&mut self, id: &NodeId, record: Option<NodeRecord>, dirty: &mut DirtyNodes) {
        let stored = self.nodes.get(id).map(|row| &row.value);
        let [before, after] =
            [stored, record.as_ref()].map(|row| row.map(|row| (&row.cpu, &row.cpu_model)));
        let same_cpu = before == after;
        let same_bridge =
            stored.map(|row| &row.default_bridge) == record.as_ref().map(|row| &row.default_bridge);
        // Desired states include other nodes' addresses and the uids of shared pools.
        dirty.all |= stored.is_some_and(|stored| {
            record.as_ref().is_none_or(|now| {
                let is_dead = |row: &NodeRecord| row.state() == NodeState::Dead;
                now.address != stored.address
                    || now.shared_pools != stored.shared_pools
                    || now.fencing_pools != stored.fencing_pools
                    || now.supports_failover != stored.supports_failover
                    || now.features != stored.features
                    || now.awaited != stored.awaited
                    || self.metadata_address.is_some()
                        && self.sales.location_of(now) != self.sales.location_of(stored)
                    || is_dead(now) != is_dead(stored)
            })
        });
        let [had, has] = [stored, record.as_ref()].map(|row| row.map(|row| row.copy_bandwidth_max));
        if stored.is_none() || record.is_none() || !same_cpu || had != has {
            dirty.nodes.insert(id.clone());
        }
        match record.as_ref().is_some_and(is_awaited) {
            true => self.awaited.insert_mut(id.clone()),
            false => drop(self.awaited.remove_mut(id)),
        }
        replace(&mut self.nodes, id.clone(), record, self.revision);
        if !same_cpu {
            self.find_baselines();
        }
        if !same_bridge {
            self.find_default_bridges();
        }
    }

    fn find_default_bridges(&mut self) {
        if self.addresses.reset_for(self.nodes.values().map(|row| &row.value)) {
            self.domains.values().for_each(|row| self.addresses.put_domain(&row.value));
            self.networks.values().for_each(|row| self.addresses.put_network(&row.value));
            self.floating_addresses
                .values()
                .for_each(|row| self.addresses.put_floating(&row.value));
        }
    }

    fn find_baselines(&mut self) {
        let mut found = Vec::new();
        for version in (1..=MachineVersion::LATEST.number()).map(MachineVersion::from) {
            let nodes = self.nodes.values().filter(|row| !super::is_paravirtual(&row.value));
            let cpus = nodes.filter_map(|row| node_cpu(&row.value, version));
            let baselines = CpuFeatures::baselines(cpus);
            found.extend((!baselines.is_empty()).then(|| (version, Arc::from(baselines))));
        }
        self.baselines = found.into_iter().collect();
    }

    /// Adds an image to the index of digests and to its owner's total, or removes it.
    fn index_image(&mut self, image: &ImageRecord, is_added: bool) {
        self.sales.count_image(image, is_added);
        self.accounts.images.set(&image.owner, &image.id, is_added);
        match is_added {
            true => self.images_by_digest.put(image.digest.clone(), image.id.clone()),
            false => self.images_by_digest.remove(&image.digest, &image.id),
        }
    }

    /// The nodes that are copying the image or creating volumes from it, and so depend on its sources.
    fn nodes_using_image(&self, id: &str, image: Option<&ImageRecord>) -> BTreeSet<NodeId> {
        let stored = self.images.get(id).map(|row| &row.value);
        let digests: Vec<&String> =
            stored.into_iter().chain(image).map(|row| &row.digest).collect();
        let volumes = self.creating.iter().filter_map(|id| self.volumes.get(id));
        let volumes = volumes.filter(|row| digests.contains(&&row.value.image_digest));
        let nodes = volumes.flat_map(|row| {
            let domain = self.domains.get(&row.value.domain_id());
            let its = domain.map(|row| nodes_of(&row.value)).unwrap_or_default();
            its.into_iter().chain([row.value.node_id()])
        });
        let copying = stored.into_iter().chain(image).map(|row| NodeId::trusted(&row.copy_to));
        nodes.chain(copying).filter(|node| !node.as_str().is_empty()).collect()
    }

    fn load_delta(&self, changes: &[RowChange]) -> LoadDelta {
        let mut load_delta = LoadDelta::default();
        for change in changes {
            match change {
                RowChange::Domain(id, now) => {
                    let stored = self.domains.get(id).map(|row| &row.value);
                    let both = stored.zip(now.as_deref());
                    if !both.is_some_and(|(stored, now)| has_same_load(stored, now)) {
                        load_delta.domains.insert(id.clone());
                    }
                }
                RowChange::Volume(id, now) => {
                    let stored = self.volumes.get(id).map(|row| &row.value);
                    let domains = stored.into_iter().chain(now).map(|volume| &volume.domain);
                    let domains = domains.filter(|id| !id.is_empty());
                    load_delta.domains.extend(domains.map(|id| DomainId::trusted(id)));
                    load_delta.volumes.insert(id.clone());
                }
                RowChange::Snapshot(id, _) => {
                    load_delta.snapshots.insert(id.clone());
                }
                RowChange::Node(id, now) => {
                    let stored = self.nodes.get(id).map(|row| &row.value.shared_pools);
                    let now = now.as_ref().map(|node| &node.shared_pools);
                    let is_none =
                        |pools: Option<&BTreeMap<_, _>>| pools.is_none_or(BTreeMap::is_empty);
                    if stored != now && !(is_none(stored) && is_none(now)) {
                        load_delta.domains.extend(self.by_node.of(id).cloned());
                        load_delta.volumes.extend(self.left.of(id).cloned());
                        load_delta.snapshots.extend(self.snapshots_by_node.of(id).cloned());
                        load_delta.snapshots.extend(self.snapshots_by_copier.of(id).cloned());
                    }
                }
                _ => {}
            }
        }
        load_delta
    }

    fn shares(&self, load_delta: &LoadDelta) -> Vec<Share> {
        let domains = load_delta.domains.iter().filter_map(|id| self.domains.get(id));
        let volumes = load_delta.volumes.iter().filter_map(|id| self.volumes.get(id));
        let left = volumes.filter_map(|row| self.share_of_detached(&row.value));
        let replicas = domains.clone().filter_map(|row| self.share_of_replicas(&row.value));
        let snapshots = load_delta.snapshots.iter().filter_map(|id| self.snapshots.get(id));
        let snapshots = snapshots.flat_map(|row| self.shares_of_snapshot(&row.value));
        let domains = domains.map(|row| self.share_of(&row.value));
        domains.chain(replicas).chain(left).chain(snapshots).collect()
    }

    /// A snapshot's contribution on its node, and on the node that copies it. A backup's snapshot has
    /// none, and a capture's also counts for its image: see `workflows/storage/space.rs`.
    fn shares_of_snapshot(&self, snapshot: &SnapshotRecord) -> Vec<Share> {
        let factor = if snapshot.capture.is_empty() { 1 } else { 2 };
        let share = |node: NodeId, parts: Vec<&SnapshotPart>| {
            let nodes = BTreeSet::from([node]);
            let space = |part: &SnapshotPart| {
                self.space_share(&part.pool, part.size_bytes * factor, &nodes)
            };
            Share { snapshots: parts.into_iter().map(space).collect(), nodes, ..Share::default() }
        };
        if !snapshot.backup.is_empty() {
            return Vec::new();
        }
        let copies = snapshot.relocation.iter().flat_map(|relocation| &relocation.parts);
        let copies = copies.filter(|new| snapshot.parts.iter().all(|old| old.uid != new.uid));
        let copy = copier(snapshot).map(|node| share(node, copies.collect()));
        copy.into_iter()
            .chain([share(snapshot.node_id(), snapshot.parts.iter().collect())])
            .collect()
    }

    /// A domain's contribution to the totals.
    fn share_of(&self, domain: &DomainRecord) -> Share {
        let nodes = nodes_of(domain);
        let volumes =
            self.volumes_of(domain).map(|row| self.volume_share(&row.value, &nodes)).collect();
        Share {
            owner: Some(domain.node_id()).filter(|id| !id.as_str().is_empty()),
            needs: records::needs(domain),
            standby: Default::default(),
            moves: domain.migration.is_some(),
            interfaces: domain.spec.as_ref().map_or(0, |spec| spec.interfaces.len()),
            volumes,
            snapshots: Vec::new(),
            nodes,
        }
    }

    /// A detached volume's contribution to the totals; `None` for an attached one.
    fn share_of_detached(&self, volume: &VolumeRecord) -> Option<Share> {
        if volume.node.is_empty() {
            return None;
        }
        let nodes = BTreeSet::from([volume.node_id()]);
        Some(Share { volumes: vec![self.volume_share(volume, &nodes)], nodes, ..Share::default() })
    }

    fn volume_share(&self, volume: &VolumeRecord, nodes: &BTreeSet<NodeId>) -> SharedVolume {
        self.space_share(&volume.pool, volume.size_bytes, nodes)
    }

    fn space_share(&self, pool: &str, bytes: u64, nodes: &BTreeSet<NodeId>) -> SharedVolume {
        let uids = nodes.iter().map(|node| self.shared_uid(node.as_str(), pool));
        let uids = uids.filter(|uid| !uid.is_empty()).map(str::to_owned).collect();
        SharedVolume { pool: pool.to_owned(), bytes, uids }
    }

    fn change_operation(&mut self, id: &OperationId, record: Option<OperationRecord>) {
        let created = self.operations.get(id).map(|row| row.create_revision);
        // A finished operation is never written again.
        match &record {
            Some(new) if created.is_none() => {
                self.history.put((self.revision, id.clone()), &new.target)
            }
            Some(_) => {}
            None => self.history.remove(id),
        }
        self.operations.remove_mut(id);
        self.ended_moves.remove_mut(id);
        if let Some(row) = versioned(record, created, self.revision) {
            let is_parent = !records::is_active(&row.value) && !row.value.moves.is_empty();
            self.put_operation(row);
            if is_parent {
                self.forget_ended_moves();
            }
        }
    }

    fn put_operation(&mut self, row: Versioned<OperationRecord>) {
        let id = row.value.id();
        self.speeds.add(&row.value);
        if records::is_active(&row.value) {
            self.operations.insert_mut(id, row);
        } else if !row.value.parent.is_empty() {
            self.ended_moves.insert_mut(id, row);
        }
    }

    fn forget_ended_moves(&mut self) {
        let goes_on = |row: &Versioned<OperationRecord>| {
            self.operations.contains_key(&OperationId::trusted(&row.value.parent))
        };
        let ended = self.ended_moves.iter().filter(|(_, row)| !goes_on(row));
        let ended: Vec<_> = ended.map(|(id, _)| id.clone()).collect();
        for id in &ended {
            self.ended_moves.remove_mut(id);
        }
    }

    fn put_domain(&mut self, mut row: Versioned<DomainRecord>) {
        shrink(&mut row.value);
        let id = row.value.id();
        for node in nodes_of(&row.value) {
            self.by_node.put(node, id.clone());
        }
        if !row.value.home.is_empty() {
            self.by_home.put(NodeId::trusted(&row.value.home), id.clone());
        }
        for label in labels_of(&row.value) {
            self.by_label.put(label, id.clone());
        }
        for group in groups_of(&row.value) {
            self.by_group.put(group.clone(), id.clone());
        }
        if !records::is_settled(&row.value) {
            self.unsettled.insert_mut(id.clone());
        }
        if row.value.failover.is_some() {
            self.failing_over.insert_mut(id.clone());
        }
        self.replicas.put(&row.value);
        self.bases.put(&row.value);
        self.addresses.put_domain(&row.value);
        self.domains.insert_mut(id, row);
    }

    fn change_domain(
        &mut self,
        id: &DomainId,
        record: Option<DomainRecord>,
        dirty: &mut DirtyNodes,
    ) {
        let stored = self.domains.get(id);
        self.sales.change_domain(stored.map(|row| &row.value), record.as_ref());
        dirty
            .nodes
            .extend(self.routing.change_domain(stored.map(|row| &row.value), record.as_ref()));
        let row = versioned(record, stored.map(|row| row.create_revision), self.revision);
        dirty.nodes.extend(row.iter().flat_map(|row| nodes_of(&row.value)));
        self.unsettled.remove_mut(id);
        let count = |row: Option<&Versioned<DomainRecord>>| row.map_or(0, |row| runs(&row.value));
        self.running = self.running + count(row.as_ref()) - count(stored);
        let both = stored.zip(row.as_ref());
        let is_state = both.is_some_and(|(stored, row)| has_same_load(&stored.value, &row.value));
        if let Some(stored) = stored.filter(|_| !is_state) {
            self.failing_over.remove_mut(id);
            self.replicas.remove(id, &stored.value);
            self.bases.remove(id, &stored.value);
            self.by_home.remove(&NodeId::trusted(&stored.value.home), id);
            self.addresses.remove_domain(&stored.value);
            for node in nodes_of(&stored.value) {
                self.by_node.remove(&node, id);
            }
            for label in labels_of(&stored.value) {
                self.by_label.remove(&label, id);
            }
            for group in groups_of(&stored.value) {
                self.by_group.remove(group, id);
            }
        }
        match row {
            // Most changes affect only the domain's state and need no index updates.
            Some(mut row) if is_state => {
                shrink(&mut row.value);
                if !records::is_settled(&row.value) {
                    self.unsettled.insert_mut(id.clone());
                }
                self.domains.insert_mut(id.clone(), row);
            }
            Some(row) => self.put_domain(row),
            None => {
                self.domains.remove_mut(id);
            }
        }
    }

    fn put_volume(&mut self, row: Versioned<VolumeRecord>) {
        let volume = &row.value;
        self.sales.count_volume(volume, true);
        self.accounts.index_volume(volume, true);
        if !volume.node.is_empty() {
            self.left.put(volume.node_id(), volume.id.clone());
        }
        if volume.state() == VolumeState::Creating {
            self.creating.insert_mut(volume.id.clone());
        }
        self.volume_ids.insert_mut(volume.uid.clone(), volume.id.clone());
        self.volumes.insert_mut(volume.id.clone(), row);
    }

    fn change_volume(&mut self, id: String, record: Option<VolumeRecord>) {
        let stored = self.volumes.get(&id);
        let row = versioned(record, stored.map(|row| row.create_revision), self.revision);
        match (stored, row) {
            // Most changes only mark the volume READY, and need not update the large indexes.
            (Some(stored), Some(row))
                if (&stored.value.uid, &stored.value.node) == (&row.value.uid, &row.value.node)
                    && row.value.state() != VolumeState::Creating =>
            {
                self.sales.count_volume(&stored.value, false);
                self.accounts.index_volume(&stored.value, false);
                self.sales.count_volume(&row.value, true);
                self.accounts.index_volume(&row.value, true);
                self.creating.remove_mut(&id);
                self.volumes.insert_mut(id, row);
            }
            (_, row) => {
                self.remove_volume(&id);
                row.into_iter().for_each(|row| self.put_volume(row));
            }
        }
    }

    fn remove_volume(&mut self, id: &str) {
        let Some(row) = self.volumes.get(id) else { return };
        self.sales.count_volume(&row.value, false);
        self.accounts.index_volume(&row.value, false);
        self.creating.remove_mut(id);
        // The uid may have passed to another row in the same transaction.
        if self.volume_ids.get(&row.value.uid) == Some(&row.value.id) {
            self.volume_ids.remove_mut(&row.value.uid);
        }
        self.left.remove(&row.value.node_id(), id);
        self.volumes.remove_mut(id);
    }

    fn put_snapshot(&mut self, mut row: Versioned<SnapshotRecord>) {
        row.value.parts.shrink_to_fit();
        let snapshot = &row.value;
        self.snapshots_by_node.put(snapshot.node_id(), snapshot.id.clone());
        self.snapshots_by_domain.put(snapshot.domain_uid.clone(), snapshot.id.clone());
        if snapshot.transfer.is_some() || snapshot.relocation.is_some() {
            self.outgoing_snapshots.put(snapshot.node_id(), snapshot.id.clone());
        }
        if snapshot.relocation.is_some() {
            self.relocating.insert_mut(snapshot.id.clone());
        }
        if let Some(node) = copier(snapshot) {
            self.snapshots_by_copier.put(node, snapshot.id.clone());
        }
        self.snapshots.insert_mut(snapshot.id.clone(), row);
    }

    fn remove_snapshot(&mut self, id: &str) -> Option<Versioned<SnapshotRecord>> {
        let row = self.snapshots.get(id)?.clone();
        self.snapshots.remove_mut(id);
        self.snapshots_by_node.remove(&row.value.node_id(), id);
        self.outgoing_snapshots.remove(&row.value.node_id(), id);
        self.snapshots_by_domain.remove(&row.value.domain_uid, id);
        self.relocating.remove_mut(id);
        if let Some(node) = copier(&row.value) {
            self.snapshots_by_copier.remove(&node, id);
        }
        Some(row)
    }
}

/// The node that is copying the snapshot, if any.
fn copier(snapshot: &SnapshotRecord) -> Option<NodeId> {
    let relocation = snapshot.relocation.as_ref().filter(|relocation| !relocation.to.is_empty());
    relocation.map(|relocation| NodeId::trusted(&relocation.to))
}

/// Whether a change leaves the domain's totals and index entries the same.
fn has_same_load(before: &DomainRecord, now: &DomainRecord) -> bool {
    let ends =
        |domain: &DomainRecord| domain.migration.as_ref().map(|m| (m.from.clone(), m.to.clone()));
    before.node == now.node
        && before.uid == now.uid
        && before.failover.is_some() == now.failover.is_some()
        && before.memory_volume == now.memory_volume
        && before.rescue_image == now.rescue_image
        && ends(before) == ends(now)
        && before.replication == now.replication
        && before.bases == now.bases
        && before.home == now.home
        && before.spec == now.spec
        && records::needs(before) == records::needs(now)
}

/// Whether the node has yet to complete recovery after a restore.
fn is_awaited(node: &NodeRecord) -> bool {
    node.awaited && node.state() != NodeState::Dead
}

/// Returns 1 if the domain is running or migrating, otherwise 0.
fn runs(domain: &DomainRecord) -> u32 {
    u32::from(matches!(domain.state(), DomainState::Running | DomainState::Migrating))
}

fn labels_of(domain: &DomainRecord) -> impl Iterator<Item = String> {
    let labels = domain.spec.iter().flat_map(|spec| &spec.labels);
    labels.map(|(key, value)| format!("{key}={value}"))
}

/// The groups named by the domain's placement rules.
pub(super) fn groups_of(domain: &DomainRecord) -> impl Iterator<Item = &String> {
    let rules = domain.spec.as_ref().and_then(|spec| spec.placement.as_ref());
    rules.into_iter().flat_map(|rules| &rules.groups).map(|rule| &rule.group)
}

/// The domain's node and, during a migration, the source and destination.
pub(super) fn nodes_of(domain: &DomainRecord) -> BTreeSet<NodeId> {
    let migration = domain.migration.iter().flat_map(|m| [m.from.as_str(), m.to.as_str()]);
    let all = migration.chain([domain.node.as_str()]);
    all.filter(|id| !id.is_empty()).map(NodeId::trusted).collect()
}

fn by_key<T: Record>(rows: impl Iterator<Item = Versioned<T>>) -> Rows<String, T> {
    rows.map(|row| (row.value.key(), row)).collect()
}

fn replace<K: Ord, T: Record>(rows: &mut Rows<K, T>, key: K, value: Option<T>, revision: u64) {
    let created = rows.get(&key).map(|row| row.create_revision);
    match versioned(value, created, revision) {
        Some(row) => rows.insert_mut(key, row),
        None => drop(rows.remove_mut(&key)),
    }
}

/// A row that was created at `created`, or is new.
fn versioned<T: Record>(
    value: Option<T>,
    created: Option<u64>,
    revision: u64,
) -> Option<Versioned<T>> {
    let create_revision = created.unwrap_or(revision);
    value.map(|value| Versioned { value, create_revision, mod_revision: revision })
}
