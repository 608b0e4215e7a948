//! Validated types shared by all Drover programs: names, sizes, keys, addresses and limits.
//!
//! `vpsctl`, the API, the agent and the VMM parse their input into these types, so a value that one
//! accepts is never rejected by another. No type can hold an invalid value.
//!
//! - Parsing fails with a [`Rejection`], which describes the valid values. [`Rejection::at`] adds
//!   the field's name and returns a [`FieldError`].
//! - Limits are constants next to the type that they apply to.
//! - [`Reason`] lists the reasons of all errors and events.
//! - This crate uses no protobuf, files or clock.

mod address_range;
mod cidr;
mod cloud_config;
mod cloud_config_passwords;
mod cluster_id;
mod copy_size;
mod cpu_cap;
mod cpu_name;
mod day_hours;
mod digest;
mod disk;
mod domain;
mod error;
mod firewall;
mod host_name;
mod host_port;
pub mod hot_add;
mod id;
mod image_format;
mod image_url;
mod label;
mod label_selector;
mod logo;
mod mac;
mod machine_version;
mod managed_bridge;
mod migration;
mod money;
mod month;
mod mtu;
mod reason;
mod report_time;
mod size;
mod ssh_key;
mod stable_phrase;
mod subnet;
mod text;
mod time_zone;
mod user_data;
mod user_data_parts;
mod vlan;
mod xen_disk;

pub use address_range::AddressRange;
pub use cluster_id::ClusterId;
pub use copy_size::CopySize;
pub use cpu_cap::{CpuCap, check_cpu_credits};
pub use cpu_name::CpuName;
pub use day_hours::DayHours;
pub use digest::{Checksum, Sha256Sum, Sha512Sum, line_names_file};
pub use disk::{
    BLOCK_DISKS_MAX, ByteLimit, CD_DRIVES, DISKS_MAX, DiskBytes, RequestLimit, SERIAL_BYTES_MAX,
    Throttle, ThrottleRejection,
};
pub use domain::{
    ADDRESSES_MAX, BridgeName, COMMAND_LINE_BYTES_MAX, CommandLine, GRACE_DEFAULT, GRACE_MAX,
    GuestPassword, GuestUser, INTERFACES_MAX, KERNEL_FILE_BYTES_MAX, MemoryBytes, NodePath,
    TEST_GUEST_KERNEL, Vcpus,
};
pub use error::{FieldError, Rejection};
pub use firewall::{
    BITS_PER_SECOND_MAX, BITS_PER_SECOND_MIN, FIREWALL_RULE_PARTS_MAX, FIREWALL_RULES_MAX,
    IpProtocol, PACKETS_PER_SECOND_MAX, PACKETS_PER_SECOND_MIN, PRIVATE_RANGES, PortRange, Remote,
};
pub use host_name::HostName;
pub use host_port::{CONTROLLER_PORT, HostPort};
pub use id::{
    BackupId, BackupTargetId, CatalogEntryId, DomainId, FloatingAddressId, ID_BYTES_MAX, ID_SYNTAX,
    ImageId, LocationId, NetworkId, NodeId, OperationId, PlacementGroupId, PlanId, PoolId,
    SharedFirewallId, SnapshotId, SshKeyId, TenantId, TokenId, VOLUME_ID_BYTES_MAX, VolumeId,
    WebhookId, is_request_id,
};
pub use image_format::{
    FileFormat, ImageFormat, Partition, Qcow2Compression, Qcow2Header, is_restored_disk,
};
pub use image_url::ImageUrl;
pub use label::{LABELS_MAX, Label, check_line, to_line};
pub use label_selector::LabelSelector;
pub use logo::Logo;
pub use mac::MacAddress;
pub use machine_version::MachineVersion;
pub use managed_bridge::{ManagedBridge, PRIVATE_VNIS, ROUTED_GATEWAY, ROUTED_IPV6_GATEWAY};
pub use migration::{MigrationLimits, MigrationRequest, SEALED_TOKEN};
pub use money::{Money, is_free_by_accident};
pub use month::Month;
pub use mtu::Mtu;
pub use reason::Reason;
pub use report_time::ReportTime;
pub use size::{format_size, parse_size, parse_size_strict};
pub use ssh_key::{SSH_KEY_BYTES_MAX, SSH_KEYS_BYTES_MAX, SSH_KEYS_MAX, SshKey};
pub use stable_phrase::StablePhrase;
pub use subnet::{AddressPool, InterfaceAddress, Subnet, is_ipv6_text};
pub use text::{decode as decode_text, decode_lines};
pub use time_zone::TimeZone;
pub use user_data::{UserData, UserDataFormat};
pub use user_data_parts::UserDataParts;
pub use vlan::Vlan;
pub use xen_disk::XenDisk;

/// One mebibyte: memory and disks are multiples of it.
pub const MIB: u64 = 1 << 20;
/// With this much free space, a pool may hold data that is removed when guests need the space. Guests
/// cannot write that much in the 10 s between two scans.
pub const POOL_MARGIN_BYTES: u64 = 64 << 30;
