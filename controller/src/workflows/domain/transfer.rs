//! A domain leaves its tenant. It keeps its disks, addresses and contract, and loses what was the
//! tenant's own or granted to that tenant. See `fields`.
//!
//! The checks of every API call do the rest: they unassign floating addresses, announce the removed
//! reverse DNS names, and refuse a domain in a private network.
//!
//! The seller's snapshots are hidden, not deleted, and the firewall's restrictions stay: a mistyped
//! label must neither delete data nor open ports.

use drover_proto::v1::{
    CloudInit, DiskLimits, DomainSpec, Firewall, FirewallAction, Plan, SourceCheck,
};

use super::fields::{Class, Classified};
use super::{attach, hotplug, rescue, system};
use crate::model::{
    ClockRecord, DomainRecord, OperationRecord, SnapshotRecord, VolumeRecord, is_rescued,
};
use crate::store::{Txn, Versioned, View};
use crate::workflows::base::checks::require_idle_domain;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::storage::{content, image, install};

/// Prepares a domain for the tenant with this id, or for the provider. The caller changes the label,
/// and writes the row.
///
/// # Errors
/// An operation, which may be the previous tenant's, is in progress; a rescue system runs; or a
/// medium cannot be removed now.
pub(super) fn prepare(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    buyer: &str,
) -> Result<Txn, Refusal> {
    let id = domain.id();
    let before = &require_idle_domain(cx, &id)?.value;
    super::snapshot::capture::check_none(cx, before)?;
    let mut txn = Txn::new();
    if is_rescued(before) {
        content::resting(cx, &id)?;
        txn = rescue::leave(cx, txn, domain);
    }
    for (disk, row) in cx.world.disks_of(before) {
        let Some(disk) = disk else { continue };
        if row.value.owner.is_some() {
            let message =
                format!("{} belongs to the previous tenant: detach it first", disk.volume);
            return Err(Refusal::precondition(
                id.name(),
                drover_types::Reason::VolumeInUse,
                message,
            ));
        }
        let is_private = has_private_origin(cx, row, buyer);
        let is_own_cd = disk.cdrom && row.value.id().is_cd_of(&id);
        if row.value.temporary || is_own_cd && is_private {
            let (_, runs) = hotplug::owner(cx, &id)?;
            let place = attach::check_removable(domain, &row.value, runs)?;
            domain.spec.get_or_insert_default().disks.remove(place);
            txn = content::discard(cx, txn, &domain.node, row);
        } else if is_private {
            txn = txn.unchanged(row).put(&row.value);
            let digest = install::origin_digest(cx.world, row);
            txn = system::set_origin(txn, domain, &row.value.id, ("", &digest));
        }
    }
    for row in cx.world.visible_snapshots_of(before).filter(|row| !row.value.transferred) {
        let mut snapshot = SnapshotRecord { transferred: true, ..row.value.clone() };
        snapshot.system.iter_mut().for_each(|saved| reset_owner(saved));
        txn = txn.unchanged(row).put(&snapshot);
    }
    cx.world.merge_firewalls(before, &mut domain.spec.get_or_insert_default().firewall);
    leave_placement_group(cx.world, domain);
    reset_owner(domain);
    revoke_exceptions(domain.spec.get_or_insert_default(), cx.world.sales.plan_of(before));
    domain.transfer_clock_ms = cx.clock_ms().max(before.transfer_clock_ms + 1);
    Ok(txn)
}

/// Completes a transaction that transfers domains. A tenant sees the operations that end after its
/// transfer, but a restart of the leader can set the cluster clock back. The transfer is therefore
/// dated no earlier than the domain's last operation, and the clock is stored past it.
pub(crate) fn order_operations(cx: &Context<'_>, view: &View, mut txn: Txn) -> Txn {
    for domain in txn.records::<DomainRecord>().collect::<Vec<_>>() {
        let before = cx.world.same_domain(&domain.id, &domain.uid);
        if before.is_none_or(|row| row.value.transfer_clock_ms == domain.transfer_clock_ms) {
            continue;
        }
        let ids = cx.world.history.all_on(&domain.id().name());
        let own = ids.filter_map(|id| view.get::<OperationRecord>(id.as_str()));
        let ends = own.map(|row| row.value.finish_clock_ms);
        let transfer_ms = ends.fold(domain.transfer_clock_ms, i64::max);
        txn = txn.put(&ClockRecord { clock_ms: transfer_ms + 1 });
        txn = txn.amend(|written: &mut DomainRecord| {
            if written.id == domain.id {
                written.transfer_clock_ms = transfer_ms;
            }
        });
    }
    txn
}

