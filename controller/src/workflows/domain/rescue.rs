//! Rescue mode: boots a domain from a rescue image, with its own disks attached for repair.
//!
//! The rescue disk is a separate volume, `{id}-rescue`, and comes first. While the domain's row
//! names a rescue image, every start boots that disk and migrations copy it. EndRescue deletes it.
//!
//! The hash of a one-time password is stored in that volume's row, and so cannot outlive the rescue.
//! `rescue_seed` passes it to the rescue system.

use drover_proto::store::v1::PendingRescue;
use drover_proto::v1::{
    EventSeverity, ImageKind, OperationError, OperationKind, OperationState, VolumeState,
};
use drover_types::{DomainId, ImageId, Reason, Rejection};

use super::changes::DomainUpdate;
use super::power::starts;
use super::restart::{self, Change, Prepared, Restart};
use super::start::{self, StartOptions};
use super::uefi;
use crate::model::{DomainRecord, ImageRecord, VolumeRecord, is_rescued};
use crate::scheduler::{PoolNeeds, Resources};
use crate::store::Txn;
use crate::workflows::base::checks::{
    check_in_service, check_not_importing, known_domain, wrong_state,
};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{
    AcceptedOperation, FILL_WAIT_MS, end, error, new_operation,
};
use crate::workflows::base::placement::reserve_more;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::storage::content::{
    MIB, NewContent, discard, forget_blank, new_volume, replace_content, resting,
};
use crate::workflows::storage::install::{self, OS_FAMILIES};
use crate::workflows::storage::space;
use crate::workflows::storage::stranded::check_disks_available;

/// Starts a stopped domain from a rescue image, which gets the domain's own seed.
///
/// # Errors
/// The domain or image does not exist; the domain is busy, running, already in rescue mode, or has
/// no disks or too many; or its node is lost or lacks capacity.
pub fn rescue_domain(
    cx: &Context<'_>,
    id: &DomainId,
    image: &ImageId,
) -> Result<AcceptedOperation, Refusal> {
    let row = resting(cx, id)?;
    check_in_service(&row.value)?;
    if is_rescued(&row.value) {
        let stored = &row.value.rescue_image;
        let message = format!(
            "{} is already in rescue mode with images/{stored}: start it, or end the rescue first",
            id.name()
        );
        return Err(Refusal::precondition(id.name(), Reason::Rescued, message));
    }
    let pending = PendingRescue { image: image.to_string(), password_hash: String::new() };
    Ok(prepare(cx, &row.value, &pending)?.accept(cx, row))
}

/// The image for [`enter_rescue`].
#[derive(Clone, Copy, Debug)]
pub enum RescueImage<'a> {
    /// The caller's choice.
    Chosen(&'a ImageId),
    /// A tenant's choice. The rescue disk counts against no quota, so its size is limited.
    OfTenant(&'a ImageId),
    /// The name in the settings, which may be empty.
    Default(&'a str),
}

/// Restarts a domain in a fresh rescue system whose root has this password hash.
///
/// # Errors
/// As [`rescue_domain`], except that the domain may be running or in rescue mode. Also if the image
/// cannot run cloud-init, or there is no usable default.
pub fn enter_rescue(
    cx: &Context<'_>,
    id: &DomainId,
    image: RescueImage<'_>,
    password_hash: &str,
) -> Result<Restart, Refusal> {
    let domain = &known_domain(cx, id)?.value;
    let image = match image {
        RescueImage::Chosen(image) => cloud_image(cx, image)?,
        RescueImage::OfTenant(chosen) => {
            let image = cloud_image(cx, chosen)?;
            let disks = domain.spec.iter().flat_map(|spec| &spec.disks);
            let bytes_max = disks.map(|disk| disk.size_bytes).max().unwrap_or(0);
            if !image.owner.is_empty() && image.size_bytes > bytes_max {
                let accepted = "one of the provider's images, or an image of your own that is no \
                                larger than the disk";
                return Err(Rejection::new(chosen.name(), accepted).at("image").into());
            }
            image
        }
        RescueImage::Default(name) => ImageId::from_name(name)
            .ok()
            .and_then(|image| cloud_image(cx, &image).ok())
            .ok_or_else(|| {
                Refusal::precondition(
                    id.name(),
                    Reason::NoRescueImage,
                    "there is no default rescue image: choose an image, or ask the provider to \
                          set rescue_image in the settings to a public Linux cloud image"
                        .into(),
                )
            })?,
    };
    let pending = PendingRescue { image: image.id.clone(), password_hash: password_hash.into() };
    restart::with_change(cx, id, Change::EnterRescue(pending))
}

/// Looks up an image, and refuses one that is known not to apply the password.
fn cloud_image<'a>(cx: &Context<'a>, id: &ImageId) -> Result<&'a ImageRecord, Refusal> {
    let image = install::source(cx, id.as_str())?;
    let family = image.details.as_ref().map_or("", |details| &details.os_family);
    if image.kind() == ImageKind::Iso || OS_FAMILIES.iter().any(|(other, _)| *other == family) {
        let accepted = "a Linux cloud image (to boot an ISO, put it into a CD drive)";
        return Err(Rejection::new(id.name(), accepted).at("image").into());
    }
    Ok(image)
}

