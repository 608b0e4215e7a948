//! Every disk holds the content that its owner expects, and boots with that content's firmware.

use std::collections::BTreeSet;

use drover_proto::Method;
use drover_proto::agent::v1::AssignedDisk;
use drover_proto::v1::{Disk, Firmware, GuestSystem};

use super::Invariant::{Accounts, Content, Isolation};
use super::{Listing, ensure, find_guest, listing};
use crate::billing::text;
use crate::model::cluster::Cluster;
use crate::model::expected::{Backup, LOST, Model, Vps};
use crate::model::sim::{Guest, Node};
use crate::model::{HOUR, Milestone, Milestones};

/// Compares the domains and their disks. The model learns what the cluster does by itself, if that
/// is allowed: deletions that are due, and rebuilds. Returns the domains.
pub(in crate::model) async fn check(
    cluster: &Cluster,
    model: &mut Model,
    reached: &mut Milestones,
) -> Listing {
    let domains = listing(cluster, Method::ListDomains).await;
    let detached = model.detached.len();
    follow_deletions(model, &domains);
    reached.extend((model.detached.len() > detached).then_some(Milestone::VolumeOutlivesVps));
    for (name, mut vps) in model.vpses.clone() {
        if let Some((node, guest)) = find_guest(cluster, &vps.uid) {
            if is_replaced(node, guest, &vps)
                && follow_replica(model, &name, &mut vps, (node, guest))
            {
                reached.insert(Milestone::RestartFromReplica);
            } else if is_replaced(node, guest, &vps) {
                let backups = listing(cluster, Method::ListBackups).await;
                reached.insert(follow_rebuild(model, &name, &mut vps, (node, guest), &backups));
            }
            check_disks(cluster, &name, &mut vps, (node, guest));
            follow_owners(model, &mut vps);
            if node.volumes.contains_key(&data_disks(guest)[0].1.volume_uid) {
                check_system(&name, &mut vps, guest);
            } else if may_return(model, &vps, (node, guest)) {
                let home = format!("nodes/{}", vps.disks[0].node);
                let home = &listing(cluster, Method::ListNodes).await[&home];
                let is_back = home["state"] == "NODE_STATE_READY";
                ensure!(Content, !is_back, "{name} has not returned to its disks");
            }
        }
        model.vpses.insert(name, vps);
    }
    check_detached(cluster, model).await;
    domains
}

/// The name of a recreated volume is known only once a node has it.
fn follow_owners(model: &mut Model, vps: &mut Vps) {
    for disk in &mut vps.disks {
        disk.has_owner |= model.owners.contains_key(&disk.volume);
        if disk.has_owner {
            model.owners.entry(disk.volume.clone()).or_insert_with(|| vps.owner.clone());
        }
    }
}

/// Whether a VPS that was not rebuilt returns by itself to its node: nothing holds it on this one.
fn may_return(model: &Model, vps: &Vps, (node, guest): (&Node, &Guest)) -> bool {
    let mut disks = guest.assignment.disks.iter();
    disks.all(|disk| !node.volumes.contains_key(&disk.volume_uid))
        && vps.disks[0].content != LOST
        && model.rebuild_age_max(vps).is_some()
}

fn follow_deletions(model: &mut Model, domains: &Listing) {
    for (name, vps) in model.vpses.clone() {
        let Some(domain) = domains.get(&name) else {
            let is_due = vps.deletion.is_some_and(|due| due <= model.now);
            ensure!(Content, is_due, "{name} has disappeared");
            model.remove_vps(&name);
            continue;
        };
        let uid = text(&domain["uid"]);
        ensure!(Content, vps.uid.is_empty() || vps.uid == uid, "{name} is another domain");
        let is_late = vps.deletion.is_some_and(|due| due.saturating_add(HOUR) < model.now);
        let is_begun = domain["state"] == "DOMAIN_STATE_DELETING";
        ensure!(Accounts, !is_late || is_begun, "{name} was not deleted");
        model.vpses.get_mut(&name).unwrap().uid = uid;
    }
    let unknown: Vec<_> = domains.keys().filter(|name| !model.vpses.contains_key(*name)).collect();
    ensure!(Accounts, unknown.is_empty(), "nobody has ordered {unknown:?}");
}

/// The disks that a guest writes to.
fn data_disks(guest: &Guest) -> Vec<(&Disk, &AssignedDisk)> {
    guest.disks().filter(|(disk, _)| !disk.read_only && !disk.uefi_variables).collect()
}

