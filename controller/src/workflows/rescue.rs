//! Rescue: a domain boots a disk made from a rescue image, with its own disks behind that one, to
//! be repaired.
//!
//! The rescue disk is a volume of its own, `{id}-rescue`. While the domain's row names the rescue
//! image, every start boots it and migrations take it along. EndRescue deletes it.

use drover_proto::v1::{EventSeverity, OperationKind, OperationState};

use super::billing::contract;
use super::checks::wrong_state;
use super::content::{MIB, NewContent, discard, new_volume, resting};
use super::context::Context;
use super::operation::{Begun, FILL_WAIT_MS, end, hold, new_operation};
use super::power::starts;
use super::refusal::Refusal;
use super::resize::room;
use super::{dead, uefi};
use crate::model::{VolumeRecord, is_rescued};
use crate::scheduler::{PoolNeeds, Resources};
use crate::store::Txn;
use drover_types::{DomainId, ImageId, RESCUE_DISKS_MAX};

/// Starts a domain from a rescue image.
///
/// # Errors
/// The domain or the image does not exist; another operation holds the domain, it runs, is in a
/// rescue already, has no disks or too many; its node is lost or has no room.
pub fn rescue_domain(cx: &Context<'_>, id: &DomainId, image: &ImageId) -> Result<Begun, Refusal> {
    let row = resting(cx, id)?;
    contract::check_in_service(&row.value)?;
    let refuse = |reason, message: String| {
        Err(Refusal::Precondition { subject: id.name(), reason, message })
    };
    if is_rescued(&row.value) {
        let held = &row.value.rescue_image;
        let message = format!(
            "{} has a rescue disk of images/{held} already: start it, or end the rescue first",
            id.name()
        );
        return refuse("RESCUED", message);
    }
    if cx.is_lost(&row.value.node) {
        return Err(wrong_state(id, &row.value, "its node is lost: wait until it is back"));
    }
    dead::has_disks(cx, &row.value)?;
    let disks = row.value.spec.as_ref().map_or(0, |spec| uefi::disks_of_guest(&spec.disks));
    if disks > RESCUE_DISKS_MAX {
        let message = format!(
            "{} has {disks} disks and a rescue disk needs a place: detach one, so that it has at \
             most {RESCUE_DISKS_MAX}",
            id.name()
        );
        return refuse("TOO_MANY_DISKS", message);
    }
    let Some((_, first)) = cx.world.disks_of(&row.value).next() else {
        return refuse("NO_DISKS", format!("{} has no disks that could be rescued", id.name()));
    };
    let source = cx.world.images.get(image.as_str());
    let source = &source.ok_or_else(|| Refusal::NotFound { name: image.name() })?.value;
    let (pool, size_bytes) = (&first.value.pool, source.size_bytes.next_multiple_of(MIB));
    let more = PoolNeeds::from([(pool.clone(), size_bytes)]);
    let txn = room(cx, Txn::new(), &row.value, Resources::default(), &more)?;
    let volume = id.rescue_volume();
    let place = (pool.as_str(), size_bytes);
    let (mut txn, _) = new_volume(cx, txn, &row.value, &volume, place, NewContent::Image(source))?;
    // They may be filled during the rescue.
    for (_, disk) in cx.world.disks_of(&row.value).filter(|(_, disk)| disk.value.blank) {
        txn = txn.unchanged(disk).put(&VolumeRecord { blank: false, ..disk.value.clone() });
    }
    let mut domain = row.value.clone();
    domain.rescue_image = image.as_str().to_owned();
    starts(cx, &mut domain);
    let operation = new_operation(cx, OperationKind::RescueDomain, id.name(), FILL_WAIT_MS);
    let message = format!("with {}", image.name());
    let event = cx.event(EventSeverity::Info, id.name(), "DOMAIN_RESCUED", message);
    Ok(hold(cx, txn.put(&event), row, domain, operation))
}

/// Deletes the rescue disk of a domain that does not run.
///
/// # Errors
/// The domain does not exist, another operation holds it, it runs, or it is in no rescue.
pub fn end_rescue(cx: &Context<'_>, id: &DomainId) -> Result<Begun, Refusal> {
    let row = resting(cx, id)?;
    if !is_rescued(&row.value) {
        return Err(Refusal::Precondition {
            subject: id.name(),
            reason: "NOT_RESCUED",
            message: format!("{} has no rescue disk: there is no rescue to end", id.name()),
        });
    }
    let mut domain = row.value.clone();
    domain.rescue_image.clear();
    let mut operation = new_operation(cx, OperationKind::EndRescue, id.name(), 0);
    end(&mut operation, OperationState::Succeeded, None, cx.now);
    let event = cx.event(EventSeverity::Info, id.name(), "RESCUE_ENDED", String::new());
    let mut txn = Txn::new().term_is(cx.term).unchanged(row).put(&domain).put(&operation);
    if let Some(volume) = cx.world.rescue_of(&row.value) {
        txn = discard(cx, txn, &row.value.node, volume);
    }
    Ok(Begun { txn: txn.put(&event), operation })
}
