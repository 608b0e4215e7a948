//! Puts ISO images into a domain's CD drives, and ejects them.
//!
//! An insertion first fills a new temporary volume, so that a missing image or a full pool leaves
//! the drive as it was. It then ejects the drive's medium, and attaches the new one; `hotplug` waits
//! for both. Every failure deletes the new volume.
//!
//! A tenant chooses the size of its own ISOs, so their copies count against its quota for as long as
//! their volumes exist.

use drover_proto::v1::{
    Disk, DomainState, ImageKind, OperationError, OperationKind, OperationState, PowerState,
    VolumeState,
};
use drover_types::{CD_DRIVES, DomainId, ImageId, Reason, Rejection, TenantId, VolumeId};

use super::attach::{self, AttachOptions};
use super::changes::DomainUpdate;
use super::hotplug::{self, PLUG_WAIT_MS};
use crate::model::{Amounts, DomainRecord, VolumeRecord, is_at_rest, tenant_of};
use crate::scheduler::{PoolNeeds, Resources};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::check_not_importing;
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{
    AcceptedOperation, FILL_WAIT_MS, end, error, hold, new_operation, resource_is_gone,
    set_deadline, state_after,
};
use crate::workflows::base::placement::reserve_more;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::{deadline, quota};
use crate::workflows::storage::content::{self, MIB, NewContent};
use crate::workflows::storage::install;
use crate::workflows::storage::space;
use crate::workflows::storage::stranded::check_disks_available;

/// The drives that hold a medium, in order. Media without a drive count as being in the empty ones,
/// which they get at the first start with machine version 4.
pub fn in_drives(domain: &DomainRecord) -> impl Iterator<Item = (u32, &Disk)> {
    let media = domain.spec.iter().flat_map(|spec| &spec.disks).filter(|disk| disk.cdrom);
    let mut waiting = media.clone().filter(|disk| disk.cd_drive == 0);
    (1..=u32::from(CD_DRIVES)).filter_map(move |drive| {
        let inside = media.clone().find(|disk| disk.cd_drive == drive);
        Some((drive, inside.or_else(|| waiting.next())?))
    })
}

/// The volume in a drive, if any, after checking that it can be ejected.
fn ejectable<'a>(
    cx: &Context<'a>,
    domain: &DomainRecord,
    drive: u32,
    runs: bool,
) -> Result<Option<&'a Versioned<VolumeRecord>>, Refusal> {
    check_disks_available(cx, domain)?;
    let disk = in_drives(domain).find(|(its, _)| *its == drive);
    let id = disk.and_then(|(_, disk)| VolumeId::in_name(&disk.volume));
    let Some(row) = id.and_then(|id| cx.world.volumes.get(id)) else { return Ok(None) };
    attach::check_removable(domain, &row.value, runs)?;
    Ok(Some(row))
}

