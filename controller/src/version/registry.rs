//! The cluster version that each stored field and enum value requires.
//!
//! Add a new field to [`GATED`] under a new [`ClusterVersion`]: the build script generates the check
//! from that list. If an older leader can safely drop the field, add it to `EXEMPT` with the reason
//! instead. `initial_fields.txt` lists the fields of version 0 and never changes.
//!
//! An operation's trace and the cluster's identity are exempt because ordinary operation writes
//! them: gating them would prevent any rollback, and losing them is harmless.

use super::ClusterVersion;

/// Fields that need a version gate. Each entry is `Message: field …` or `Enum: VALUE …`.
pub(super) const GATED: &[(ClusterVersion, &[&str])] = &[
    (
        ClusterVersion::ClusterManagement,
        &[
            "BalancePolicy: enabled moves_per_hour moves_at_once rest gain_percent quiet_hours",
            "ClusterPolicy: balance etag",
            "ClusterRecord: policy restored balance_moves_clock_ms",
            "DomainRecord: left_on home moved_clock_ms",
            "DomainSpec: placement",
            "GroupRecord: group",
            "GroupRule: group together soft node_label",
            "NodeRecord: labels in_maintenance maintenance_run readmitted awaited",
            "NodeState: NODE_STATE_DEAD",
            "OperationKind: OPERATION_KIND_END_MAINTENANCE",
            "PlacementRules: node_labels groups",
            "VolumeRecord: unfilled",
        ],
    ),
    (
        ClusterVersion::Security,
        &[
            "EnrolmentRecord: hash node expire_clock_ms used_by",
            "Firewall: incoming outgoing rules bits_per_second packets_per_second",
            "FirewallAction: FIREWALL_ACTION_UNSPECIFIED FIREWALL_ACTION_ACCEPT",
            "FirewallAction: FIREWALL_ACTION_DROP",
            "FirewallDirection: FIREWALL_DIRECTION_UNSPECIFIED FIREWALL_DIRECTION_INCOMING",
            "FirewallDirection: FIREWALL_DIRECTION_OUTGOING",
            "FirewallProtocol: FIREWALL_PROTOCOL_UNSPECIFIED FIREWALL_PROTOCOL_TCP",
            "FirewallProtocol: FIREWALL_PROTOCOL_UDP FIREWALL_PROTOCOL_ICMP",
            "FirewallRule: direction action protocol ports remotes",
            "MachineRecord: node key uid join_time revoke_time",
            "SecurityRecord: closed revocations",
        ],
    ),
    (ClusterVersion::XenPlatform, &["Platform: PLATFORM_XEN"]),
    (ClusterVersion::XenDiskNames, &["Disk: xen_device"]),
    (
        ClusterVersion::Billing,
        &[
            "Address: address network prefix_length gateway",
            "Contract: plan plan_version suspension terminate_time delete_time bits_per_second",
            "Contract: traffic_percent reverse_dns",
            "Delivery: id event attempts error next_attempt_time",
            "DeliveryRecord: id delivery",
            "DomainRecord: external_id contract delete_clock_ms resumes",
            "Event: revision time severity subject reason message data",
            "ImageRecord: external_id",
            "Network: external_id",
            "NetworkInterface: from_other_networks",
            "NetworkRecord: external_id",
            "NodeRecord: external_id",
            "Plan: name version display_name external_id vcpus memory_bytes disk_bytes pool",
            "Plan: network bits_per_second traffic_bytes incoming_is_free thresholds snapshots",
            "Plan: backups metadata create_time etag",
            "PlanRecord: id versions external_id",
            "Quota: domains vcpus memory_bytes disk_bytes ipv4_addresses",
            "SnapshotRecord: external_id",
            "Suspension: reason time for_traffic",
            "Tenant: name display_name external_id quota used create_time etag",
            "TenantRecord: id tenant edition",
            "TokenRecord: calls_per_second",
            "TrafficAction: TRAFFIC_ACTION_UNSPECIFIED TRAFFIC_ACTION_SLOW TRAFFIC_ACTION_SUSPEND",
            "TrafficThreshold: percent action bits_per_second",
            "VolumeRecord: external_id",
            "Webhook: name url reasons create_time pending failed dropped",
            "WebhookRecord: id webhook secret uid revision event",
        ],
    ),
    (
        ClusterVersion::Recovery,
        &[
            "DomainRecord: password_hashes",
            "EnrolmentRecord: replace",
            "ImageRecord: visibility owner",
            "ImageVisibility: IMAGE_VISIBILITY_UNSPECIFIED IMAGE_VISIBILITY_PUBLIC",
            "ImageVisibility: IMAGE_VISIBILITY_PRIVATE",
            "OperationRecord: awaits_stop",
            "SnapshotRecord: transfer",
            "SnapshotTransfer: to clones copying",
            "WebhookRecord: previous_secret previous_secret_expire_clock_ms",
        ],
    ),
    (ClusterVersion::ReusableJoinTokens, &["EnrolmentRecord: allow_controller"]),
    (
        ClusterVersion::MachineVersions,
        &[
            "ClusterPolicy: machine_version",
            "DomainRecord: machine_version",
            "Network: mtu",
            "NetworkInterface: mtu",
        ],
    ),
    (
        ClusterVersion::HotAdd,
        &[
            "BootSize: vcpus memory_bytes memory_additions",
            "DomainRecord: boot_size",
            "DomainSpec: cpu_cap_percent",
            "NetworkInterface: slot",
        ],
    ),
    (
        ClusterVersion::Failover,
        &[
            "BackupContent: domain domain_uid time scheduled quiesced spec disks contract",
            "BackupContent: external_id instance_id firmware has_booted_directly by_tenant",
            "BackupContentDisk: volume size_bytes serial slot",
            "BackupJob: id node deadline_clock_ms done_bytes",
            "BackupLimits: jobs_per_node bytes_per_second",
            "BackupPolicy: target interval window keep_last keep_daily keep_weekly keep_monthly",
            "BackupPolicy: keep_manual",
            "BackupRecord: id target key content state state_reason operation job base chain_ms",
            "BackupRecord: full_read_ms verify_time read_bytes uploaded_bytes retry_clock_ms",
            "BackupSeriesRecord: id domain key deleted_clock_ms damaged_ms",
            "BackupState: BACKUP_STATE_UNSPECIFIED BACKUP_STATE_CREATING BACKUP_STATE_READY",
            "BackupState: BACKUP_STATE_FAILED BACKUP_STATE_DAMAGED BACKUP_STATE_DELETING",
            "BackupTarget: name s3 directory master_public_key verify_interval keep_deleted",
            "BackupTarget: skip_cluster_state cluster_state_time cluster_state_error create_time",
            "BackupTargetRecord: id target cluster_state_clock_ms",
            "ClusterPolicy: failover backups",
            "DomainRecord: lease_generation lease_confirmed failover was_running rebuild",
            "DomainSpec: backup failover",
            "Failover: from stopped job job_node job_clock_ms fenced",
            "FailoverLimits: paused lost_nodes_max starts_per_node",
            "FailoverMode: FAILOVER_MODE_UNSPECIFIED FAILOVER_MODE_RESTART FAILOVER_MODE_REBUILD",
            "FailoverPolicy: mode priority",
            "Fence: term since_mono_ms expired held",
            "Migration: pool new_uids",
            "NodeRecord: fence",
            "OperationKind: OPERATION_KIND_CREATE_BACKUP OPERATION_KIND_RESTORE_BACKUP",
            "OperationKind: OPERATION_KIND_VERIFY_BACKUP",
            "OperationRecord: backup staged starts_domain",
            "Plan: backup failover",
            "S3Location: endpoint bucket prefix region access_key_id secret_access_key ca_pem",
            "S3Location: virtual_hosted",
            "SnapshotRecord: backup",
            "VolumeRecord: backup backup_disk temporary",
        ],
    ),
    (
        ClusterVersion::Networks,
        &[
            "ClusterPolicy: address_history_days",
            "DomainSpec: provider_rules",
            "FirewallProtocol: FIREWALL_PROTOCOL_OTHER",
            "FirewallRule: ip_protocol",
            "Network: vlan ranges reserved blocked macs node_labels dhcp provider_rules update_time",
            "NetworkInterface: vlan",
            "Plan: provider_rules",
            "ProviderRules: rules",
        ],
    ),
    (
        ClusterVersion::Routing,
        &[
            "DomainRecord: forwarders floating_addresses",
            "FloatingAddress: name network address ipv6 tenant domain reverse_dns state",
            "FloatingAddress: state_reason create_time etag",
            "FloatingAddressRecord: id floating_address domain_uid withdrawing_nodes bridge vlan",
            "FloatingAddressState: FLOATING_ADDRESS_STATE_UNSPECIFIED FLOATING_ADDRESS_STATE_MOVING",
            "FloatingAddressState: FLOATING_ADDRESS_STATE_UNASSIGNED",
            "FloatingAddressState: FLOATING_ADDRESS_STATE_ASSIGNED",
            "Forwarder: node epoch announces confirmed_clock_ms",
            "HeldFloatingAddress: id address network interface since_ms",
            "Network: mode routing tenant encrypted allow_any_source",
            "NetworkInterface: ipv6_prefixes",
            "NetworkMode: NETWORK_MODE_UNSPECIFIED NETWORK_MODE_BRIDGED NETWORK_MODE_ROUTED",
            "NetworkMode: NETWORK_MODE_PRIVATE",
            "NetworkRecord: subnet_move move_generation forwarders",
            "Quota: private_networks",
            "Routing: upstream node allow_forwarding ipv6_prefix_length forward_seconds next_node",
            "Routing: hook_error",
            "SubnetMove: to job attempts clock_ms error",
            "Upstream: UPSTREAM_UNSPECIFIED UPSTREAM_STATIC UPSTREAM_FAILOVER UPSTREAM_BGP",
            "Upstream: UPSTREAM_ON_LINK",
        ],
    ),
    (
        ClusterVersion::Imports,
        &[
            "Boot: order",
            "BootOrder: BOOT_ORDER_UNSPECIFIED BOOT_ORDER_CD_FIRST",
            "CatalogEntryRecord: id source check_time check_clock_ms error",
            "CatalogRecord: id settings",
            "CatalogSettings: mirror refresh_interval keep_versions",
            "CatalogSource: url checksum_url details documentation_url",
            "Disk: cd_drive",
            "DomainRecord: boot_from_cd clock_offset_seconds import_source",
            "GuestSystem: GUEST_SYSTEM_FREEBSD",
            "ImageDetails: title os_family default_user disk_bytes_min firmware",
            "ImageRecord: details hidden retired version",
            "ImageVersion: entry number checksum",
            "Quota: images image_bytes",
        ],
    ),
    (
        ClusterVersion::SelfService,
        &[
            "AddOns: memory_bytes disk_bytes ipv4_addresses",
            "Branding: display_name logo color support_url",
            "Contract: isolation add_ons traffic_reset_day",
            "DomainSpec: location",
            "GroupRole: group role",
            "Isolation: reason time",
            "Location: name display_name network node_count create_time etag",
            "LocationRecord: id location",
            "OidcProvider: issuer client_id client_secret redirect_urls display_name scopes",
            "OidcProvider: groups_claim roles session_lifetime ca_pem",
            "OidcRecord: id provider",
            "OperationRecord: after_stop awaits_start cd_drive",
            "PendingChange: reinstall restore_snapshot enter_rescue end_rescue boot_from_cd failure",
            "PendingReinstall: disk image keep_image cloud_init root_password_hash",
            "PendingRescue: image password_hash",
            "VolumeRecord: rescue_password_hash",
            "Plan: locations cpu_cap_percent disk_limits packets_per_second ipv6_prefix_length",
            "Plan: traffic_resets_on_order_day",
            "Settings: branding rescue_image rescue_available",
            "SettingsRecord: id settings",
            "SshKey: name tenant display_name public_key fingerprint create_time",
            "SshKeyRecord: id ssh_key",
            "TenantRecord: token_hashes",
            "TokenRecord: person origin",
        ],
    ),
    (
        ClusterVersion::Lifecycle,
        &[
            "ClusterRecord: awaits_takeover rehearsal takeover_time",
            "FailoverLimits: backup_age_hours",
            "PendingReinstall: clear_ssh_keys clear_user_data",
            "S3Location: node_access_key_id node_secret_access_key",
            "SuspensionCause: SUSPENSION_CAUSE_ABUSE",
        ],
    ),
    (
        ClusterVersion::Hardware,
        &[
            "ClusterPolicy: cpu_name",
            "DomainRecord: cpu_name removed_interfaces",
            "DomainSpec: tpm tpm_id disabled_hyper_v_hints",
            "HyperVHint: HYPER_V_HINT_UNSPECIFIED HYPER_V_HINT_TLB_FLUSH HYPER_V_HINT_IPI",
            "HyperVHint: HYPER_V_HINT_SPINLOCKS",
            "NetworkInterface: slot_gap",
            "PendingChange: set_system",
            "PendingSystem: system boot_from_cd",
            "Plan: allows_system_change",
            "RemovedInterface: index interface",
            "SystemSettings: guest_system firmware tpm",
        ],
    ),
];

