//! Why no stored string can come to mean another volume, tenant, domain, plan or image when that
//! object is deleted and its name is used again. Every stored string field must be listed here.

use std::collections::BTreeSet;

use prost_reflect::{FieldDescriptor, Kind};

use super::reflection::DESCRIPTORS;
use super::registry::fields;
use crate::store::ROW_TYPES;

/// The names of these objects, each with the field that tells them from a later object of that name.
const WITH_IDENTITY: &[(&str, &str)] = &[
    ("AddressHolder.domain", "AddressHolder.domain_uid"),
    ("BackupContent.domain", "BackupContent.domain_uid"),
    ("BackupContentDisk.volume", "BackupContentDisk.serial"),
    ("BackupSeriesRecord.domain", "BackupSeriesRecord.id"),
    ("ConsoleRecord.domain", "ConsoleRecord.domain_uid"),
    // In a backup. A domain keeps its plan from being deleted.
    ("Contract.plan", "BackupContent.plan_identity"),
    ("Disk.image", "VolumeRecord.origin_digest"),
    // In a backup. A domain keeps its tenant and its volumes from being deleted.
    ("Disk.volume", "BackupContentDisk.serial"),
    ("DomainSpec.labels", "BackupContent.tenant_identity"),
    ("FloatingAddress.domain", "FloatingAddressRecord.domain_uid"),
    ("PendingAttachment.domain", "PendingAttachment.domain_uid"),
    ("PendingAttachment.volume", "PendingAttachment.volume_uid"),
    ("SnapshotPart.image", "SnapshotPart.origin_digest"),
    ("SnapshotPart.volume", "SnapshotPart.serial"),
    ("SnapshotRecord.domain", "SnapshotRecord.domain_uid"),
    ("UsageRecord.domain", "UsageRecord.domain_uid"),
    ("VolumeRecord.image", "VolumeRecord.origin_digest"),
];

/// All other strings, by the reason why they are safe.
const WITHOUT_IDENTITY: &[(&str, &[&str])] = &[
    (
        "The object cannot be deleted while the reference exists.",
        &[
            "ClusterPolicy: paravirtual_kernel",
            "DomainRecord: memory_volume",
            "FloatingAddress: tenant",
            "OperationRecord: volume staged",
            "PendingRestore: volumes",
            "VolumeOwner: tenant",
            "VolumeRecord: copy_of",
        ],
    ),
    (
        "Deleting the object removes, revokes or changes the reference.",
        &[
            "Base: tenant",
            "ConsoleRecord: tenant",
            "ImageRecord: owner",
            "Network: tenant",
            "PlacementGroupRecord: id",
            "SharedFirewallRecord: id",
            "SshKey: tenant",
            "SshKeyRecord: id",
            "TokenRecord: tenant origin",
            "VolumeRecord: domain last_tenant image_owner",
        ],
    ),
    (
        "The reader ignores an object whose row is younger than the one with the reference.",
        &[
            "OperationRecord: target",
            "PendingChange: restore_snapshot",
            "PendingReinstall: image",
            "PendingRescue: image",
            "PendingRestore: snapshot",
            "TenantAction: tenant",
        ],
    ),
    (
        "The name is part of a key that also has a uid or a random id, or of a disk in one backup.",
        &[
            "ChargeRecord: id",
            "DeletedDomainRecord: id",
            "LedgerPageRecord: id",
            "LedgerRecord: closed_up_to dropped",
            "MeterRecord: id",
            "RequestRecord: id",
            "TrafficHistoryRecord: id",
            "VolumeRecord: backup_disk",
        ],
    ),
    (
        "A dated record of the name at that time. Tenants read only those of their domains' uids.",
        &[
            "AddressHolder: tenant",
            "AuditEntry: tenant target",
            "ChargeTerms: plan",
            "DomainRecord: rescue_image",
            "Event: subject data",
            "EventRecord: subject data",
            "FieldChange: field old_value new_value",
            "Provisioned: plan",
            "SizePrice: plan",
            "StatementLine: resource plan",
            "TrafficCount: tenant",
            "UsageRecord: tenant",
        ],
    ),
    (
        "Whichever object has the name is meant, and is checked when it is used.",
        &["PlannedMove: domain", "Settings: rescue_image", "Shutdown: saved"],
    ),
    (
        "The row only suppresses a repeated event, and goes when its work is no longer overdue.",
        &["OverdueRecord: id"],
    ),
    (
        "The object's own name.",
        &[
            "DomainRecord: id",
            "ImageRecord: id",
            "Plan: name",
            "PlanRecord: id",
            "Tenant: name",
            "TenantRecord: id",
            "VolumeRecord: id",
        ],
    ),
    ("Its number is derived from the object's identity.", &["ResourceReference: name"]),
    ("None of these objects' names.", OTHER),
];

