//! The operations in ListResources. An operation's number is the first 48 bits of its UUID, so it is
//! found without an index.

use drover_proto::v1::resource::Detail;
use drover_proto::v1::{ListResourcesRequest, Resource};
use drover_types::OperationId;

use super::resource::Account;
use crate::api::access::tenancy;
use crate::api::pipeline::present;
use crate::model::{OperationRecord, RequestRecord, ResourceKind};
use crate::store::Versioned;

/// A list has only this many of the newest operations.
const LISTED_MAX: usize = 1000;

pub(super) fn select(
    account: &Account<'_>,
    request: &ListResourcesRequest,
) -> Vec<Versioned<OperationRecord>> {
    let (world, tenant, number) = (&account.cluster.world, account.tenant, request.number);
    let view = tenancy::view(account.cluster.view.clone());
    if !request.begun_by.is_empty() {
        let begun = view.get::<RequestRecord>(&tenancy::request_key(&request.begun_by));
        return Vec::from_iter(begun.and_then(|row| view.get(&row.value.operation)));
    }
    if number != 0 {
        return view.list(&format!("{:08x}-{:04x}-", number >> 16, number & 0xffff), "", 1);
    }
    if !request.name.is_empty() {
        return Vec::from_iter(OperationId::in_name(&request.name).and_then(|id| view.get(id)));
    }
    let own =
        ResourceKind::ALL.into_iter().flat_map(|(kind, _)| world.all_own(&view, tenant, kind));
    let end = (u64::MAX, drover_types::OperationId::trusted(""));
    let mut keys: Vec<_> = own
        .flat_map(|row| world.history.on(&row.name(), 0, end.clone()).take(LISTED_MAX))
        .collect();
    keys.sort();
    let rows = keys[keys.len().saturating_sub(LISTED_MAX)..].iter();
    let rows = rows.filter_map(|(_, id)| view.get::<OperationRecord>(id.as_str()));
    rows.filter(|row| row.value.action.iter().any(|action| action.tenant == tenant)).collect()
}

pub(super) fn present(account: &Account<'_>, row: &Versioned<OperationRecord>) -> Resource {
    let (cluster, record) = (account.cluster, &row.value);
    let operation = present::operation(row, &cluster.view, &cluster.observed);
    let target = || Vec::from_iter(cluster.world.named(&record.target).map(|row| row.reference()));
    Resource {
        name: operation.name.clone(),
        number: uuid::Uuid::try_parse(&record.id).map_or(0, |id| id.as_u64_pair().0 >> 16),
        create_time: record.create_time,
        references: record.action.as_ref().map_or_else(target, |action| action.subjects.clone()),
        detail: Some(Detail::Operation(operation)),
        ..Resource::default()
    }
}
