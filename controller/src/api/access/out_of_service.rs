//! A suspended or terminated domain is read-only for its tenant.
//!
//! That includes what it gets from objects that it shares with other domains. The check compares the
//! domain's [`Surroundings`] before and after a transaction, so it covers every call.

use drover_proto::Method;
use drover_proto::agent::v1::AssignedInterface;
use drover_proto::v1::{DomainState, InterfaceFirewall, NetworkInterface};

use super::caller::current;
use crate::model::{
    DomainRecord, FloatingAddressRecord, ResourceRow, SnapshotRecord, VolumeRecord, World,
    is_out_of_service,
};
use crate::store::{Table, Txn, Write};
use crate::workflows::network::refresh;
use crate::workflows::{Refusal, check_in_service};

/// Checks a tenant's transaction. `world` is the tenant's part.
pub(super) fn check(world: &World, txn: &Txn) -> Result<(), Refusal> {
    let mut after = None;
    for row in world.domains.values().filter(|row| is_out_of_service(&row.value)) {
        let domain = &row.value;
        if txn.is_empty() || ends_charges(domain) || leaves_terminated(world, txn, domain) {
            continue;
        }
        if writes_part_of(world, txn, domain) {
            return check_in_service(domain);
        }
        // Its deletion may have to wait for a node.
        if domain.state() == DomainState::Deleting {
            continue;
        }
        let after = after.get_or_insert_with(|| world.whole().after(txn));
        if Surroundings::of(world, domain) != Surroundings::of(after, domain) {
            return check_in_service(domain).map_err(|refusal| {
                refusal.for_tenants(format!(
                    "this would change {:?}, which is suspended or terminated: leave it out, or use \
                     another shared firewall or network for your other servers",
                    ResourceRow::Domain(row).display_name()
                ))
            });
        }
    }
    Ok(())
}

/// Whether the transaction writes the domain's row, or a volume, snapshot or floating address that is
/// the domain's before or after it.
fn writes_part_of(world: &World, txn: &Txn, domain: &DomainRecord) -> bool {
    let is_volume = |row: &VolumeRecord| row.domain == domain.id;
    let is_snapshot = |row: &SnapshotRecord| row.domain == domain.id;
    let is_address = |row: &FloatingAddressRecord| row.domain_uid == domain.uid;
    let was_part = |write: &Write| {
        let (Write::Put { table, key, .. } | Write::Delete { table, key }) = write;
        let is = |other: Table| *table == other.number();
        match key {
            id if is(Table::Domains) => *id == domain.id,
            id if is(Table::Volumes) => {
                world.volumes.get(id).is_some_and(|row| is_volume(&row.value))
            }
            id if is(Table::Snapshots) => {
                world.snapshots.get(id).is_some_and(|row| is_snapshot(&row.value))
            }
            id if is(Table::FloatingAddresses) => {
                world.floating_addresses.get(id).is_some_and(|row| is_address(&row.value))
            }
            _ => false,
        }
    };
    txn.writes().iter().any(was_part)
        || txn.records().any(|row| is_volume(&row))
        || txn.records().any(|row| is_snapshot(&row))
        || txn.records().any(|row| is_address(&row))
}

/// The settings that a domain gets from other rows.
#[derive(PartialEq)]
struct Surroundings {
    /// As they would be at the next start.
    interfaces: Vec<NetworkInterface>,
    assigned: Vec<AssignedInterface>,
    firewalls: Vec<InterfaceFirewall>,
    /// These also apply to a public interface that the domain gets later.
    shared_firewalls: Vec<String>,
    placement_group: Option<String>,
}

impl Surroundings {
    fn of(world: &World, domain: &DomainRecord) -> Self {
        let mut started = domain.clone();
        refresh::interfaces(world, &mut started, true);
        let shared = world.firewalls_of(domain).into_iter();
        Self {
            interfaces: started.spec.unwrap_or_default().interfaces,
            assigned: world.assigned_interfaces(domain),
            firewalls: world.interface_firewalls(domain),
            shared_firewalls: shared.map(|row| row.value.id.clone()).collect(),
            placement_group: world.group_of(domain).map(|row| row.value.id.clone()),
        }
    }
}

/// Whether a transaction takes a floating address from this domain, and the domain is terminated. Its
/// tenant may do that, in order to keep the address of a server that was replaced.
fn leaves_terminated(world: &World, txn: &Txn, domain: &DomainRecord) -> bool {
    domain.contract.as_ref().is_some_and(|contract| contract.terminate_time.is_some())
        && txn.records::<FloatingAddressRecord>().any(|next| {
            next.domain_uid != domain.uid
                && world.floating_addresses_of(domain).any(|stored| stored.value.id == next.id)
        })
}

/// Whether the current call is one that a tenant needs so as not to pay for what it cannot use: after
/// a suspension for traffic alone, or to get a volume out of a terminated domain.
fn ends_charges(domain: &DomainRecord) -> bool {
    let Some((caller, contract)) = current().zip(domain.contract.as_ref()) else { return false };
    // Any other cause would come first.
    contract.suspension.iter().all(|suspension| suspension.for_traffic)
        && match caller.method {
            Method::DetachVolume => true,
            Method::DeleteDomain | Method::ChangePlan => contract.terminate_time.is_none(),
            _ => false,
        }
}
