//! Restores a backup as a new domain. This is an ordinary creation whose volumes are filled from the
//! backup, so a failure rolls all of it back. `domain/fields.rs` lists what the new domain inherits.
//!
//! The backup is a row, or the description of a [`local`] one, whose volumes the client fills.

use drover_proto::store::v1::{BackupContentDisk, VolumeOwner};
use drover_proto::v1::{
    Address, BackupPolicy, Contract, Disk, DiskBus, DomainSpec, NetworkInterface, Plan,
    RestoreAsDomain,
};
use drover_types::{
    ADDRESSES_MAX, FieldError, InterfaceAddress, NetworkId, PlanId, Reason, Rejection, TenantId,
    VolumeId,
};

use super::{create, local, series};
use crate::model::{
    BackupContent, BackupRecord, DomainRecord, NetworkPool, OperationRecord, PlanRecord,
    TENANT_LABEL, VolumeRecord, World, content_of, is_same_volume, scsi_serial, tenant_in,
};
use crate::version::ClusterVersion;
use crate::workflows::base::checks::known_tenant;
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::AcceptedOperation;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::billing::contract::restrictions;
use crate::workflows::billing::{address, order, plan};
use crate::workflows::domain::create::{NewDomain, create_domain_from};
use crate::workflows::domain::fields::{Class, Classified};
use crate::workflows::domain::transfer;
use crate::workflows::network::Addressing;
use crate::workflows::storage::image::is_offered;
use crate::workflows::storage::install;

/// The name and specification to request for the new domain. The caller validates them.
///
/// # Errors
/// The tenant or the chosen plan does not exist.
pub fn request(
    world: &World,
    backup: &BackupRecord,
    how: &RestoreAsDomain,
) -> Result<(String, DomainSpec), Refusal> {
    let content = content_of(backup);
    let tenant = choose_tenant(world, backup, &how.tenant)?;
    let mut spec = inherited(world, backup, &tenant).spec.unwrap_or_default();
    if let Some(chosen) = chosen_plan(how)
        && let Some(plan) = choose_plan(world, backup, Some(&chosen))?
    {
        let add_ons = content.contract.as_ref().and_then(|stored| stored.add_ons);
        spec.vcpus = plan.vcpus;
        (spec.memory_bytes, _) = order::sizes(&plan, add_ons.unwrap_or_default())?;
        (spec.cpu_cap_percent, spec.cpu_credits, spec.paravirtual) = (0, None, false);
        spec.disks.iter_mut().take(1).for_each(|disk| disk.limits = None);
        spec.firewall.iter_mut().for_each(|firewall| firewall.packets_per_second = 0);
        order::add_limits(&mut spec, &plan);
    }
    if !tenant.is_empty() {
        spec.labels.insert(TENANT_LABEL.into(), tenant);
    }
    for (disk, stored) in spec.disks.iter_mut().zip(&content.disks) {
        // Without an image, because the backup fills it.
        let sold = disk.only(&[Class::Contract, Class::Placement, Class::Content]);
        *disk = Disk { size_bytes: stored.size_bytes, image: String::new(), ..sold };
        if !how.pool.is_empty() {
            disk.pool.clone_from(&how.pool);
        }
    }
    for nic in &mut spec.interfaces {
        *nic = requested_interface(nic, how.new_identity);
    }
    // Backups contain no CDs, so the boot order must not prevent a restore into an older cluster.
    if let Some(boot) = spec.boot.as_mut().filter(|_| !world.machine_version().has_pc_devices()) {
        boot.order = 0;
    }
    // Another cluster may know the target by another name.
    if let Some(policy) = spec.backup.as_mut().filter(|policy| has_unknown_target(world, policy)) {
        policy.target = backup.target_id().name();
    }
    if !how.location.is_empty() || world.sales.locations.is_empty() {
        spec.location.clone_from(&how.location);
    }
    if how.new_identity {
        spec.smbios_uuid.clear();
    }
    // cloud-init treats a copy as a new machine, and would run the user data on its disks again.
    if let Some(seed) = spec.cloud_init.as_mut().filter(|_| how.new_identity) {
        seed.user_data.clear();
    }
    let name = if how.name.is_empty() { content.domain_id().name() } else { how.name.clone() };
    Ok((name, spec))
}

pub(super) fn has_unknown_target(world: &World, policy: &BackupPolicy) -> bool {
    !policy.target.is_empty() && super::target::known(world, &policy.target).is_err()
}