const OTHER: &[&str] = &[
    "Account: currency spending_limit",
    "ChargeRecord: location unreachable_node",
    "Credit: amount reason",
    "ImageOrigin: display_name",
    "ImageRecord: operation",
    "MetadataService: address",
    "PendingAttachment: volume_uid domain_uid",
    "Route: destination gateway",
    "SettledMonth: external_id currency spending_limit",
    "SnapshotRecord: capture",
    "StatementLine: display_name quantity amount location corrected_month reason",
    "Address: address network gateway",
    "AddressHolder: address network domain_uid external_id mac",
    "AddressRecord: id bridge",
    "AuditEntry: token method outcome address person",
    "AuditRecord: id",
    "BackupContent: domain_uid external_id instance_id tenant_identity plan_identity",
    "BackupContentDisk: serial origin_digest",
    "BackupJob: id node",
    "BackupPolicy: target window",
    "BackupRecord: id target state_reason operation base",
    "BackupSeriesRecord: id keys kept_until_clock_ms",
    "BackupTarget: name directory master_public_key cluster_state_error write_refusal",
    "BackupTargetRecord: id",
    "BalancePolicy: quiet_hours",
    "Base: node operation",
    "BookingRecord: id journal",
    "Boot: kernel initramfs command_line",
    "Branding: display_name logo color support_url",
    "CatalogEntryRecord: id error",
    "CatalogRecord: id",
    "CatalogSettings: mirror",
    "CatalogSource: url checksum_url documentation_url",
    "ChargeRecord: display_name tenant_external_id",
    "CloudInit: host_name ssh_authorized_keys user_data",
    "ClusterIdentityRecord: uid previous_uid",
    "ClusterPolicy: etag cpu_name",
    "ClusterRecord: balance_operation",
    "ConsoleRecord: id domain_uid made_by",
    "Contract: reverse_dns",
    "CpuFeatures: vendor",
    "Delivery: id error",
    "DeliveryRecord: id",
    "Disk: pool xen_device serial",
    "DomainRecord: uid state_reason node operation boot_id generation_id instance_id",
    "DomainRecord: password_hashes firmware_reason left_on home external_id address_since_ms",
    "DomainRecord: import_source cpu_name",
    "DomainSpec: clock_zone location tpm_id smbios_uuid",
    "EnrolmentRecord: hash node used_by made_by",
    "Event: reason message",
    "EventRecord: id reason message",
    "GarbageRecord: replica_domain_uid",
    "Replica: node",
    "ReplicaSource: domain_uid volume_uid",
    "Replication: pool",
    "Failover: from stopped job job_node",
    "FirewallRule: ports remotes ip_protocol",
    "FloatingAddress: name network address reverse_dns state_reason etag",
    "FloatingAddressRecord: id domain_uid withdrawing_nodes bridge",
    "FloatingAddressRecord: location",
    "Forwarder: node",
    "GarbageRecord: id node pool volume_uid image_digest snapshot_uid shared_uid",
    "GroupRecord: group",
    "GroupRole: group",
    "GroupRule: group node_label",
    "HeldFloatingAddress: id address network",
    "ImageDetails: title os_family default_user",
    "ImageRecord: digest nodes copy_to external_id",
    "ImageVersion: entry checksum",
    "Isolation: reason",
    "LedgerRecord: id",
    "Location: name display_name network etag",
    "LocationRecord: id",
    "MachineRecord: node key uid",
    "MemberRecord: storage_id address",
    "ControllerAddresses: addresses",
    "NodeRecord: host_addresses",
    "MeterRecord: pending_backups",
    "Migration: id from to token address shared_volumes pool new_uids",
    "MigrationReport: from_node to_node stop_reason",
    "MoveRecord: failed_nodes",
    "Network: name subnet gateway name_servers first_address last_address bridge etag ipv6_subnet",
    "Network: ipv6_gateway ipv6_first_address ipv6_last_address external_id ranges reserved",
    "Network: blocked macs node_labels",
    "NatRange: address private_address",
    "NatSettings: addresses",
    "NetworkInterface: mac bridge addresses network gateway name_servers ipv6_gateway",
    "NetworkInterface: ipv6_prefixes",
    "NetworkRecord: id external_id",
    "NodeRecord: id uid state_reason drain_operation address boot_id agent_version kernel_version",
    "NodeRecord: troubled_pools shared_pools default_bridge labels maintenance_run external_id",
    "NodeRecord: fencing_pools uplinks cpu_name features uplink_addresses fault",
    "NodeRejection: node reason",
    "OidcProvider: issuer client_id client_secret redirect_urls display_name scopes groups_claim",
    "OidcProvider: ca_pem",
    "OidcRecord: id",
    "OperationError: reason message",
    "OperationRecord: id status_message parent trace_parent backup warnings",
    "PendingSize: domain_uid",
    "PendingReinstall: root_password_hash",
    "PendingRescue: password_hash",
    "Placement: node reason",
    "PlacementRules: node_labels",
    "Plan: display_name external_id pool network metadata etag locations",
    "PlanRecord: external_id",
    "PlannedMove: from_node to_node reason operation error",
    "PreviousOwner: pending_backups",
    "Price: hourly monthly",
    "PriceList: currency traffic_per_gib volume_pool etag",
    "PriceListRecord: id",
    "RequestRecord: operation",
    "ResourceMetadata: display_name labels description",
    "Routing: node next_node hook_error",
    "S3Location: endpoint bucket prefix region access_key_id secret_access_key ca_pem",
    "S3Location: node_access_key_id node_secret_access_key",
    "SettingsRecord: id",
    "SharedFirewall: label_selectors",
    "SharedRule: description",
    "SnapshotPart: uid volume_uid pool serial origin_digest",
    "SnapshotRecord: id uid domain_uid node state_reason external_id backup",
    "SnapshotRelocation: to error",
    "SnapshotTransfer: to clones",
    "SshKey: name display_name public_key fingerprint",
    "SubnetMove: to job error",
    "Suspension: reason",
    "TargetWriter: id other",
    "Tenant: display_name external_id etag",
    "Tenant: spending_limit",
    "TenantAction: command",
    "TenantRecord: token_hashes",
    "TokenRecord: hash id person creator uid ancestors",
    "TunnelEndpoint: address wireguard_key",
    "UsageRecord: domain_uid external_id",
    "VolumeRecord: uid state_reason pool image_digest node snapshot_part snapshot_volume_uid",
    "VolumeRecord: serial external_id backup rescue_password_hash origin_digest",
    "Webhook: name url reasons",
    "WebhookRecord: id uid event",
];

