//! Restores a backup as a new domain. This is an ordinary creation whose volumes are filled from the
//! backup, so a failure rolls all of it back.

use drover_proto::v1::{
    AddOns, Address, Contract, Disk, DomainSpec, NetworkInterface, RestoreAsDomain,
};
use drover_types::{
    ADDRESSES_MAX, BackupId, FieldError, InterfaceAddress, NetworkId, PlanId, Rejection,
};

use super::{manage, series};
use crate::model::{
    BackupContent, BackupRecord, DomainRecord, NetworkPool, OperationRecord, PlanRecord,
    VolumeRecord, World, content_of,
};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::AcceptedOperation;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::billing::{address, order, plan};
use crate::workflows::domain::create::{NewDomain, create_domain_from};
use crate::workflows::network::Addressing;

/// The name and specification to request for the new domain. The caller validates them.
///
/// # Errors
/// The backup does not exist or is incomplete.
pub fn request(
    world: &World,
    id: &BackupId,
    how: &RestoreAsDomain,
) -> Result<(String, DomainSpec), Refusal> {
    let backup = &manage::complete(world, id)?.value;
    let content = content_of(backup);
    let mut spec = content.spec.clone().unwrap_or_default();
    for (disk, stored) in spec.disks.iter_mut().zip(&content.disks) {
        let pool = if how.pool.is_empty() { &disk.pool } else { &how.pool }.clone();
        let (volume, image) = (String::new(), String::new());
        *disk = Disk { volume, image, pool, size_bytes: stored.size_bytes, ..disk.clone() };
    }
    for nic in &mut spec.interfaces {
        *nic = requested_interface(nic, how.new_identity);
    }
    // Backups contain no CDs, so the boot order must not prevent a restore into an older cluster.
    if let Some(boot) = spec.boot.as_mut().filter(|_| !world.machine_version().has_pc_devices()) {
        boot.order = 0;
    }
    // Another cluster may know the target by another name.
    if let Some(policy) = spec.backup.as_mut().filter(|policy| !policy.target.is_empty())
        && super::target::known(world, &policy.target).is_err()
    {
        policy.target = format!("backupTargets/{}", backup.target);
    }
    if !how.location.is_empty() || world.sales.locations.is_empty() {
        spec.location.clone_from(&how.location);
    }
    // cloud-init treats a copy as a new machine, and would run the user data on its disks again.
    if let Some(seed) = spec.cloud_init.as_mut().filter(|_| how.new_identity) {
        seed.user_data.clear();
    }
    let name =
        if how.name.is_empty() { format!("domains/{}", content.domain) } else { how.name.clone() };
    Ok((name, spec))
}

fn requested_interface(stored: &NetworkInterface, is_new: bool) -> NetworkInterface {
    let is_own = |address: &&String| {
        stored.from_other_networks.iter().all(|other| other.address != **address)
    };
    NetworkInterface {
        mac: if is_new { String::new() } else { stored.mac.clone() },
        bridge: if stored.network.is_empty() { stored.bridge.clone() } else { String::new() },
        addresses: stored.addresses.iter().filter(|_| !is_new).filter(is_own).cloned().collect(),
        network: stored.network.clone(),
        slot: stored.slot,
        vlan: if stored.network.is_empty() { stored.vlan } else { 0 },
        ..NetworkInterface::default()
    }
}

/// Whether the interface at this index gets a new address from a pool of its own network.
///
/// A recreated interface keeps the addresses that it had. A copy gets no IPv6 prefix of a length
/// that the original did not have, unless its network has no other addresses.
pub(crate) fn uses_pool(
    world: &World,
    id: &BackupId,
    new_identity: bool,
    index: usize,
    pool: &NetworkPool,
) -> bool {
    let spec =
        manage::complete(world, id).ok().and_then(|row| content_of(&row.value).spec.as_ref());
    let Some(stored) = spec.and_then(|spec| spec.interfaces.get(index)) else { return true };
    if !new_identity {
        return stored.addresses.len() <= stored.from_other_networks.len();
    }
    pool.is_ipv4()
        || stored.ipv6_prefixes.is_empty()
        || has_prefix(stored, pool.route().0)
        || world.network(&stored.network).is_none_or(|network| network.subnet.is_empty())
}

fn has_prefix(nic: &NetworkInterface, length: u32) -> bool {
    let suffix = format!("/{length}");
    nic.ipv6_prefixes.iter().any(|prefix| prefix.ends_with(&suffix))
}