/// Whether a disk that was on a failed node has other content now.
fn is_replaced(node: &Node, guest: &Guest, vps: &Vps) -> bool {
    vps.disks.iter().zip(data_disks(guest)).any(|(disk, (_, assigned))| {
        let content = node.content(&assigned.volume_uid);
        disk.is_cut_off && content.is_some_and(|content| content != disk.content)
    })
}

/// Accepts new disks that lack only the last writes. Any others must come from a backup.
fn follow_replica(
    model: &Model,
    name: &str,
    vps: &mut Vps,
    (node, guest): (&Node, &Guest),
) -> bool {
    let found = vps.disks.iter().zip(data_disks(guest)).map(|(disk, (_, new))| {
        node.content(&new.volume_uid)
            .filter(|found| disk.recent.allow(&vps.owner, &disk.content, found))
    });
    let Some(found) = found.collect::<Option<Vec<_>>>().filter(|_| model.is_replicated(vps)) else {
        return false;
    };
    vps.disks.iter_mut().zip(found).for_each(|(disk, content)| disk.content = content);
    let should_run = vps.was_running && vps.is_in_service();
    ensure!(Content, guest.runs() || !should_run, "{name} ran before its restart, and is stopped");
    true
}

/// A rebuild takes the newest good backup of the present owner. It may skip misdated ones.
fn follow_rebuild(
    model: &Model,
    name: &str,
    vps: &mut Vps,
    (node, guest): (&Node, &Guest),
    listed: &Listing,
) -> Milestone {
    let lost = || vps.disks.iter().zip(data_disks(guest)).filter(|(disk, _)| disk.is_cut_off);
    let has = |backup: &Backup, serial, content: Option<&String>| {
        let mut disks = backup.vps.disks.iter();
        disks.any(|old| old.serial == serial && content.is_none_or(|new| *new == old.content))
    };
    let matches = |backup: &Backup| {
        lost().all(|(disk, (_, new))| {
            has(backup, disk.serial, node.content(&new.volume_uid).as_ref())
        })
    };
    let mut own: Vec<_> =
        model.backups.iter().filter(|(_, backup)| backup.vps.uid == vps.uid).collect();
    own.sort_by_key(|(_, backup)| backup.serial);
    let is_good = |name: &str, backup: &Backup| {
        listed.contains_key(name)
            && !(backup.is_damaged || backup.is_deleted || backup.is_gone)
            && backup.vps.owner == vps.owner
            && lost().all(|(disk, _)| has(backup, disk.serial, None))
            && (!backup.is_misdated || matches(backup))
    };
    let newest = own.iter().rfind(|(name, backup)| is_good(name, backup)).map(|(_, one)| *one);
    let Some(backup) = newest.filter(|backup| matches(backup)) else {
        let used = own.iter().rfind(|(_, backup)| matches(backup));
        let is_foreign = used.is_some_and(|(_, backup)| backup.vps.owner != vps.owner);
        let (invariant, used) = (if is_foreign { Isolation } else { Content }, used.map(|u| u.0));
        panic!("violated: {invariant}: {name} was rebuilt from {used:?}, not its newest backup");
    };
    let age = model.now - backup.time;
    let is_automatic = !std::mem::take(&mut vps.is_rebuild_requested);
    let may =
        !model.awaits_takeover && model.rebuild_age_max(vps).is_some_and(|max| age <= max + HOUR);
    ensure!(
        Content,
        !is_automatic || may,
        "{name} was rebuilt unasked, and lost {age} s of writes"
    );
    let mut then = backup.vps.clone();
    then.disks.retain(|old| vps.disks.iter().any(|new| new.is_cut_off && new.serial == old.serial));
    vps.restore(&then);
    let should_run = vps.was_running && vps.is_in_service();
    ensure!(Content, guest.runs() || !should_run, "{name} ran before its rebuild, and is stopped");
    if is_automatic { Milestone::AutomaticRebuild } else { Milestone::RequestedRebuild }
}

