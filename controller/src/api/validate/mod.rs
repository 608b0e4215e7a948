//! Request validation. Each error names the field, its value and the accepted values.
//!
//! The types of [`drover_types`] define the rules. The functions here apply them to API messages
//! and fill in defaults.
//!
//! - `domain`: domain specifications, updates, resizing and labels
//! - `cluster`: the balancing policy
//! - `disks`, `devices`, `cloud_init`, `network`, `network_mode`, `floating`, `firewall`: parts of a specification, and related resources
//! - `billing`: tenants, plans, locations, add-ons and webhooks
//! - `backup`: backup targets, and the policies for backups and automatic restart
//! - `image`: image imports and details, and the catalogue
//! - `self_service`: branding and stored SSH keys

mod account;
mod backup;
mod billing;
mod cloud_init;
mod cluster;
mod devices;
mod disks;
mod domain;
mod firewall;
mod floating;
mod image;
mod nat;
mod network;
mod network_mode;
mod replica;
mod self_service;

use std::time::Duration;

use drover_proto::v1::MigrationLimits;
use drover_types::{
    DomainId, ImageId, MigrationLimits as Limits, MigrationRequest, NetworkId, NodeId, OperationId,
    Rejection, SnapshotId, VolumeId,
};

use super::errors::invalid;
use crate::workflows::{Refusal, duration as proto_duration};

pub(crate) use account::metadata;
pub(super) use account::{credit, firewall_targets, order, price_list, shared_rules};
pub(super) use backup::{backup, backup_content, backup_target, backup_target_id, local_backup};
pub(super) use billing::{
    add_ons, choices, location, location_id, maybe_location, plan, plan_id, tenant, tenant_id,
    webhook,
};
pub(super) use cloud_init::cloud_init;
pub(super) use cluster::policy;
pub(super) use devices::{device_kinds, disk_bus, interface_device};
pub(super) use disks::{cd_drive, disk_limits, pool_change, volume_spec};
pub(super) use domain::{
    has_label, import_source, label_filters, labels, resize, spec, spec_with_pools, system, update,
};
pub(super) use firewall::owners_firewall;
pub(super) use floating::{floating_address, floating_address_id, floating_change};
pub(super) use image::{catalog_entry, catalog_entry_id, catalog_settings, image_details, import};
pub(super) use network::{alias_addresses, interface_bridge};
pub(crate) use network::{network, network_update};
pub(super) use network_mode::default_encryption;
pub(super) use self_service::{branding, short_name, ssh_key, ssh_key_id};

/// Attaches a field name to a validation error.
pub(super) fn at(field: &str) -> impl FnOnce(Rejection) -> Refusal {
    move |rejection| rejection.at(field).into()
}

/// Parses `nodes/{id}`.
pub(super) fn node(field: &str, name: &str) -> Result<NodeId, Refusal> {
    NodeId::from_name(name).map_err(at(field))
}

/// Parses `nodes/{id}`, or returns `None` for an empty name.
pub(super) fn maybe_node(field: &str, name: &str) -> Result<Option<NodeId>, Refusal> {
    if name.is_empty() { Ok(None) } else { node(field, name).map(Some) }
}

/// Parses `domains/{id}`.
pub(super) fn domain(field: &str, name: &str) -> Result<DomainId, Refusal> {
    DomainId::from_name(name).map_err(at(field))
}

/// Parses `domains/{id}`, or returns `None` for an empty name.
pub(super) fn maybe_domain(field: &str, name: &str) -> Result<Option<DomainId>, Refusal> {
    if name.is_empty() { Ok(None) } else { domain(field, name).map(Some) }
}

/// Parses `volumes/{id}`.
pub(super) fn volume(field: &str, name: &str) -> Result<VolumeId, Refusal> {
    VolumeId::from_name(name).map_err(at(field))
}

/// Validates the volumes that a restore names.
pub(super) fn restored_volumes(names: &[String]) -> Result<(), Refusal> {
    firewall::at_most("volumes", names.len(), drover_types::DISKS_MAX)?;
    names.iter().try_for_each(|name| volume("volumes", name).map(drop))
}

/// Parses `snapshots/{id}`.
pub(super) fn snapshot(field: &str, name: &str) -> Result<SnapshotId, Refusal> {
    SnapshotId::from_name(name).map_err(at(field))
}