/// Puts an image into a validated drive of a running or stopped domain.
///
/// # Errors
/// The domain or image does not exist; the image is not an ISO; the domain is busy, saved or at its
/// disk limit; its tenant's quota is exceeded; its node is lost or lacks space; or a controller is
/// too old.
pub fn insert_medium(
    cx: &Context<'_>,
    id: &DomainId,
    image: &ImageId,
    drive: u32,
) -> Result<AcceptedOperation, Refusal> {
    let (row, runs) = hotplug::owner(cx, id)?;
    let domain = &row.value;
    check_not_importing(domain)?;
    let source = install::source(cx, image.as_str())?;
    // Images that older releases imported have no kind.
    if source.kind() == ImageKind::Disk {
        let accepted = "an ISO image, but this is a disk image";
        return Err(Rejection::new(image.name(), accepted).at("image").into());
    }
    let old = ejectable(cx, domain, drive, runs)?;
    if old.is_none() {
        attach::check_disk_count(domain)?;
    }
    let (pool, size_bytes) = (pool(cx, domain), source.size_bytes.next_multiple_of(MIB));
    let image_owner = if source.owner == tenant_of(domain) { source.owner.as_str() } else { "" };
    let claim = claim_quota(cx, image_owner, size_bytes, old)?;
    let needs = PoolNeeds::from([(pool.clone(), size_bytes)]);
    let txn = reserve_more(cx, Txn::new(), domain, Resources::default(), &needs)?;
    space::check_image(cx, domain, (&pool, size_bytes), source)?;
    let new = VolumeId::medium(&cx.ids.uuid());
    let place = (pool.as_str(), size_bytes);
    let (txn, _) = content::new_volume(cx, txn, domain, &new, place, NewContent::Image(source))?;
    let txn = txn.amend(|volume: &mut VolumeRecord| {
        volume.domain.clear();
        volume.node.clone_from(&domain.node);
        tenant_of(domain).clone_into(&mut volume.last_tenant);
        image_owner.clone_into(&mut volume.image_owner);
        volume.temporary = true;
    });
    let mut operation = new_operation(cx, OperationKind::AttachVolume, id.name(), FILL_WAIT_MS);
    operation.cd_drive = drive;
    operation
        .staged
        .insert(new.to_string(), old.map(|old| old.value.id.clone()).unwrap_or_default());
    operation.status_message = format!("copying images/{} on nodes/{}", source.id, domain.node);
    let txn = txn.and(claim);
    Ok(hold(cx, txn, row, domain.clone(), operation))
}

/// Claims the space by which a copy of a tenant's ISO exceeds the one that it replaces.
fn claim_quota(
    cx: &Context<'_>,
    tenant: &str,
    size_bytes: u64,
    old: Option<&Versioned<VolumeRecord>>,
) -> Result<Txn, Refusal> {
    if tenant.is_empty() {
        return Ok(Txn::new());
    }
    let old = old.filter(|old| old.value.image_owner == tenant);
    let more = size_bytes.saturating_sub(old.map_or(0, |old| old.value.size_bytes));
    let claim = quota::claim(cx, Txn::new(), &TenantId::name_of(tenant), Amounts::image_copy(more));
    claim.map_err(|mut refusal| {
        if let Refusal::Quota { message, .. } = &mut refusal {
            message.push_str(" for a copy of the ISO: eject another ISO or delete an image first");
        }
        refusal
    })
}

/// The pool of the first disk, or else the node's default.
fn pool(cx: &Context<'_>, domain: &DomainRecord) -> String {
    let first = cx.world.disks_of(domain).next().map(|(_, first)| first.value.pool.clone());
    let default = || cx.cluster_view().nodes.get(&domain.node_id())?.pool_id("");
    first.or_else(default).unwrap_or_default()
}

/// Empties a validated drive. The volume is deleted if it was created for the drive.
///
/// # Errors
/// The domain does not exist, is busy or saved, or boots from this medium; or a controller is too
/// old.
pub fn eject_medium(
    cx: &Context<'_>,
    id: &DomainId,
    drive: u32,
) -> Result<AcceptedOperation, Refusal> {
    let (row, runs) = hotplug::owner(cx, id)?;
    let mut operation = new_operation(cx, OperationKind::DetachVolume, id.name(), PLUG_WAIT_MS);
    let Some(old) = ejectable(cx, &row.value, drive, runs)? else {
        end(&mut operation, OperationState::Succeeded, None, cx.now);
        let txn = Txn::new().term_is(cx.term).unchanged(row).put(&operation);
        return Ok(AcceptedOperation { txn, operation });
    };
    operation.cd_drive = drive;
    operation.volume.clone_from(&old.value.id);
    let txn = begin_ejection(Txn::new(), &row.value, old);
    Ok(hold(cx, txn, row, row.value.clone(), operation))
}