/// The id of the new domain's tenant: the chosen one, or else the backup's if it still exists.
fn choose_tenant(world: &World, backup: &BackupRecord, chosen: &str) -> Result<String, Refusal> {
    if !chosen.is_empty() {
        let id = TenantId::from_name(chosen).map_err(|why| why.at("new_domain.tenant"))?;
        return Ok(known_tenant(world, &id)?.value.id.clone());
    }
    let content = content_of(backup);
    match world.has_tenant_of(backup) {
        true => Ok(tenant_in(content).to_owned()),
        false => Err(was_deleted(backup, "tenant", &TenantId::name_of(tenant_in(content)))),
    }
}

/// The contract to pass to [`recreate`], which names only the plan that the request has chosen.
#[must_use]
pub fn chosen_plan(how: &RestoreAsDomain) -> Option<Contract> {
    (!how.plan.is_empty()).then(|| Contract { plan: how.plan.clone(), ..Contract::default() })
}

/// The new domain's plan: the newest version of the chosen one, or else the backup's.
pub(super) fn choose_plan(
    world: &World,
    backup: &BackupRecord,
    chosen: Option<&Contract>,
) -> Result<Option<Plan>, Refusal> {
    let stored = content_of(backup).contract.as_ref().filter(|stored| !stored.plan.is_empty());
    let Some(contract) = chosen.or(stored) else { return Ok(None) };
    let id = PlanId::from_name(&contract.plan).map_err(|why| why.at("new_domain.plan"))?;
    // A plan that was entered again after a disaster has other version numbers.
    let plan =
        plan::get(world, &id, contract.plan_version).or_else(|_| plan::get(world, &id, 0))?;
    match chosen.is_some() || world.is_plans_backup(backup) || world.is_younger_than(backup) {
        true => Ok(Some(plan)),
        false => Err(was_deleted(backup, "plan", &plan.name)),
    }
}

fn was_deleted(backup: &BackupRecord, kind: &str, name: &str) -> Refusal {
    let (subject, described) = match local::is_local(backup) {
        true => (name.to_owned(), "the backup".to_owned()),
        false => (backup.name(), backup.name()),
    };
    let message = format!(
        "{name} was deleted after {described} was made, and a later {kind} with its name is another \
         {kind}: name the new domain's {kind} (--{kind})"
    );
    Refusal::precondition(subject, Reason::OwnerChanged, message)
}

/// Whether a restore for this tenant takes the domain from another.
fn is_transfer(world: &World, backup: &BackupRecord, tenant: &str) -> bool {
    !["", tenant].contains(&tenant_in(content_of(backup))) || !world.has_tenant_of(backup)
}

/// The backup's domain, as this tenant may have it.
fn inherited(world: &World, backup: &BackupRecord, tenant: &str) -> DomainRecord {
    let mut domain = create::described(content_of(backup));
    // Otherwise a backup from before the abuse desk's decision would undo it.
    let last = series::last_restrictions(world, content_of(backup));
    if last.isolation.is_some() {
        domain.contract.get_or_insert_default().isolation = last.isolation;
    }
    if last.suspension.is_some() {
        domain.contract.get_or_insert_default().suspension = last.suspension;
    }
    if is_transfer(world, backup, tenant) {
        transfer::reset_owner(&mut domain);
    }
    domain
}

pub(super) fn requested_interface(stored: &NetworkInterface, is_new: bool) -> NetworkInterface {
    let mut nic = stored.only(&[Class::Contract, Class::Content]);
    if !is_new {
        nic.copy_classes(stored, &[Class::Identity]);
        nic.addresses.retain(|own| stored.from_other_networks.iter().all(|it| it.address != *own));
    }
    // A network supplies these itself.
    if !nic.network.is_empty() {
        (nic.bridge, nic.vlan) = (String::new(), 0);
    }
    nic
}

