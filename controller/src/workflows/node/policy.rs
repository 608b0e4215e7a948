//! The cluster policy: placement, automatic balancing and restart, backup limits, the machine version,
//! and the retention of address history.

use drover_proto::v1::{ClusterPolicy, ImageVisibility, PlacementStrategy};
use drover_types::{ImageId, KERNEL_FILE_BYTES_MAX, MachineVersion, Reason, format_size};

use crate::model::{CLUSTER_KEY, ClusterRecord, NodeRecord};
use crate::store::Txn;
use crate::version::ClusterVersion;
use crate::workflows::base::checks::check_etag;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::version_gate::require_version;

/// Replaces the policy with a validated one. An omitted machine version, CPU name, kernel, placement
/// strategy, encryption setting and limits stay as they are.
///
/// # Errors
/// The etag is stale, the kernel is no suitable image, or a controller is too old.
pub fn set_policy(cx: &Context<'_>, policy: &ClusterPolicy, etag: &str) -> Result<Txn, Refusal> {
    let stored = cx.world.cluster.as_ref();
    check_etag(CLUSTER_KEY, etag, stored.map_or(0, |row| row.mod_revision))?;
    let machine = match policy.machine_version {
        0 => cx.world.machine_version(),
        given => given.into(),
    };
    let mut cluster = stored.map(|row| row.value.clone()).unwrap_or_default();
    let machine_version = machine.stored();
    let last = cluster.policy.take().unwrap_or_default();
    let (failover, backups) = (policy.failover.or(last.failover), policy.backups.or(last.backups));
    let etag = String::new();
    let address_history_days = match policy.address_history_days {
        0 => last.address_history_days,
        days => days,
    };
    let changed = policy
        .paravirtual_kernel
        .as_deref()
        .filter(|name| !name.is_empty() && Some(*name) != last.paravirtual_kernel.as_deref());
    let kernel_exists = changed.map(|name| admit_kernel(cx, name)).transpose()?;
    let kernel = policy.paravirtual_kernel.clone().or(last.paravirtual_kernel);
    let encrypts = policy.encrypt_private_networks.or(last.encrypt_private_networks);
    cluster.policy = Some(ClusterPolicy {
        etag,
        machine_version,
        failover,
        backups,
        address_history_days,
        // The default is not stored, because that would raise the cluster version.
        placement: match policy.placement() {
            PlacementStrategy::Unspecified => last.placement,
            PlacementStrategy::Pack => 0,
            PlacementStrategy::Spread => policy.placement,
        },
        cpu_name: policy.cpu_name.clone().or(last.cpu_name).filter(|name| !name.is_empty()),
        paravirtual_kernel: kernel.filter(|name| !name.is_empty()),
        encrypt_private_networks: encrypts.filter(|is_on| !is_on),
        ..policy.clone()
    });
    let txn = kernel_exists.unwrap_or_default().term_is(cx.term).put(&cluster);
    let txn = match stored {
        Some(row) => txn.unchanged(row),
        None => txn.absent::<ClusterRecord>(CLUSTER_KEY),
    };
    let version = match machine {
        _ if machine.disables_performance_counters() => ClusterVersion::Tenancy,
        _ if machine.has_device_choice() => ClusterVersion::Devices,
        _ if machine.has_many_disks() => ClusterVersion::Cloud,
        _ if machine.has_cpu_name() => ClusterVersion::Hardware,
        _ if machine.has_pc_devices() => ClusterVersion::Imports,
        _ if machine.has_hot_add() => ClusterVersion::HotAdd,
        _ => ClusterVersion::Initial,
    };
    require_version(cx, version, txn)
}

/// Refuses a policy that lowers the machine version, as an old copy of the policy would.
pub(crate) fn check_not_lowered(cx: &Context<'_>, policy: &ClusterPolicy) -> Result<(), Refusal> {
    let (current, given) = (cx.world.machine_version().number(), policy.machine_version);
    if !(1..current).contains(&given) {
        return Ok(());
    }
    let message = format!(
        "policy.machine_version: {given} is lower than the cluster's {current}, so domains would \
         lose hardware at their next start: omit it, or set allow_lower_machine_version"
    );
    Err(Refusal::precondition(CLUSTER_KEY.to_owned(), Reason::MachineVersionLower, message))
}

/// Checks the image that becomes the kernel of paravirtual guests, and guards against its deletion.
fn admit_kernel(cx: &Context<'_>, name: &str) -> Result<Txn, Refusal> {
    let row = ImageId::in_name(name).and_then(|id| cx.world.images.get(id));
    let row = row.ok_or_else(|| Refusal::NotFound { name: name.into() })?;
    let expected = if row.value.size_bytes > KERNEL_FILE_BYTES_MAX {
        format!("the image of a kernel file, of at most {}", format_size(KERNEL_FILE_BYTES_MAX))
    } else if !row.value.owner.is_empty() || row.value.visibility() != ImageVisibility::Private {
        "a private image without an owner, so that no tenant can install or delete it".into()
    } else {
        // The write makes a concurrent deletion, which guards this row, fail.
        return Ok(Txn::new().unchanged(row).put(&row.value));
    };
    Err(Refusal::Invalid {
        field: "policy.paravirtual_kernel".into(),
        value: name.into(),
        expected,
    })
}

/// Gives a new cluster the machine version of its first node. A cluster that already has nodes or a
/// policy keeps its version until an operator raises it, because that prevents a rollback.
pub(super) fn for_first_node(cx: &Context<'_>, node: &NodeRecord) -> Option<Txn> {
    let version = MachineVersion::from(node.machine_version).min(MachineVersion::LATEST);
    let has_policy = cx.world.cluster.as_ref().is_some_and(|row| row.value.policy.is_some());
    if has_policy || !cx.world.nodes.is_empty() || version == MachineVersion::FIRST {
        return None;
    }
    let policy = ClusterPolicy { machine_version: version.number(), ..ClusterPolicy::default() };
    // Refused while a controller is too old, which must not keep the node from registering.
    set_policy(cx, &policy, "").ok()
}
