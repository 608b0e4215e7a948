//! External ids: the billing system's identifiers, unique per resource type and tenant.

use drover_types::check_line;

use crate::model::{
    Collection, DomainRecord, ImageRecord, NetworkRecord, NodeRecord, PlanRecord, SnapshotRecord,
    TenantRecord, VolumeRecord,
};
use crate::store::{Record, Txn, View};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::network::write_cluster;

/// Gives a resource an external id; an empty one removes it.
///
/// # Errors
/// The resource does not exist, or another one has the id.
pub fn set(
    cx: &Context<'_>,
    view: &View,
    (collection, id): (Collection, &str),
    external_id: &str,
) -> Result<Txn, Refusal> {
    fn change<T: Record + Clone>(
        view: &View,
        id: &str,
        change: impl FnOnce(&mut T),
    ) -> Option<Txn> {
        let row = view.get::<T>(id)?;
        let mut record = row.value.clone();
        change(&mut record);
        Some(Txn::new().unchanged(&row).put(&record))
    }
    let new = external_id.to_owned();
    let txn = match collection {
        Collection::Tenants => change(view, id, |row: &mut TenantRecord| {
            row.tenant.get_or_insert_default().external_id = new;
            row.edition += 1;
        }),
        Collection::Plans => change(view, id, |row: &mut PlanRecord| row.external_id = new),
        Collection::Domains => change(view, id, |row: &mut DomainRecord| row.external_id = new),
        Collection::Volumes => change(view, id, |row: &mut VolumeRecord| row.external_id = new),
        Collection::Snapshots => change(view, id, |row: &mut SnapshotRecord| row.external_id = new),
        Collection::Images => change(view, id, |row: &mut ImageRecord| row.external_id = new),
        Collection::Networks => change(view, id, |row: &mut NetworkRecord| row.external_id = new),
        Collection::Nodes => change(view, id, |row: &mut NodeRecord| row.external_id = new),
    };
    let txn =
        txn.ok_or_else(|| Refusal::NotFound { name: format!("{}/{id}", collection.name()) })?;
    claim(cx, txn.term_is(cx.term), (collection, id), cx.world.owner(collection, id), external_id)
}

/// Adds guards that keep a resource's external id unique within its tenant. An empty id needs none.
///
/// # Errors
/// The id is not a single line of text, or another resource uses it.
pub fn claim(
    cx: &Context<'_>,
    txn: Txn,
    (collection, id): (Collection, &str),
    tenant: &str,
    external_id: &str,
) -> Result<Txn, Refusal> {
    if external_id.is_empty() {
        return Ok(txn);
    }
    check_line(external_id).map_err(|rejection| rejection.at("external_id"))?;
    match cx.world.find_external_id(collection, tenant, external_id) {
        Some(holder) if holder == id => Ok(txn),
        Some(holder) => Err(Refusal::ExternalIdTaken {
            name: format!("{}/{holder}", collection.name()),
            external_id: external_id.to_owned(),
        }),
        // Two transactions that claim the same id write the same row, so that one of them is
        // retried.
        None => match cx.world.sales.tenants.get(tenant) {
            Some(row) => Ok(txn.unchanged(row).put(&row.value)),
            None => Ok(write_cluster(cx, txn).term_is(cx.term)),
        },
    }
}