/// Creates the domain. `new` has the validated specification from [`request`].
///
/// # Errors
/// The backup's plan does not exist, one of its addresses is in use, or the domain cannot be
/// created.
pub fn recreate(
    cx: &Context<'_>,
    id: &BackupId,
    mut new: NewDomain,
    new_identity: bool,
) -> Result<AcceptedOperation, Refusal> {
    let backup: &BackupRecord = &manage::complete(cx.world, id)?.value;
    let content = content_of(backup);
    if !new_identity {
        new.external_id.clone_from(&content.external_id);
        add_other_addresses(cx, content, &mut new)?;
    }
    // Without a network the copy gets no address, so anti-spoofing would let it use the original's.
    let mut stored = content.spec.iter().flat_map(|spec| &spec.interfaces);
    new.leave_stopped |=
        new_identity && stored.any(|nic| nic.network.is_empty() && !nic.addresses.is_empty());
    if let Some(stored) = content.contract.as_ref().filter(|stored| !stored.plan.is_empty()) {
        let id = PlanId::from_name(&stored.plan).map_err(|why| why.at("contract.plan"))?;
        // A plan that was entered again after a disaster has other version numbers.
        let plan = plan::get(cx.world, &id, stored.plan_version)
            .or_else(|_| plan::get(cx.world, &id, 0))?;
        let length = plan.ipv6_prefix_length();
        let has_plans_prefix =
            |spec: &DomainSpec| spec.interfaces.first().is_some_and(|nic| has_prefix(nic, length));
        if new_identity
            && content.spec.as_ref().is_some_and(has_plans_prefix)
            && !has_plans_prefix(&new.spec)
        {
            order::add_prefix(cx, &mut new, length)?;
        }
        new.contract = Some(Contract {
            plan: plan.name,
            plan_version: plan.version,
            bits_per_second: plan.bits_per_second,
            reverse_dns: stored.reverse_dns.clone().into_iter().filter(|_| !new_identity).collect(),
            // A copy has no additional addresses.
            add_ons: stored.add_ons.map(|own| match new_identity {
                true => AddOns { ipv4_addresses: 0, ..own },
                false => own,
            }),
            ..Contract::default()
        });
        new.addresses = new.addresses.present::<PlanRecord>(id.as_str());
    }
    if let Some(stored) = &content.contract {
        // The disks hold whatever the domain was isolated for.
        if stored.isolation.is_some() {
            new.contract.get_or_insert_default().isolation.clone_from(&stored.isolation);
        }
        if let Some(contract) = &mut new.contract {
            contract.traffic_reset_day = stored.traffic_reset_day;
        }
    }
    let fill = |volumes: &mut [VolumeRecord]| {
        for (volume, disk) in volumes.iter_mut().zip(&content.disks) {
            (volume.backup, volume.backup_disk) = (backup.id.clone(), disk.volume.clone());
            (volume.serial, volume.blank) = (disk.serial.clone(), false);
            volume.slot = if disk.slot == 0 { volume.slot } else { disk.slot };
        }
    };
    let AcceptedOperation { txn, operation } = create_domain_from(cx, &new, fill)?;
    let txn = txn.amend(|domain: &mut DomainRecord| {
        (domain.firmware, domain.has_booted_directly) =
            (content.firmware, content.has_booted_directly);
        if !new_identity {
            let is_default = content.instance_id.is_empty();
            domain.instance_id =
                if is_default { &content.domain_uid } else { &content.instance_id }.clone();
        }
    });
    let txn = txn.amend(|operation: &mut OperationRecord| operation.backup = id.to_string());
    let txn = address::announce_reverse_dns(cx, txn);
    let operation = OperationRecord { backup: id.to_string(), ..operation };
    Ok(AcceptedOperation { txn: series::touch(cx, txn, content), operation })
}

/// Gives the interfaces the addresses that they had from networks other than their own.
fn add_other_addresses(
    cx: &Context<'_>,
    content: &BackupContent,
    new: &mut NewDomain,
) -> Result<(), Refusal> {
    let mut addressing = Addressing::new(cx);
    let stored = content.spec.iter().flat_map(|spec| &spec.interfaces);
    for (nic, stored) in new.spec.interfaces.iter_mut().zip(stored) {
        let count = nic.addresses.len() + stored.from_other_networks.len();
        if count > ADDRESSES_MAX {
            let expected = format!("at most {ADDRESSES_MAX} addresses per interface");
            return Err(FieldError::new("from_other_networks", count, expected).into());
        }
        for Address { address, network, .. } in &stored.from_other_networks {
            let invalid = |why: Rejection| why.at("from_other_networks");
            let wanted: InterfaceAddress = address.parse().map_err(invalid)?;
            let network = NetworkId::from_name(network).map_err(invalid)?;
            let added = addressing.another(nic, &network, Some(wanted), false)?;
            address::add_to_interface(cx.world, nic, &added);
        }
    }
    new.addresses = std::mem::take(&mut new.addresses).and(addressing.finish());
    Ok(())
}