/// Whether the interface at this index gets a new address from a pool of its own network.
///
/// A recreated interface keeps the addresses that it had. A copy gets no IPv6 prefix of a length
/// that the original did not have, unless its network has no other addresses.
pub(crate) fn uses_pool(
    world: &World,
    backup: &BackupRecord,
    new_identity: bool,
    index: usize,
    pool: &NetworkPool,
) -> bool {
    let spec = content_of(backup).spec.as_ref();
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

/// Creates the domain. `new` has the validated specification from [`request`], and the contract from
/// [`chosen_plan`].
///
/// # Errors
/// The plan does not exist any more, one of the backup's addresses is in use, or the domain cannot
/// be created.
pub fn recreate(
    cx: &Context<'_>,
    backup: &BackupRecord,
    mut new: NewDomain,
    new_identity: bool,
) -> Result<AcceptedOperation, Refusal> {
    let (content, is_local) = (content_of(backup), local::is_local(backup));
    new.leave_stopped |= is_local;
    let tenant = new.spec.labels.get(TENANT_LABEL).cloned().unwrap_or_default();
    let mut stored = inherited(cx.world, backup, &tenant);
    let is_transfer = is_transfer(cx.world, backup, &tenant);
    let plan = choose_plan(cx.world, backup, new.contract.as_ref())?;
    new.contract = new_contract(&stored, plan.as_ref(), new_identity);
    if let Some(plan) = &plan {
        let id = PlanId::bare(&plan.name);
        new.addresses = new.addresses.present::<PlanRecord>(id);
    }
    if new_identity || is_transfer {
        transfer::revoke_exceptions(&mut new.spec, plan.as_ref());
    }
    if new_identity {
        stored.instance_id.clear();
        address_copy(cx, content, &mut new, plan.as_ref())?;
    } else {
        if stored.instance_id.is_empty() {
            stored.instance_id.clone_from(&content.domain_uid);
        }
        new.external_id.clone_from(&stored.external_id);
        stored.spec.iter().for_each(|own| new.spec.copy_classes(own, &[Class::Identity]));
        add_other_addresses(cx, content, &mut new)?;
    }
    let is_suspended = new.contract.iter().any(|contract| contract.suspension.is_some());
    let resumes = is_suspended && !new.leave_stopped;
    new.leave_stopped |= is_suspended;
    if cx.world.version() < ClusterVersion::Imports {
        stored.clock_offset_seconds = 0;
    }
    // The previous tenant's image may be private.
    let knows_image = |disk: &BackupContentDisk| {
        let (id, digest) = create::origin(cx.world, backup, disk);
        !is_transfer
            || install::origin(cx.world, id, digest).is_some_and(|it| is_offered(it, &tenant))
    };
    // The new domain's machine may lack the low slots of machine version 6.
    let low_slots = 1..crate::model::FIRST_HOT_PLUG_SLOT;
    let keeps_slots = !content.disks.iter().any(|disk| low_slots.contains(&disk.slot));
    let fill = |volumes: &mut [VolumeRecord]| {
        for (index, (volume, disk)) in volumes.iter_mut().zip(&content.disks).enumerate() {
            if !is_local {
                if !tenant.is_empty() && (disk.has_owner || has_original(cx.world, disk)) {
                    give_to_tenant(volume, &tenant, new.spec.disks.get(index));
                }
                (volume.backup, volume.backup_disk) = (backup.id.clone(), disk.volume.clone());
                volume.blank = false;
                // A tenant's volume outlives its domain, and can be attached beside its copy.
                if cx.world.volumes.get(&disk.volume).is_none_or(|row| row.value.owner.is_none()) {
                    volume.serial.clone_from(&disk.serial);
                }
            }
            volume.slot = if disk.slot == 0 || !keeps_slots { volume.slot } else { disk.slot };
            let (image, digest) = create::origin(cx.world, backup, disk);
            digest.clone_into(&mut volume.origin_digest);
            if knows_image(disk) {
                image.clone_into(&mut volume.image);
            }
        }
    };
    let AcceptedOperation { txn, operation } =
        create_domain_from(cx, &new, Some(stored.firmware()), fill)?;
    let volumes: Vec<VolumeRecord> = txn.records().collect();
    let txn = txn.amend(|domain: &mut DomainRecord| {
        domain.resumes = resumes;
        let disks = domain.spec.iter_mut().flat_map(|spec| &mut spec.disks);
        // Beside its original, a copy must not have the same link in `/dev/disk/by-id`.
        for (disk, _) in disks.zip(&content.disks).filter(|(_, old)| has_original(cx.world, old)) {
            let volume = volumes.iter().find(|volume| volume.name() == disk.volume);
            disk.serial = volume.and_then(scsi_serial).unwrap_or_default();
        }
        // A local backup has only the specification, so the rest stays as for any new domain.
        if !is_local {
            domain.copy_classes(&stored, &[Class::Content]);
        }
        let disks = domain.spec.iter_mut().flat_map(|spec| &mut spec.disks);
        let saved = stored.spec.iter().flat_map(|spec| &spec.disks).zip(&content.disks);
        for (disk, (saved, _)) in disks.zip(saved).filter(|(_, (_, disk))| knows_image(disk)) {
            disk.image.clone_from(&saved.image);
        }
    });
    if is_local {
        return Ok(AcceptedOperation { txn, operation });
    }
    let txn = txn.amend(|operation: &mut OperationRecord| operation.backup.clone_from(&backup.id));
    let txn = address::announce_reverse_dns(cx, txn);
    let operation = OperationRecord { backup: backup.id.clone(), ..operation };
    Ok(AcceptedOperation { txn: series::touch(cx, txn, content), operation })
}

/// Whether a backup's disk is from a tenant's volume that still exists.
fn has_original(world: &World, disk: &BackupContentDisk) -> bool {
    world.volumes.get(&disk.volume).is_some_and(|row| {
        row.value.owner.is_some()
            && is_same_volume(&row.value, &disk.volume, &disk.serial, disk.size_bytes)
    })
}

/// Makes a new domain's disk a volume of its tenant. That outlives the domain, so it must not keep an
/// id that a later domain with the same name needs.
fn give_to_tenant(volume: &mut VolumeRecord, tenant: &str, disk: Option<&Disk>) {
    let suffix = volume.uid.get(volume.uid.len().saturating_sub(8)..).unwrap_or_default();
    let id = format!("{tenant}--{suffix}");
    if VolumeId::parse(&id).is_ok() {
        volume.id = id;
    }
    let prefer_scsi = disk.is_some_and(|it| it.bus() == DiskBus::Scsi && !it.serial.is_empty());
    volume.owner =
        Some(Box::new(VolumeOwner { tenant: tenant.into(), metadata: None, prefer_scsi }));
    tenant.clone_into(&mut volume.last_tenant);
}

fn new_contract(stored: &DomainRecord, plan: Option<&Plan>, is_copy: bool) -> Option<Contract> {
    let kept = stored.contract.only(&[Class::Contract, Class::Owner]);
    let mut contract = *kept.unwrap_or_default();
    contract.suspension = restrictions(stored.contract.as_deref()).suspension;
    if let Some(plan) = plan {
        if contract.plan != plan.name {
            contract.kept_price = None;
        }
        (contract.plan, contract.plan_version) = (plan.name.clone(), plan.version);
        contract.bits_per_second = plan.bits_per_second;
    }
    // These belong to the original's addresses.
    if is_copy {
        contract.reverse_dns.clear();
        contract.add_ons.iter_mut().for_each(|add_ons| add_ons.ipv4_addresses = 0);
    }
    (contract != Contract::default()).then_some(contract)
}

/// Completes the addresses of a copy: it gets an IPv6 prefix if the original had its plan's.
fn address_copy(
    cx: &Context<'_>,
    content: &BackupContent,
    new: &mut NewDomain,
    plan: Option<&Plan>,
) -> Result<(), Refusal> {
    // Without a network the copy gets no address, so anti-spoofing would let it use the original's.
    let mut stored = content.spec.iter().flat_map(|spec| &spec.interfaces);
    new.leave_stopped |= stored.any(|nic| nic.network.is_empty() && !nic.addresses.is_empty());
    let Some(length) = plan.map(Plan::ipv6_prefix_length) else { return Ok(()) };
    let has_plans_prefix =
        |spec: &DomainSpec| spec.interfaces.first().is_some_and(|nic| has_prefix(nic, length));
    if content.spec.as_ref().is_some_and(has_plans_prefix) && !has_plans_prefix(&new.spec) {
        order::add_prefix(cx, new, length)?;
    }
    Ok(())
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
        for other in &stored.from_other_networks {
            add_other_address(cx.world, &mut addressing, nic, other)?;
        }
    }
    new.addresses = std::mem::take(&mut new.addresses).and(addressing.finish());
    Ok(())
}

pub(super) fn add_other_address(
    world: &World,
    addressing: &mut Addressing<'_>,
    nic: &mut NetworkInterface,
    Address { address, network, .. }: &Address,
) -> Result<(), Refusal> {
    let invalid = |why: Rejection| why.at("from_other_networks");
    let wanted: InterfaceAddress = address.parse().map_err(invalid)?;
    let network = NetworkId::from_name(network).map_err(invalid)?;
    let added = addressing.another(nic, &network, Some(wanted), false)?;
    address::add_to_interface(world, nic, &added);
    Ok(())
}
