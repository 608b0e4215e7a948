//! The tenant and the contract of a domain: stored on its node, and taken back from there after a
//! restore.
//!
//! Agents store them because their copy is newer than the backup's.

use drover_proto::agent::v1::RecoveryMetadata;
use drover_proto::store::v1::VolumeOwner;
use drover_proto::v1::PowerState;
use drover_types::TenantId;

use crate::model::{DomainRecord, TENANT_LABEL, VolumeRecord, World, is_out_of_service, tenant_of};

/// The metadata that the domain's node stores with its assignment.
pub(crate) fn of(domain: &DomainRecord) -> RecoveryMetadata {
    let firewall = domain.spec.as_ref().and_then(|spec| spec.firewall.as_ref());
    RecoveryMetadata {
        tenant: tenant_of(domain).to_owned(),
        external_id: domain.external_id.clone(),
        contract: domain.contract.as_deref().cloned(),
        resumes: domain.resumes,
        firewall_bits_per_second: firewall.map_or(0, |firewall| firewall.bits_per_second),
        next_vcpus: domain.next_vcpus,
        next_memory_bytes: domain.next_memory_bytes,
        rescue_image: domain.rescue_image.clone(),
        import_source: domain.import_source.clone(),
        create_time: domain.create_time,
        metadata: domain.metadata.as_deref().cloned(),
        ..RecoveryMetadata::default()
    }
}

/// Replaces the backup's values with the node's, except those that an old agent does not store.
pub(super) fn apply(domain: &mut DomainRecord, stored: &RecoveryMetadata, is_old_agent: bool) {
    if stored.create_time.is_some() {
        (domain.create_time, domain.metadata) =
            (stored.create_time, stored.metadata.clone().map(Box::new));
    } else if tenant_of(domain) != stored.tenant {
        domain.metadata = None;
    }
    let spec = domain.spec.get_or_insert_default();
    match stored.tenant.as_str() {
        "" => spec.labels.remove(TENANT_LABEL),
        tenant => spec.labels.insert(TENANT_LABEL.into(), tenant.into()),
    };
    if let Some(firewall) = &mut spec.firewall {
        firewall.bits_per_second = stored.firewall_bits_per_second;
    }
    domain.external_id.clone_from(&stored.external_id);
    let backed_up = std::mem::replace(&mut domain.contract, stored.contract.clone().map(Box::new));
    // Agents before 0.4.0 keep only the effective suspension, without its cause.
    if let Some((new, old)) = domain.contract.as_mut().zip(backed_up.as_ref())
        && let Some((kept, full)) = new.suspension.as_mut().zip(old.suspension.as_ref())
        && (kept.cause, kept.time) == (0, full.time)
        && full.cause != 0
    {
        kept.cause = full.cause;
        new.other_suspensions.clone_from(&old.other_suspensions);
    }
    // Older agents drop the reset day and the add-ons, which rarely change without the plan.
    if is_old_agent
        && let Some((new, old)) = domain.contract.as_mut().zip(backed_up)
        && (&new.plan, new.plan_version, new.traffic_reset_day) == (&old.plan, old.plan_version, 0)
    {
        new.traffic_reset_day = old.traffic_reset_day;
        new.add_ons = new.add_ons.or(old.add_ons);
    }
    domain.resumes = stored.resumes;
    (domain.next_vcpus, domain.next_memory_bytes) = (stored.next_vcpus, stored.next_memory_bytes);
    domain.rescue_image.clone_from(&stored.rescue_image);
    domain.import_source.clone_from(&stored.import_source);
    // The node may have missed a cancellation of the termination.
    hold_deletion(domain);
}

