//! Another size for a domain: its disks grow and get other limits at once, its vCPUs and memory
//! change with its next VMM.
//!
//! A VMM keeps its size, and a guest that reboots keeps its VMM. So while a running domain has a next
//! size, its agent has the VMM end at the guest's next reboot (`Owner.end_at_reboot`), and
//! [`power`](super::power) starts the domain again, with that size. A VMM of an earlier release
//! cannot end so: then a stop and a start are needed, and the operation says it.
//!
//! Room on the node is promised for the greater of both sizes, as either may be used.
//!
//! A disk's volume grows on its node, which then has the guest grow the filesystem on it. The
//! operation waits for that for a minute at most, and its last message tells what has grown, or what
//! to type in the guest.

use drover_proto::agent::v1::{FilesystemGrowth, ObservedDisk};
use drover_proto::v1::{DiskResize, DomainState, OperationKind, OperationState, VolumeState};

use super::checks::{free_domain, known_node, wrong_state};
use super::content::not_saved;
use super::context::Context;
use super::domain_update::DomainUpdate;
use super::operation::{Begun, end, error, hold, new_operation, shorten_deadline};
use super::placement::reserve;
use super::refusal::Refusal;
use super::reinstall::volume_at;
use crate::model::{DomainRecord, VolumeRecord, is_at_rest, needs, serial};
use crate::scheduler::{PoolNeeds, Resources, shortage, size, vcpus};
use crate::store::{Txn, Versioned};
use drover_types::{DomainId, NodeId, OperationId};

/// Growing a volume takes no time; its agent may be busy.
const GROW_WAIT_MS: i64 = 5 * 60_000;
/// How long a guest may take to grow its filesystem before the operation ends without it.
const FILESYSTEM_WAIT_MS: i64 = 60_000;

/// What shall be; 0 leaves a figure as it is.
#[derive(Clone, Debug, Default)]
pub struct Resize {
    /// Virtual CPUs.
    pub vcpus: u32,
    /// Bytes.
    pub memory_bytes: u64,
    /// Each disk at most once.
    pub disks: Vec<DiskResize>,
}

/// Changes what a domain is given.
///
/// # Errors
/// There is no such domain or disk; it is held, saved or between two states; a disk would shrink;
/// its node has no room.
pub fn resize_domain(cx: &Context<'_>, id: &DomainId, resize: &Resize) -> Result<Begun, Refusal> {
    let row = free_domain(cx, id)?;
    not_saved(&row.value)?;
    let rests = is_at_rest(&row.value);
    let runs = row.value.state() == DomainState::Running && row.value.migration.is_none();
    if !rests && !runs {
        let accepted = "only a domain that is RUNNING, STOPPED or FAILED is resized";
        return Err(wrong_state(id, &row.value, accepted));
    }
    let mut domain = row.value.clone();
    let spec = domain.spec.get_or_insert_default();
    // What it has already needs no next start.
    if resize.vcpus != 0 {
        domain.next_vcpus = if resize.vcpus == spec.vcpus { 0 } else { resize.vcpus };
    }
    if resize.memory_bytes != 0 {
        let same = resize.memory_bytes == spec.memory_bytes;
        domain.next_memory_bytes = if same { 0 } else { resize.memory_bytes };
    }
    if rests {
        take_next(&mut domain);
    }
    let (grown, more) = disks(cx, &mut domain, &resize.disks)?;

    let mut operation = new_operation(cx, OperationKind::ResizeDomain, id.name(), GROW_WAIT_MS);
    let mut txn = Txn::new();
    for (held, volume) in &grown {
        txn = txn.unchanged(held).put(volume);
    }
    let before = needs(&row.value);
    let after = needs(&domain);
    let grows = after.less(before);
    if grows != Resources::default() || !more.is_empty() {
        txn = room(cx, txn, &row.value, grows, &more)?;
    }
    if grown.is_empty() {
        end(&mut operation, OperationState::Succeeded, None, cx.now);
        if resize.vcpus != 0 || resize.memory_bytes != 0 {
            operation.status_message = when(cx, &domain);
        }
        let txn = txn.term_is(cx.term).unchanged(row).put(&domain).put(&operation);
        return Ok(Begun { txn, operation });
    }
    operation.status_message = format!("waits for nodes/{}", domain.node);
    Ok(hold(cx, txn, row, domain, operation))
}

/// Whether the domain runs with another size than its next VMM will have.
pub(super) fn has_next_size(domain: &DomainRecord) -> bool {
    domain.next_vcpus != 0 || domain.next_memory_bytes != 0
}

/// vCPUs and memory that a domain has now, for people.
pub(super) fn size_of(domain: &DomainRecord) -> String {
    let spec = domain.spec.as_ref();
    let (count, bytes) = spec.map_or((0, 0), |spec| (spec.vcpus, spec.memory_bytes));
    format!("{} and {}", vcpus(count), whole(bytes))
}

