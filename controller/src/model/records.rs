//! The row types, and helper functions on single rows.

use std::borrow::Cow;

pub use drover_proto::raft::v1::{GroupRecord, MemberRecord};
use drover_proto::store::v1::MachineRecord;
pub use drover_proto::store::v1::{
    AddressRecord, AuditRecord, BackupContent, BackupJob, BackupRecord, BackupSeriesRecord,
    BackupTargetRecord, BookingRecord, CatalogEntryRecord, CatalogRecord, ClockRecord,
    ClusterRecord, ConsoleRecord, DeletedDomainRecord, DeliveryRecord, DomainRecord, EventRecord,
    FloatingAddressRecord, Forwarder, GarbageRecord, HeldFloatingAddress, ImageRecord,
    ImageVersion, LedgerPageRecord, LedgerRecord, LocationRecord, MeterRecord, Migration,
    MigrationStage, MoveRecord, NetworkRecord, NodeRecord, OidcRecord, OperationRecord, PlanRecord,
    RequestRecord, SecurityRecord, SettingsRecord, SnapshotPart, SnapshotRecord, SshKeyRecord,
    SubnetMove, TenantRecord, TokenRecord, TrafficCount, TrafficHistoryRecord, VolumeRecord,
    WebhookRecord,
};
pub use drover_proto::store::v1::{
    ChargeRecord, OverdueRecord, PlacementGroupRecord, PriceListRecord, SharedFirewallRecord,
};
use drover_proto::v1::{
    DomainState, Event, OperationKind, OperationState, PowerState, VolumeState,
};
use drover_types::{ManagedBridge, TenantId};

use crate::scheduler::Resources;
use crate::store::{Record, Table, Versioned, View};

/// The label that names a domain's tenant.
pub const TENANT_LABEL: &str = "tenant";
/// The state reason of a domain that recovery has not found.
pub const MISSING_AFTER_RESTORE: &str = "no node has reported this domain since the cluster was \
    restored. If it was deleted after the backup, delete it again";
/// The key of the only [`ClusterRecord`].
pub const CLUSTER_KEY: &str = "cluster";
/// The key of the only [`ClockRecord`].
pub const CLOCK_KEY: &str = "clock";
/// The key of the only [`SecurityRecord`].
pub const SECURITY_KEY: &str = "security";

macro_rules! record {
    ($($record:ident => $table:ident),* $(,)?) => {
        $(impl Record for $record {
            const TABLE: Table = Table::$table;
            fn key(&self) -> String {
                self.id.clone()
            }
        })*
    };
}

record! {
    NodeRecord => Nodes,
    DomainRecord => Domains,
    OperationRecord => Operations,
    RequestRecord => Requests,
    EventRecord => Events,
    VolumeRecord => Volumes,
    ImageRecord => Images,
    GarbageRecord => Garbage,
    NetworkRecord => Networks,
    SnapshotRecord => Snapshots,
    AuditRecord => Audit,
    TenantRecord => Tenants,
    PlanRecord => Plans,
    ConsoleRecord => Consoles,
    BookingRecord => Bookings,
    MeterRecord => Meters,
    TrafficHistoryRecord => TrafficHistories,
    DeletedDomainRecord => DeletedDomains,
    LedgerPageRecord => LedgerPages,
    LedgerRecord => Ledger,
    WebhookRecord => Webhooks,
    DeliveryRecord => Deliveries,
    BackupTargetRecord => BackupTargets,
    BackupSeriesRecord => BackupSeries,
    BackupRecord => Backups,
    AddressRecord => Addresses,
    FloatingAddressRecord => FloatingAddresses,
    CatalogEntryRecord => CatalogEntries,
    CatalogRecord => Catalog,
    LocationRecord => Locations,
    OidcRecord => Oidc,
    SettingsRecord => Settings,
    SshKeyRecord => SshKeys,
    OverdueRecord => Overdue,
    SharedFirewallRecord => SharedFirewalls,
    PlacementGroupRecord => PlacementGroups,
    PriceListRecord => PriceList,
    ChargeRecord => Charges,
}

impl Record for TokenRecord {
    const TABLE: Table = Table::Tokens;
    fn key(&self) -> String {
        self.hash.clone()
    }
}

impl Record for ClusterRecord {
    const TABLE: Table = Table::Cluster;
    fn key(&self) -> String {
        CLUSTER_KEY.into()
    }
}

impl Record for ClockRecord {
    const TABLE: Table = Table::Clock;
    fn key(&self) -> String {
        CLOCK_KEY.into()
    }
}

impl Record for SecurityRecord {
    const TABLE: Table = Table::Security;
    fn key(&self) -> String {
        SECURITY_KEY.into()
    }
}