/// Decides the start of a stopped domain from a new rescue disk, which replaces an existing one.
pub(super) fn prepare(
    cx: &Context<'_>,
    before: &DomainRecord,
    pending: &PendingRescue,
) -> Result<Prepared, Refusal> {
    let id = before.id();
    let pool = check_rescuable(cx, &id, before)?;
    let source = install::source(cx, &pending.image)?;
    let size_bytes = source.size_bytes.next_multiple_of(MIB);
    let old = cx.world.rescue_of(before);
    let more = size_bytes.saturating_sub(old.map_or(0, |old| old.value.size_bytes));
    let needs = PoolNeeds::from([(pool.clone(), more)]);
    let reservation = reserve_more(cx, Txn::new(), before, Resources::default(), &needs)?;
    space::check_image(cx, before, (&pool, more), source)?;
    let content = NewContent::Image(source);
    let (txn, _) = match old {
        // The domain's own disks are unchanged, so it keeps its generation id.
        Some(old) => replace_content(cx, Txn::new(), &mut before.clone(), old, content),
        None => {
            new_volume(cx, Txn::new(), before, &id.rescue_volume(), (&pool, size_bytes), content)?
        }
    };
    let txn = txn.amend(|volume: &mut VolumeRecord| {
        volume.size_bytes = size_bytes;
        volume.rescue_password_hash.clone_from(&pending.password_hash);
    });
    let mut domain = before.clone();
    domain.rescue_image.clone_from(&source.id);
    starts(cx, &mut domain);
    let operation = new_operation(cx, OperationKind::RescueDomain, id.name(), FILL_WAIT_MS);
    let message = format!("with images/{}", pending.image);
    let event = cx.event(EventSeverity::Info, id.name(), Reason::DomainRescued, message);
    let txn = forget_blank(cx, txn, before).put(&event);
    Ok(Prepared { txn, reservation, domain, operation })
}

/// Returns the pool for the rescue disk.
fn check_rescuable(
    cx: &Context<'_>,
    id: &DomainId,
    domain: &DomainRecord,
) -> Result<String, Refusal> {
    check_not_importing(domain)?;
    if cx.is_lost(&domain.node) {
        let accepted = "its node is unreachable: try again when the node is READY";
        return Err(wrong_state(id, domain, accepted));
    }
    check_disks_available(cx, domain)?;
    let refuse = |reason, message| Refusal::precondition(id.name(), reason, message);
    let disks = domain.spec.as_ref().map_or(0, |spec| uefi::disks_of_guest(&spec.disks));
    let (disks_max, _) = super::hotplug::disks_max(domain, true);
    if disks > disks_max {
        let message = format!(
            "{} has {disks} disks, but rescue mode allows at most {disks_max}: detach one \
             first",
            id.name()
        );
        return Err(refuse(Reason::TooManyDisks, message));
    }
    let first = cx.world.disks_of(domain).next().map(|(_, first)| first.value.pool.clone());
    first.ok_or_else(|| refuse(Reason::NoDisks, format!("{} has no disks to rescue", id.name())))
}

