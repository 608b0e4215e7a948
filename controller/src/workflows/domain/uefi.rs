//! The volume that stores a domain's UEFI variables, such as boot entries.
//!
//! It is appended to the domain's disks, so it is migrated, backed up and deleted with them, but
//! the guest does not see it as a disk. A domain configured for UEFI gets it at creation. Other
//! domains choose their firmware at boot from the first disk's content; their VMM keeps the
//! variables in memory until the volume exists.

use drover_proto::v1::{Boot, Disk, DomainSpec, EventSeverity, Firmware};
use drover_types::Reason;

use super::changes::DomainUpdate;
use super::hotplug;
use crate::model::{DomainRecord, VolumeRecord, is_rescued};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::Context;
use crate::workflows::storage::content::{MIB, NewContent, new_volume};

/// Adds the variables disk to a new UEFI domain, unless it already has one.
pub(super) fn add_to(spec: &mut DomainSpec) {
    let by_uefi = spec.boot.as_ref().map(Boot::firmware) == Some(Firmware::Uefi);
    if by_uefi && !has_variables(spec) {
        let pool = spec.disks.first().map(|disk| disk.pool.clone()).unwrap_or_default();
        spec.disks.push(Disk { pool, size_bytes: MIB, uefi_variables: true, ..Disk::default() });
    }
}

/// How many disks a guest sees.
pub(super) fn disks_of_guest(disks: &[Disk]) -> usize {
    disks.iter().filter(|disk| !disk.uefi_variables).count()
}

fn has_variables(spec: &DomainSpec) -> bool {
    spec.disks.iter().any(|disk| disk.uefi_variables)
}

/// The variables volume of a domain that has ever had a TPM, whose state it also holds.
pub(super) fn tpm_volume<'a>(
    cx: &Context<'a>,
    domain: &DomainRecord,
) -> Option<&'a Versioned<VolumeRecord>> {
    let spec = domain.spec.as_ref().filter(|spec| !spec.tpm_id.is_empty())?;
    let disk = spec.disks.iter().find(|disk| disk.uefi_variables)?;
    cx.world.volumes.get(drover_types::VolumeId::in_name(&disk.volume)?)
}

/// Adds the variables volume to a running domain that booted through UEFI and has none.
pub(super) fn keep_variables(update: &mut DomainUpdate<'_>) {
    let domain = &update.domain;
    let lacks = domain.firmware() == Firmware::Uefi
        && domain.spec.as_ref().is_some_and(|spec| !has_variables(spec));
    if !lacks || !domain.operation.is_empty() || domain.migration.is_some() || is_rescued(domain) {
        return;
    }
    let Some((disk, txn)) = new_variables_disk(update, domain) else { return };
    update.event(EventSeverity::Info, Reason::UefiVariablesKept, disk.volume.clone());
    update.write(|other| other.and(txn));
    update.domain.spec.get_or_insert_default().disks.push(disk);
}

/// Builds the new disk in the first disk's pool, and the transaction that creates its volume.
fn new_variables_disk(update: &DomainUpdate<'_>, domain: &DomainRecord) -> Option<(Disk, Txn)> {
    let (cx, spec) = (&update.cx, domain.spec.as_ref()?);
    let pool = &spec.disks.first()?.pool;
    let id = domain.id();
    let free = (spec.disks.len()..).map(|index| id.disk_volume(index));
    let id = free.take(64).find(|id| !cx.world.volumes.contains_key(id.as_str()))?;
    let new = new_volume(cx, Txn::new(), domain, &id, (pool, MIB), NewContent::Blank);
    let (_, mut volume) = new.ok()?;
    volume.slot = hotplug::free_slot(cx, domain);
    let txn = Txn::new().absent::<VolumeRecord>(id.as_str()).put(&volume);
    let disk = Disk {
        volume: id.name(),
        pool: pool.clone(),
        size_bytes: MIB,
        uefi_variables: true,
        ..Disk::default()
    };
    Some((disk, txn))
}
