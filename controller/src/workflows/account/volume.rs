//! Volumes that belong to a tenant, and outlive the domains that they are attached to.
//!
//! An attached volume counts against the quota as a disk of its domain, and a detached one by itself.

use std::collections::BTreeSet;

use drover_proto::store::v1::{PendingAttachment, VolumeOwner};
use drover_proto::v1::{Disk, DiskResize, OperationKind, OperationState, VolumeState};
use drover_types::{DomainId, LocationId, Reason, Rejection, TenantId, VolumeId};

use super::location_or_default;
use crate::model::{
    Amounts, DomainRecord, OperationRecord, ResourceKind, VolumeRecord, tenant_of, volume_tenant,
};
use crate::scheduler::{PoolNeeds, Resources};
use crate::store::{Txn, Versioned, View};
use crate::workflows::base::checks::{known_domain, known_tenant};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::operation::{AcceptedOperation, end, error, is_overdue, new_operation};
use crate::workflows::base::placement::reserve_on;
use crate::workflows::base::quota;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::billing::admission::admit;
use crate::workflows::domain::attach::{self, AttachOptions};
use crate::workflows::domain::resize::{Resize, resize_domain};
use crate::workflows::domain::restart::as_error;
use crate::workflows::storage::volumes::{
    NewVolume, check_unused, create_volume_in, fail_creation, known_volume, made_by,
};
use crate::workflows::storage::{content, volume_state};

const VOLUMES_MAX: usize = 1000;
const GIB: u64 = 1 << 30;
/// Each size that a volume has had is an entry in its row of charges, so their number is bounded.
const GIB_MAX: u64 = 4096;

pub(crate) fn create(
    cx: &Context<'_>,
    view: &View,
    tenant: &TenantId,
    mut new: NewVolume,
    location: &str,
) -> Result<AcceptedOperation, Refusal> {
    known_tenant(cx.world, tenant)?;
    check_size("volume.size_bytes", new.size_bytes)?;
    if cx.world.all_own(view, tenant.as_str(), ResourceKind::Volume).len() >= VOLUMES_MAX {
        let message = format!("an account can have {VOLUMES_MAX} volumes: delete one first");
        return Err(Refusal::Quota { subject: tenant.name(), message });
    }
    let location = match &new.domain {
        None => location_or_default(cx.world, location)?,
        Some(_) if !location.is_empty() => {
            return Err(Rejection::new(location, "none together with a domain")
                .at("location")
                .into());
        }
        Some(id) if tenant_of(&known_domain(cx, id)?.value) == tenant.as_str() => String::new(),
        Some(id) => return Err(Refusal::NotFound { name: id.name() }),
    };
    if new.pool.is_empty() {
        new.pool.clone_from(&cx.world.prices().volume_pool);
    }
    let claim = quota::claim(cx, Txn::new(), &tenant.name(), Amounts::disk(new.size_bytes))?;
    let accepted = create_volume_in(cx, &new, LocationId::in_name(&location))?;
    let txn = accepted.txn.and(claim).amend(|volume: &mut VolumeRecord| {
        volume.owner = Some(Box::new(VolumeOwner { tenant: tenant.to_string(), ..<_>::default() }));
        volume.last_tenant = tenant.to_string();
    });
    Ok(AcceptedOperation { txn, ..accepted })
}

/// Makes the creation of any volume also attach it. A busy domain is waited for.
pub(crate) fn with_attachment(
    cx: &Context<'_>,
    AcceptedOperation { txn, mut operation }: AcceptedOperation,
    id: &DomainId,
) -> Result<AcceptedOperation, Refusal> {
    let domain = &known_domain(cx, id)?.value;
    content::not_saved(domain)?;
    // The volumes that are still being created for the domain count too.
    let others = cx.world.operations.values().filter(|row| row.value.volume.is_empty());
    let coming = others.flat_map(|row| &row.value.attachments);
    let mut full = domain.clone();
    let disks = coming.filter(|it| it.domain_uid == domain.uid).map(|_| Disk::default());
    full.spec.get_or_insert_default().disks.extend(disks);
    attach::check_disk_count(&full)?;
    operation.attachments.extend(txn.records().map(|volume: VolumeRecord| PendingAttachment {
        volume: volume.id,
        volume_uid: volume.uid,
        domain: domain.id.clone(),
        domain_uid: domain.uid.clone(),
    }));
    let txn = txn.amend(|written: &mut OperationRecord| written.clone_from(&operation));
    Ok(AcceptedOperation { txn, operation })
}

