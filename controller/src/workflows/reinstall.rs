//! Other content for a disk of a domain that is at rest: an image's.
//!
//! The transaction that begins it is the replacement itself ([`content`](super::content)): the
//! disk's old volume is garbage from then on. The operation only waits until the node has made the
//! new one.

use drover_proto::v1::{CloudInit, EventSeverity, OperationKind, OperationState, VolumeState};

use super::checks::wrong_state;
use super::content::{MIB, NewContent, replace_content, resting};
use super::context::Context;
use super::domain_update::DomainUpdate;
use super::operation::{Begun, FILL_WAIT_MS, error, hold, new_operation};
use super::password;
use super::refusal::Refusal;
use crate::model::{DomainRecord, ImageRecord, VolumeRecord};
use crate::store::{Txn, Versioned};
use drover_types::{DomainId, ImageId};

/// What is put on a disk, and what the guest is told when it boots from it.
#[derive(Clone, Debug, Default)]
pub struct Reinstall {
    /// The disk's place among the domain's disks.
    pub disk: u32,
    /// The image that the disk was made of when `None`.
    pub image: Option<ImageId>,
    /// The image only brings the content: the disk goes on naming the one that it was made of.
    pub keep_image: bool,
    /// New host name, keys and user data for cloud-init, already checked. What is empty in it stays
    /// as it was.
    pub cloud_init: Option<CloudInit>,
    /// The crypt(3) hash of root's new password.
    pub root_password_hash: Option<String>,
}

/// Puts an image's content on a disk.
///
/// # Errors
/// There is no such domain, disk or image; the domain is held, or not at rest; its node is lost;
/// the image is larger than the disk.
pub fn reinstall_domain(
    cx: &Context<'_>,
    id: &DomainId,
    reinstall: &Reinstall,
) -> Result<Begun, Refusal> {
    let &Reinstall { disk, keep_image, .. } = reinstall;
    let row = resting(cx, id)?;
    if cx.is_lost(&row.value.node) {
        return Err(wrong_state(id, &row.value, "its node is lost: wait until it is back"));
    }
    let mut domain = row.value.clone();
    let disks = domain.spec.as_mut().map(|spec| &mut spec.disks);
    let volume = volume_at(cx, disks.as_ref().map_or(&[], |disks| disks), "disk", disk)?;
    let image = source(cx, &volume.value, reinstall.image.as_ref())?;
    if image.size_bytes > volume.value.size_bytes {
        return Err(Refusal::Invalid {
            field: "image".into(),
            value: format!("images/{}", image.id),
            expected: format!(
                "an image of at most {} bytes, the size of volumes/{}: this one has {} (resize the \
                 disk to {} or more first)",
                volume.value.size_bytes,
                volume.value.id,
                image.size_bytes,
                image.size_bytes.next_multiple_of(MIB)
            ),
        });
    }
    let source = if keep_image { NewContent::Carrier(image) } else { NewContent::Image(image) };
    if let Some(disk) = disks.and_then(|disks| disks.get_mut(disk as usize))
        && !keep_image
    {
        disk.image = format!("images/{}", image.id);
    }
    let is_new_system = disk == 0 && !keep_image;
    // A blank disk has never booted, so its passwords are still to be set.
    if (is_new_system || reinstall.cloud_init.is_some()) && !(disk == 0 && volume.value.blank) {
        password::forget_all(&mut domain);
    }
    if let Some(cloud_init) = &reinstall.cloud_init {
        configure_anew(cx, &mut domain, cloud_init);
    }
    let txn = match &reinstall.root_password_hash {
        Some(hash) => password::add_to_seed(cx, &mut domain, password::ROOT, hash)?,
        None => Txn::new(),
    };
    if is_new_system {
        // Another system, which decides anew how it is booted.
        domain.firmware = 0;
        domain.has_booted_directly = false;
        domain.firmware_reason.clear();
    }
    let (txn, new) = replace_content(cx, txn, &mut domain, volume, source);
    let mut operation = new_operation(cx, OperationKind::ReinstallDomain, id.name(), FILL_WAIT_MS);
    let message = format!("volumes/{} becomes images/{}", new.id, image.id);
    operation.status_message.clone_from(&message);
    let event = cx.event(EventSeverity::Info, id.name(), "DISK_REINSTALLED", message);
    let txn = super::create::warn_of_user_data(cx, id, reinstall.cloud_init.as_ref(), txn);
    Ok(hold(cx, txn.put(&event), row, domain, operation))
}