/// The fields of rows that hold strings, also as the keys or values of a map.
fn stored_strings() -> BTreeSet<String> {
    let row_types =
        ROW_TYPES.iter().map(|(_, name)| DESCRIPTORS.get_message_by_name(name).unwrap());
    let mut pending: Vec<_> = row_types.collect();
    let (mut seen, mut found) = (BTreeSet::new(), BTreeSet::new());
    while let Some(message) = pending.pop() {
        if !seen.insert(message.full_name().to_owned()) {
            continue;
        }
        for field in message.fields() {
            for kind in kinds(&field) {
                if kind == Kind::String {
                    found.insert(format!("{}.{}", message.name(), field.name()));
                }
                pending.extend(kind.as_message().cloned());
            }
        }
    }
    found
}

fn kinds(field: &FieldDescriptor) -> Vec<Kind> {
    match field.kind() {
        Kind::Message(entry) if field.is_map() => entry.fields().map(|part| part.kind()).collect(),
        kind => vec![kind],
    }
}

#[test]
fn every_stored_string_survives_the_reuse_of_a_name() {
    let stored = stored_strings();
    let mut missing = stored.clone();
    for (name, identity) in WITH_IDENTITY {
        assert!(stored.contains(*identity), "{identity} is not stored");
        assert!(missing.remove(*name), "{name} is listed twice, or is not stored");
    }
    for (reason, entries) in WITHOUT_IDENTITY {
        for (message, field) in fields(entries) {
            let name = format!("{message}.{field}");
            assert!(missing.remove(&name), "{name} is listed twice, or is not stored: {reason}");
        }
    }
    assert!(missing.is_empty(), "classify {missing:?} in version/references.rs");
}
