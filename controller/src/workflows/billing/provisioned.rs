//! The resources of a domain, as its usage records list them.

use drover_proto::v1::Provisioned;
use drover_types::is_ipv6_text;

use crate::model::{BackupSummary, DomainRecord, World, disk_bytes, nat};

pub(super) fn provisioned(world: &World, domain: &DomainRecord) -> Provisioned {
    let contract = domain.contract.clone().unwrap_or_default();
    let addresses = |ipv6| {
        let floating =
            domain.floating_addresses.iter().map(|floating_address| &floating_address.address);
        let all = nat::dedicated_addresses(domain).chain(floating);
        all.filter(|address| is_ipv6_text(address) == ipv6).count() as u32
    };
    let backups = world.backups.ready(domain);
    let backups = backups.iter().filter(|row| is_kept(world, row, domain));
    let snapshots = world.visible_snapshots_of(domain).filter(|row| !row.value.transferred);
    Provisioned {
        plan: contract.plan,
        plan_version: contract.plan_version,
        vcpus: domain.spec.as_ref().map_or(0, |spec| spec.vcpus),
        memory_bytes: domain.spec.as_ref().map_or(0, |spec| spec.memory_bytes),
        disk_bytes: disk_bytes(domain),
        snapshots: snapshots.count() as u32,
        ipv4_addresses: addresses(false),
        ipv6_addresses: addresses(true),
        suspended: contract.suspension.is_some(),
        terminated: contract.terminate_time.is_some(),
        add_ons: contract.add_ons,
        temporary_bytes: temporary_bytes(world, domain),
        kept_backups: backups.count() as u32,
    }
}

/// Every volume that is not one of the sold disks, so that a new kind is recorded too.
fn temporary_bytes(world: &World, domain: &DomainRecord) -> u64 {
    let disks = world.disks_of(domain).filter_map(|(disk, row)| match disk {
        Some(disk) if disk.uefi_variables => None,
        Some(disk) => Some(disk.size_bytes),
        None => Some(row.value.size_bytes),
    });
    let operation = world.operation(&domain.operation_id());
    let staged = operation.iter().flat_map(|operation| operation.staged.keys());
    let others = staged.filter_map(|id| world.volumes.get(id)).chain(world.memory_of(domain));
    let all: u64 = disks.chain(others.map(|row| row.value.size_bytes)).sum();
    all.saturating_sub(disk_bytes(domain))
}

/// Whether the domain's current tenant has made this backup, and can restore it.
fn is_kept(world: &World, backup: &BackupSummary, domain: &DomainRecord) -> bool {
    backup.by_tenant && world.is_owners_backup(&backup.read().value, domain)
}