/// Fields that are stored without a version gate, and why.
#[cfg(test)]
pub(super) const EXEMPT: &[(&str, &[&str])] = &[
    (
        "These implement the version check itself.",
        &["GroupRecord: version", "MemberRecord: address version removed"],
    ),
    (
        "Separate tables, which older controllers replicate but never rewrite.",
        &[
            "AddressHolder: address network domain domain_uid tenant external_id mac start_time",
            "AddressHolder: end_time",
            "AddressRecord: id holder bridge vlan",
            "AuditEntry: time token role tenant method target outcome address count person",
            "AuditRecord: id entry",
            "BookingRecord: id journal sequence",
            "ClusterIdentityRecord: uid after_restore previous_uid",
            "ConsoleRecord: id domain domain_uid tenant is_redeemed expire_clock_ms made_by",
            "Consumed: running_ms vcpu_ms memory_mib_ms cpu_ms disk_written_bytes net_in_bytes",
            "Consumed: net_out_bytes backups backup_bytes",
            "DeletedDomainRecord: id last create_hour delete_hour",
            "LedgerPageRecord: id records late_hours",
            "LedgerRecord: id hour closed_up_to bytes dropped",
            "MeterRecord: id open month of_month",
            "OverdueRecord: id",
            "Provisioned: plan plan_version vcpus memory_bytes disk_bytes snapshots",
            "Provisioned: ipv4_addresses ipv6_addresses suspended terminated",
            "Role: ROLE_UNSPECIFIED ROLE_ADMINISTRATOR ROLE_OPERATOR ROLE_SUPPORT ROLE_BILLING",
            "Role: ROLE_TENANT",
            "TokenRecord: hash id role tenant create_time expire_time expire_clock_ms revoke_time",
            "TokenRecord: last_use_time revoke_clock_ms",
            "TrafficCount: start_hour end_hour net_in_bytes net_out_bytes limit_bytes",
            "TrafficCount: incoming_is_free tenant",
            "TrafficHistoryRecord: id periods",
            "UsageRecord: domain domain_uid tenant external_id hour consumed provisioned",
        ],
    ),
    (
        "Written by the leader's scans. If dropped, retention, rebuilds and usage hours work as in \
         0.3.0 until the next scan.",
        &[
            "BackupSeriesRecord: retention kept_until_clock_ms clock_offset_ms blocks_rebuild",
            "LedgerRecord: clock_ms",
        ],
    ),
    (
        "Set only for domains that have had a traffic_reset_day, which is gated, or were transferred. \
         If dropped after a transfer, the period is the calendar month.",
        &["MeterRecord: period"],
    ),
    (
        "Written by ordinary suspensions. If dropped, only the effective one remains, as in 0.3.0.",
        &[
            "Contract: other_suspensions",
            "Suspension: cause",
            "SuspensionCause: SUSPENSION_CAUSE_UNSPECIFIED SUSPENSION_CAUSE_BILLING",
            "SuspensionCause: SUSPENSION_CAUSE_TRAFFIC",
        ],
    ),
    (
        "Written by ordinary metering. If dropped, a backup or an ISO is not counted, a usage record \
         lacks details, or the open hours of a transferred domain go to its new tenant, as in 0.3.0.",
        &[
            "DeletedDomainRecord: traffic_reset_day",
            "MeterRecord: pending_backups previous_owners",
            "PreviousOwner: hour last open pending_backups",
            "Provisioned: add_ons temporary_bytes kept_backups",
            "UsageRecord: traffic_start_time traffic_reset_time",
            "VolumeRecord: image_owner",
        ],
    ),
    (
        "Written once, in rows that older controllers do not rewrite afterwards.",
        &["EventRecord: data", "OperationRecord: finish_clock_ms", "RequestRecord: answer"],
    ),
    (
        "The agent reports these again to every new leader.",
        &[
            "NodeCapacity: xen tpm",
            "NodeRecord: cpu_name",
            "NodeRecord: default_bridge machine_version cpu_model supports_failover fencing_pools",
            "NodeRecord: network_version tunnel uplinks has_failover_hook import_version",
            "TunnelEndpoint: address wireguard_key",
        ],
    ),
    (
        "Written after every migration of a domain with snapshots. If dropped, the snapshot stays \
         intact on its node, and `doctor` lists the unfinished copy.",
        &[
            "SnapshotRecord: relocation",
            "SnapshotRelocation: to parts deadline_clock_ms copied_bytes error",
        ],
    ),
    (
        "Set only in a node's cpu_model, and in domains whose machine_version is gated.",
        &["CpuFeatures: signature arch_capabilities physical_address_bits tsc_khz tsc_scaling"],
    ),
    (
        "Informational: dropping them loses only a trace or a detail of a report.",
        &[
            "MigrationReport: throttle_percent",
            "OperationRecord: trace_parent",
            "Placement: reason",
        ],
    ),
    (
        "Set for every backup target. If dropped, the leader reads the writer from the target again, \
         and `doctor` asks for the state key. The other two are never stored.",
        &[
            "BackupTarget: writer state_key authenticates_states write_refusal",
            "TargetWriter: id other",
        ],
    ),
    (
        "Written by every import. If dropped, no warning is given when an ISO is used as a disk.",
        &["ImageKind: IMAGE_KIND_UNSPECIFIED IMAGE_KIND_DISK IMAGE_KIND_ISO", "ImageRecord: kind"],
    ),
    (
        "Written by every migration. If dropped, its deadline stays where it is.",
        &["OperationRecord: follows_progress"],
    ),
    (
        "Written at every reboot. If dropped, an operator uncordons the node and starts its \
         domains.",
        &["NodeRecord: shutdown", "Shutdown: cordoned began_maintenance saved"],
    ),
    (
        "Written with every added address. If dropped, its history begins at the domain's creation.",
        &["DomainRecord: address_since_ms"],
    ),
    (
        "Written by every installation, snapshot, backup and transfer. If dropped, identity is \
         inferred from the rows' revisions, and a restore or transfer behaves as in 0.3.0.",
        &[
            "BackupContent: system transfer_clock_ms tenant_identity plan_identity",
            "BackupContentDisk: origin_digest",
            "DomainRecord: transfer_clock_ms",
            "SnapshotPart: serial image origin_digest is_system_disk",
            "SnapshotRecord: system transferred",
            "VolumeRecord: origin_digest",
        ],
    ),
    (
        "Written by every snapshot restore. If dropped, the restore cannot be undone, and `doctor` \
         lists the previous volumes as data without a record.",
        &["OperationRecord: undo", "RestoreUndo: volumes system"],
    ),
    (
        "Written at every detach. If dropped, the volume belongs to the provider, as in 0.2.0.",
        &["VolumeRecord: last_tenant"],
    ),
    (
        "Anti-spoofing is the default for new domains, so a gate would prevent every rollback. \
         A 0.1.0 leader drops the setting.",
        &[
            "DomainSpec: firewall",
            "Firewall: source_check",
            "SourceCheck: SOURCE_CHECK_UNSPECIFIED SOURCE_CHECK_ON SOURCE_CHECK_OFF",
        ],
    ),
    (
        "Only PLATFORM_XEN is gated: the other values select the default platform.",
        &["DomainSpec: platform", "Platform: PLATFORM_UNSPECIFIED PLATFORM_VIRTIO"],
    ),
    (
        "Released in 0.2.0 without a gate. If dropped, one migration may throttle its guest.",
        &["MigrationLimits: no_throttle"],
    ),
    (
        "Added after 0.1.0 but before cluster versions existed. A 0.1.0 leader drops them.",
        &[
            "Boot: firmware",
            "ClockRecord: clock_ms",
            "CpuFeatureWord: leaf subleaf register bits",
            "CpuFeatures: vendor words",
            "Disk: uefi_variables cdrom",
            "DomainRecord: instance_id firmware firmware_reason cpu has_booted_directly",
            "DomainSpec: guest_system clock_zone",
            "Firmware: FIRMWARE_UNSPECIFIED FIRMWARE_BIOS FIRMWARE_UEFI",
            "GarbageRecord: keep_until_clock_ms",
            "GuestSystem: GUEST_SYSTEM_UNSPECIFIED GUEST_SYSTEM_WINDOWS",
            "Migration: stage_clock_ms",
            "MigrationStage: MIGRATION_STAGE_CLEARING",
            "Network: ipv6_subnet ipv6_gateway ipv6_first_address ipv6_last_address",
            "NetworkInterface: ipv6_prefix_length ipv6_gateway",
            "NodeCapacity: bios uefi",
            "NodeRecord: cpu",
            "OperationRecord: deadline_clock_ms stalled_clock_ms",
            "RequestRecord: clock_ms",
            "VolumeRecord: blank",
        ],
    ),
];

/// Splits entries into pairs of type name and field name.
pub(super) fn fields<'a>(entries: &[&'a str]) -> impl Iterator<Item = (&'a str, &'a str)> {
    let types = entries.iter().filter_map(|entry| entry.split_once(':'));
    types.flat_map(|(name, fields)| fields.split_whitespace().map(move |field| (name, field)))
}
