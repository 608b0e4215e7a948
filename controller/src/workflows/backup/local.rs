//! Describes a local backup as a record without an id, from which [`recreate`] creates a domain.
//!
//! Released versions of `vpsctl backup restore DIR` succeed although a part of the domain cannot be
//! restored, and warn of it. The description therefore has only what the cluster can provide.

use drover_proto::store::v1::BackupContentDisk;
use drover_proto::v1::{
    CloudInit, Contract, Disk, DomainSpec, Isolation, NetworkInterface, RecreateDomainRequest,
    Suspension,
};
use drover_types::{DomainId, ImageId, LocationId, TenantId, VolumeId};

use super::recreate;
use crate::model::{
    BackupContent, BackupRecord, Collection, DomainRecord, TENANT_LABEL, World, precedes,
};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::billing::contract::restrictions;
use crate::workflows::domain::fields::{Class, Classified};
use crate::workflows::domain::transfer;
use crate::workflows::network::Addressing;
use crate::workflows::storage::image_versions;

pub(super) fn is_local(backup: &BackupRecord) -> bool {
    backup.id.is_empty()
}

/// The backup in a validated request.
///
/// # Errors
/// A network does not exist, or has no address left.
pub fn describe(
    cx: &Context<'_>,
    request: &RecreateDomainRequest,
) -> Result<BackupRecord, Refusal> {
    let (world, domain) = (cx.world, request.domain.clone().unwrap_or_default());
    let how = request.new_domain.clone().unwrap_or_default();
    let (mut spec, given) = (domain.spec.unwrap_or_default(), domain.contract.unwrap_or_default());
    let time = Some(timestamp(cx.now.wall_ms));
    let Contract { isolation, suspension, .. } = restrictions(Some(&given));
    let isolation = isolation.map(|isolation| Isolation { time, ..isolation });
    let suspension = suspension.map(|it| Suspension { time, for_traffic: false, ..it });
    let unsold = Contract { isolation, suspension, ..Contract::default() };
    let Contract { plan, plan_version, add_ons, traffic_reset_day, ordered_by_tenant, .. } = given;
    let mut content = BackupContent {
        domain: DomainId::bare(&domain.name).to_owned(),
        domain_uid: domain.uid,
        time: request.backup_time,
        contract: Some(Contract {
            plan,
            plan_version,
            add_ons,
            traffic_reset_day,
            ordered_by_tenant,
            ..unsold.clone()
        }),
        external_id: domain.external_id,
        ..BackupContent::default()
    };
    let record = |content| BackupRecord { content: Some(content), ..BackupRecord::default() };
    let dated = record(content.clone());

    // A copy was not ordered, so it is not billed.
    let is_copy = !["", &domain.name].contains(&how.name.as_str());
    if is_copy {
        transfer::revoke_exceptions(&mut spec, None);
        spec.smbios_uuid.clear();
    }
    if is_copy || !matches!(recreate::choose_plan(world, &dated, None), Ok(Some(_))) {
        content.contract = Some(unsold);
    }
    let tenant = (TenantId::in_name(&how.tenant))
        .unwrap_or_else(|| spec.labels.get(TENANT_LABEL).map_or("", String::as_str));
    if is_copy
        || world.find_external_id(Collection::Domains, tenant, &content.external_id).is_some()
    {
        content.external_id.clear();
    }
    if !world.sales.locations.contains_key(LocationId::bare(&spec.location)) {
        spec.location.clear();
    }
    spec.backup.take_if(|policy| recreate::has_unknown_target(world, policy));
    let disks = spec.disks.iter_mut().enumerate();
    content.disks = disks.map(|(index, disk)| describe_disk(world, &dated, index, disk)).collect();

    let is_given = !request.interfaces.is_empty();
    if is_given {
        let model = spec.interface_model();
        spec.interfaces.clone_from(&request.interfaces);
        spec.interfaces
            .iter_mut()
            .filter(|nic| nic.model == 0)
            .for_each(|nic| nic.set_model(model));
    }
    let mut addressing = Addressing::new(cx);
    for (index, nic) in spec.interfaces.iter_mut().enumerate() {
        *nic = available_interface(world, &mut addressing, index, nic, is_given)?;
    }
    let described = DomainRecord { spec: Some(spec), ..DomainRecord::default() };
    content.system = Some(Box::new(described.only(&[Class::Content])));
    Ok(record(BackupContent { spec: described.spec, ..content }))
}

/// Also removes the disk's image if that is gone, or only shares the name.
fn describe_disk(
    world: &World,
    backup: &BackupRecord,
    index: usize,
    disk: &mut Disk,
) -> BackupContentDisk {
    let id = ImageId::bare(&disk.image);
    let image = image_versions::resolve(world, id)
        .filter(|image| precedes(image.create_time, backup) || world.is_younger_than(backup));
    disk.image = image.map(|image| image.name()).unwrap_or_default();
    disk.volume = VolumeId::name_of(&index.to_string());
    BackupContentDisk {
        volume: index.to_string(),
        size_bytes: disk.size_bytes,
        origin_digest: image.map(|image| image.digest.clone()).unwrap_or_default(),
        ..BackupContentDisk::default()
    }
}

/// The interface with those of its MAC and IP addresses that are available. Its network replaces the
/// others, and completes an interface that the request has `given`.
fn available_interface(
    world: &World,
    addressing: &mut Addressing<'_>,
    index: usize,
    stored: &NetworkInterface,
    is_given: bool,
) -> Result<NetworkInterface, Refusal> {
    let field = format!("domain.spec.interfaces[{index}]");
    let mut nic = recreate::requested_interface(stored, false);
    let wanted = std::mem::take(&mut nic.addresses);
    let is_available = |nic: &NetworkInterface, addresses: &[String]| {
        let mut probe = NetworkInterface { addresses: addresses.to_vec(), ..nic.clone() };
        addressing.clone().interface_from(&field, &mut probe, |_| false).is_ok()
    };
    if !is_available(&nic, &[]) {
        nic.mac.clear();
    }
    for address in &wanted {
        nic.addresses.push(address.clone());
        if !is_available(&nic, &nic.addresses) {
            nic.addresses.pop();
        }
    }
    let allocates = is_given || wanted.is_empty() || nic.addresses != wanted;
    addressing.interface_from(&field, &mut nic, |_| allocates)?;
    for other in &stored.from_other_networks {
        // An address that is not available is omitted.
        let _ = recreate::add_other_address(world, addressing, &mut nic, other);
    }
    Ok(nic)
}

/// Replaces those fields of the cloud-init settings that are not empty in `given`.
pub fn change_seed(spec: &mut DomainSpec, given: &CloudInit) {
    let seed = spec.cloud_init.get_or_insert_default();
    if !given.host_name.is_empty() {
        seed.host_name.clone_from(&given.host_name);
    }
    if !given.ssh_authorized_keys.is_empty() {
        seed.ssh_authorized_keys.clone_from(&given.ssh_authorized_keys);
    }
    if !given.user_data.is_empty() {
        seed.user_data.clone_from(&given.user_data);
    }
}