/// From when on a domain has the vCPUs and memory that were asked for, for people.
fn when(cx: &Context<'_>, domain: &DomainRecord) -> String {
    if !has_next_size(domain) {
        return format!("has {}", size_of(domain));
    }
    let next = [
        (domain.next_vcpus != 0).then(|| vcpus(domain.next_vcpus)),
        (domain.next_memory_bytes != 0).then(|| whole(domain.next_memory_bytes)),
    ];
    let next = next.into_iter().flatten().collect::<Vec<_>>().join(" and ");
    let said = cx.observed.domain(&domain.node, &domain.uid);
    match said.is_some_and(|said| said.can_end_at_reboot) {
        true => format!("{next} from the next start or reboot on"),
        false => format!(
            "{next} from the next start on: stop it first, as a reboot inside the guest keeps the \
             old size"
        ),
    }
}

/// Bytes for people, without a fraction where there is none.
fn whole(bytes: u64) -> String {
    const GIB: u64 = 1 << 30;
    match bytes >= GIB && bytes.is_multiple_of(GIB) {
        true => format!("{} GiB", bytes / GIB),
        false => size(bytes),
    }
}

/// The next start is now.
pub(super) fn take_next(domain: &mut DomainRecord) {
    let Some(spec) = &mut domain.spec else { return };
    if domain.next_vcpus != 0 {
        spec.vcpus = std::mem::take(&mut domain.next_vcpus);
    }
    if domain.next_memory_bytes != 0 {
        spec.memory_bytes = std::mem::take(&mut domain.next_memory_bytes);
    }
}

type Grown<'a> = Vec<(&'a Versioned<VolumeRecord>, VolumeRecord)>;

/// The volumes that grow, and by how much their pools are promised more.
fn disks<'a>(
    cx: &Context<'a>,
    domain: &mut DomainRecord,
    wanted: &[DiskResize],
) -> Result<(Grown<'a>, PoolNeeds), Refusal> {
    let (mut grown, mut more) = (Vec::new(), PoolNeeds::new());
    let Some(spec) = &mut domain.spec else { return Ok((grown, more)) };
    for (index, resize) in wanted.iter().enumerate() {
        let held = volume_at(cx, &spec.disks, &format!("disks[{index}].disk"), resize.disk)?;
        let Some(disk) = spec.disks.get_mut(resize.disk as usize) else { continue };
        if let Some(limits) = resize.limits {
            disk.limits = (limits != Default::default()).then_some(limits);
        }
        let has = held.value.size_bytes;
        if resize.size_bytes == 0 || resize.size_bytes == has {
            continue;
        }
        if disk.uefi_variables {
            return Err(Refusal::Invalid {
                field: format!("disks[{index}].size_bytes"),
                value: resize.size_bytes.to_string(),
                expected: format!("{has}: volumes/{} keeps UEFI variables", held.value.id),
            });
        }
        if resize.size_bytes < has {
            return Err(Refusal::Invalid {
                field: format!("disks[{index}].size_bytes"),
                value: resize.size_bytes.to_string(),
                expected: format!(
                    "at least {has}, which volumes/{} has: a volume never shrinks",
                    held.value.id
                ),
            });
        }
        if held.value.state() == VolumeState::Failed {
            let name = format!("volumes/{}", held.value.id);
            return Err(Refusal::Precondition {
                message: format!(
                    "{name} is FAILED ({}): it cannot grow; ReinstallDomain makes it anew",
                    held.value.state_reason
                ),
                subject: name,
                reason: "WRONG_STATE",
            });
        }
        disk.size_bytes = resize.size_bytes;
        *more.entry(held.value.pool.clone()).or_default() += resize.size_bytes - has;
        grown.push((held, VolumeRecord { size_bytes: resize.size_bytes, ..held.value.clone() }));
    }
    Ok((grown, more))
}

/// Promises more on the node that the domain is on.
///
/// # Errors
/// It has no room.
pub(super) fn room(
    cx: &Context<'_>,
    txn: Txn,
    domain: &DomainRecord,
    needs: Resources,
    disks: &PoolNeeds,
) -> Result<Txn, Refusal> {
    let id = NodeId::trusted(&domain.node);
    let node = known_node(cx, &id)?;
    let name = format!("domains/{}", domain.id);
    if cx.is_lost(&domain.node) {
        return Err(Refusal::Precondition {
            message: format!("{name} is on {}, which is lost: wait until it is back", id.name()),
            subject: name,
            reason: "NODE_LOST",
        });
    }
    let view = cx.room();
    let lacks = view.nodes.get(&id).and_then(|node| shortage(node, needs, disks, None));
    match lacks {
        Some(reason) => Err(Refusal::NoRoomThere { name, node: id.name(), reason }),
        None => Ok(reserve(txn, node)),
    }
}