impl From<&Versioned<EventRecord>> for Event {
    fn from(row: &Versioned<EventRecord>) -> Self {
        let EventRecord { id: _, time, severity, subject, reason, message, data, changes } =
            row.value.clone();
        let revision = row.create_revision;
        Self { revision, time, severity, subject, reason, message, data, changes }
    }
}

/// Whether the snapshot belongs to a backup or a capture. The API does not show it.
#[must_use]
pub fn is_hidden(record: &SnapshotRecord) -> bool {
    !record.backup.is_empty() || !record.capture.is_empty()
}

/// The id of the snapshot of the capture with this operation id. No API call can name it.
#[must_use]
pub fn capture_snapshot_id(operation: &str) -> String {
    format!("capture.{operation}")
}

/// Whether the operation has not ended.
#[must_use]
pub fn is_active(record: &OperationRecord) -> bool {
    matches!(record.state(), OperationState::Pending | OperationState::Running)
}

/// Whether the operation has a plan of moves: it migrates several domains, or copies their disks.
#[must_use]
pub fn moves_many(record: &OperationRecord) -> bool {
    match record.kind() {
        OperationKind::DrainNode
        | OperationKind::BalanceCluster
        | OperationKind::PrepareMaintenance
        | OperationKind::EndMaintenance => true,
        OperationKind::CreateDomain
        | OperationKind::StartDomain
        | OperationKind::StopDomain
        | OperationKind::DeleteDomain
        | OperationKind::MigrateDomain
        | OperationKind::ResizeDomain
        | OperationKind::ReinstallDomain
        | OperationKind::RescueDomain
        | OperationKind::EndRescue
        | OperationKind::SaveDomain
        | OperationKind::CreateSnapshot
        | OperationKind::RestoreSnapshot
        | OperationKind::CreateVolume
        | OperationKind::AttachVolume
        | OperationKind::DetachVolume
        | OperationKind::CreateBackup
        | OperationKind::RestoreBackup
        | OperationKind::VerifyBackup
        | OperationKind::UpdateResource
        | OperationKind::CaptureImage
        | OperationKind::Unspecified => false,
    }
}

/// The vCPUs and memory allocated to a domain: the larger of its current and pending size.
#[must_use]
pub fn needs(record: &DomainRecord) -> Resources {
    record.spec.as_ref().map_or_else(Resources::default, |spec| Resources {
        vcpus: spec.vcpus.max(record.next_vcpus),
        memory_bytes: spec.memory_bytes.max(record.next_memory_bytes),
    })
}

/// Whether the domain is in rescue mode and boots from a rescue disk.
#[must_use]
pub fn is_rescued(record: &DomainRecord) -> bool {
    !record.rescue_image.is_empty()
}

/// Whether the domain's disks are still being copied from another platform.
#[must_use]
pub fn is_importing(record: &DomainRecord) -> bool {
    !record.import_source.is_empty()
}

/// Whether the domain has a volume for its saved memory: it is saved, is being saved, or has just
/// started from it.
#[must_use]
pub fn has_memory(record: &DomainRecord) -> bool {
    !record.memory_volume.is_empty()
}

/// The guest-visible serial number of a new volume, truncated to the virtio limit.
#[must_use]
pub fn serial(uid: &str) -> String {
    const SERIAL_CHARS: usize = 20;
    uid.chars().filter(|c| *c != '-').take(SERIAL_CHARS).collect()
}

/// A volume as this node has it. The destination of a migration into another pool has a copy with
/// another uid.
#[must_use]
pub fn on_node<'a>(
    migration: Option<&Migration>,
    volume: &'a VolumeRecord,
    node: &str,
) -> Cow<'a, VolumeRecord> {
    let migration = migration.filter(|migration| migration.to == node);
    let Some((m, uid)) = migration.and_then(|m| Some((m, m.new_uids.get(&volume.uid)?))) else {
        return Cow::Borrowed(volume);
    };
    let serial = if volume.serial.is_empty() { serial(&volume.uid) } else { volume.serial.clone() };
    Cow::Owned(VolumeRecord { uid: uid.clone(), pool: m.pool.clone(), serial, ..volume.clone() })
}

/// Explains why a volume is not ready.
#[must_use]
pub fn unready(volume: &VolumeRecord) -> String {
    match volume.state() {
        VolumeState::Failed => format!(
            "volumes/{} has failed ({}): restore or reinstall it, detach it (which keeps its data), or delete the domain",
            volume.id, volume.state_reason
        ),
        _ => format!("volumes/{} is being created: wait until it is READY", volume.id),
    }
}

/// A garbage row: `node` has to remove a volume or an image, whichever is not empty. `shared_uid`
/// is the pool's uid if other nodes share it.
#[must_use]
pub fn garbage(
    node: &str,
    (pool, shared_uid): (&str, &str),
    volume_uid: &str,
    image_digest: &str,
) -> GarbageRecord {
    GarbageRecord {
        id: format!("{node}/{volume_uid}{image_digest}"),
        node: node.to_owned(),
        pool: pool.to_owned(),
        volume_uid: volume_uid.to_owned(),
        image_digest: image_digest.to_owned(),
        shared_uid: shared_uid.to_owned(),
        ..GarbageRecord::default()
    }
}

