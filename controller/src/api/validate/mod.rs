//! What requests may hold. Each refusal names the field, the value, and what is accepted.
//!
//! What is accepted is decided by the types of [`drover_types`]. The functions here find the values
//! in the messages of the API, and fill in what was left out.
//!
//! - `domain`: a new domain's specification, its changes, another size, labels
//! - `cluster`: what the cluster does by itself
//! - `disks`, `cloud_init`, `network`, `firewall`: the parts of a specification, and messages with the same parts
//! - `billing`: tenants, plans and webhooks
//! - `image`: an import

mod billing;
mod cloud_init;
mod cluster;
mod disks;
mod domain;
mod firewall;
mod image;
mod network;

use std::time::Duration;

use drover_proto::v1::MigrationLimits;
use drover_types::{
    DomainId, ImageId, MigrationLimits as Limits, MigrationRequest, NetworkId, NodeId, OperationId,
    Rejection, SnapshotId, VolumeId,
};

use super::errors::invalid;
use crate::workflows::Refusal;
use crate::workflows::desired::duration as proto_duration;

pub(super) use billing::{plan, plan_id, tenant, tenant_id, webhook};
pub(super) use cloud_init::cloud_init;
pub(super) use cluster::policy;
pub(super) use disks::{disk_limits, volume_spec};
pub(super) use domain::{has_label, label_filters, labels, resize, spec, update};
pub(super) use image::import;
pub(super) use network::network;

/// A value that is not accepted, where it stands in the request.
pub(super) fn at(field: &str) -> impl FnOnce(Rejection) -> Refusal {
    move |rejection| rejection.at(field).into()
}

/// `nodes/{id}` in a field.
pub(super) fn node(field: &str, name: &str) -> Result<NodeId, Refusal> {
    NodeId::from_name(name).map_err(at(field))
}

/// The same, where empty means any.
pub(super) fn maybe_node(field: &str, name: &str) -> Result<Option<NodeId>, Refusal> {
    if name.is_empty() { Ok(None) } else { node(field, name).map(Some) }
}

/// `domains/{id}` in a field.
pub(super) fn domain(field: &str, name: &str) -> Result<DomainId, Refusal> {
    DomainId::from_name(name).map_err(at(field))
}

/// The same, where empty means any.
pub(super) fn maybe_domain(field: &str, name: &str) -> Result<Option<DomainId>, Refusal> {
    if name.is_empty() { Ok(None) } else { domain(field, name).map(Some) }
}

/// `volumes/{id}` in a field.
pub(super) fn volume(field: &str, name: &str) -> Result<VolumeId, Refusal> {
    VolumeId::from_name(name).map_err(at(field))
}

/// `snapshots/{id}` in a field.
pub(super) fn snapshot(field: &str, name: &str) -> Result<SnapshotId, Refusal> {
    SnapshotId::from_name(name).map_err(at(field))
}

/// `images/{id}` in a field.
pub(super) fn image(field: &str, name: &str) -> Result<ImageId, Refusal> {
    ImageId::from_name(name).map_err(at(field))
}

/// `networks/{id}` in a field.
pub(super) fn network_id(field: &str, name: &str) -> Result<NetworkId, Refusal> {
    NetworkId::from_name(name).map_err(at(field))
}

/// `operations/{uuid}` in a field.
pub(super) fn operation(field: &str, name: &str) -> Result<OperationId, Refusal> {
    OperationId::from_name(name).map_err(at(field))
}

/// What an event or an operation may be about; empty means anything.
pub(super) fn subject(field: &str, name: &str) -> Result<(), Refusal> {
    let known = name.is_empty()
        || name == "cluster"
        || NodeId::from_name(name).is_ok()
        || DomainId::from_name(name).is_ok()
        || VolumeId::from_name(name).is_ok()
        || OperationId::from_name(name).is_ok();
    if known {
        return Ok(());
    }
    Err(invalid(
        field,
        name,
        "nodes/{id}, domains/{id}, volumes/{id}, operations/{uuid} or cluster",
    ))
}

/// Checks limits and fills in what was left out, but for what depends on the domain: `bytes_max`
/// on its memory (its agent knows that), `total_time` on its memory and disks.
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
        downtime: Some(to_proto(limits.downtime)),
        rounds_max: limits.rounds_max,
        total_time: (!request.total_time.is_zero()).then(|| to_proto(request.total_time)),
        ..given
    })
}

/// A duration of the API: nothing or zero means the default.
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
                "a duration above 0 and up to {} s; {} s when left out",
                max.as_secs_f64(),
                default.as_secs_f64()
            );
            Err(invalid(field, &format!("{} s", wanted.as_secs_f64()), &accepted))
        }
    }
}

/// A duration of the API; nothing is zero.
fn not_negative(field: &str, given: Option<&prost_types::Duration>) -> Result<Duration, Refusal> {
    let given = given.copied().unwrap_or_default();
    // prost negates a negative one, which overflows for the least.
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
    // Shorter than a millisecond is as good as nothing, but nothing means the default.
    proto_duration(ms(duration).max(1))
}