/// Changes what cloud-init is told, as a new instance: under the old id a disk that keeps its system
/// would ignore it. Nothing else may change that id, as cloud-init makes new host keys with it.
fn configure_anew(cx: &Context<'_>, domain: &mut DomainRecord, given: &CloudInit) {
    let CloudInit { host_name, ssh_authorized_keys, user_data } = given;
    let told = domain.spec.get_or_insert_default().cloud_init.get_or_insert_default();
    if !host_name.is_empty() {
        told.host_name.clone_from(host_name);
    }
    if !ssh_authorized_keys.is_empty() {
        told.ssh_authorized_keys.clone_from(ssh_authorized_keys);
    }
    if !user_data.is_empty() {
        told.user_data.clone_from(user_data);
    }
    domain.instance_id = cx.ids.uuid();
}

/// The volume of a disk, by its place.
pub(super) fn volume_at<'a>(
    cx: &Context<'a>,
    disks: &[drover_proto::v1::Disk],
    field: &str,
    index: u32,
) -> Result<&'a Versioned<VolumeRecord>, Refusal> {
    let Some(disk) = disks.get(index as usize) else {
        return Err(Refusal::Invalid {
            field: field.into(),
            value: index.to_string(),
            expected: match disks.len() {
                0 => "nothing: the domain has no disks".into(),
                count => format!("0 to {}: its place among the domain's disks", count - 1),
            },
        });
    };
    let id = disk.volume.strip_prefix("volumes/").unwrap_or_default();
    cx.world.volumes.get(id).ok_or_else(|| Refusal::NotFound { name: disk.volume.clone() })
}

fn source<'a>(
    cx: &Context<'a>,
    volume: &VolumeRecord,
    given: Option<&ImageId>,
) -> Result<&'a ImageRecord, Refusal> {
    if let Some(given) = given {
        let row = cx.world.images.get(given.as_str());
        return Ok(&row.ok_or_else(|| Refusal::NotFound { name: given.name() })?.value);
    }
    let expected = match volume.image.as_str() {
        "" => format!("an image's name: volumes/{} was not made of one", volume.id),
        image => match cx.world.images.get(image) {
            Some(row) => return Ok(&row.value),
            None => format!(
                "give another image's name (--image), because the image of volumes/{} was deleted or is private",
                volume.id
            ),
        },
    };
    Err(Refusal::Invalid { field: "image".into(), value: String::new(), expected })
}

/// Done when the node has made all of the domain's volumes that are to be made.
pub(super) fn step(update: &mut DomainUpdate<'_>) {
    let node = update.domain.node.clone();
    let (world, row) = (update.cx.world, update.row);
    let mut rest =
        world.volumes_of(&row.value).filter(|volume| volume.value.state() == VolumeState::Creating);
    let Some(volume) = rest.next() else {
        return update.end(OperationState::Succeeded, None);
    };
    let name = format!("volumes/{}", volume.value.id);
    let said = update.cx.observed.volume(&node, &volume.value.uid);
    let reason = said.map_or("", |said| said.state_reason.as_str());
    if said.is_some_and(|said| said.state() == VolumeState::Failed) {
        let message = format!("nodes/{node}: {name}: {reason} (its agent goes on trying)");
        return update.end(OperationState::Failed, Some(error("VOLUME_FAILED", message)));
    }
    if update.is_overdue(0) {
        let message = format!(
            "nodes/{node} has not made {name} in time: {} (its agent goes on trying)",
            if reason.is_empty() { "it says nothing of it" } else { reason }
        );
        return update.end(OperationState::Failed, Some(error("DEADLINE_EXCEEDED", message)));
    }
    let lost = if update.cx.is_lost(&node) { " (lost)" } else { "" };
    let how = if reason.is_empty() { "is being made" } else { reason };
    update.status(format!("nodes/{node}{lost}: {name}: {how}"));
}