/// Attaches a new volume that is ready, and deletes those that cannot be attached. Returns the domain
/// whose row a step writes.
pub(crate) fn attach_steps(cx: &Context<'_>, steps: &mut Vec<Step>) -> BTreeSet<DomainId> {
    let mut rows = Vec::from_iter(cx.world.operations.values().filter(|row| {
        row.value.kind() == OperationKind::CreateVolume && !row.value.attachments.is_empty()
    }));
    rows.sort_by_key(|row| row.create_revision);
    for row in rows {
        let (operation, pending) = (&row.value, &row.value.attachments[0]);
        let owner = cx.world.same_domain(&pending.domain, &pending.domain_uid);
        let Some(volume) = made_by(cx, operation) else { continue };
        if volume.value.state() == VolumeState::Creating
            || volume_state::is_outdated(cx, volume)
            || owner.is_some_and(|owner| owner.value.operation == operation.id)
        {
            continue;
        }
        let id = DomainId::trusted(&pending.domain);
        let why = match (&operation.error, owner) {
            // Something else has released the domain during the hot plug.
            _ if !volume.value.domain.is_empty() => {
                let txn = succeed(cx, Txn::new(), row);
                steps.push(Step { subject: operation.target.clone(), txn });
                continue;
            }
            (Some(why), _) => why.clone(),
            _ if operation.cancel_requested => error(Reason::Cancelled, "cancelled on request"),
            (_, None) => as_error(Refusal::NotFound { name: id.name() }),
            (_, Some(owner)) => match begin_attachment(cx, row, volume, &id) {
                Ok(txn) => {
                    steps.push(Step { subject: id.name(), txn });
                    return [id].into();
                }
                Err(
                    Refusal::Busy { .. } | Refusal::Precondition { reason: Reason::WrongState, .. },
                ) if !is_overdue(operation, cx.now, 0) && !cx.is_lost(&owner.value.node) => {
                    continue;
                }
                Err(refusal) => as_error(refusal),
            },
        };
        steps.push(fail_creation(cx, row, volume, why));
    }
    BTreeSet::new()
}

/// Attaches the volume under the name of the operation that has created it.
fn begin_attachment(
    cx: &Context<'_>,
    row: &Versioned<OperationRecord>,
    volume: &Versioned<VolumeRecord>,
    domain: &DomainId,
) -> Result<Txn, Refusal> {
    let txn = admit(cx, attach::attach_unused(cx, volume, domain, &AttachOptions::default())?)?;
    let Some(attach) = txn.records::<OperationRecord>().next() else {
        return Ok(succeed(cx, txn, row));
    };
    let operation = OperationRecord {
        volume: attach.volume,
        staged: attach.staged,
        status_message: attach.status_message,
        deadline: attach.deadline,
        deadline_clock_ms: attach.deadline_clock_ms,
        ..row.value.clone()
    };
    let txn = txn.without::<OperationRecord>(&attach.id).unchanged(row).put(&operation);
    Ok(txn.amend(|domain: &mut DomainRecord| domain.operation.clone_from(&operation.id)))
}

fn succeed(cx: &Context<'_>, txn: Txn, row: &Versioned<OperationRecord>) -> Txn {
    let mut operation = row.value.clone();
    end(&mut operation, OperationState::Succeeded, None, cx.now);
    txn.term_is(cx.term).unchanged(row).put(&operation)
}

/// Grows any volume. The agent grows a detached one before a guest can use it.
pub(crate) fn resize(
    cx: &Context<'_>,
    id: &VolumeId,
    size_bytes: u64,
) -> Result<AcceptedOperation, Refusal> {
    let row = known_volume(cx, id)?;
    let volume = &row.value;
    if volume.owner.is_some() {
        check_size("size_bytes", size_bytes)?;
    }
    let Some(more) = size_bytes.checked_sub(volume.size_bytes) else {
        let accepted = format!("at least {}: volumes cannot shrink", volume.size_bytes);
        return Err(Rejection::new(size_bytes, accepted).at("size_bytes").into());
    };
    let domain = volume.domain_id();
    let specs = cx.world.domains.get(&domain).into_iter().flat_map(|row| &row.value.spec);
    let mut disks = specs.flat_map(|spec| &spec.disks).zip(0..);
    if let Some((_, disk)) = disks.find(|(disk, _)| disk.volume == id.name()) {
        let disks = vec![DiskResize { disk, size_bytes, limits: None }];
        return resize_domain(cx, &domain, &Resize { disks, ..Resize::default() });
    }
    check_unused(cx, id, row)?;
    if volume.state() != VolumeState::Ready {
        let message = format!("{} has failed: {}", id.name(), volume.state_reason);
        return Err(Refusal::precondition(id.name(), Reason::VolumeNotReady, message));
    }
    let mut operation = new_operation(cx, OperationKind::UpdateResource, id.name(), 0);
    end(&mut operation, OperationState::Succeeded, None, cx.now);
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&operation);
    let txn = txn.put(&VolumeRecord { size_bytes, ..volume.clone() });
    let txn =
        quota::claim(cx, txn, &TenantId::name_of(volume_tenant(volume)), Amounts::disk(more))?;
    let needs = PoolNeeds::from([(volume.pool.clone(), more)]);
    let txn = reserve_on(cx, txn, (id.name(), &volume.node), Resources::default(), &needs)?;
    Ok(AcceptedOperation { txn, operation })
}

fn check_size(field: &str, bytes: u64) -> Result<(), Refusal> {
    if bytes.is_multiple_of(GIB) && (1..=GIB_MAX).contains(&(bytes / GIB)) {
        return Ok(());
    }
    Err(Rejection::new(bytes, format!("a whole number of GiB from 1 to {GIB_MAX}"))
        .at(field)
        .into())
}