/// Takes the shared firewalls out of the node's rules again. If they have changed since the backup,
/// all rules in force stay as the domain's own, so that it is not left open.
pub(super) fn separate_firewalls(
    world: &World,
    domain: &mut DomainRecord,
    stored: &RecoveryMetadata,
) {
    let mut merged = stored.own_firewall.clone();
    world.merge_firewalls(domain, &mut merged);
    let current = domain.spec.as_mut().and_then(|spec| spec.firewall.as_mut());
    if let (Some(current), Some(merged), Some(own)) = (current, merged, &stored.own_firewall)
        && (merged.incoming, &merged.rules) == (current.incoming, &current.rules)
    {
        (current.incoming, current.outgoing) = (own.incoming, own.outgoing);
        current.rules.clone_from(&own.rules);
    }
}

/// Marks a volume that its tenant has created or moved after the backup, so that it outlives its domain.
pub(super) fn restore_owner(world: &World, volume: &mut VolumeRecord, stored: &RecoveryMetadata) {
    if volume.owner.is_none() && stored.tenant_volumes.contains(&volume.uid) {
        volume.owner =
            Some(Box::new(VolumeOwner { tenant: stored.tenant.clone(), ..<_>::default() }));
        volume.last_tenant.clone_from(&stored.tenant);
        let known = world.volumes.get(&volume.id).map(|row| &row.value);
        if let Some(known) =
            known.filter(|known| known.serial == volume.serial && known.owner.is_some())
        {
            (volume.owner, volume.create_time) = (known.owner.clone(), known.create_time);
        }
    }
    super::resources::restore_volume(volume, stored);
}

/// For a node whose agent is too old to store metadata: a domain that it was assigned to run is in
/// service.
pub(super) fn infer(domain: &mut DomainRecord) {
    if domain.desired_power() == PowerState::Running
        && let Some(contract) = &mut domain.contract
    {
        (contract.suspension, contract.terminate_time) = (None, None);
        contract.other_suspensions.clear();
        hold_deletion(domain);
    }
    domain.resumes &= is_out_of_service(domain);
}

/// The values that an operator compares with the billing system.
pub(super) fn summary(world: &World, domain: &DomainRecord) -> String {
    let contract = domain.contract.as_deref().cloned().unwrap_or_default();
    let tenant = match tenant_of(domain) {
        "" => "no tenant".to_owned(),
        id => TenantId::name_of(id),
    };
    let plan = match (contract.plan.as_str(), world.sales.plan_of(domain)) {
        ("", _) => "no plan".to_owned(),
        (plan, Some(_)) => format!("{plan} version {}", contract.plan_version),
        (plan, None) => format!("{plan} version {} (not in the backup)", contract.plan_version),
    };
    let state = match (contract.terminate_time, contract.suspension) {
        (Some(_), _) => "terminated",
        (None, Some(_)) => "suspended",
        (None, None) => "in service",
    };
    let isolated = if contract.isolation.is_some() { ", isolated" } else { "" };
    format!("{tenant}, {plan}, {state}{isolated}")
}

/// Cancels the scheduled deletion of a terminated domain, which stays terminated.
pub(crate) fn hold_deletion(domain: &mut DomainRecord) {
    domain.delete_clock_ms = 0;
    if let Some(contract) = &mut domain.contract {
        contract.delete_time = None;
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{AddOns, Contract};

    use super::*;

    #[test]
    fn add_ons_come_from_the_backup_only_for_an_old_agent() {
        let cleared = Contract { plan: "plans/small".into(), ..Contract::default() };
        let add_ons = Some(AddOns { ipv4_addresses: 1, ..AddOns::default() });
        let backed_up = Contract { add_ons, ..cleared.clone() };
        let stored = RecoveryMetadata { contract: Some(cleared), ..RecoveryMetadata::default() };
        for (is_old_agent, expected) in [(true, add_ons), (false, None)] {
            let contract = Some(Box::new(backed_up.clone()));
            let mut domain = DomainRecord { contract, ..DomainRecord::default() };
            apply(&mut domain, &stored, is_old_agent);
            assert_eq!(domain.contract.unwrap().add_ons, expected);
        }
    }
}