fn begin_ejection(txn: Txn, domain: &DomainRecord, row: &Versioned<VolumeRecord>) -> Txn {
    let last_tenant = tenant_of(domain).to_owned();
    txn.unchanged(row).put(&VolumeRecord { detaching: true, last_tenant, ..row.value.clone() })
}

/// Advances an insertion until its volume is in the drive. From then on it is an ordinary attach.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let cx = update.cx;
    let Some(operation) = update.operation.clone() else { return };
    let staged = operation.staged.first_key_value();
    let Some((new, old)) = staged.and_then(|(new, old)| Some((cx.world.volumes.get(new)?, old)))
    else {
        return update.end(OperationState::Failed, Some(resource_is_gone()));
    };
    let is_ejecting = !operation.volume.is_empty();
    let outcome =
        if is_ejecting { hotplug::advance(update, false) } else { await_copy(update, new) };
    match outcome {
        None => {}
        Some(Err(why)) => {
            update.write(|txn| content::discard_unfinished(&cx, txn, new));
            update.end(state_after(&why), Some(why));
        }
        Some(Ok(())) => match cx.world.volumes.get(old).filter(|_| !is_ejecting) {
            Some(old) => {
                let txn = begin_ejection(Txn::new(), &update.domain, old);
                update.write(|other| other.and(txn));
                await_plug(update, &old.value.id);
            }
            None => plug(update, new, operation.cd_drive),
        },
    }
}

/// `None` until the volume is filled, and the domain either runs or is stopped.
pub(super) fn await_copy(
    update: &mut DomainUpdate<'_>,
    row: &Versioned<VolumeRecord>,
) -> Option<Result<(), OperationError>> {
    let (cx, VolumeRecord { node, uid, .. }) = (update.cx, &row.value);
    deadline::follow_volume(&cx, update.operation.as_mut()?, node, uid);
    let domain = &update.domain;
    let is_steady = is_at_rest(domain)
        || domain.state() == DomainState::Running && domain.desired_power() == PowerState::Running;
    let is_filled = row.value.state() == VolumeState::Ready;
    let why = match cx.observed.volume(node, uid) {
        // `volume_state` writes the row in this pass.
        Some(seen) if seen.state() == VolumeState::Ready && !is_filled => return None,
        _ if update.is_cancelled() => error(Reason::Cancelled, "cancelled on request"),
        _ if cx.is_lost(node) || *node != domain.node || domain.failover.is_some() => {
            error(Reason::NodeLost, format!("nodes/{node} is unreachable"))
        }
        Some(seen) if seen.state() == VolumeState::Failed => {
            error(Reason::VolumeFailed, format!("nodes/{node}: {}", seen.state_reason))
        }
        _ if is_filled && is_steady => return Some(Ok(())),
        _ if update.is_overdue(0) => {
            error(Reason::DeadlineExceeded, format!("nodes/{node} did not finish the copy in time"))
        }
        _ => return None,
    };
    Some(Err(why))
}

fn plug(update: &mut DomainUpdate<'_>, row: &Versioned<VolumeRecord>, cd_drive: u32) {
    let (cx, before, mut volume) = (update.cx, update.row, row.value.clone());
    let limits = update.domain.spec.as_ref().and_then(|spec| spec.disks.first()?.limits);
    let how = AttachOptions { read_only: true, limits, cdrom: true, cd_drive, ..<_>::default() };
    attach::add_disk(&cx, &mut update.domain, &mut volume, &how);
    update.write(|txn| content::forget_blank(&cx, txn, &before.value).unchanged(row).put(&volume));
    if let Some(operation) = &mut update.operation {
        operation.staged.clear();
    }
    await_plug(update, &volume.id);
}

pub(super) fn await_plug(update: &mut DomainUpdate<'_>, volume: &str) {
    if let Some(operation) = &mut update.operation {
        volume.clone_into(&mut operation.volume);
        set_deadline(&update.cx, operation, PLUG_WAIT_MS);
    }
}