/// Takes the domain out of its tenant's placement group.
pub(crate) fn leave_placement_group(world: &crate::model::World, domain: &mut DomainRecord) {
    let Some(group) = world.group_of(domain) else { return };
    let placement = &mut domain.spec.get_or_insert_default().placement;
    placement.get_or_insert_default().groups.retain(|rule| rule.group != group.value.id);
    placement.take_if(|rules| *rules == Default::default());
}

/// Whether the volume was installed from an image that the buyer cannot see.
fn has_private_origin(cx: &Context<'_>, row: &Versioned<VolumeRecord>, buyer: &str) -> bool {
    !row.value.image.is_empty()
        && !install::origin_of(cx.world, row).is_some_and(|origin| image::is_offered(origin, buyer))
}

/// Removes the settings of a domain's tenant. The guest keeps getting a seed, and its firewall is not
/// opened: only the rules that admit particular addresses are removed.
pub(crate) fn reset_owner(domain: &mut DomainRecord) {
    let spec = domain.spec.as_ref();
    let cloud_init = spec.and_then(|spec| spec.cloud_init.as_ref()).map(|_| CloudInit::default());
    let mut firewall: Option<Firewall> = spec.and_then(|spec| spec.firewall.clone());
    if let Some(firewall) = &mut firewall {
        firewall
            .rules
            .retain(|rule| rule.action() == FirewallAction::Drop || rule.remotes.is_empty());
    }
    let spec = Some(DomainSpec { cloud_init, firewall, ..DomainSpec::default() });
    let new = DomainRecord { spec, ..DomainRecord::default() };
    domain.copy_classes(&new, &[Class::Seed, Class::Owner]);
    // These were written for the previous tenant, and the next one can read them.
    if let Some(contract) = &mut domain.contract {
        let suspensions = contract.suspension.iter_mut().chain(&mut contract.other_suspensions);
        let reasons = suspensions
            .filter(|suspension| !suspension.for_traffic)
            .map(|suspension| &mut suspension.reason);
        for reason in
            reasons.chain(contract.isolation.iter_mut().map(|isolation| &mut isolation.reason))
        {
            "in force since before the domain was transferred".clone_into(reason);
        }
    }
}

/// Removes what the provider has allowed one domain beyond its networks and plan. Restrictions stay.
pub(crate) fn revoke_exceptions(spec: &mut DomainSpec, plan: Option<&Plan>) {
    if let Some(own) = &mut spec.provider_rules {
        own.rules.retain(|rule| rule.action() == FirewallAction::Drop);
    }
    spec.provider_rules.take_if(|own| own.rules.is_empty());
    if let Some(own) = spec.firewall.as_mut().filter(|own| own.source_check() == SourceCheck::Off) {
        own.set_source_check(SourceCheck::On);
    }
    let Some(plan) = plan else { return };
    spec.cpu_credits = plan.cpu_credits.or(spec.cpu_credits);
    if exceeds(spec.cpu_cap_percent.into(), plan.cpu_cap_percent().into()) {
        spec.cpu_cap_percent = plan.cpu_cap_percent();
    }
    let packets = spec.firewall.as_ref().map_or(0, |own| own.packets_per_second);
    if exceeds(packets, plan.packets_per_second()) {
        spec.firewall.get_or_insert_default().packets_per_second = plan.packets_per_second();
    }
    if let Some((disk, sold)) = spec.disks.first_mut().zip(plan.disk_limits) {
        let DiskLimits { requests_per_second, bytes_per_second, .. } =
            disk.limits.unwrap_or_default();
        if exceeds(requests_per_second, sold.requests_per_second)
            || exceeds(bytes_per_second, sold.bytes_per_second)
        {
            disk.limits = Some(sold);
        }
    }
}

/// Whether a limit allows more than the plan's, where 0 means unlimited.
fn exceeds(own: u64, sold: u64) -> bool {
    sold != 0 && (own == 0 || own > sold)
}