/// The error of a rescue disk that cannot be created for a guest that was stopped for it. That guest
/// must not stay down while the agent retries.
pub(super) fn disk_failure(update: &DomainUpdate<'_>) -> Option<OperationError> {
    let operation = update.operation.as_ref()?;
    if operation.kind() != OperationKind::RescueDomain || !operation.starts_domain {
        return None;
    }
    let (node, volume) = (&update.domain.node, &update.cx.world.rescue_of(&update.domain)?.value);
    let seen = update.cx.observed.volume(node, &volume.uid)?;
    (seen.state() == VolumeState::Failed).then(|| {
        let message = format!("nodes/{node}: volumes/{}: {}", volume.id, seen.state_reason);
        error(Reason::VolumeFailed, message)
    })
}

/// Deletes the rescue disk of a stopped domain.
///
/// # Errors
/// The domain does not exist, is busy or running, or is not in rescue mode.
pub fn end_rescue(cx: &Context<'_>, id: &DomainId) -> Result<AcceptedOperation, Refusal> {
    let row = resting(cx, id)?;
    check_rescued(&row.value)?;
    let mut domain = row.value.clone();
    let txn = leave(cx, Txn::new(), &mut domain);
    let mut operation = new_operation(cx, OperationKind::EndRescue, id.name(), 0);
    end(&mut operation, OperationState::Succeeded, None, cx.now);
    let txn = txn.term_is(cx.term).unchanged(row).put(&domain).put(&operation);
    Ok(AcceptedOperation { txn, operation })
}

/// Ends the rescue of a running or stopped domain, and starts it from its own disks.
///
/// # Errors
/// The domain does not exist, is busy, suspended or not in rescue mode, or cannot start.
pub fn end_rescue_and_start(cx: &Context<'_>, id: &DomainId) -> Result<AcceptedOperation, Refusal> {
    Ok(restart::with_change(cx, id, Change::EndRescue(true))?.accepted)
}

/// Decides [`end_rescue_and_start`] for a stopped domain.
pub(super) fn prepare_end(cx: &Context<'_>, before: &DomainRecord) -> Result<Prepared, Refusal> {
    check_rescued(before)?;
    let mut domain = before.clone();
    let txn = leave(cx, Txn::new(), &mut domain);
    let options = StartOptions { discard_saved: false, from_cd: false };
    let mut prepared = start::prepare(cx, &domain, options)?;
    prepared.txn = txn.and(prepared.txn);
    prepared.operation.set_kind(OperationKind::EndRescue);
    prepared.operation.awaits_start = true;
    Ok(prepared)
}

fn check_rescued(domain: &DomainRecord) -> Result<(), Refusal> {
    if is_rescued(domain) {
        return Ok(());
    }
    let subject = domain.id().name();
    let message = format!("{subject} is not in rescue mode");
    Err(Refusal::precondition(subject, Reason::NotRescued, message))
}

/// Takes a stopped domain out of rescue mode. The caller writes its row.
pub(super) fn leave(cx: &Context<'_>, mut txn: Txn, domain: &mut DomainRecord) -> Txn {
    if let Some(volume) = cx.world.rescue_of(domain) {
        txn = discard(cx, txn, &domain.node, volume);
    }
    domain.rescue_image.clear();
    let name = domain.id().name();
    txn.put(&cx.event(EventSeverity::Info, name, Reason::RescueEnded, String::new()))
}