/// Parses `images/{id}`.
pub(super) fn image(field: &str, name: &str) -> Result<ImageId, Refusal> {
    ImageId::from_name(name).map_err(at(field))
}

/// Parses `networks/{id}`.
pub(super) fn network_id(field: &str, name: &str) -> Result<NetworkId, Refusal> {
    NetworkId::from_name(name).map_err(at(field))
}

/// Parses `operations/{uuid}`.
pub(super) fn operation(field: &str, name: &str) -> Result<OperationId, Refusal> {
    OperationId::from_name(name).map_err(at(field))
}

/// Validates the subject of an event or operation. Empty matches any.
pub(super) fn subject(field: &str, name: &str) -> Result<(), Refusal> {
    let known = name.is_empty()
        || name == "cluster"
        || NodeId::from_name(name).is_ok()
        || DomainId::from_name(name).is_ok()
        || VolumeId::from_name(name).is_ok()
        || ImageId::from_name(name).is_ok()
        || catalog_entry_id(field, name).is_ok()
        || OperationId::from_name(name).is_ok();
    if known {
        return Ok(());
    }
    Err(invalid(
        field,
        name,
        "nodes/{id}, domains/{id}, volumes/{id}, images/{id}, catalogEntries/{id}, operations/{uuid} or cluster",
    ))
}

/// Validates migration limits and fills in defaults, except those that depend on the domain:
/// `bytes_max` (its memory, applied by the agent) and `total_time` (its memory and disks).
pub(crate) fn limits(given: Option<&MigrationLimits>) -> Result<MigrationLimits, Refusal> {
    let given = given.copied().unwrap_or_default();
    let request = MigrationRequest {
        downtime: not_negative("limits.downtime", given.downtime.as_ref())?,
        rounds_max: given.rounds_max,
        bytes_max: given.bytes_max,
        total_time: not_negative("limits.total_time", given.total_time.as_ref())?,
        bandwidth_max: given.bandwidth_max,
        no_throttle: given.no_throttle,
    };
    let limits = Limits::new(request, 0, 0).map_err(|error| {
        Rejection::new(error.value, error.accepted).at(format!("limits.{}", error.field))
    })?;
    Ok(MigrationLimits {
        // Left unset, so that a retry can tell the default from a choice.
        downtime: (!request.downtime.is_zero()).then(|| to_proto(limits.downtime)),
        rounds_max: limits.rounds_max,
        total_time: (!request.total_time.is_zero()).then(|| to_proto(request.total_time)),
        ..given
    })
}

/// Validates a duration. Unset or zero selects the default.
pub(super) fn duration(
    field: &str,
    given: Option<&prost_types::Duration>,
    default: Duration,
    max: Duration,
) -> Result<Duration, Refusal> {
    match not_negative(field, given)? {
        Duration::ZERO => Ok(default),
        wanted if wanted <= max => Ok(wanted),
        wanted => {
            let accepted = format!(
                "a positive duration of at most {} s (default: {} s)",
                max.as_secs_f64(),
                default.as_secs_f64()
            );
            Err(invalid(field, &format!("{} s", wanted.as_secs_f64()), &accepted))
        }
    }
}

/// Converts a duration, rejecting negative values. Unset means zero.
fn not_negative(field: &str, given: Option<&prost_types::Duration>) -> Result<Duration, Refusal> {
    let given = given.copied().unwrap_or_default();
    // prost negates negative durations, which overflows for `i64::MIN`.
    (given.normalized().seconds >= 0).then(|| Duration::try_from(given).ok()).flatten().ok_or_else(
        || {
            let value = format!("{} s and {} ns", given.seconds, given.nanos);
            invalid(field, &value, "a duration that is not negative")
        },
    )
}

/// Milliseconds of a duration.
pub(super) fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn to_proto(duration: Duration) -> prost_types::Duration {
    // Round up to 1 ms, because zero selects the default.
    proto_duration(ms(duration).max(1))
}

/// Follows the tenant id in a snapshot or image id. Tenant ids cannot contain it, so the ids of two
/// tenants never collide.
pub(in crate::api) const SEPARATOR: &str = "--";