/// Done when the node says that the volumes have grown, and the guest's filesystems with them.
pub(super) fn step(update: &mut DomainUpdate<'_>) {
    let node = update.domain.node.clone();
    let (world, row, observed) = (update.cx.world, update.row, update.cx.observed);
    // One that is not there does not grow, and was not asked to.
    let there = |volume: &&Versioned<VolumeRecord>| volume.value.state() != VolumeState::Failed;
    let mut waits = world.volumes_of(&row.value).filter(there).filter_map(|volume| {
        let said = observed.volume(&node, &volume.value.uid);
        let has = said.map_or(0, |said| said.size_bytes);
        (has < volume.value.size_bytes).then_some((volume, said))
    });
    let Some((volume, said)) = waits.next() else { return filesystems(update) };
    let name = format!("volumes/{}", volume.value.id);
    let reason = said.map_or("", |said| said.state_reason.as_str());
    if !reason.is_empty() && volume.value.state() == VolumeState::Ready {
        let message = format!("nodes/{node}: {name}: {reason} (its agent goes on trying)");
        return update.end(OperationState::Failed, Some(error("VOLUME_FAILED", message)));
    }
    if update.is_overdue(0) {
        let message = format!(
            "nodes/{node} did not say that {name} has grown; it grows when its agent is back"
        );
        return update.end(OperationState::Failed, Some(error("DEADLINE_EXCEEDED", message)));
    }
    let lost = if update.cx.is_lost(&node) { " (lost)" } else { "" };
    update.status(format!("nodes/{node}{lost} grows {name}"));
}

/// The volumes have grown; the filesystems on them are waited for, but not for long.
fn filesystems(update: &mut DomainUpdate<'_>) {
    let (cx, row) = (update.cx, update.row);
    let held = cx.world.operations.get(&OperationId::trusted(&row.value.operation));
    let begun = held.map_or(0, |held| held.create_revision);
    let said = cx.observed.domain(&row.value.node, &row.value.uid).filter(|said| said.disks_known);
    let runs = update.domain.state() == DomainState::Running;
    let (mut words, mut waits) = (Vec::new(), false);
    // The volumes that grow were written together with the operation.
    let disks = cx.world.disks_of(&row.value).map(|(_, volume)| volume).enumerate();
    for (place, volume) in disks.filter(|(_, volume)| volume.mod_revision >= begun) {
        let is_it = |disk: &&ObservedDisk| disk.serial == serial_of(&volume.value);
        let disk = said.and_then(|said| said.disks.iter().find(is_it));
        let growth = disk.map_or(FilesystemGrowth::Unspecified, ObservedDisk::growth);
        let message = disk.map_or("", |disk| disk.growth_message.as_str());
        let has = format!("volumes/{} has {}", volume.value.id, whole(volume.value.size_bytes));
        words.push(match growth {
            _ if !runs => format!("{has}; cloud-init grows the filesystem when the guest boots"),
            FilesystemGrowth::Grown => message.to_owned(),
            FilesystemGrowth::Asking => {
                waits = true;
                format!("{has}; the guest is still growing the filesystem on it")
            }
            FilesystemGrowth::NotGrown => {
                format!("{has}, its filesystem has not grown: {message}; {}", by_hand(place))
            }
            FilesystemGrowth::Unspecified => format!("{has}; {}", by_hand(place)),
        });
    }
    if waits {
        if let Some(operation) = &mut update.operation {
            shorten_deadline(&cx, operation, FILESYSTEM_WAIT_MS);
        }
        if !update.is_overdue(0) {
            return update.status("the guest grows its filesystem");
        }
    }
    if has_next_size(&update.domain) {
        words.push(when(&cx, &update.domain));
    }
    succeed(update, words.join("; "));
}

/// Ends the operation, with words of its own.
fn succeed(update: &mut DomainUpdate<'_>, message: String) {
    if let Some(operation) = &mut update.operation {
        end(operation, OperationState::Succeeded, None, update.cx.now);
        if !message.is_empty() {
            operation.status_message = message;
        }
    }
    update.domain.operation.clear();
}

/// What to type in a guest whose disk at this place has grown.
fn by_hand(place: usize) -> String {
    let letter = char::from(b'a' + u8::try_from(place % 26).unwrap_or_default());
    let disk = format!("/dev/vd{letter}");
    let otherwise = match place {
        0 => "or reboot it, and cloud-init grows the filesystem".to_owned(),
        _ => format!("or resize2fs {disk}, where it has no partitions"),
    };
    format!("type in the guest: growpart {disk} 1 && resize2fs {disk}1, {otherwise}")
}

/// By which the domain's VMM knows a volume.
fn serial_of(volume: &VolumeRecord) -> String {
    match volume.serial.as_str() {
        "" => serial(&volume.uid),
        held => held.to_owned(),
    }
}