fn check_disks(cluster: &Cluster, name: &str, vps: &mut Vps, (node, guest): (&Node, &Guest)) {
    let assigned = data_disks(guest);
    ensure!(Content, assigned.len() == vps.disks.len(), "{name} has the disks {assigned:?}");
    let serials = BTreeSet::from_iter(assigned.iter().map(|(_, disk)| &disk.serial));
    ensure!(Content, serials.len() == assigned.len(), "{name} has a serial twice: {assigned:?}");
    for (disk, (spec, assigned)) in vps.disks.iter_mut().zip(assigned) {
        disk.volume.clone_from(&spec.volume);
        let (volume, expected) = (&disk.volume, &disk.content);
        if let Some(found) = node.volumes.get(&assigned.volume_uid) {
            let is_same = (&found.content, found.size_bytes) == (expected, disk.size_bytes);
            ensure!(Content, is_same, "{volume} of {name} is {found:?}, expected {disk:?}");
            (disk.node, disk.is_cut_off) = (node.id, false);
        } else if expected != LOST {
            let mut copies = cluster.nodes.iter().filter_map(|n| n.content(&assigned.volume_uid));
            let is_kept = disk.is_cut_off && copies.any(|content| content == *expected);
            ensure!(Content, is_kept, "{volume} of {name} has lost its data, {expected}");
        }
    }
    if vps.disks.iter().all(|disk| !disk.is_cut_off) {
        vps.is_rebuild_requested = false;
    }
}

/// After a restore, a VPS that has all of its data lacks nothing else that it needs to boot.
pub(in crate::model) fn check_can_boot(cluster: &Cluster, uid: &str) {
    let Some((node, guest)) = find_guest(cluster, uid) else { return };
    let has_data =
        data_disks(guest).iter().all(|(_, disk)| node.volumes.contains_key(&disk.volume_uid));
    let name = &guest.assignment.name;
    ensure!(Content, !has_data || node.has_disks_of(guest), "{name} is restored, but cannot boot");
}

fn check_system(name: &str, vps: &mut Vps, guest: &Guest) {
    let (spec, expected) = (guest.spec(), &mut vps.system);
    let assignment = &guest.assignment;
    let id =
        if assignment.instance_id.is_empty() { &assignment.uid } else { &assignment.instance_id };
    // A rescue system has its own settings.
    if assignment.rescue {
        return;
    }
    let firmware = spec.boot.as_ref().map_or(Firmware::Unspecified, |boot| boot.firmware());
    let (image, is_windows) = (&spec.disks[0].image, spec.guest_system() == GuestSystem::Windows);
    let is_same = firmware == Firmware::from_str_name(&expected.firmware).unwrap_or_default()
        && is_windows == expected.is_windows
        && expected.instance.get_or_insert_with(|| id.clone()) == id
        // A disk forgets the name of a private image when that is deleted, or has another owner.
        && (*image == expected.image || expected.image.contains("--"));
    ensure!(
        Content,
        is_same,
        "{name} boots {image} with {firmware:?} and {:?} as instance {id}, expected {expected:?}",
        spec.guest_system()
    );
    let (bus, model) = expected.kinds;
    let models: Vec<_> = spec.interfaces.iter().map(|nic| nic.model()).collect();
    let has = assignment.disks[0].bus();
    let is_same = has == bus && models.iter().all(|own| *own == model);
    ensure!(Content, is_same, "{name} has {has:?} and {models:?}, expected {bus:?} and {model:?}");
}

async fn check_detached(cluster: &Cluster, model: &mut Model) {
    if model.detached.is_empty() {
        return;
    }
    let volumes = listing(cluster, Method::ListVolumes).await;
    for (name, disk) in model.detached.iter_mut().filter(|(_, disk)| disk.content != LOST) {
        let volume = volumes.get(name).cloned().unwrap_or_default();
        let node = cluster.nodes.iter().find(|node| volume["node"] == node.name());
        let content = node.and_then(|node| node.content(&text(&volume["uid"])));
        let is_same = content.as_ref() == Some(&disk.content);
        ensure!(Content, is_same, "{name} holds {content:?}, expected {}", disk.content);
        disk.node = node.unwrap().id;
    }
}

/// Each running guest writes a new mark to each of its disks.
pub(in crate::model) fn let_guests_write(cluster: &mut Cluster, model: &mut Model) {
    let serial = model.next_serial();
    for vps in model.vpses.values_mut() {
        vps.is_running = find_guest(cluster, &vps.uid).is_some_and(|(_, guest)| guest.runs());
        for node in &cluster.nodes {
            let Some(guest) = node.guests.get(&vps.uid).filter(|guest| guest.runs()) else {
                continue;
            };
            for (disk, (_, assigned)) in vps.disks.iter_mut().zip(data_disks(guest)) {
                let new = format!("write {serial} of {} to disk {}", vps.owner.tenant, disk.serial);
                let old = std::mem::replace(&mut disk.content, new);
                disk.recent.note(&vps.owner, old, &disk.content, model.now);
                node.write(&assigned.volume_uid, &disk.content);
            }
        }
    }
    cluster.nodes.iter_mut().for_each(Node::copy_state);
}
