//! Builds API responses from stored rows and agent reports.

use drover_proto::raft::v1::ReportedUsage;
use drover_proto::v1::{
    ClusterPolicy, Domain, DomainState, DomainUsage, Medium, Member, Node, NodeCapacity, NodeState,
    Operation, OperationKind, PlannedMove,
};

use super::disk_space;
use super::progress::{live_move, live_report, progress, time_left, volumes_of};
use crate::api::access::{redact, tenancy};
use crate::model::{
    BackupRecord, DomainRecord, MigrationStage, NodeRecord, Observed, OperationRecord,
    VolumeRecord, World,
};
use crate::store::{MemberStatus, Versioned, View};
use crate::workflows::domain::media;
use crate::workflows::domain::replica::health::stored_status;
use crate::workflows::migration::cold;
use crate::workflows::{etag, is_cancellable, routing};
use drover_types::{DomainId, MachineVersion};

pub(in crate::api) fn member(status: &MemberStatus, world: &World) -> Member {
    let disk = status.disk.unwrap_or_default();
    Member {
        id: status.id,
        address: status.address.clone(),
        reachable: status.reachable,
        applied_index: status.index.unwrap_or(0),
        role: status.role.name().into(),
        version: world.members.get(&status.id).map_or(0, |row| row.value.version),
        refusal: status.refusal.clone(),
        disk_free_bytes: disk.free_bytes,
        disk_bytes: disk.bytes,
        disk_low: status.disk.as_ref().is_some_and(disk_space::is_low),
    }
}

pub(in crate::api) fn policy(world: &World) -> ClusterPolicy {
    let row = world.cluster.as_ref();
    let stored = row.and_then(|row| row.value.policy.clone()).unwrap_or_default();
    let machine_version = world.machine_version().number();
    let placement = stored.placement.max(drover_proto::v1::PlacementStrategy::Pack.into());
    let etag = etag(row.map_or(0, |row| row.mod_revision));
    ClusterPolicy { etag, machine_version, placement, ..stored }
}

pub(in crate::api) fn node(
    row: &Versioned<NodeRecord>,
    world: &World,
    observed: &Observed,
) -> Node {
    let record = &row.value;
    let id = record.id();
    let load = world.load_of(&id);
    let reserved = load.map(|load| load.reserved).unwrap_or_default();
    let seen = observed.nodes.get(&id);
    let encryption = seen.and_then(|seen| seen.encryption);
    Node {
        name: id.name(),
        uid: record.uid.clone(),
        state: record.state,
        state_reason: record.state_reason.clone(),
        cordoned: record.cordoned,
        fault: record.fault.clone(),
        drain_state: record.drain_state,
        address: record.address.clone(),
        capacity: record.capacity,
        cpu: record.cpu.clone(),
        cpu_model: record.cpu_model.clone(),
        machine_version: MachineVersion::from(record.machine_version).number(),
        reserved: Some(NodeCapacity {
            vcpus: reserved.vcpus,
            memory_bytes: reserved.memory_bytes,
            ..NodeCapacity::default()
        }),
        usage: seen
            .filter(|seen| seen.reported && record.state() == NodeState::Ready)
            .map(|seen| seen.usage),
        domain_count: load.map_or(0, |load| load.owned),
        register_time: record.register_time,
        state_time: record.state_time,
        agent_version: record.agent_version.clone(),
        kernel_version: record.kernel_version.clone(),
        etag: etag(row.mod_revision),
        external_id: record.external_id.clone(),
        labels: record.labels.clone(),
        in_maintenance: record.in_maintenance,
        maintenance_run: record.maintenance_run.clone(),
        boot_id: record.boot_id.clone(),
        uplinks: record.uplinks.clone(),
        copy_bandwidth_max: record.copy_bandwidth_max,
        encrypts_migrations: encryption.is_some_and(|it| it.is_supported && !it.is_off),
        allows_unencrypted_migrations: encryption.is_some_and(|it| it.is_off),
    }
}

pub(in crate::api) fn domain(
    row: &Versioned<DomainRecord>,
    world: &World,
    observed: &Observed,
) -> Domain {
    let usage = reported_usage(observed, &row.value.node, &row.value.uid);
    domain_with_usage(row, world, ReportedUsage { usage, replica: None })
}