/// Whether the volume or image is removed, and its garbage row has left the node's desired state.
/// Such a row names neither a pool nor an image.
#[must_use]
pub fn is_withdrawn(garbage: &GarbageRecord) -> bool {
    garbage.pool.is_empty() && garbage.image_digest.is_empty() && garbage.snapshot_uid.is_empty()
}

/// A garbage row: `node` has to remove a snapshot's part.
#[must_use]
pub fn snapshot_garbage(node: &str, shared_uid: &str, part: &SnapshotPart) -> GarbageRecord {
    GarbageRecord {
        id: format!("{node}/{}", part.uid),
        node: node.to_owned(),
        pool: part.pool.clone(),
        snapshot_uid: part.uid.clone(),
        shared_uid: shared_uid.to_owned(),
        ..GarbageRecord::default()
    }
}

/// Whether the domain does not run anywhere and is not about to: it is stopped, saved or has
/// failed.
#[must_use]
pub fn is_at_rest(record: &DomainRecord) -> bool {
    record.migration.is_none()
        && record.desired_power() != PowerState::Running
        && matches!(record.state(), DomainState::Stopped | DomainState::Failed | DomainState::Saved)
}

/// Whether the domain is in its desired state with no operation in progress.
#[must_use]
pub fn is_settled(record: &DomainRecord) -> bool {
    let runs = record.desired_power() == PowerState::Running
        && record.state() == DomainState::Running
        && record.migration.is_none()
        && !has_memory(record);
    let resumes = record.resumes && !is_out_of_service(record);
    let expires = is_test_guest(record.spec.as_ref());
    let returns = record.failover.is_some() || record.rebuild || !record.left_on.is_empty();
    record.operation.is_empty() && !resumes && !expires && !returns && (runs || is_at_rest(record))
}

/// Whether the domain is a temporary guest of `vpsctl node verify`.
#[must_use]
pub fn is_test_guest(spec: Option<&drover_proto::v1::DomainSpec>) -> bool {
    let boot = spec.and_then(|spec| spec.boot.as_ref());
    boot.is_some_and(|boot| boot.kernel == drover_types::TEST_GUEST_KERNEL)
}

/// Whether the domain is suspended or terminated.
#[must_use]
pub fn is_out_of_service(record: &DomainRecord) -> bool {
    record
        .contract
        .as_ref()
        .is_some_and(|contract| contract.suspension.is_some() || contract.terminate_time.is_some())
}

/// Whether the domain is isolated from all networks.
#[must_use]
pub fn is_isolated(record: &DomainRecord) -> bool {
    record.contract.as_ref().is_some_and(|contract| contract.isolation.is_some())
}

/// The id of the domain's tenant; empty if it has no tenant.
#[must_use]
pub fn tenant_of(record: &DomainRecord) -> &str {
    record.spec.as_ref().and_then(|spec| spec.labels.get(TENANT_LABEL)).map_or("", String::as_str)
}

/// The resource name of the domain's tenant; empty if it has no tenant.
#[must_use]
pub fn tenant_name(record: &DomainRecord) -> String {
    match tenant_of(record) {
        "" => String::new(),
        id => TenantId::name_of(id),
    }
}

/// The IP addresses of all of the domain's interfaces.
pub fn ip_addresses(record: &DomainRecord) -> impl Iterator<Item = &String> {
    record.spec.iter().flat_map(|spec| &spec.interfaces).flat_map(|nic| &nic.addresses)
}

/// The addresses of the domain's interfaces outside private networks.
pub fn provider_addresses(record: &DomainRecord) -> impl Iterator<Item = &String> {
    let nics = record.spec.iter().flat_map(|spec| &spec.interfaces);
    nics.filter(|nic| !ManagedBridge::is_private(&nic.bridge)).flat_map(|nic| &nic.addresses)
}

/// The id of an operation's span in its trace.
#[must_use]
pub fn span_id(operation: &OperationRecord) -> u64 {
    uuid::Uuid::try_parse(&operation.id).map_or(0, |id| id.as_u64_pair().1)
}

/// The operation's span as a W3C `traceparent` for child spans; empty if the operation is not
/// traced.
#[must_use]
pub fn span_of(operation: &OperationRecord) -> String {
    drover_telemetry::with_span_id(&operation.trace_parent, span_id(operation))
}

/// The records of a node's keys. A node that has rejoined has several.
pub(crate) fn machines(view: &View, node: &str) -> Vec<Versioned<MachineRecord>> {
    view.list::<MachineRecord>(&format!("{node}/"), "", usize::MAX)
}