pub(in crate::api) fn domain_with_usage(
    row: &Versioned<DomainRecord>,
    world: &World,
    ReportedUsage { usage, replica }: ReportedUsage,
) -> Domain {
    let record = &row.value;
    let mut spec = record.spec.clone().unwrap_or_default();
    // Tenants cannot read the plan that the policy may come from.
    if tenancy::is_tenant() {
        spec.backup = world.backup_policy(record).cloned().map(Box::new);
    }
    let media =
        media::in_drives(record).map(|(drive, disk)| Medium { drive, image: disk.image.clone() });
    let addresses = spec.interfaces.iter().flat_map(|nic| nic.addresses.iter().cloned());
    let floating = record.floating_addresses.iter();
    let plan = world.sales.plan_of(record);
    redact::domain(
        row,
        Domain {
            name: record.name(),
            uid: record.uid.clone(),
            state: record.state,
            state_reason: record.state_reason.clone(),
            node: resource_name("nodes", &record.node),
            epoch: record.epoch,
            desired_power: record.desired_power,
            operation: resource_name("operations", &record.operation),
            create_time: record.create_time,
            etag: etag(row.mod_revision),
            placement: record.placement.clone(),
            usage: usage.filter(|_| record.state() != DomainState::Lost),
            last_exit: record.last_exit,
            addresses: addresses.collect(),
            floating_addresses: floating.map(|stored| stored.address.clone()).collect(),
            forwarding_nodes: routing::forwarding_nodes(world, record),
            nat: crate::model::nat::range_of(&spec).cloned(),
            port_forwards: crate::model::nat::forwards_in_force(record),
            spec: Some(spec),
            rescue_image: resource_name("images", &record.rescue_image),
            next_vcpus: record.next_vcpus,
            next_memory_bytes: record.next_memory_bytes,
            generation_id: record.generation_id.clone(),
            external_id: record.external_id.clone(),
            contract: record.contract.as_deref().cloned(),
            machine_version: MachineVersion::from(record.machine_version).number(),
            replica: replica.or_else(|| stored_status(record)).map(Box::new),
            failover_ready: record.lease_confirmed,
            firmware: record.firmware,
            firmware_reason: record.firmware_reason.clone(),
            clock_offset_seconds: record.clock_offset_seconds,
            import_source: record.import_source.clone(),
            media: media.collect(),
            expiring_backups: None,
            metadata: record.metadata.as_deref().cloned(),
            shared_firewalls: world
                .firewalls_of(record)
                .iter()
                .map(|row| resource_name("sharedFirewalls", &row.value.id))
                .collect(),
            interface_firewalls: Vec::new(),
            cpu_name: record.cpu_name.clone(),
            suggested_system: crate::workflows::domain::set_system::suggestion(world, record),
            allows_system_change: plan.is_some_and(|plan| plan.allows_system_change()),
            plan_display_name: plan.map(|plan| plan.display_name.clone()).unwrap_or_default(),
        },
    )
}

/// Builds an operation response, with live statistics from the agents while it runs.
pub(in crate::api) fn operation(
    row: &Versioned<OperationRecord>,
    view: &View,
    observed: &Observed,
) -> Operation {
    let record = &row.value;
    let target = DomainId::from_name(&record.target).ok();
    let target = target.and_then(|id| view.get::<DomainRecord>(id.as_str()));
    let migration = live_report(record, view, observed);
    let moves: Vec<PlannedMove> =
        record.moves.iter().filter_map(|row| live_move(row, view, observed)).collect();
    let time_left = time_left(record, migration.as_ref(), &moves);
    redact::operation(Operation {
        name: resource_name("operations", &record.id),
        kind: record.kind,
        target: record.target.clone(),
        state: record.state,
        status_message: status(record, view, observed),
        progress_percent: backup_percent(record, view, observed)
            .unwrap_or_else(|| progress(record, migration.as_ref(), &moves)),
        backup: resource_name("backups", &record.backup),
        error: record.error.clone(),
        create_time: record.create_time,
        update_time: record.update_time,
        finish_time: record.finish_time,
        deadline: record.deadline,
        cancel_requested: record.cancel_requested,
        parent: resource_name("operations", &record.parent),
        migration,
        moves,
        time_left,
        etag: etag(row.mod_revision),
        command: record.action.as_ref().map(|action| action.command.clone()).unwrap_or_default(),
        warnings: record.warnings.clone(),
        resumed_count: record.resumed_count,
        cancellable: is_cancellable(record, target.as_ref().map(|row| &row.value)),
    })
}

/// The progress of a running backup, verification or restore.
fn backup_percent(record: &OperationRecord, view: &View, observed: &Observed) -> Option<u32> {
    if record.backup.is_empty() || !is_running(record) {
        return None;
    }
    let filled = record.staged.keys().filter_map(|id| {
        let volume = view.get::<VolumeRecord>(id)?.value;
        let reason = &observed.volume(&volume.node, &volume.uid)?.state_reason;
        reason.strip_suffix('%')?.split_whitespace().next_back()?.parse().ok()
    });
    let percent = filled.min().or_else(|| {
        let job = view.get::<BackupRecord>(&record.backup)?.value.job?;
        let reported = observed.job(&job.node, &job.id)?;
        u32::try_from(reported.done_bytes.saturating_mul(100) / reported.total_bytes.max(1)).ok()
    });
    Some(percent?.min(99))
}

/// The status message, plus the copy progress of a cold migration, which is not stored.
fn status(record: &OperationRecord, view: &View, observed: &Observed) -> String {
    let stored = record.status_message.clone();
    if record.kind() != OperationKind::MigrateDomain || !is_running(record) {
        return stored;
    }
    let domain = DomainId::from_name(&record.target)
        .ok()
        .and_then(|id| view.get::<DomainRecord>(id.as_str()));
    let Some(domain) = domain.map(|row| row.value) else { return stored };
    let copied = domain
        .migration
        .as_ref()
        .filter(|m| m.id == record.id && m.stage() == MigrationStage::ColdCopying);
    let Some(migration) = copied else { return stored };
    match cold::progress(observed, migration, volumes_of(&domain, view).iter()) {
        Some(text) => format!("{stored}; {text}"),
        None => stored,
    }
}

fn is_running(record: &OperationRecord) -> bool {
    crate::model::is_active(record)
}

fn resource_name(collection: &str, id: &str) -> String {
    if id.is_empty() { String::new() } else { format!("{collection}/{id}") }
}

/// A domain's usage in the leader's reports.
pub(in crate::api) fn reported_usage(
    observed: &Observed,
    node: &str,
    uid: &str,
) -> Option<DomainUsage> {
    observed.domain(node, uid)?.usage
}
